"""Parses cron expressions, and computes when they are next due in a time zone.

A schedule is due at each instant at which the local time in its zone is a minute that the
expression matches. So a time that daylight saving skips in spring does not run, a time that is
repeated in autumn runs twice, and `30 * * * *` runs every hour.

The `once_at_dst_change` option of `Cron.next_due_after` changes that for expressions that do not match every hour. A
skipped time then runs when the clocks jump over it, and a repeated time runs only the first time.

`@every 90m` is due at the multiples of its interval since the epoch, regardless of local time.

Days follow the usual cron rule. If both day fields are restricted, a match of either suffices. If
one is a star (`*`, `?` or `*/1`), both must match. `*/2` and `1-31` count as restrictions.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import MAXYEAR, UTC, date, datetime, time, timedelta, tzinfo
from functools import cache
from typing import Final, NamedTuple

import msgspec

from mqlite.durations import to_ms
from mqlite.errors import InvalidArgument
from mqlite.runtime.lazy_imports import calendar, zoneinfo
from mqlite.runtime.text_input import strip_quotes_and_whitespace
from mqlite.types.times import from_epoch_ms

_MAX_TEXT_LENGTH: Final = 1000
_HORIZON_YEARS: Final = 5
"""The search for the next due time ends this many calendar years after the current one."""
_EVERY: Final = "@every "
_LONGEST_INTERVAL_MS: Final = 366 * 86_400_000
_LAST_MS: Final = 253_402_300_799_000
"""The end of the year 9999."""

_LEAP_YEAR: Final = 2000
"""Any leap year. It gives each month its greatest length, so that February 29 counts as a date."""


class Cron(msgspec.Struct, frozen=True):
    """A parsed cron expression with its time zone. Create one with `parse`."""

    minutes: tuple[int, ...]
    hours: tuple[int, ...]
    days: frozenset[int]
    months: tuple[int, ...]
    weekdays: frozenset[int]
    either_day: bool
    """Whether both day fields are restricted, so that a match of either suffices."""
    zone: tzinfo
    every_ms: int = 0
    """The interval of an `@every` expression, which ignores the other fields; otherwise 0."""

    @classmethod
    def parse(
        cls,
        expression: str,
        timezone: str = "UTC",
        *,
        blockqueue_dialect: bool = False,
        reject_oversized_steps: bool = False,
    ) -> Cron:
        """Parses five fields: minute, hour, day of month, month and day of week (0 is Sunday).

        `strict` accepts only BlockQueue's dialect. Without it, these are accepted too: macros such
        as `@daily`, `@every 90m`, 7 for Sunday, full names, ranges such as `FRI-MON`, and a time
        zone in any letter case. `reject_oversized_steps` refuses a step that is larger than its field, such as
        `*/90` for minutes.

        Raises InvalidArgument naming `cron` or `timezone`, also for a date that never occurs.
        """
        for name, value in (("cron", expression), ("timezone", timezone)):
            if not isinstance(value, str):
                raise InvalidArgument(f"{name} must be text, got {type(value).__name__}")
            if len(value) > _MAX_TEXT_LENGTH:
                raise InvalidArgument(f"{name} must be at most {_MAX_TEXT_LENGTH} characters long")
        if not blockqueue_dialect and (
            text := strip_quotes_and_whitespace(expression)
        ).lower().startswith(_EVERY):
            zone = _zone(_zone_name(timezone))
            return cls(
                (), (), frozenset(), (), frozenset(), False, zone, _interval_ms(text[len(_EVERY) :])
            )
        texts = (expression if blockqueue_dialect else _expanded(expression)).split()
        if len(texts) != len(_FIELDS):
            raise InvalidArgument(
                f"cron must have five fields ({', '.join(field.name for field in _FIELDS)}),"
                f" got {expression!r}"
            )
        minutes, hours, days, months, weekdays = (
            field.parse(text, blockqueue_dialect, reject_oversized_steps)
            for field, text in zip(_FIELDS, texts, strict=True)
        )
        either_day = not (days.star or weekdays.star)
        longest_month_days = max(
            calendar.monthrange(_LEAP_YEAR, month)[1] for month in months.values
        )
        if not either_day and days.values[0] > longest_month_days:
            raise InvalidArgument(f"cron is never due: the date does not exist in {expression!r}")
        return cls(
            minutes=minutes.values,
            hours=hours.values,
            days=frozenset(days.values),
            months=months.values,
            weekdays=frozenset(weekdays.values),
            either_day=either_day,
            zone=_zone(timezone if blockqueue_dialect else _zone_name(timezone)),
        )

    def next_due_after(self, instant: int, *, once_at_dst_change: bool = False) -> int | None:
        """Returns the first due time after `instant`; both are epoch milliseconds.

        With `once_at_dst_change`, a local time that daylight saving skips or repeats is due exactly once, unless
        the expression matches all 24 hours.

        Returns None if there is no due time before the end of the fifth calendar year after
        `instant`.
        """
        if self.every_ms:
            next_ms = (instant // self.every_ms + 1) * self.every_ms
            return next_ms if next_ms <= _LAST_MS else None
        try:
            due = self._after(from_epoch_ms(instant), once_at_dst_change and len(self.hours) < 24)
        except OverflowError:  # the calendar ends with the year 9999
            return None
        return None if due is None else int(due.timestamp()) * 1000

    def _after(self, now: datetime, once: bool) -> datetime | None:
        """Returns the first due time after `now`.

        `first` and `second` are the two instants of a local time. Normally they are equal. If the
        clocks go back and repeat the local time, `first < second`. If the clocks go forward and
        skip it, `first > second`.
        """
        local_now = now.astimezone(self.zone).replace(tzinfo=None)
        first, second = self._instants(local_now)
        # The earliest second instant after `now`, among the matches whose first instant has passed.
        next_repetition: datetime | None = None
        # During the first pass through a repeated hour, earlier local times are still to come
        # again. So start the search earlier, by the length of the repetition.
        for local_time in self._matching_local_times(local_now - (second - first)):
            first, second = self._instants(local_time)
            if once:
                # Give the local time a single instant: the jump of the clocks if the time is
                # skipped, and otherwise its first instant.
                first = second = (
                    self._clock_jump_between(second, first) if first > second else first
                )
            if first > second:
                continue  # daylight saving skips this local time (see PEP 495)
            # Later matches have only later instants than this `first`, so the search can end once
            # it is in the future. The repetition of an earlier match may still come before it.
            if first > now:
                return min(first, next_repetition or first)
            if second > now:
                next_repetition = next_repetition or second
        return next_repetition

    def _clock_jump_between(self, before: datetime, after: datetime) -> datetime:
        """Finds, by binary search, the instant between these two at which the clocks jump
        forward."""
        offset = after.astimezone(self.zone).utcoffset()
        while seconds := (after - before) // timedelta(seconds=2):
            middle = before + timedelta(seconds=seconds)
            if middle.astimezone(self.zone).utcoffset() == offset:
                after = middle
            else:
                before = middle
        return after

    def _instants(self, local_time: datetime) -> tuple[datetime, datetime]:
        """Returns the first and second instants at which the local time is `local_time`. They are equal
        except at a clock change; for a skipped time, the first is later than the second."""
        return (
            local_time.replace(tzinfo=self.zone, fold=0).astimezone(UTC),
            local_time.replace(tzinfo=self.zone, fold=1).astimezone(UTC),
        )

    def _matching_local_times(self, start: datetime) -> Iterator[datetime]:
        """Yields the matching local times in order, starting at the minute of `start`."""
        for day in self._matching_days(start.date()):
            earliest = (start.hour, start.minute) if day == start.date() else (0, 0)
            for hour in self.hours:
                if hour < earliest[0]:
                    continue
                for minute in self.minutes:
                    if (hour, minute) >= earliest:
                        yield datetime.combine(day, time(hour, minute))

    def _matching_days(self, start: date) -> Iterator[date]:
        for year in range(start.year, min(start.year + _HORIZON_YEARS, MAXYEAR) + 1):
            for month in self.months:
                if (year, month) < (start.year, start.month):
                    continue
                earliest = start.day if (year, month) == (start.year, start.month) else 1
                for number in range(earliest, calendar.monthrange(year, month)[1] + 1):
                    day = date(year, month, number)
                    if self._matches_day(day):
                        yield day

    def _matches_day(self, day: date) -> bool:
        in_month = day.day in self.days
        in_week = day.isoweekday() % 7 in self.weekdays
        return in_month or in_week if self.either_day else in_month and in_week


class _Values(NamedTuple):
    """The values that a field matches, in ascending order, and whether it is an unrestricted
    star."""

    values: tuple[int, ...]
    star: bool


class _Field(NamedTuple):
    """One of the five fields of an expression. Its values range from `low` to `high`, inclusive.
    `names` are the words for those values, in order, if the field has any."""

    name: str
    low: int
    high: int
    names: tuple[str, ...] = ()

    def parse(self, text: str, strict: bool, short_steps: bool) -> _Values:
        """Parses this field's comma-separated items. Raises InvalidArgument."""
        values: set[int] = set()
        star = False
        for item in text.split(","):
            match = _ITEM.fullmatch(item)
            if match is None:
                raise self._invalid_item(item)
            step = int(match["step"] or 1)
            if match["first"] is None:
                first, last = self.low, self.high
                star = star or step == 1
            else:
                first = last = self._number(match["first"], item, strict)
                if match["last"] is not None:
                    last = self._number(match["last"], item, strict)
                    # Extend a range that wraps around beyond `high`: `FRI-MON` becomes 5 to 8.
                    if first > last and self.names and not strict and self._wraps(match):
                        last += len(self.names)
                # A start with a step, such as `5/15`, continues to the end of the field.
                elif match["step"] is not None:
                    last = self.high
            if first > last or step == 0:
                raise self._invalid_item(item)
            size = self.high - self.low + 1
            if short_steps and step > size:
                raise InvalidArgument(
                    f"cron: the step in {item!r} is larger than the {self.name} field ({self.low} to "
                    f"{self.high}), where it restarts; for an interval use every, such as every='90m'"
                )
            # The modulo folds a range that wraps around, and 7 for Sunday, back into the field.
            values.update(self.low + (n - self.low) % size for n in range(first, last + 1, step))
        return _Values(tuple(sorted(values)), star)

    @staticmethod
    def _wraps(match: re.Match[str]) -> bool:
        """Whether a descending range is meant to wrap around, as `FRI-MON`, `6-0` and `7-4` are.
        `5-1` is more likely a mistake."""
        return match["first"].isalpha() or match["last"] == "0" or match["first"] == "7"

    def _number(self, text: str, item: str, strict: bool) -> int:
        """Converts a name or digits to a value of this field. `item` is for the error message.

        A name may be abbreviated. Without `strict`, it may have more than three letters, and the
        day of the week may be one more than `high`, because 7 also means Sunday.
        """
        if text.isalpha():
            for number, name in enumerate(self.names, self.low):
                if name.startswith(text.upper()) and not (strict and len(text) > 3):
                    return number
        elif self.low <= int(text) <= self.high + (self.name == _WEEKDAY_FIELD_NAME and not strict):
            return int(text)
        raise self._invalid_item(item)

    def _invalid_item(self, item: str) -> InvalidArgument:
        names = f" or {self.names[0][:3]} to {self.names[-1][:3]}" if self.names else ""
        return InvalidArgument(
            f"cron: {item!r} is not a valid {self.name}; use {self.low} to {self.high}{names}, "
            "an ascending range such as 2-5, or *, each with an optional step such as */2, "
            "separated by commas"
        )


_ITEM: Final = re.compile(
    r"(?:[*?]|(?P<first>[0-9]{1,9}|[A-Za-z]{3,9})(?:-(?P<last>[0-9]{1,9}|[A-Za-z]{3,9}))?)"
    r"(?:/(?P<step>[0-9]{1,9}))?"
)
"""One item of a field: a star, a value (`first`) or a range (`first-last`), with an optional
`/step`."""
_MONTHS: Final = (
    "JANUARY FEBRUARY MARCH APRIL MAY JUNE JULY AUGUST SEPTEMBER OCTOBER NOVEMBER DECEMBER"
)
_WEEKDAYS: Final = "SUNDAY MONDAY TUESDAY WEDNESDAY THURSDAY FRIDAY SATURDAY"
_WEEKDAY_FIELD_NAME: Final = "day of week"
_FIELDS: Final = (
    _Field("minute", 0, 59),
    _Field("hour", 0, 23),
    _Field("day of month", 1, 31),
    _Field("month", 1, 12, tuple(_MONTHS.split())),
    _Field(_WEEKDAY_FIELD_NAME, 0, 6, tuple(_WEEKDAYS.split())),
)
_MACROS: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}


def _interval_ms(text: str) -> int:
    """Parses the interval of `@every`. Raises InvalidArgument."""
    ms = to_ms(text.strip(), "the interval")
    if ms % 1000 or not 0 < ms <= _LONGEST_INTERVAL_MS:
        raise InvalidArgument(f"the interval must be whole seconds, from 1s to 366d, got {text!r}")
    return ms


def _expanded(expression: str) -> str:
    """Expands a macro such as `@daily` to five fields; other text is returned as it is. Raises
    InvalidArgument."""
    text = strip_quotes_and_whitespace(expression)
    if text.startswith(("TZ=", "CRON_TZ=")):
        raise InvalidArgument("cron takes no time zone; give it as timezone")
    if not text.startswith("@"):
        return text
    if text.lower() not in _MACROS:
        raise InvalidArgument(
            f"cron must have five fields or be {', '.join(_MACROS)}, got {text!r}"
        )
    return _MACROS[text.lower()]


_ZONE_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_+-]*(?:/[A-Za-z0-9_+-]+){0,3}")
# Entries in a system's zone directory that are not IANA zones: the machine's own zone, copies of
# other zones, and zones with leap seconds.
_NOT_IANA: Final = frozenset({"local", "localtime", "posix", "posixrules", "right"})


def _zone_name(given_name: str) -> str:
    """Corrects the letter case and spaces in a zone's name, if that gives a known zone."""
    name = strip_quotes_and_whitespace(given_name).replace(" ", "_")
    if name.upper() in ("UTC", "Z"):
        return "UTC"
    try:
        _zone(name)
    except InvalidArgument:
        return _zone_names().get(name.lower(), given_name)
    return name


@cache
def _zone_names() -> dict[str, str]:
    return {name.lower(): name for name in zoneinfo.available_timezones()}


def _zone(name: str) -> tzinfo:
    """Loads a time zone by its IANA name. Raises InvalidArgument."""
    if name == "UTC":
        return UTC  # needs no zone data
    if _ZONE_NAME.fullmatch(name) and name.split("/")[0].lower() not in _NOT_IANA:
        try:
            return zoneinfo.ZoneInfo(name)
        except (zoneinfo.ZoneInfoNotFoundError, ValueError, OSError):
            # An OSError means that the name is a directory, such as "Europe".
            _check_zone_data(name)
    raise InvalidArgument(f"timezone must be an IANA name such as Europe/Berlin, got {name!r}")


def _check_zone_data(name: str) -> None:
    """Raises InvalidArgument if this machine has no time zone data at all."""
    try:
        zoneinfo.ZoneInfo("Etc/UTC")
    except zoneinfo.ZoneInfoNotFoundError:
        raise InvalidArgument(
            f"timezone {name!r} is not known, as this machine has no time zone data: install the"
            " Python package tzdata, or use UTC"
        ) from None
