"""Go's `time.Time`, `time.Month` and `time.Weekday` for filter expressions.

The calendar arithmetic is written out here, because Go's times reach far beyond the years that
Python's `datetime` supports. A "civil" date or time is one on the calendar, without a zone.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import total_ordering
from typing import NamedTuple

from mqlite.expr.values import MAX_INT, MIN_INT, register_go_type_names

from .durations import (
    NS_PER_MILLISECOND,
    NS_PER_SECOND,
    Duration,
)
from .zones import (
    UTC,
    TimeZone,
)

SECONDS_PER_DAY = 86_400

MONTH_NAMES = (
    "January", "February", "March", "April", "May", "June", "July", "August", "September",
    "October", "November", "December",
)  # fmt: skip
WEEKDAY_NAMES = ("Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday")


@dataclass(frozen=True, slots=True)
class Month:
    """Go's `time.Month`, where January is 1. An invalid month prints as it does in Go."""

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
        return cls(millis * NS_PER_MILLISECOND)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Time) and self.ns == other.ns

    def __lt__(self, other: Time) -> bool:
        return self.ns < other.ns

    def __hash__(self) -> int:
        return hash(("time", self.ns))

    def __repr__(self) -> str:
        return f"Time({self.ns}, {self.zone.name!r})"

    @property
    def epoch_seconds(self) -> int:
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
        wall_seconds = self.epoch_seconds + self.zone.state_at(self.epoch_seconds).offset
        days_since_epoch, second_of_day = divmod(wall_seconds, SECONDS_PER_DAY)
        year, month, day = civil_from_days(days_since_epoch)
        hour = second_of_day // 3600
        minute = second_of_day // 60 % 60
        second = second_of_day % 60
        return CivilDateTime(year, month, day, hour, minute, second, days_since_epoch)

    def weekday(self) -> Weekday:
        # 1970-01-01 was a Thursday, which is weekday 4.
        return Weekday((self.civil().days_since_epoch + 4) % 7)

    def year_day(self) -> int:
        """Returns the day of the year, where January 1 is 1."""
        civil = self.civil()
        return civil.days_since_epoch - days_from_civil(civil.year, 1, 1) + 1

    def iso_year(self) -> int:
        """Returns the ISO 8601 year, which is the year of the week's Thursday."""
        days = self.civil().days_since_epoch
        days_since_monday = (days + 3) % 7
        thursday = days - days_since_monday + 3
        year, _, _ = civil_from_days(thursday)
        return year

    @classmethod
    def from_wall_clock(cls, wall_seconds: int, nanosecond: int, zone: TimeZone) -> Time:
        """Returns the instant at which the clocks in `zone` show a given date and time.
        `wall_seconds` is that date and time in seconds since the epoch, as if the zone were UTC."""
        epoch_seconds = wall_seconds - zone.offset_for_wall_clock(wall_seconds)
        return cls(epoch_seconds * NS_PER_SECOND + nanosecond, zone)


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
    year = year_of_era + era * 400
    if month <= 2:
        # January and February fall in the calendar year after the March that began the year.
        year += 1
    return year, month, day


def days_from_civil(year: int, month: int, day: int) -> int:
    """Converts a date to days since 1970-01-01. An out-of-range month or day carries over."""
    # This is the inverse of `civil_from_days`, with the same eras and years from March.
    # The constant 719,469 is that function's 719,468 plus 1, because `day` counts from 1.
    carry, month_from_january = divmod(month - 1, 12)
    year += carry
    if month_from_january < 2:
        # January and February belong to the year that began in the previous March.
        year -= 1
    era, year_of_era = divmod(year, 400)
    month_from_march = (month_from_january + 10) % 12
    days_before_month = (153 * month_from_march + 2) // 5
    return (
        era * 146_097
        + year_of_era * 365
        + year_of_era // 4
        - year_of_era // 100
        + days_before_month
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
