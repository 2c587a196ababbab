"""Computes when a cron expression is next due in a time zone.

A schedule is due whenever the local time in its zone is a minute that the expression matches. By
default, a time that daylight saving skips in spring is therefore never due, and a time that is
repeated in autumn is due twice. `cron_fields.py` parses the five fields.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import MAXYEAR, UTC, date, datetime, time, timedelta, tzinfo
from typing import Final, NamedTuple

import msgspec

from mqlite.cron.cron_fields import parse_fields
from mqlite.cron.time_zones import load_zone, normalize_zone_name
from mqlite.durations import to_ms
from mqlite.errors import InvalidArgument
from mqlite.runtime.lazy_imports import calendar
from mqlite.runtime.text_input import strip_quotes_and_whitespace
from mqlite.types.times import from_epoch_ms

_MAX_TEXT_LENGTH: Final = 1000
_HORIZON_YEARS: Final = 5
"""The search for the next due time ends this many calendar years after the current one."""
_EVERY_PREFIX: Final = "@every "
_LONGEST_INTERVAL_MS: Final = 366 * 86_400_000
_END_OF_YEAR_9999_MS: Final = 253_402_300_799_000
_LEAP_YEAR: Final = 2000
"""Any leap year. It gives each month its greatest length, so that February 29 counts as a date."""


class _Instants(NamedTuple):
    """The moments, in UTC, at which a zone's clocks show a given local time.

    Normally there is one such moment, and the two fields are equal. They differ if a clock change
    repeats or skips the local time.
    """

    first: datetime
    repeat: datetime
    """When the clocks show the local time for the second time, after they have been set back."""

    @property
    def is_skipped(self) -> bool:
        """Whether the clocks jump over the local time, so that it never occurs. For such a time,
        Python computes a `first` that is after the jump, and a `repeat` that is before the jump
        (PEP 495)."""
        return self.first > self.repeat


class Cron(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed cron expression with its time zone. Create one with `parse`."""

    minutes: tuple[int, ...] = ()
    hours: tuple[int, ...] = ()
    days: frozenset[int] = frozenset()
    has_last_day: bool = False
    """Whether the last day of each month matches, in addition to `days`."""
    months: tuple[int, ...] = ()
    weekdays: frozenset[int] = frozenset()
    either_day_suffices: bool = False
    """Whether a date needs to match only one of `days` and `weekdays`. As usual in cron, this is
    true if neither field is a star. So `0 0 1 * MON` is due on the 1st of each month, and also on
    every Monday."""
    zone: tzinfo
    every_ms: int = 0
    """The interval of an expression such as `@every 90m`, or 0. Such an expression is due at the
    multiples of its interval since the epoch, and ignores the other fields."""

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

        Macros such as `@daily`, `@every 90m`, 7 for Sunday, full names, ranges such as `FRI-MON`,
        `L` for a month's last day, and a time zone in any letter case are accepted too.
        `blockqueue_dialect` refuses these extensions, to match BlockQueue, another queue server
        whose HTTP API the broker offers.
        `reject_oversized_steps` refuses a step larger than its field, such as `*/90` for minutes.

        Raises InvalidArgument for an invalid expression or time zone, and for a date that never
        occurs, such as February 30.
        """
        for name, value in (("cron", expression), ("timezone", timezone)):
            if not isinstance(value, str):
                raise InvalidArgument(f"{name} must be text, got {type(value).__name__}")
            if len(value) > _MAX_TEXT_LENGTH:
                raise InvalidArgument(f"{name} must be at most {_MAX_TEXT_LENGTH} characters long")
        text = strip_quotes_and_whitespace(expression)
        if not blockqueue_dialect and text.lower().startswith(_EVERY_PREFIX):
            return cls(
                zone=load_zone(normalize_zone_name(timezone)),
                every_ms=_parse_interval_ms(text[len(_EVERY_PREFIX) :]),
            )
        minutes, hours, days, months, weekdays = parse_fields(
            expression,
            blockqueue_dialect=blockqueue_dialect,
            reject_oversized_steps=reject_oversized_steps,
        )
        either_day_suffices = not (days.is_star or weekdays.is_star)
        longest_month_days = max(
            calendar.monthrange(_LEAP_YEAR, month)[1] for month in months.values
        )
        if not (either_day_suffices or days.has_last_day) and days.values[0] > longest_month_days:
            raise InvalidArgument(f"cron is never due: the date does not exist in {expression!r}")
        return cls(
            minutes=minutes.values,
            hours=hours.values,
            days=frozenset(days.values),
            has_last_day=days.has_last_day,
            months=months.values,
            weekdays=frozenset(weekdays.values),
            either_day_suffices=either_day_suffices,
            zone=load_zone(timezone if blockqueue_dialect else normalize_zone_name(timezone)),
        )

    def next_due_after(self, instant: int, *, once_at_dst_change: bool = False) -> int | None:
        """Returns the first due time after `instant`; both are epoch milliseconds.

        With `once_at_dst_change`, a skipped local time is due when the clocks jump over it, and a
        repeated one only the first time. An expression that matches all 24 hours ignores this.

        Returns None if there is no due time before the end of the fifth calendar year after
        `instant`.
        """
        if self.every_ms:
            next_ms = (instant // self.every_ms + 1) * self.every_ms
            return next_ms if next_ms <= _END_OF_YEAR_9999_MS else None
        once_at_dst_change = once_at_dst_change and len(self.hours) < 24
        try:
            due = self._find_next_match(from_epoch_ms(instant), once_at_dst_change)
        except OverflowError:  # the calendar ends with the year 9999
            return None
        return None if due is None else int(due.timestamp()) * 1000

    def _find_next_match(self, now: datetime, once_at_dst_change: bool) -> datetime | None:
        """Returns the earliest instant after `now` at which the local time matches."""
        local_now = now.astimezone(self.zone).replace(tzinfo=None)
        # Normally the search starts at `local_now`. But at 01:45, if the clocks will go back from
        # 02:00 to 01:00, then 01:30 is still to come. So start earlier by the size of that change.
        current = self._instants_of(local_now)
        search_start = local_now - (current.repeat - current.first)
        # The earliest match that the clocks have shown once already, and will show again.
        upcoming_repeat: datetime | None = None
        for local_time in self._matching_local_times(search_start):
            instants = self._instants_of(local_time)
            if once_at_dst_change:
                instants = self._reduce_to_one_instant(instants)
            if instants.is_skipped:
                continue
            if instants.first > now:
                # No later local time can be due sooner, but `upcoming_repeat` can: if the clocks go
                # back from 02:00 to 01:00, the second 01:30 comes before 02:15.
                return min(instants.first, upcoming_repeat or instants.first)
            if instants.repeat > now and upcoming_repeat is None:
                upcoming_repeat = instants.repeat
        return upcoming_repeat

    def _instants_of(self, local_time: datetime) -> _Instants:
        return _Instants(
            first=local_time.replace(tzinfo=self.zone, fold=0).astimezone(UTC),
            repeat=local_time.replace(tzinfo=self.zone, fold=1).astimezone(UTC),
        )

    def _reduce_to_one_instant(self, instants: _Instants) -> _Instants:
        """Makes a local time due exactly once. A skipped time becomes due when the clocks jump. A
        repeated time is due only the first time."""
        if instants.is_skipped:
            jump = self._find_clock_jump(before=instants.repeat, after=instants.first)
            return _Instants(first=jump, repeat=jump)
        return _Instants(first=instants.first, repeat=instants.first)

    def _find_clock_jump(self, before: datetime, after: datetime) -> datetime:
        """Finds the instant between these two at which the clocks jump, by binary search."""
        offset_after_jump = after.astimezone(self.zone).utcoffset()
        while half_gap_s := (after - before) // timedelta(seconds=2):
            middle = before + timedelta(seconds=half_gap_s)
            if middle.astimezone(self.zone).utcoffset() == offset_after_jump:
                after = middle
            else:
                before = middle
        return after

    def _matching_local_times(self, start: datetime) -> Iterator[datetime]:
        """Yields the matching local times in order, starting at the minute of `start`."""
        for day in self._matching_days(start.date()):
            first_hour, first_minute = (start.hour, start.minute) if day == start.date() else (0, 0)
            for hour in self.hours:
                if hour < first_hour:
                    continue
                for minute in self.minutes:
                    if (hour, minute) >= (first_hour, first_minute):
                        yield datetime.combine(day, time(hour, minute))

    def _matching_days(self, start: date) -> Iterator[date]:
        for year in range(start.year, min(start.year + _HORIZON_YEARS, MAXYEAR) + 1):
            for month in self.months:
                if (year, month) < (start.year, start.month):
                    continue
                first_day = start.day if (year, month) == (start.year, start.month) else 1
                for day_of_month in range(first_day, calendar.monthrange(year, month)[1] + 1):
                    day = date(year, month, day_of_month)
                    if self._matches_day(day):
                        yield day

    def _matches_day(self, day: date) -> bool:
        matches_day_of_month = day.day in self.days or (
            self.has_last_day and day.day == calendar.monthrange(day.year, day.month)[1]
        )
        matches_weekday = day.isoweekday() % 7 in self.weekdays
        if self.either_day_suffices:
            return matches_day_of_month or matches_weekday
        return matches_day_of_month and matches_weekday


def _parse_interval_ms(text: str) -> int:
    """Parses the interval of `@every`. Raises InvalidArgument."""
    ms = to_ms(text.strip(), "the interval")
    if ms % 1000 or not 0 < ms <= _LONGEST_INTERVAL_MS:
        raise InvalidArgument(f"the interval must be whole seconds, from 1s to 366d, got {text!r}")
    return ms
