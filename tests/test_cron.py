"""Cron times, compared with BlockQueue's recorded results and with a naive search."""

from __future__ import annotations

import random
import zoneinfo
from bisect import bisect_right
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from itertools import pairwise
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pytest

from mqlite.cron import Cron
from mqlite.errors import InvalidArgument

MINUTE = 60_000
DAY = 24 * 60 * MINUTE


def ms(text: str) -> int:
    """Epoch milliseconds of an ISO time, in UTC unless it says otherwise."""
    time = datetime.fromisoformat(text)
    return int((time if time.tzinfo else time.replace(tzinfo=UTC)).timestamp() * 1000)


def due(expression: str, zone: str, after: str, count: int) -> list[str]:
    cron = Cron.parse(expression, zone)
    found: list[str] = []
    at: int | None = ms(after)
    for _ in range(count):
        assert at is not None
        at = cron.next_due_after(at)
        assert at is not None
        found.append(f"{datetime.fromtimestamp(at / 1000, UTC):%Y-%m-%d %H:%M}")
    return found


@pytest.mark.parametrize(
    ("expression", "zone", "after", "expected"),
    [
        ("0 0 13 * 5", "UTC", "2026-01-01", "01-02 00:00, 01-09 00:00, 01-13 00:00, 01-16 00:00"),
        ("0 0 */2 * 5", "UTC", "2026-01-01", "01-02 00:00, 01-03 00:00, 01-05 00:00, 01-07 00:00"),
        ("0 0 */1 * 5", "UTC", "2026-01-01", "01-02 00:00, 01-09 00:00, 01-16 00:00, 01-23 00:00"),
        ("0 0 ? * 5", "UTC", "2026-01-01", "01-02 00:00, 01-09 00:00, 01-16 00:00, 01-23 00:00"),
        ("5/20 * * * *", "UTC", "2026-01-01", "01-01 00:05, 01-01 00:25, 01-01 00:45, 01-01 01:05"),
        ("30 2 * * *", "America/New_York", "2026-03-07T08:00", "03-09 06:30, 03-10 06:30"),
        (
            "30 1 * * *",
            "America/New_York",
            "2026-11-01T04:00",
            "11-01 05:30, 11-01 06:30, 11-02 06:30, 11-03 06:30",
        ),
        (
            "30 * * * *",
            "America/New_York",
            "2026-03-08T06:00",
            "03-08 06:30, 03-08 07:30, 03-08 08:30, 03-08 09:30",
        ),
        ("0 0 * * *", "America/Sao_Paulo", "2018-11-03T12:00", "11-05 02:00, 11-06 02:00"),
    ],
)
def test_due_when_blockqueue_is(expression: str, zone: str, after: str, expected: str) -> None:
    times = [f"{after[:4]}-{time}" for time in expected.split(", ")]
    assert due(expression, zone, after, len(times)) == times


def test_a_leap_day_comes_every_four_years() -> None:
    assert due("0 0 29 2 *", "UTC", "2026-03-01", 4) == [
        f"{year}-02-29 00:00" for year in (2028, 2032, 2036, 2040)
    ]


@pytest.mark.parametrize(
    ("expression", "zone", "expected"),
    [
        ("0 12 15 7 *", "America/New_York", "2026-07-15 16:00"),
        ("0 12 15 1 *", "America/New_York", "2026-01-15 17:00"),
        ("30 2 1 3 *", "Europe/Berlin", "2026-03-01 01:30"),
        ("0 0 1 1 *", "Australia/Sydney", "2026-12-31 13:00"),
        ("0 0 1 1 *", "America/St_Johns", "2026-01-01 03:30"),
    ],
)
def test_fields_are_read_in_the_zone(expression: str, zone: str, expected: str) -> None:
    assert due(expression, zone, "2026-01-01", 1) == [expected]


@pytest.mark.parametrize(
    ("expression", "days"),
    [
        ("0 0 L * *", ["2028-01-31", "2028-02-29", "2028-03-31", "2028-04-30"]),
        ("0 0 l 2 *", ["2028-02-29", "2029-02-28"]),
        ("0 0 15,L * *", ["2028-01-31", "2028-02-15", "2028-02-29"]),
        ("0 0 31,L 2 *", ["2028-02-29"]),
        ("0 0 L * FRI", ["2028-01-28", "2028-01-31", "2028-02-04"]),
    ],
)
def test_l_is_the_last_day_of_the_month(expression: str, days: list[str]) -> None:
    assert due(expression, "UTC", "2028-01-25", len(days)) == [f"{day} 00:00" for day in days]


@pytest.mark.parametrize("expression", ["L 0 * * *", "0 0 * * L", "0 0 L-1 * *", "0 0 L/2 * *"])
def test_l_is_refused_in_other_fields_and_in_ranges(expression: str) -> None:
    with pytest.raises(InvalidArgument, match=r"valid (minute|day of week|day of month.*L alone)"):
        Cron.parse(expression)


@pytest.mark.parametrize(
    ("expression", "zone", "same"),
    [
        ("0 0 * FEB,nov MON-wed", "UTC", "0 0 * 2,11 1-3"),
        ("0 1-3,10-14/2 * * *", "UTC", "0 1,2,3,10,12,14 * * *"),
        ("0 14,12,10,3,2,1 * * *", "UTC", "0 1,2,3,10,12,14 * * *"),
        ("  15\t3  * * *  ", "UTC", "15 3 * * *"),
        ("05 003 * * *", "UTC", "5 3 * * *"),
        ("0 0 1-31 * 3", "UTC", "0 0 * * *"),
        ("0 9 * * *", "Asia/Tokyo", "0 0 * * *"),
        ("30 5 * * *", "Asia/Kolkata", "0 0 * * *"),
        ("45 5 * * *", "Asia/Kathmandu", "0 0 * * *"),
        ("0 5 * * 1", "Asia/Tokyo", "0 20 * * 0"),
        ("7 7 * * *", "Etc/UTC", "7 7 * * *"),
    ],
)
def test_equivalent_expressions_have_the_same_times(expression: str, zone: str, same: str) -> None:
    assert due(expression, zone, "2026-01-01", 40) == due(same, "UTC", "2026-01-01", 40)


def test_the_next_time_is_strictly_later() -> None:
    cron = Cron.parse("0 3 * * *")
    three = ms("2026-05-01T03:00")
    assert cron.next_due_after(three - 1) == three
    assert cron.next_due_after(three) == three + DAY


def test_there_is_no_next_time_if_none_falls_within_five_years() -> None:
    assert Cron.parse("0 0 29 2 *").next_due_after(ms("2096-03-01")) is None


@pytest.mark.parametrize("zone", ["UTC", "Asia/Tokyo", "America/New_York"])
def test_there_is_no_next_time_after_the_year_9999(zone: str) -> None:
    cron = Cron.parse("0 0 1 1 *", zone)
    assert cron.next_due_after(ms("9999-12-30")) is None
    assert cron.next_due_after(2**63 - 1) is None


class Field(NamedTuple):
    text: str
    values: set[int]
    star: bool = False


def some_field(rng: random.Random, low: int, high: int) -> Field:
    first, last = sorted(rng.choices(range(low, high + 1), k=2))
    step = rng.randint(2, 9)
    whole = set(range(low, high + 1))
    return rng.choice(
        [
            Field("*", whole, star=True),
            Field("?", whole, star=True),
            Field("*/1", whole, star=True),
            Field(f"*/{step}", set(range(low, high + 1, step))),
            Field(str(first), {first}),
            Field(f"{last},{first}", {first, last}),
            Field(f"{first}-{last}", set(range(first, last + 1))),
            Field(f"{first}-{last}/{step}", set(range(first, last + 1, step))),
            Field(f"{first}/{step}", set(range(first, high + 1, step))),
        ]
    )


def some_expression(rng: random.Random) -> list[Field]:
    bounds = ((0, 59), (0, 23), (1, 31), (1, 12), (0, 6))
    return [some_field(rng, low, high) for low, high in bounds]


def walk(start: int, days: int, zone: str) -> list[int]:
    """What clocks show at every minute, in minutes since 1970 on the same clocks.

    They are read every hour, and every minute of an hour in which they were changed.
    """
    place = ZoneInfo(zone)

    def shown(at: int) -> int:
        clock = datetime.fromtimestamp(at // 1000, place).replace(tzinfo=UTC)
        return int(clock.timestamp()) // 60

    found: list[int] = []
    for hour in range(start, start + days * DAY, 60 * MINUTE):
        first = shown(hour)
        if shown(hour + 60 * MINUTE) == first + 60:
            found.extend(range(first, first + 60))
        else:
            found.extend(shown(hour + minute * MINUTE) for minute in range(60))
    return found


def naively_due(fields: list[Field], walked: list[int], start: int) -> list[int]:
    minute, hour, day, month, weekday = fields
    both = day.star or weekday.star
    matching: set[int] = set()
    for number in range(walked[0] // 1440 - 1, walked[-1] // 1440 + 1):
        each = date(1970, 1, 1) + timedelta(days=number)
        matches = (each.day in day.values, each.isoweekday() % 7 in weekday.values)
        if each.month in month.values and (all(matches) if both else any(matches)):
            midnight = number * 1440
            matching.update(midnight + 60 * h + m for h in hour.values for m in minute.values)
    return [start + number * MINUTE for number, shown in enumerate(walked) if shown in matching]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("zone", "year"),
    [
        ("America/New_York", 2026),
        ("America/Sao_Paulo", 2018),  # clocks change at midnight
        ("America/St_Johns", 2010),  # at a minute past midnight, back into the day before
        ("Africa/Casablanca", 2026),  # back for Ramadan
        ("Antarctica/Troll", 2026),  # by two hours
        ("Asia/Kathmandu", 2026),  # 5:45 ahead of UTC
        ("Asia/Pyongyang", 2018),  # half an hour, for good
        ("Australia/Lord_Howe", 2026),  # by half an hour
        ("Pacific/Apia", 2011),  # 30 December is skipped
        ("Pacific/Chatham", 2026),  # 12:45 ahead of UTC, and changes at 2:45
        ("Pacific/Kwajalein", 1969),  # most of a day comes twice
    ],
)
def test_due_when_a_naive_walk_through_the_year_says_so(zone: str, year: int) -> None:
    rng = random.Random(f"{zone} {year}")
    first, days = ms(f"{year}-01-01") - DAY, 368
    last = first + days * DAY - MINUTE
    walked = walk(first, days, zone)
    changes = [
        first + number * MINUTE
        for number, (before, after) in enumerate(pairwise(walked), 1)
        if after != before + 1
    ]
    for _ in range(4):
        fields = some_expression(rng)
        expression = " ".join(field.text for field in fields)
        times = naively_due(fields, walked, first)
        starts = [rng.randrange(first, last) for _ in range(50)]
        starts += rng.sample(times, min(50, len(times)))
        for change in changes:
            starts += [change + rng.randint(-1500, 1500) * MINUTE for _ in range(50)]
        cron = Cron.parse(expression, zone)
        for start in starts:
            got = cron.next_due_after(start)
            later = bisect_right(times, start)
            if later < len(times):
                assert got == times[later], (expression, start)
            else:
                assert got is None or got > last, (expression, start)


@pytest.mark.parametrize(
    ("expression", "named"),
    [
        ("", "five fields"),
        ("* * * *", "five fields"),
        ("0 * * * * *", "five fields"),
        ("@daily", "five fields"),
        ("@every 1h", "five fields"),
        ("CRON_TZ=UTC * * * *", "minute"),
        ("60 * * * *", "minute"),
        ("-1 * * * *", "minute"),
        ("+1 * * * *", "minute"),
        ("*-5 * * * *", "minute"),
        ("30-10 * * * *", "minute"),
        ("1,,2 * * * *", "minute"),
        ("1-2-3 * * * *", "minute"),
        ("٣ * * * *", "minute"),
        (f"{'9' * 900} * * * *", "minute"),
        (f"{'9' * 5000} * * * *", "at most 1000 characters"),
        ("0 24 * * *", "hour"),
        ("0 MON * * *", "hour"),
        ("0 0 0 * *", "day of month"),
        ("0 0 L * *", "day of month"),
        ("0 0 1-31/0 * *", "day of month"),
        ("0 0 1 13 *", "month"),
        ("0 0 * JANUARY *", "month"),
        ("0 0 * * 7", "day of week"),
        ("0 0 * * 5#2", "day of week"),
        ("0 0 * * FRI-MON", "day of week"),
        ("0 0 31 2 *", "never due"),
        ("0 0 31 4,6,9,11 *", "never due"),
        (None, "text"),
    ],
)
def test_strict_parsing_refuses_unsupported_syntax(expression: str, named: str) -> None:
    with pytest.raises(InvalidArgument, match=rf"^cron\b.*{named}"):
        Cron.parse(expression, blockqueue_dialect=True)


@pytest.mark.parametrize(
    "zone",
    [
        "",
        "Local",
        "localtime",
        "Mars/Olympus",
        "+02:00",
        "Europe",
        "leapseconds",
        "right/Europe/Berlin",
        "/etc/localtime",
        "../Europe/Berlin",
        "Europe/../Europe/Berlin",
        "Europe\\Berlin",
        "Europe/Berlin\n",
        "Europe/Berlin\0",
        "x" * 900,
    ],
)
def test_only_iana_names_are_zones(zone: str) -> None:
    with pytest.raises(InvalidArgument, match=r"^timezone must be an IANA name"):
        Cron.parse("0 3 * * *", zone, blockqueue_dialect=True)


@pytest.fixture
def no_zone_data() -> Iterator[None]:
    zoneinfo.reset_tzpath(())
    ZoneInfo.clear_cache()
    yield
    zoneinfo.reset_tzpath()
    ZoneInfo.clear_cache()


@pytest.mark.usefixtures("no_zone_data")
def test_a_machine_without_zone_data_knows_every_zone() -> None:
    assert due("0 3 * * *", "Asia/Kolkata", "2026-01-01", 1) == ["2026-01-01 21:30"]


@pytest.mark.parametrize(
    ("expression", "zone", "start", "times"),
    [
        ("30 2 * * *", "Europe/Berlin", "2026-03-28T12:00Z", ["03-29 01:00", "03-30 00:30"]),
        ("30 2 * * *", "Europe/Berlin", "2026-10-24T12:00Z", ["10-25 00:30", "10-26 01:30"]),
        ("30 2 * * *", "Europe/Berlin", "2026-10-25T01:10Z", ["10-26 01:30"]),
        ("0,30 2,3 * * *", "Europe/Berlin", "2026-03-29T00:59Z", ["03-29 01:00", "03-29 01:30"]),
        ("15 2 * * *", "Australia/Lord_Howe", "2026-10-03T00:00Z", ["10-03 15:30", "10-04 15:15"]),
        ("30 * * * *", "Europe/Berlin", "2026-10-25T00:00Z", ["10-25 00:30", "10-25 01:30"]),
    ],
)
def test_with_once_a_skipped_or_repeated_local_time_runs_once(expression, zone, start, times):
    cron, at = Cron.parse(expression, zone), int(datetime.fromisoformat(start).timestamp()) * 1000
    for expected in times:
        at = cron.next_due_after(at, once_at_dst_change=True)
        assert f"{datetime.fromtimestamp(at / 1000, UTC):%m-%d %H:%M}" == expected


@pytest.mark.parametrize("interval", ["0s", "1500ms", "400d", "often"])
def test_an_interval_is_whole_seconds_up_to_a_year(interval):
    with pytest.raises(InvalidArgument, match="the interval"):
        Cron.parse(f"@every {interval}")


def test_blockqueues_dialect_has_no_l() -> None:
    with pytest.raises(InvalidArgument, match="is not a valid"):
        Cron.parse("0 0 L * *", blockqueue_dialect=True)
