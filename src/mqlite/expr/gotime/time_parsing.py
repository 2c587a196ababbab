"""Parses a time with a Go layout, as Go's `time.Parse` does."""

from __future__ import annotations

import re

from .durations import NS_PER_SECOND
from .layout_tokens import ISO_OFFSET_TOKENS, OFFSET_FORMS, split_layout
from .time_types import (
    MONTH_NAMES,
    SECONDS_PER_DAY,
    WEEKDAY_NAMES,
    Time,
    civil_from_days,
    days_from_civil,
)
from .zones import LOCAL, UTC, TimeZone, fixed_zone

DATE_LAYOUTS = (
    "2006-01-02",
    "15:04:05",
    "2006-01-02 15:04:05",
    "2006-01-02T15:04:05Z07:00",
    "02 Jan 06 15:04 MST",
    "Monday, 02-Jan-06 15:04:05 MST",
    "Mon, 02 Jan 2006 15:04:05 MST",
)
"""The layouts that the `date` builtin tries by default, in order."""

_FRACTION_PATTERN = re.compile(r"[.,][0-9]+")
_SIGNED_HOURS_PATTERN = re.compile(r"[+-][0-9]{1,19}(?![0-9])")
_ABBREVIATION_PATTERN = re.compile(r"ChST|MeST|[A-Z]{3,6}")
_HALF_YEAR_SECONDS = 183 * SECONDS_PER_DAY


class TimeParseError(ValueError):
    """The text does not match the layout."""


def parse_time(text: str, layout: str, zone: TimeZone | None = None) -> Time:
    """Parses a time. If the text names no zone, it is in `zone`, by default UTC.

    Raises TimeParseError if the text does not match the layout or the date does not exist.
    """
    reader = _TimeReader(text)
    segments = split_layout(layout)
    for index, (literal, token) in enumerate(segments):
        reader.skip_literal(literal)
        if token:
            reader.read_token(token)
        if token in ("05", "5"):
            # A fraction may follow the seconds even if the layout has none. The token ".9" reads
            # an optional fraction of any length.
            _, next_token = segments[index + 1]
            if not next_token.startswith((".", ",")):
                reader.read_fraction(".9")
    if reader.rest:
        raise TimeParseError("extra text")
    return reader.build_time(default_zone=zone or UTC, preferred_zone=zone or LOCAL)


class _TimeReader:
    """Consumes a text token by token, and collects the fields of the time. A field keeps its
    initial value if the text does not supply it."""

    def __init__(self, text: str) -> None:
        self.rest = text
        """The text that has not been consumed yet."""
        self.year = 0
        self.month: int | None = None
        self.day: int | None = None
        self.year_day: int | None = None
        self.hour = self.minute = self.second = self.nanosecond = 0
        self.am_or_pm: str | None = None
        self.is_utc = False
        """Whether the text gives its zone as "Z" or "UTC"."""
        self.offset: int | None = None
        """The numeric zone offset in the text, in seconds east of UTC."""
        self.abbreviation = ""
        """The zone abbreviation in the text, such as "CET"; empty if there is none."""

    # -- reading ---------------------------------------------------------------------------

    def skip_literal(self, literal: str) -> None:
        """Consumes the layout's literal text. A run of spaces matches any run of spaces."""
        for part in re.findall(r" +|[^ ]+", literal):
            if part[0] == " ":
                if self.rest and self.rest[0] != " ":
                    raise TimeParseError("blank expected")
                self.rest = self.rest.lstrip(" ")
            elif self.rest.startswith(part):
                self.rest = self.rest[len(part) :]
            else:
                raise TimeParseError("text differs")

    def read_token(self, token: str) -> None:
        if token[0] in "-Z":
            self.read_offset(token)
        elif token[0] in ".,":
            self.read_fraction(token)
        elif token in ("January", "Jan"):
            self.month = 1 + self.read_name(MONTH_NAMES, abbreviated=(token == "Jan"))
        elif token in ("Monday", "Mon"):
            # The weekday must be a valid name, but does not affect the date.
            self.read_name(WEEKDAY_NAMES, abbreviated=(token == "Mon"))
        elif token == "MST":
            self.read_abbreviation()
        elif token in ("PM", "pm"):
            self.read_am_or_pm(token)
        else:
            self.read_numeric_field(token)

    def read_match(self, pattern: str) -> str:
        """Consumes and returns the text that matches a regular expression."""
        found = re.match(pattern, self.rest)
        if found is None:
            raise TimeParseError("digits expected")
        self.rest = self.rest[found.end() :]
        return found.group()

    def read_int_in_range(self, pattern: str, *, minimum: int, maximum: int) -> int:
        value = int(self.read_match(pattern))
        if not minimum <= value <= maximum:
            raise TimeParseError("out of range")
        return value

    def read_numeric_field(self, token: str) -> None:
        # The tokens come from the reference time: 1 is the month, 2 the day, 3 and 15 the hour, 4
        # the minute, 5 the second, 06 and 2006 the year, and 002 the day of the year. A leading
        # zero requires all digits, and an underscore allows padding with a space.
        digits_pattern = "[0-9]{2}" if token[0] == "0" else "[0-9]{1,2}"
        match token:
            case "2006":
                self.year = int(self.read_match("[0-9]{4}"))
            case "06":
                year = int(self.read_match("[0-9]{2}"))
                self.year = year + (1900 if year >= 69 else 2000)
            case "1" | "01":
                self.month = self.read_int_in_range(digits_pattern, minimum=1, maximum=12)
            case "2" | "_2" | "02":
                if token == "_2":
                    self.rest = self.rest.removeprefix(" ")
                self.day = int(self.read_match(digits_pattern))
            case "002" | "__2":
                if token == "__2":
                    self.rest = re.sub("^ {1,2}", "", self.rest)
                self.year_day = int(self.read_match("[0-9]{3}" if token == "002" else "[0-9]{1,3}"))
            case "15":
                self.hour = self.read_int_in_range("[0-9]{1,2}", minimum=0, maximum=23)
            case "3" | "03":
                self.hour = self.read_int_in_range(digits_pattern, minimum=0, maximum=12)
            case "4" | "04":
                self.minute = self.read_int_in_range(digits_pattern, minimum=0, maximum=59)
            case _:  # "5" or "05"
                self.second = self.read_int_in_range(digits_pattern, minimum=0, maximum=59)

    def read_fraction(self, token: str) -> None:
        """Reads fractional seconds. A token such as ".000" requires exactly that many digits. With
        one such as ".999", the fraction is optional and may have any length."""
        has_fixed_width = token[1] == "0"
        if not has_fixed_width and not _FRACTION_PATTERN.match(self.rest):
            return
        pattern = f"[.,][0-9]{{{len(token) - 1}}}" if has_fixed_width else "[.,][0-9]+"
        # Skip the decimal mark, and drop any digits beyond nanoseconds.
        digits = self.read_match(pattern)[1:10]
        self.nanosecond = int(digits.ljust(9, "0"))

    def read_name(self, names: tuple[str, ...], *, abbreviated: bool) -> int:
        """Consumes one of the names, in any case, and returns its index. An abbreviated name has
        three letters."""
        for index, name in enumerate(names):
            wanted = name[:3] if abbreviated else name
            if self.rest[: len(wanted)].lower() == wanted.lower():
                self.rest = self.rest[len(wanted) :]
                return index
        raise TimeParseError("name expected")

    def read_am_or_pm(self, token: str) -> None:
        am_or_pm = self.read_match("[AP]M" if token == "PM" else "[ap]m")
        self.am_or_pm = am_or_pm.lower()

    def read_offset(self, token: str) -> None:
        if token in ISO_OFFSET_TOKENS and self.rest.startswith("Z"):
            self.rest = self.rest[1:]
            self.is_utc = True
            return
        field_count, separator = OFFSET_FORMS[token[1:]]
        text = self.read_match("[+-]" + separator.join(["[0-9]{2}"] * field_count))
        # The two zeros stand in for minutes and seconds that the form omits.
        parts = [int(part) for part in re.findall("[0-9]{2}", text)] + [0, 0]
        hours, minutes, seconds = parts[:3]
        if hours > 24 or minutes > 60 or seconds > 60:
            raise TimeParseError("zone offset out of range")
        offset = hours * 3600 + minutes * 60 + seconds
        self.offset = -offset if text[0] == "-" else offset

    def read_abbreviation(self) -> None:
        if self.rest.startswith("UTC"):
            self.rest = self.rest[3:]
            self.is_utc = True
            return
        self.abbreviation = self.rest[: _abbreviation_length(self.rest)]
        if not self.abbreviation:
            raise TimeParseError("zone expected")
        self.rest = self.rest[len(self.abbreviation) :]

    # -- the result ------------------------------------------------------------------------

    def build_time(self, *, default_zone: TimeZone, preferred_zone: TimeZone) -> Time:
        """Builds the time from the parsed fields.

        If the text names no zone, the time is in `default_zone`. If the text's offset or
        abbreviation matches `preferred_zone`, the time is in that zone. Otherwise it is in UTC or
        in a fixed zone, as the text says.
        """
        wall_seconds = self.compute_wall_seconds()
        if self.is_utc:
            return Time.from_wall_clock(wall_seconds, self.nanosecond, UTC)
        if self.offset is not None:
            return self.build_time_from_offset(wall_seconds, self.offset, preferred_zone)
        if self.abbreviation:
            return self.build_time_from_abbreviation(wall_seconds, preferred_zone)
        return Time.from_wall_clock(wall_seconds, self.nanosecond, default_zone)

    def compute_wall_seconds(self) -> int:
        """Returns the parsed date and time in seconds since the epoch, as if the zone were UTC."""
        if self.am_or_pm == "pm" and self.hour < 12:
            self.hour += 12
        elif self.am_or_pm == "am" and self.hour == 12:
            self.hour = 0
        days = self.compute_epoch_days()
        return days * SECONDS_PER_DAY + self.hour * 3600 + self.minute * 60 + self.second

    def compute_epoch_days(self) -> int:
        """Returns the date as days since 1970-01-01. Raises TimeParseError if it does not exist."""
        if self.year_day is not None:
            return self.epoch_days_from_year_day(self.year_day)
        month = self.month or 1
        day = 1 if self.day is None else self.day
        days = days_from_civil(self.year, month, day)
        month_start = days_from_civil(self.year, month, 1)
        next_month_start = days_from_civil(self.year, month + 1, 1)
        if not month_start <= days < next_month_start:
            raise TimeParseError("day out of range")
        return days

    def epoch_days_from_year_day(self, year_day: int) -> int:
        """Converts a day of the year to days since 1970-01-01. It must agree with any month and day
        that were also parsed."""
        days = days_from_civil(self.year, 1, year_day)
        year, month, day = civil_from_days(days)
        if (year, month, day) != (self.year, self.month or month, self.day or day):
            raise TimeParseError("day-of-year does not match")
        return days

    def build_time_from_offset(
        self, wall_seconds: int, offset: int, preferred_zone: TimeZone
    ) -> Time:
        epoch_seconds = wall_seconds - offset
        state = preferred_zone.state_at(epoch_seconds)
        abbreviation_matches = not self.abbreviation or self.abbreviation == state.abbreviation
        if state.offset == offset and abbreviation_matches:
            zone = preferred_zone
        else:
            zone = fixed_zone(self.abbreviation, offset)
        return Time(epoch_seconds * NS_PER_SECOND + self.nanosecond, zone)

    def build_time_from_abbreviation(self, wall_seconds: int, preferred_zone: TimeZone) -> Time:
        # Also look half a year before and after the date, to find both the zone's standard and its
        # daylight saving abbreviation.
        for shift in (0, -_HALF_YEAR_SECONDS, _HALF_YEAR_SECONDS):
            state = preferred_zone.state_at(wall_seconds + shift)
            if state.abbreviation == self.abbreviation:
                epoch_seconds = wall_seconds - state.offset
                return Time(epoch_seconds * NS_PER_SECOND + self.nanosecond, preferred_zone)
        # An unknown abbreviation gets the offset 0, unless it has the form "GMT+3".
        hours = self.abbreviation[3:] if self.abbreviation.startswith("GMT") else ""
        zone = fixed_zone(self.abbreviation, int(hours or 0) * 3600)
        return Time.from_wall_clock(wall_seconds, self.nanosecond, zone)


def _abbreviation_length(text: str) -> int:
    """Returns the length of the zone abbreviation at the start of the text, by Go's heuristics; 0
    if there is none."""
    if text.startswith("GMT"):
        return 3 + _signed_hours_length(text[3:])
    if text.startswith(("+", "-")):
        return _signed_hours_length(text)
    found = _ABBREVIATION_PATTERN.match(text)
    if found is None:
        return 0
    letters = found.group()
    # Any three capitals are accepted. Four or five must end in "T", with a few exceptions.
    valid_by_length = {
        3: True,
        4: letters[3:] == "T" or letters in ("WITA", "ChST", "MeST"),
        5: letters[4:] == "T",
    }
    return len(letters) if valid_by_length.get(len(letters), False) else 0


def _signed_hours_length(text: str) -> int:
    """Returns the length of an offset such as "+3" at the start of the text; 0 if there is none."""
    found = _SIGNED_HOURS_PATTERN.match(text)
    if found is None or int(found.group()[1:]) > 23:
        return 0
    return found.end()
