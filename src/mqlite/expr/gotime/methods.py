"""The methods that a filter expression may call on times, durations and zones.

Only the methods in these tables are reachable, so an expression cannot call arbitrary Python
attributes.

As in Go, a method's *receiver* is the value that it is called on: `t` in `t.Year()`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from mqlite.expr import types
from mqlite.expr.gotime.time_formatting import RFC3339_NANO, STRING_LAYOUT, format_time
from mqlite.expr.text import encode_go_string
from mqlite.expr.types import Signature, Type
from mqlite.expr.values import MAX_INT, MIN_INT, Int64, wrap_to_int64

from .durations import NS_PER_MICROSECOND, NS_PER_MILLISECOND, NS_PER_SECOND, Duration
from .time_types import (
    SECONDS_PER_DAY,
    Month,
    Time,
    Weekday,
    days_from_civil,
)
from .zones import LOCAL, UTC, TimeZone

# Go's zero time, 0001-01-01T00:00:00Z, in nanoseconds since the epoch.
_ZERO_TIME_NS = -62_135_596_800 * NS_PER_SECOND


@dataclass(frozen=True, slots=True)
class Method:
    """A method's signature and its implementation, which takes the receiver as its first
    argument."""

    signature: Signature
    call: Callable[..., Any]


def method_signature(receiver: Type, name: str) -> Signature | None:
    """Looks up a method's signature by the receiver's static type."""
    method = _METHODS_BY_KIND.get(receiver.kind, {}).get(name)
    return None if method is None else method.signature


def find_method(value: object, name: str) -> Method | None:
    """Looks up a method by the receiver's value at run time."""
    kind = _KIND_BY_CLASS.get(type(value))
    return None if kind is None else _METHODS_BY_KIND[kind].get(name)


# The `Type.kind` that the type checker uses for each class of value.
_KIND_BY_CLASS: dict[type, str] = {
    Time: "time",
    Duration: "duration",
    Month: "month",
    Weekday: "weekday",
    TimeZone: "location",
}


def _method(
    call: Callable[..., Any],
    *,
    takes: tuple[Type, ...] = (),
    returns: Type,
    go_return_count: int = 1,
) -> Method:
    """Declares a method. `takes` lists the parameter types, without the receiver.

    If the method returns several values in Go, an expression gets only the first. The type check
    rejects a call of a method that returns more than two.
    """
    return Method(Signature(takes, returns, go_return_count), call)


# -- time ----------------------------------------------------------------------------------


def _add_date(time: Time, years: int, months: int, days: int) -> Time:
    civil = time.civil()
    epoch_days = days_from_civil(civil.year + years, civil.month + months, civil.day + days)
    second_of_day = civil.hour * 3600 + civil.minute * 60 + civil.second
    wall_seconds = epoch_days * SECONDS_PER_DAY + second_of_day
    return Time.from_wall_clock(wall_seconds, time.nanosecond, time.zone)


def _ns_since_last_multiple(time: Time, step: Duration) -> int:
    """Returns the nanoseconds since the last multiple of `step`, counting from Go's zero time."""
    return (time.ns - _ZERO_TIME_NS) % step.ns


def _truncate_time(time: Time, step: Duration) -> Time:
    return time if step.ns <= 0 else Time(time.ns - _ns_since_last_multiple(time, step), time.zone)


def _round_time(time: Time, step: Duration) -> Time:
    if step.ns <= 0:
        return time
    remainder = _ns_since_last_multiple(time, step)
    shift = -remainder if remainder + remainder < step.ns else step.ns - remainder
    return Time(time.ns + shift, time.zone)


def _compare(time: Time, other: Time) -> int:
    """Returns -1, 0 or 1 if `time` is before, equal to or after `other`."""
    return (time.ns > other.ns) - (time.ns < other.ns)


def _rfc3339_bytes(time: Time) -> bytes:
    return format_time(time, RFC3339_NANO).encode()


def _format_as_go_source(time: Time) -> str:
    civil = time.civil()
    date_fields = (civil.year, f"time.{Month(civil.month)}", civil.day)
    time_fields = (civil.hour, civil.minute, civil.second, time.nanosecond)
    arguments = ", ".join(map(str, date_fields + time_fields))
    if time.zone.name in ("UTC", "Local"):
        return f"time.Date({arguments}, time.{time.zone.name})"
    return f'time.Date({arguments}, time.Location("{time.zone.name}"))'


_TIME_METHODS: dict[str, Method] = {
    "Year": _method(lambda t: wrap_to_int64(t.civil().year), returns=types.INT),
    "Month": _method(lambda t: Month(t.civil().month), returns=types.MONTH),
    "Day": _method(lambda t: t.civil().day, returns=types.INT),
    "Hour": _method(lambda t: t.civil().hour, returns=types.INT),
    "Minute": _method(lambda t: t.civil().minute, returns=types.INT),
    "Second": _method(lambda t: t.civil().second, returns=types.INT),
    "Nanosecond": _method(lambda t: t.nanosecond, returns=types.INT),
    "YearDay": _method(Time.year_day, returns=types.INT),
    "Weekday": _method(Time.weekday, returns=types.WEEKDAY),
    # In Go this returns the year and the week, and an expression gets only the first value.
    "ISOWeek": _method(Time.iso_year, returns=types.INT, go_return_count=2),
    "Zone": _method(
        lambda t: t.zone.state_at(t.epoch_seconds).abbreviation,
        returns=types.STRING,
        go_return_count=2,
    ),
    "Unix": _method(lambda t: Int64.wrapped(t.epoch_seconds), returns=types.INT64),
    "UnixMilli": _method(lambda t: Int64.wrapped(t.ns // NS_PER_MILLISECOND), returns=types.INT64),
    "UnixMicro": _method(lambda t: Int64.wrapped(t.ns // NS_PER_MICROSECOND), returns=types.INT64),
    "UnixNano": _method(lambda t: Int64.wrapped(t.ns), returns=types.INT64),
    "Before": _method(lambda t, other: t.ns < other.ns, takes=(types.TIME,), returns=types.BOOL),
    "After": _method(lambda t, other: t.ns > other.ns, takes=(types.TIME,), returns=types.BOOL),
    "Equal": _method(lambda t, other: t.ns == other.ns, takes=(types.TIME,), returns=types.BOOL),
    "Compare": _method(_compare, takes=(types.TIME,), returns=types.INT),
    "Add": _method(Time.plus, takes=(types.DURATION,), returns=types.TIME),
    "Sub": _method(Time.minus, takes=(types.TIME,), returns=types.DURATION),
    "AddDate": _method(_add_date, takes=(types.INT, types.INT, types.INT), returns=types.TIME),
    "Truncate": _method(_truncate_time, takes=(types.DURATION,), returns=types.TIME),
    "Round": _method(_round_time, takes=(types.DURATION,), returns=types.TIME),
    "In": _method(lambda t, zone: Time(t.ns, zone), takes=(types.TIME_ZONE,), returns=types.TIME),
    "UTC": _method(lambda t: Time(t.ns, UTC), returns=types.TIME),
    "Local": _method(lambda t: Time(t.ns, LOCAL), returns=types.TIME),
    "Location": _method(lambda t: t.zone, returns=types.TIME_ZONE),
    "Format": _method(format_time, takes=(types.STRING,), returns=types.STRING),
    "String": _method(lambda t: format_time(t, STRING_LAYOUT), returns=types.STRING),
    "GoString": _method(_format_as_go_source, returns=types.STRING),
    "IsZero": _method(lambda t: t.ns == _ZERO_TIME_NS, returns=types.BOOL),
    "IsDST": _method(lambda t: t.zone.state_at(t.epoch_seconds).is_dst, returns=types.BOOL),
    "MarshalText": _method(_rfc3339_bytes, returns=types.BYTES, go_return_count=2),
    # The next two methods exist only so that calls succeed. They return text instead of Go's binary
    # encoding, which has no use in a filter.
    "MarshalBinary": _method(_rfc3339_bytes, returns=types.BYTES, go_return_count=2),
    "GobEncode": _method(_rfc3339_bytes, returns=types.BYTES, go_return_count=2),
    "MarshalJSON": _method(
        lambda t: b'"' + _rfc3339_bytes(t) + b'"', returns=types.BYTES, go_return_count=2
    ),
    "AppendFormat": _method(
        lambda t, prefix, layout: prefix + encode_go_string(format_time(t, layout)),
        takes=(types.BYTES, types.STRING),
        returns=types.BYTES,
    ),
    # These return three values in Go, so the type check rejects a call if it knows that the
    # receiver is a time.
    "Date": _method(lambda t: t.civil().year, returns=types.INT, go_return_count=3),
    "Clock": _method(lambda t: t.civil().hour, returns=types.INT, go_return_count=3),
}

# -- duration ------------------------------------------------------------------------------


def _divide_toward_zero(dividend: int, divisor: int) -> int:
    """Divides as Go does. Python's `//` alone would round toward negative infinity."""
    return -(-dividend // divisor) if dividend < 0 else dividend // divisor


def _truncate_duration(duration: Duration, step: Duration) -> Duration:
    if step.ns <= 0:
        return duration
    return Duration(_divide_toward_zero(duration.ns, step.ns) * step.ns)


def _round_duration(duration: Duration, step: Duration) -> Duration:
    if step.ns <= 0:
        return duration
    # Round to the nearest multiple of `step`, with halves away from zero.
    rounded = (abs(duration.ns) * 2 + step.ns) // (2 * step.ns) * step.ns
    signed = -rounded if duration.ns < 0 else rounded
    return Duration(max(MIN_INT, min(MAX_INT, signed)))


def _make_unit_converter(ns_per_unit: int) -> Callable[[Duration], float]:
    """Returns a function that converts a duration to a float number of units, such as hours."""

    def convert(duration: Duration) -> float:
        # Like Go, convert the whole units and the remainder separately, to get the same rounding.
        whole = _divide_toward_zero(duration.ns, ns_per_unit)
        return float(whole) + float(duration.ns - whole * ns_per_unit) / ns_per_unit

    return convert


_DURATION_METHODS: dict[str, Method] = {
    "Hours": _method(_make_unit_converter(3600 * NS_PER_SECOND), returns=types.FLOAT),
    "Minutes": _method(_make_unit_converter(60 * NS_PER_SECOND), returns=types.FLOAT),
    "Seconds": _method(_make_unit_converter(NS_PER_SECOND), returns=types.FLOAT),
    "Milliseconds": _method(
        lambda d: Int64(_divide_toward_zero(d.ns, NS_PER_MILLISECOND)), returns=types.INT64
    ),
    "Microseconds": _method(
        lambda d: Int64(_divide_toward_zero(d.ns, NS_PER_MICROSECOND)), returns=types.INT64
    ),
    "Nanoseconds": _method(lambda d: Int64(d.ns), returns=types.INT64),
    "Abs": _method(lambda d: Duration(min(abs(d.ns), MAX_INT)), returns=types.DURATION),
    "Truncate": _method(_truncate_duration, takes=(types.DURATION,), returns=types.DURATION),
    "Round": _method(_round_duration, takes=(types.DURATION,), returns=types.DURATION),
    "String": _method(str, returns=types.STRING),
}

_METHODS_BY_KIND: dict[str, dict[str, Method]] = {
    "time": _TIME_METHODS,
    "duration": _DURATION_METHODS,
    "month": {"String": _method(str, returns=types.STRING)},
    "weekday": {"String": _method(str, returns=types.STRING)},
    "location": {"String": _method(str, returns=types.STRING)},
}
