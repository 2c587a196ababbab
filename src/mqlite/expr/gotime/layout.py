"""Formats and parses times with Go's layouts.

A layout shows how the reference time, Mon Jan 2 15:04:05 2006 -0700, would be written. A *piece* is
a token of a layout that stands for a field, such as `2006` or `Jan`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import lru_cache

from .time_types import (
    LOCAL,
    MONTH_NAMES,
    NS_PER_SECOND,
    UTC,
    WEEKDAY_NAMES,
    CivilDateTime,
    Time,
    TimeZone,
    civil_from_days,
    days_from_civil,
    fixed_zone,
)

RFC3339_NANO = "2006-01-02T15:04:05.999999999Z07:00"
STRING_LAYOUT = "2006-01-02 15:04:05.999999999 -0700 MST"

# The ways to write a zone offset. The key is the piece without its leading "-" or "Z". The value is
# the number of fields (hours, minutes, seconds) and the separator between them.
_ZONE_FORMS = {
    "0700": (2, ""), "07:00": (2, ":"), "07": (1, ""),
    "070000": (3, ""), "07:00:00": (3, ":"),
}  # fmt: skip
# The pieces that write an offset of zero as "Z", as ISO 8601 does.
_ISO_ZONES = frozenset("Z" + form for form in _ZONE_FORMS)

# Earlier alternatives take precedence. `Jan` and `Mon` are plain text if a lowercase letter
# follows.
_PIECE = re.compile(
    r"January|Jan(?![a-z])|Monday|Mon(?![a-z])|MST|2006|__2|002|_2006|_2"
    r"|Z070000|Z07:00:00|Z0700|Z07:00|Z07|-070000|-07:00:00|-0700|-07:00|-07"
    r"|01|02|03|04|05|06|15|PM|pm|[.,](?:0+|9+)(?![0-9])|[12345]"
)


def _pieces(layout: str) -> tuple[tuple[str, str], ...]:
    """Splits a layout into (plain text, piece) pairs. The last pair holds the trailing plain text,
    and its piece is the empty string."""
    # A layout may come from a message and be very long. Caching only short ones bounds the memory.
    return _cached_pieces(layout) if len(layout) <= 64 else tuple(_split(layout))


@lru_cache(maxsize=256)
def _cached_pieces(layout: str) -> tuple[tuple[str, str], ...]:
    return tuple(_split(layout))


def _split(layout: str) -> Iterator[tuple[str, str]]:
    plain_start = 0
    for piece_match in _PIECE.finditer(layout):
        start, piece = piece_match.start(), piece_match.group()
        if piece == "_2006":
            # This is an underscore followed by the year, not the space-padded day `_2`.
            start, piece = start + 1, "2006"
        yield layout[plain_start:start], piece
        plain_start = piece_match.end()
    yield layout[plain_start:], ""


def format_time(time: Time, layout: str) -> str:
    """Formats a time in its own zone."""
    civil = time.civil()
    parts: list[str] = []
    for plain, piece in _pieces(layout):
        parts.append(plain)
        if piece:
            parts.append(_format_piece(time, civil, piece))
    return "".join(parts)


def _format_piece(time: Time, civil: CivilDateTime, piece: str) -> str:
    if piece[0] in "-Z":
        return _format_zone(time, piece)
    if piece[0] in ".,":
        return _format_fraction(time, piece)
    return _FORMATTERS[piece](time, civil)


_FORMATTERS: dict[str, Callable[[Time, CivilDateTime], str]] = {
    "2006": lambda time, civil: f"{'-' if civil.year < 0 else ''}{abs(civil.year):04d}",
    "06": lambda time, civil: f"{abs(civil.year):02d}"[-2:],
    "002": lambda time, civil: f"{time.year_day():03d}",
    "__2": lambda time, civil: f"{time.year_day():3d}",
    "January": lambda time, civil: MONTH_NAMES[civil.month - 1],
    "Jan": lambda time, civil: MONTH_NAMES[civil.month - 1][:3],
    "01": lambda time, civil: f"{civil.month:02d}",
    "1": lambda time, civil: str(civil.month),
    "Monday": lambda time, civil: str(time.weekday()),
    "Mon": lambda time, civil: str(time.weekday())[:3],
    "02": lambda time, civil: f"{civil.day:02d}",
    "_2": lambda time, civil: f"{civil.day:2d}",
    "2": lambda time, civil: str(civil.day),
    "15": lambda time, civil: f"{civil.hour:02d}",
    "03": lambda time, civil: f"{civil.hour % 12 or 12:02d}",
    "3": lambda time, civil: str(civil.hour % 12 or 12),
    "04": lambda time, civil: f"{civil.minute:02d}",
    "4": lambda time, civil: str(civil.minute),
    "05": lambda time, civil: f"{civil.second:02d}",
    "5": lambda time, civil: str(civil.second),
    "MST": lambda time, civil: _abbreviation(time),
    "PM": lambda time, civil: "PM" if civil.hour >= 12 else "AM",
    "pm": lambda time, civil: "pm" if civil.hour >= 12 else "am",
}


def _format_fraction(time: Time, piece: str) -> str:
    """Formats fractional seconds. A piece of zeros has a fixed width; one of nines drops trailing
    zeros."""
    digits = f"{time.nanosecond:09d}"[: len(piece) - 1]
    if piece[1] == "0":
        return piece[0] + digits.ljust(len(piece) - 1, "0")
    digits = digits.rstrip("0")
    return piece[0] + digits if digits else ""


def _format_zone(time: Time, piece: str) -> str:
    offset = time.zone.at(time.seconds).offset
    if piece in _ISO_ZONES and offset == 0:
        return "Z"
    return _offset_text(offset, piece[1:])


def _offset_text(offset: int, form: str) -> str:
    """Formats a signed UTC offset in one of the `_ZONE_FORMS`."""
    size = abs(offset)
    count, separator = _ZONE_FORMS[form]
    parts = (size // 3600, size // 60 % 60, size % 60)[:count]
    sign = "-" if offset < 0 else "+"
    return sign + separator.join(f"{part:02d}" for part in parts)


def _abbreviation(time: Time) -> str:
    zone = time.zone.at(time.seconds)
    if zone.abbreviation:
        return zone.abbreviation
    return _offset_text(zone.offset, "0700")


# -- parsing ------------------------------------------------------------------------------

DATE_LAYOUTS = (
    "2006-01-02",
    "15:04:05",
    "2006-01-02 15:04:05",
    "2006-01-02T15:04:05Z07:00",
    "02 Jan 06 15:04 MST",
    "Monday, 02-Jan-06 15:04:05 MST",
    "Mon, 02 Jan 2006 15:04:05 MST",
)
"""The layouts that `date(s)` tries, in order."""

_FRACTION = re.compile(r"[.,][0-9]+")
_SIGNED_HOURS = re.compile(r"[+-][0-9]{1,19}(?![0-9])")
_ABBREVIATION = re.compile(r"ChST|MeST|[A-Z]{3,6}")
# In seconds. Looking up a zone this long before and after a date finds both its standard and its
# daylight saving abbreviation.
_HALF_A_YEAR = 183 * 86_400


class TimeParseError(ValueError):
    """The text does not match the layout."""


def parse_time(text: str, layout: str, zone: TimeZone | None = None) -> Time:
    """Parses a time. If the text names no zone, it is in `zone`, by default UTC.

    Raises BadTime if the text does not match the layout or the date does not exist.
    """
    reader = _LayoutReader(text)
    pieces = _pieces(layout)
    for index, (plain, piece) in enumerate(pieces):
        reader.skip(plain)
        if piece:
            reader.read(piece)
        if piece in ("05", "5") and not pieces[index + 1][1].startswith((".", ",")):
            # A fraction may follow the seconds even if the layout has none. The piece ".9" reads
            # an optional fraction of any length.
            reader.read_fraction(".9")
    if reader.rest:
        raise TimeParseError("extra text")
    return reader.time(zone or UTC, zone or LOCAL)


class _LayoutReader:
    """Reads a text piece by piece. It holds the `rest` of the text, and the fields that have been
    parsed so far. A field is None, or has its default, if the text has not supplied it."""

    def __init__(self, text: str) -> None:
        self.rest = text
        self.year = 0
        self.month: int | None = None
        self.day: int | None = None
        self.year_day: int | None = None
        self.hour = self.minute = self.second = self.nanosecond = 0
        self.am_or_pm: str | None = None
        self.utc = False
        """Whether the text gives its zone as "Z" or "UTC"."""
        self.offset: int | None = None
        """The numeric zone offset in the text, in seconds east of UTC."""
        self.abbreviation = ""
        """The zone abbreviation in the text, such as "CET"; empty if there is none."""

    # -- reading ---------------------------------------------------------------------------

    def skip(self, plain: str) -> None:
        """Consumes the layout's plain text. A run of spaces matches any run of spaces."""
        for part in re.findall(r" +|[^ ]+", plain):
            if part[0] == " ":
                if self.rest and self.rest[0] != " ":
                    raise TimeParseError("blank expected")
                self.rest = self.rest.lstrip(" ")
            elif self.rest.startswith(part):
                self.rest = self.rest[len(part) :]
            else:
                raise TimeParseError("text differs")

    def read(self, piece: str) -> None:
        if piece[0] in "-Z":
            self.read_offset(piece)
        elif piece[0] in ".,":
            self.read_fraction(piece)
        elif piece in ("January", "Jan"):
            self.month = 1 + self.name(MONTH_NAMES, short=piece == "Jan")
        elif piece in ("Monday", "Mon"):
            # The weekday must be a valid name, but does not affect the date.
            self.name(WEEKDAY_NAMES, short=piece == "Mon")
        elif piece == "MST":
            self.read_abbreviation()
        elif piece in ("PM", "pm"):
            self.read_am_or_pm(piece)
        else:
            self.read_number(piece)

    def take(self, pattern: str) -> str:
        """Consumes and returns the text that matches a regular expression. Raises BadTime if none
        does."""
        found = re.match(pattern, self.rest)
        if found is None:
            raise TimeParseError("digits expected")
        self.rest = self.rest[found.end() :]
        return found.group()

    def number(self, pattern: str, least: int, greatest: int) -> int:
        value = int(self.take(pattern))
        if not least <= value <= greatest:
            raise TimeParseError("out of range")
        return value

    def read_number(self, piece: str) -> None:
        # The pieces come from the reference time: 1 is the month, 2 the day, 3 and 15 the hour, 4
        # the minute, 5 the second, 06 and 2006 the year, and 002 the day of the year. A leading
        # zero requires all digits, and an underscore allows padding with a space.
        digits = "[0-9]{2}" if piece[0] == "0" else "[0-9]{1,2}"
        match piece:
            case "2006":
                self.year = int(self.take("[0-9]{4}"))
            case "06":
                year = int(self.take("[0-9]{2}"))
                self.year = year + (1900 if year >= 69 else 2000)
            case "1" | "01":
                self.month = self.number(digits, 1, 12)
            case "2" | "_2" | "02":
                if piece == "_2":
                    self.rest = self.rest.removeprefix(" ")
                self.day = int(self.take(digits))
            case "002" | "__2":
                if piece == "__2":
                    self.rest = re.sub("^ {1,2}", "", self.rest)
                self.year_day = int(self.take("[0-9]{3}" if piece == "002" else "[0-9]{1,3}"))
            case "15":
                self.hour = self.number("[0-9]{1,2}", 0, 23)
            case "3" | "03":
                self.hour = self.number(digits, 0, 12)
            case "4" | "04":
                self.minute = self.number(digits, 0, 59)
            case _:
                self.second = self.number(digits, 0, 59)

    def read_fraction(self, piece: str) -> None:
        """Reads fractional seconds. A piece of zeros requires exactly that many digits; with nines,
        the fraction is optional and may have any length."""
        if piece[1] == "9" and not _FRACTION.match(self.rest):
            return
        pattern = f"[.,][0-9]{{{len(piece) - 1}}}" if piece[1] == "0" else "[.,][0-9]+"
        self.nanosecond = int(self.take(pattern)[1:10].ljust(9, "0"))

    def name(self, names: tuple[str, ...], *, short: bool) -> int:
        """Consumes one of the names, or with `short` its first three letters, and returns its
        index."""
        for index, name in enumerate(names):
            wanted = name[:3] if short else name
            if self.rest[: len(wanted)].lower() == wanted.lower():
                self.rest = self.rest[len(wanted) :]
                return index
        raise TimeParseError("name expected")

    def read_am_or_pm(self, piece: str) -> None:
        am_or_pm = self.take("[AP]M" if piece == "PM" else "[ap]m")
        self.am_or_pm = am_or_pm.lower()

    def read_offset(self, piece: str) -> None:
        if piece in _ISO_ZONES and self.rest.startswith("Z"):
            self.rest = self.rest[1:]
            self.utc = True
            return
        count, separator = _ZONE_FORMS[piece[1:]]
        text = self.take("[+-]" + separator.join(["[0-9]{2}"] * count))
        parts = [int(part) for part in re.findall("[0-9]{2}", text)] + [0, 0]
        hours, minutes, seconds = parts[:3]
        if hours > 24 or minutes > 60 or seconds > 60:
            raise TimeParseError("zone offset out of range")
        offset = hours * 3600 + minutes * 60 + seconds
        self.offset = -offset if text[0] == "-" else offset

    def read_abbreviation(self) -> None:
        if self.rest.startswith("UTC"):
            self.rest = self.rest[3:]
            self.utc = True
            return
        self.abbreviation = self.rest[: _abbreviation_length(self.rest)]
        if not self.abbreviation:
            raise TimeParseError("zone expected")
        self.rest = self.rest[len(self.abbreviation) :]

    # -- the result ------------------------------------------------------------------------

    def time(self, default: TimeZone, local: TimeZone) -> Time:
        """Builds the time from the parsed fields.

        If the text names no zone, the time is in the zone `default`. If the text has an offset or
        abbreviation that matches the zone `local`, the time is in `local`. Otherwise the time is in
        UTC or in a fixed zone, as the text says.
        """
        seconds = self.local_seconds()
        if self.utc:
            return Time.from_local(seconds, self.nanosecond, UTC)
        if self.offset is not None:
            return self.with_offset(seconds, self.offset, local)
        if self.abbreviation:
            return self.with_abbreviation(seconds, local)
        return Time.from_local(seconds, self.nanosecond, default)

    def local_seconds(self) -> int:
        """Returns the parsed date and time in seconds since the epoch, as if the zone were UTC."""
        if self.am_or_pm == "pm" and self.hour < 12:
            self.hour += 12
        elif self.am_or_pm == "am" and self.hour == 12:
            self.hour = 0
        days = self.days()
        return days * 86_400 + self.hour * 3600 + self.minute * 60 + self.second

    def days(self) -> int:
        """Returns the date as days since 1970-01-01. Raises BadTime if it does not exist."""
        if self.year_day is not None:
            return self.days_from_year_day(self.year_day)
        month, day = self.month or 1, 1 if self.day is None else self.day
        days = days_from_civil(self.year, month, day)
        month_start, next_month_start = (
            days_from_civil(self.year, month + later, 1) for later in (0, 1)
        )
        if not month_start <= days < next_month_start:
            raise TimeParseError("day out of range")
        return days

    def days_from_year_day(self, year_day: int) -> int:
        """Like `days`, for a day of the year, which must agree with any month and day that were
        also parsed."""
        days = days_from_civil(self.year, 1, year_day)
        year, month, day = civil_from_days(days)
        if (year, month, day) != (self.year, self.month or month, self.day or day):
            raise TimeParseError("day-of-year does not match")
        return days

    def with_offset(self, seconds: int, offset: int, local: TimeZone) -> Time:
        """Builds the time for a text with a numeric offset. `seconds` is the result of
        `local_seconds`."""
        seconds -= offset
        local_state = local.at(seconds)
        matches_local = local_state.offset == offset and self.abbreviation in (
            "",
            local_state.abbreviation,
        )
        zone = local if matches_local else fixed_zone(self.abbreviation, offset)
        return Time(seconds * NS_PER_SECOND + self.nanosecond, zone)

    def with_abbreviation(self, seconds: int, local: TimeZone) -> Time:
        """Builds the time for a text that has a zone abbreviation but no numeric offset. `seconds`
        is the result of `local_seconds`."""
        for probe in (seconds, seconds - _HALF_A_YEAR, seconds + _HALF_A_YEAR):
            local_state = local.at(probe)
            if local_state.abbreviation == self.abbreviation:
                return Time((seconds - local_state.offset) * NS_PER_SECOND + self.nanosecond, local)
        # An unknown abbreviation gets the offset 0, unless it has the form "GMT+3".
        hours = self.abbreviation[3:] if self.abbreviation.startswith("GMT") else ""
        zone = fixed_zone(self.abbreviation, int(hours or 0) * 3600)
        return Time.from_local(seconds, self.nanosecond, zone)


def _abbreviation_length(text: str) -> int:
    """Returns the length of the zone abbreviation at the start of the text, by Go's heuristics; 0
    if there is none."""
    if text.startswith("GMT"):
        return 3 + _signed_hours_length(text[3:])
    if text.startswith(("+", "-")):
        return _signed_hours_length(text)
    found = _ABBREVIATION.match(text)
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
    found = _SIGNED_HOURS.match(text)
    if found is None or int(found.group()[1:]) > 23:
        return 0
    return found.end()
