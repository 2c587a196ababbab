"""The value types of Go's `time` package: times, durations, months, weekdays and zones. Also parses
and formats durations."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC as DATETIME_UTC, datetime, timedelta, tzinfo
from functools import lru_cache, total_ordering
from typing import NamedTuple
from zoneinfo import ZoneInfo

from mqlite.expr.values import (
    MAX_INT,
    MIN_INT,
    register_go_type_names,
    truncate_to_int64,
    wrap_to_int64,
)

# -- zones --------------------------------------------------------------------------------

# `datetime` covers only the years 1 to 9999. Outside that range, a zone's rules at the nearest
# limit are used.
_EARLIEST_SECONDS = -62_100_000_000
_LATEST_SECONDS = 253_370_000_000
_EPOCH = datetime(1970, 1, 1, tzinfo=DATETIME_UTC)


class ZoneState(NamedTuple):
    """A zone's offset in seconds, abbreviation and daylight saving flag at one instant."""

    offset: int
    abbreviation: str
    is_dst: bool


class TimeZone:
    """A named time zone. The function `zone_at` takes a time in seconds since the epoch, and
    returns the zone's offset and abbreviation at that time."""

    __slots__ = ("_zone_at", "name")

    def __init__(self, name: str, zone_at: Callable[[int], ZoneState]) -> None:
        self.name = name
        self._zone_at = zone_at

    def __str__(self) -> str:
        return self.name

    def at(self, seconds: int) -> ZoneState:
        return self._zone_at(seconds)

    def offset_of_local(self, seconds: int) -> int:
        """Returns the UTC offset for a local time, given in seconds as if the zone were UTC.

        A local time that is ambiguous or skipped at a clock change gets one of the two adjacent
        offsets. As in Go, a first lookup treats the local time as UTC to estimate the instant, and
        a second lookup gives the offset at that instant.
        """
        guess = self.at(seconds).offset
        return self.at(seconds - guess).offset


def fixed_zone(name: str, offset: int) -> TimeZone:
    """Returns a zone with a constant offset from UTC."""
    state = ZoneState(offset, name, False)
    return TimeZone(name, lambda seconds: state)


UTC = fixed_zone("UTC", 0)


def _zone_lookup(zone: tzinfo | None) -> Callable[[int], ZoneState]:
    """Returns a function that gives the zone's state at an instant. If `zone` is None, the function
    uses the host's zone."""

    def zone_at(seconds: int) -> ZoneState:
        clamped = max(_EARLIEST_SECONDS, min(_LATEST_SECONDS, seconds))
        moment = (_EPOCH + timedelta(seconds=clamped)).astimezone(zone)
        offset = moment.utcoffset() or timedelta()
        abbreviation = moment.tzname() or ""
        return ZoneState(int(offset.total_seconds()), abbreviation, bool(moment.dst()))

    return zone_at


LOCAL = TimeZone("Local", _zone_lookup(None))


@lru_cache(maxsize=256)
def load_zone(name: str) -> TimeZone:
    """Loads a zone by its IANA name. Raises LookupError if it does not exist."""
    if name in ("", "UTC"):
        return UTC
    if name == "Local":
        return LOCAL
    try:
        return TimeZone(name, _zone_lookup(ZoneInfo(name)))
    # A name with very many slashes causes a RecursionError, because zoneinfo imports one nested
    # package for each slash.
    except (OSError, ValueError, RecursionError):
        raise LookupError(name) from None


# -- durations and times ------------------------------------------------------------------

NS_PER_SECOND = 1_000_000_000
_SECONDS_PER_DAY = 86_400
# The symbol of each unit and its length in nanoseconds, for formatting a duration.
_UNITS = (("µs", 1_000), ("ms", 1_000_000), ("s", NS_PER_SECOND))

MONTH_NAMES = (
    "January", "February", "March", "April", "May", "June", "July", "August", "September",
    "October", "November", "December",
)  # fmt: skip
WEEKDAY_NAMES = ("Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday")

# Go's zero time, 0001-01-01T00:00:00Z, in seconds since the epoch.
ZERO_TIME_EPOCH_SECONDS = -62_135_596_800


@total_ordering
class Duration:
    """A signed 64-bit number of nanoseconds, which wraps around on overflow."""

    __slots__ = ("ns",)

    def __init__(self, ns: int) -> None:
        self.ns = wrap_to_int64(ns)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Duration) and self.ns == other.ns

    def __lt__(self, other: Duration) -> bool:
        return self.ns < other.ns

    def __hash__(self) -> int:
        return hash(("duration", self.ns))

    def __int__(self) -> int:
        return self.ns

    def __repr__(self) -> str:
        return f"Duration({self.ns})"

    def __str__(self) -> str:
        size = abs(self.ns)
        sign = "-" if self.ns < 0 else ""
        if size == 0:
            return "0s"
        if size < 1_000:
            return f"{sign}{size}ns"
        if size < NS_PER_SECOND:
            unit, scale = _UNITS[1 if size >= 1_000_000 else 0]
            return f"{sign}{_decimal(size, scale)}{unit}"
        minutes, rest = divmod(size, 60 * NS_PER_SECOND)
        hours, minutes = divmod(minutes, 60)
        text = f"{_decimal(rest, NS_PER_SECOND)}s"
        if hours or minutes:
            text = f"{minutes}m{text}"
        return f"{sign}{hours}h{text}" if hours else sign + text


def _decimal(size: int, scale: int) -> str:
    """Formats `size / scale` without trailing zeros. `scale` is a power of ten."""
    whole, rest = divmod(size, scale)
    if not rest:
        return str(whole)
    # Adding `scale` and dropping the leading 1 pads the fraction with zeros.
    return f"{whole}.{str(scale + rest)[1:].rstrip('0')}"


@dataclass(frozen=True, slots=True)
class Month:
    """Go's `time.Month`, where January is 1."""

    value: int

    def __int__(self) -> int:
        return self.value

    def __str__(self) -> str:
        is_valid = 1 <= self.value <= 12
        return MONTH_NAMES[self.value - 1] if is_valid else f"%!Month({self.value})"


@dataclass(frozen=True, slots=True)
class Weekday:
    """Go's `time.Weekday`, where Sunday is 0."""

    value: int

    def __int__(self) -> int:
        return self.value

    def __str__(self) -> str:
        return WEEKDAY_NAMES[self.value] if self.value < 7 else f"%!Weekday({self.value})"


INTEGER_TIME_TYPES = (Duration, Month, Weekday)
"""The types that Go defines as integers, and that some builtins accept as such."""


class CivilDateTime(NamedTuple):
    """A calendar date and a time of day, without a zone."""

    year: int
    month: int
    day: int
    hour: int
    minute: int
    second: int
    days_since_epoch: int
    """Days since 1970-01-01."""


@total_ordering
class Time:
    """An instant in nanoseconds since the epoch, and the zone in which to display it.

    Comparisons ignore the zone.
    """

    __slots__ = ("ns", "zone")

    def __init__(self, ns: int, zone: TimeZone = UTC) -> None:
        self.ns = ns
        self.zone = zone

    @classmethod
    def from_millis(cls, millis: int) -> Time:
        """Returns the UTC time for a number of milliseconds since the epoch."""
        return cls(millis * 1_000_000)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Time) and self.ns == other.ns

    def __lt__(self, other: Time) -> bool:
        return self.ns < other.ns

    def __hash__(self) -> int:
        return hash(("time", self.ns))

    def __repr__(self) -> str:
        return f"Time({self.ns}, {self.zone.name!r})"

    @property
    def seconds(self) -> int:
        return self.ns // NS_PER_SECOND

    @property
    def nanosecond(self) -> int:
        return self.ns % NS_PER_SECOND

    def plus(self, duration: Duration) -> Time:
        return Time(self.ns + duration.ns, self.zone)

    def minus(self, other: Time) -> Duration:
        """Returns the difference, clamped to the range of a `Duration`."""
        return Duration(max(MIN_INT, min(MAX_INT, self.ns - other.ns)))

    def civil(self) -> CivilDateTime:
        """Returns the date and time of day in this time's zone."""
        local = self.seconds + self.zone.at(self.seconds).offset
        days, rest = divmod(local, _SECONDS_PER_DAY)
        year, month, day = civil_from_days(days)
        return CivilDateTime(year, month, day, rest // 3600, rest // 60 % 60, rest % 60, days)

    def weekday(self) -> Weekday:
        # 1970-01-01 was a Thursday, which is weekday 4.
        return Weekday((self.civil().days_since_epoch + 4) % 7)

    def year_day(self) -> int:
        civil = self.civil()
        return civil.days_since_epoch - days_from_civil(civil.year, 1, 1) + 1

    def iso_year(self) -> int:
        """Returns the ISO 8601 year, which is the year of the week's Thursday."""
        days = self.civil().days_since_epoch
        # `(days + 3) % 7` is the number of days since Monday, and Thursday is 3 days after Monday.
        return civil_from_days(days - (days + 3) % 7 + 3)[0]

    @classmethod
    def from_local(cls, seconds: int, nanosecond: int, zone: TimeZone) -> Time:
        """Converts a local time in `zone`, given in seconds as if the zone were UTC, to an
        instant."""
        return cls((seconds - zone.offset_of_local(seconds)) * NS_PER_SECOND + nanosecond, zone)


def civil_from_days(days: int) -> tuple[int, int, int]:
    """Converts days since 1970-01-01 to a Gregorian year, month and day."""
    # An era is the calendar's cycle of 400 years, or 146,097 days. Years start on March 1 here, so
    # that a leap day comes last. 1970-01-01 is 719,468 days after 0000-03-01.
    era, day_of_era = divmod(days + 719_468, 146_097)
    # Remove the leap days before dividing by 365: there is one every 4 years (1,460 days), except
    # every 100 years (36,524 days), and one more on the last day of the era.
    year_of_era = (
        day_of_era - day_of_era // 1_460 + day_of_era // 36_524 - day_of_era // 146_096
    ) // 365
    day_of_year = day_of_era - (365 * year_of_era + year_of_era // 4 - year_of_era // 100)
    # From March on, the month lengths repeat every five months (31, 30, 31, 30, 31), or 153 days.
    month_from_march = (5 * day_of_year + 2) // 153
    day = day_of_year - (153 * month_from_march + 2) // 5 + 1
    month = month_from_march + 3 if month_from_march < 10 else month_from_march - 9
    return year_of_era + era * 400 + (month <= 2), month, day


def days_from_civil(year: int, month: int, day: int) -> int:
    """Converts a date to days since 1970-01-01. An out-of-range month or day carries over."""
    # This is the inverse of `civil_from_days`, with the same eras and years from March.
    # The constant 719,469 is that function's 719,468 plus 1, because `day` counts from 1.
    carry, month_from_january = divmod(month - 1, 12)
    year += carry
    # January and February belong to the year that began in the previous March.
    year -= month_from_january < 2
    era, year_of_era = divmod(year, 400)
    day_of_year = (153 * ((month_from_january + 10) % 12) + 2) // 5
    return (
        era * 146_097
        + year_of_era * 365
        + year_of_era // 4
        - year_of_era // 100
        + day_of_year
        + day
        - 719_469
    )


# Give the types their Go names, which error messages show.
register_go_type_names(
    {
        Time: "time.Time",
        Duration: "time.Duration",
        Month: "time.Month",
        Weekday: "time.Weekday",
        TimeZone: "*time.Location",
    }
)


# -- durations from text ------------------------------------------------------------------

_NANOSECONDS_PER_UNIT = {
    "ns": 1,
    "us": 1_000,
    "µs": 1_000,
    "ms": 1_000_000,
    "s": 1_000_000_000,
    "m": 60_000_000_000,
    "h": 3_600_000_000_000,
}
# The nanoseconds in each unit that `parse_extended_duration` accepts: it adds days and weeks.
DURATION_UNITS: Mapping[str, int] = {
    **_NANOSECONDS_PER_UNIT,
    "d": 86_400_000_000_000,
    "w": 604_800_000_000_000,
}

# Go accepts both the micro sign (U+00B5) and the Greek letter mu (U+03BC).
_GO_UNITS = {**_NANOSECONDS_PER_UNIT, "μs": 1_000}
_GO_PART = re.compile(r"([0-9]*)(?:\.([0-9]*))?(ns|us|µs|μs|ms|s|m|h)")
_EXTENDED_PART = re.compile(r"([0-9]+(?:\.[0-9]+)?|\.[0-9]+)(ns|us|µs|ms|s|m|h|d|w)")


def parse_duration(text: str) -> Duration:
    """Parses a duration such as `1h30m`, as Go's `time.ParseDuration` does.

    The result is exact to the nanosecond. Raises ValueError for invalid text or an overflow.
    """
    sign, parts = _split_duration(text, _GO_PART)
    total = 0
    for whole, fraction, unit in parts:
        if not (whole or fraction):
            raise ValueError(text)
        scale = _GO_UNITS[unit]
        total += int(whole or 0) * scale + int(fraction or 0) * scale // 10 ** len(fraction or "")
    if not MIN_INT <= sign * total <= MAX_INT:
        raise ValueError(text)
    return Duration(sign * total)


def parse_extended_duration(text: str) -> Duration:
    """Parses a duration that may also use the units `d` and `w`. Raises ValueError.

    Each part is computed as a float and truncated to nanoseconds. The sum wraps around on overflow.
    """
    sign, parts = _split_duration(text, _EXTENDED_PART)
    return Duration(
        sign * sum(truncate_to_int64(float(n) * DURATION_UNITS[unit]) for n, unit in parts)
    )


def _split_duration(text: str, part: re.Pattern[str]) -> tuple[int, list[tuple[str, ...]]]:
    """Splits a duration into its sign (1 or -1) and its parts, such as `1h` and `30m`. Each part is
    returned as the groups of the pattern `part`. A bare "0" has no parts."""
    unsigned = text[1:] if text.startswith(("+", "-")) else text
    parts: list[tuple[str, ...]] = []
    position = 0
    while unsigned != "0" and (part_match := part.match(unsigned, position)):
        parts.append(part_match.groups())
        position = part_match.end()
    if unsigned != "0" and (not unsigned or position < len(unsigned)):
        raise ValueError(text)
    return -1 if text.startswith("-") else 1, parts
