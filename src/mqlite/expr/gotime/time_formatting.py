"""Formats a time with a Go layout, as Go's `Time.Format` does."""

from __future__ import annotations

from collections.abc import Callable

from mqlite.expr.gotime.layout_tokens import ISO_OFFSET_TOKENS, OFFSET_FORMS, split_layout
from mqlite.expr.gotime.time_types import MONTH_NAMES, CivilDateTime, Time

RFC3339_NANO = "2006-01-02T15:04:05.999999999Z07:00"
STRING_LAYOUT = "2006-01-02 15:04:05.999999999 -0700 MST"
"""The layout of Go's `Time.String`."""


def format_time(time: Time, layout: str) -> str:
    """Formats a time in its own zone."""
    civil = time.civil()  # the year, month, day and time of day in that zone
    parts: list[str] = []
    for literal, token in split_layout(layout):
        parts.append(literal)
        if token:
            parts.append(_format_token(time, civil, token))
    return "".join(parts)


def _format_token(time: Time, civil: CivilDateTime, token: str) -> str:
    # Offset tokens look like "-0700" or "Z07:00", and fractions of a second like ".000".
    if token[0] in "-Z":
        return _format_offset_token(time, token)
    if token[0] in ".,":
        return _format_fraction(time, token)
    return _FORMATTER_BY_TOKEN[token](time, civil)


_FORMATTER_BY_TOKEN: dict[str, Callable[[Time, CivilDateTime], str]] = {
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
    "MST": lambda time, civil: _format_zone_abbreviation(time),
    "PM": lambda time, civil: "PM" if civil.hour >= 12 else "AM",
    "pm": lambda time, civil: "pm" if civil.hour >= 12 else "am",
}


def _format_fraction(time: Time, token: str) -> str:
    """Formats fractional seconds. A token such as ".000" gives a fixed width, and one such as
    ".999" drops trailing zeros."""
    decimal_mark = token[0]
    width = len(token) - 1
    digits = f"{time.nanosecond:09d}"[:width]
    if token[1] == "0":
        return decimal_mark + digits.ljust(width, "0")
    digits = digits.rstrip("0")
    return decimal_mark + digits if digits else ""


def _format_offset_token(time: Time, token: str) -> str:
    offset = time.zone.state_at(time.epoch_seconds).offset
    if token in ISO_OFFSET_TOKENS and offset == 0:
        return "Z"
    return _format_offset(offset, form=token[1:])


def _format_offset(offset: int, form: str) -> str:
    """Formats an offset from UTC, given in seconds. `form` is a key of `OFFSET_FORMS`."""
    abs_offset = abs(offset)
    field_count, separator = OFFSET_FORMS[form]
    parts = (abs_offset // 3600, abs_offset // 60 % 60, abs_offset % 60)[:field_count]
    sign = "-" if offset < 0 else "+"
    return sign + separator.join(f"{part:02d}" for part in parts)


def _format_zone_abbreviation(time: Time) -> str:
    """Returns the zone's abbreviation, such as "CET", or its offset if it has none."""
    state = time.zone.state_at(time.epoch_seconds)
    if state.abbreviation:
        return state.abbreviation
    return _format_offset(state.offset, form="0700")
