"""The methods that an expression may call on times, durations and zones.

Only the methods in these tables are reachable, so an expression cannot call arbitrary Python
attributes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from mqlite.expr import types
from mqlite.expr.text import encode_go_string
from mqlite.expr.types import Signature, Type
from mqlite.expr.values import MAX_INT, MIN_INT, Int64, wrap_to_int64

from .layout import RFC3339_NANO, STRING_LAYOUT, format_time
from .time_types import (
    LOCAL,
    NS_PER_SECOND,
    UTC,
    ZERO_TIME_EPOCH_SECONDS,
    Duration,
    Month,
    Time,
    TimeZone,
    Weekday,
    days_from_civil,
)


@dataclass(frozen=True, slots=True)
class Method:
    """A method's signature and its implementation, which takes the receiver as its first
    argument."""

    signature: Signature
    call: Callable[..., Any]


def method_signature(receiver: Type, name: str) -> Signature | None:
    """Looks up a method's signature by the receiver's static type."""
    method = _METHODS.get(receiver.kind, {}).get(name)
    return None if method is None else method.signature


def find_method(value: object, name: str) -> Method | None:
    """Looks up a method by the receiver's value at run time."""
    kind = _KINDS.get(type(value))
    return None if kind is None else _METHODS[kind].get(name)


_KINDS: dict[type, str] = {
    Time: "time",
    Duration: "duration",
    Month: "month",
    Weekday: "weekday",
    TimeZone: "location",
}


def _method(call: Callable[..., Any], result: Type, *parameters: Type, results: int = 1) -> Method:
    """Declares a method. The arguments are its implementation, its result type, and then its
    parameter types.

    `results` is the number of values that the method returns in Go. The implementation returns only
    the first value. The type check rejects a call of a method that returns more than two.
    """
    return Method(Signature(parameters, result, results), call)


# -- time ----------------------------------------------------------------------------------


def _add_date(time: Time, years: int, months: int, days: int) -> Time:
    civil = time.civil()
    date = days_from_civil(civil.year + years, civil.month + months, civil.day + days)
    seconds = date * 86_400 + civil.hour * 3600 + civil.minute * 60 + civil.second
    return Time.from_local(seconds, time.nanosecond, time.zone)


def _past_last_multiple(time: Time, step: Duration) -> int:
    """Returns the nanoseconds since the last multiple of `step`, counting from Go's zero time."""
    return (time.ns - ZERO_TIME_EPOCH_SECONDS * NS_PER_SECOND) % step.ns


def _truncate_time(time: Time, step: Duration) -> Time:
    return time if step.ns <= 0 else Time(time.ns - _past_last_multiple(time, step), time.zone)


def _round_time(time: Time, step: Duration) -> Time:
    if step.ns <= 0:
        return time
    remainder = _past_last_multiple(time, step)
    shift = -remainder if remainder + remainder < step.ns else step.ns - remainder
    return Time(time.ns + shift, time.zone)


def _compare(time: Time, other: Time) -> int:
    return (time.ns > other.ns) - (time.ns < other.ns)


def _rfc3339_bytes(time: Time) -> bytes:
    return format_time(time, RFC3339_NANO).encode()


def _go_string(time: Time) -> str:
    """Formats a time as the Go source code that would create it."""
    civil = time.civil()
    parts = (civil.year, f"time.{Month(civil.month)}", civil.day, civil.hour, civil.minute)
    arguments = ", ".join(str(part) for part in (*parts, civil.second, time.nanosecond))
    zone = {"UTC": "time.UTC", "Local": "time.Local"}.get(time.zone.name)
    return f"time.Date({arguments}, {zone or f'time.Location({time.zone.name!r})'})"


_TIME_METHODS: dict[str, Method] = {
    "Year": _method(lambda t: wrap_to_int64(t.civil().year), types.INT),
    "Month": _method(lambda t: Month(t.civil().month), types.MONTH),
    "Day": _method(lambda t: t.civil().day, types.INT),
    "Hour": _method(lambda t: t.civil().hour, types.INT),
    "Minute": _method(lambda t: t.civil().minute, types.INT),
    "Second": _method(lambda t: t.civil().second, types.INT),
    "Nanosecond": _method(lambda t: t.nanosecond, types.INT),
    "YearDay": _method(Time.year_day, types.INT),
    "Weekday": _method(Time.weekday, types.WEEKDAY),
    # In Go this returns the year and the week, and an expression gets only the first value.
    "ISOWeek": _method(Time.iso_year, types.INT, results=2),
    "Zone": _method(lambda t: t.zone.at(t.seconds).abbreviation, types.STRING, results=2),
    "Unix": _method(lambda t: Int64.wrapped(t.seconds), types.INT64),
    "UnixMilli": _method(lambda t: Int64.wrapped(t.ns // 1_000_000), types.INT64),
    "UnixMicro": _method(lambda t: Int64.wrapped(t.ns // 1_000), types.INT64),
    "UnixNano": _method(lambda t: Int64.wrapped(t.ns), types.INT64),
    "Before": _method(lambda t, other: t.ns < other.ns, types.BOOL, types.TIME),
    "After": _method(lambda t, other: t.ns > other.ns, types.BOOL, types.TIME),
    "Equal": _method(lambda t, other: t.ns == other.ns, types.BOOL, types.TIME),
    "Compare": _method(_compare, types.INT, types.TIME),
    "Add": _method(Time.plus, types.TIME, types.DURATION),
    "Sub": _method(Time.minus, types.DURATION, types.TIME),
    "AddDate": _method(_add_date, types.TIME, types.INT, types.INT, types.INT),
    "Truncate": _method(_truncate_time, types.TIME, types.DURATION),
    "Round": _method(_round_time, types.TIME, types.DURATION),
    "In": _method(lambda t, zone: Time(t.ns, zone), types.TIME, types.TIME_ZONE),
    "UTC": _method(lambda t: Time(t.ns, UTC), types.TIME),
    "Local": _method(lambda t: Time(t.ns, LOCAL), types.TIME),
    "Location": _method(lambda t: t.zone, types.TIME_ZONE),
    "Format": _method(format_time, types.STRING, types.STRING),
    "String": _method(lambda t: format_time(t, STRING_LAYOUT), types.STRING),
    "GoString": _method(_go_string, types.STRING),
    "IsZero": _method(lambda t: t.ns == ZERO_TIME_EPOCH_SECONDS * NS_PER_SECOND, types.BOOL),
    "IsDST": _method(lambda t: t.zone.at(t.seconds).is_dst, types.BOOL),
    "MarshalText": _method(_rfc3339_bytes, types.BYTES, results=2),
    # The next two methods exist only so that calls succeed. They return text instead of Go's binary
    # encoding, which has no use in a filter.
    "MarshalBinary": _method(_rfc3339_bytes, types.BYTES, results=2),
    "GobEncode": _method(_rfc3339_bytes, types.BYTES, results=2),
    "MarshalJSON": _method(lambda t: b'"' + _rfc3339_bytes(t) + b'"', types.BYTES, results=2),
    "AppendFormat": _method(
        lambda t, head, layout: head + encode_go_string(format_time(t, layout)),
        types.BYTES,
        types.BYTES,
        types.STRING,
    ),
    # These return three values in Go, so the type check rejects a call if it knows that the
    # receiver is a time.
    "Date": _method(lambda t: t.civil().year, types.INT, results=3),
    "Clock": _method(lambda t: t.civil().hour, types.INT, results=3),
}

# -- duration ------------------------------------------------------------------------------


def _toward_zero(ns: int, unit: int) -> int:
    """Divides `ns` by `unit`, truncating toward zero as Go does."""
    return -(-ns // unit) if ns < 0 else ns // unit


def _truncate_duration(duration: Duration, step: Duration) -> Duration:
    if step.ns <= 0:
        return duration
    return Duration(_toward_zero(duration.ns, step.ns) * step.ns)


def _round_duration(duration: Duration, step: Duration) -> Duration:
    if step.ns <= 0:
        return duration
    # Round to the nearest multiple of `step`, with halves away from zero.
    rounded = (abs(duration.ns) * 2 + step.ns) // (2 * step.ns) * step.ns
    signed = -rounded if duration.ns < 0 else rounded
    return Duration(max(MIN_INT, min(MAX_INT, signed)))


def _in_units(unit: int) -> Callable[[Duration], float]:
    """Returns a function that converts a duration to a float number of units, each `unit`
    nanoseconds long. Like Go, the function converts the whole units and the remainder separately,
    so that the result is rounded in the same way."""

    def units(duration: Duration) -> float:
        whole = _toward_zero(duration.ns, unit)
        return float(whole) + float(duration.ns - whole * unit) / unit

    return units


_DURATION_METHODS: dict[str, Method] = {
    "Hours": _method(_in_units(3600 * NS_PER_SECOND), types.FLOAT),
    "Minutes": _method(_in_units(60 * NS_PER_SECOND), types.FLOAT),
    "Seconds": _method(_in_units(NS_PER_SECOND), types.FLOAT),
    "Milliseconds": _method(lambda d: Int64(_toward_zero(d.ns, 1_000_000)), types.INT64),
    "Microseconds": _method(lambda d: Int64(_toward_zero(d.ns, 1_000)), types.INT64),
    "Nanoseconds": _method(lambda d: Int64(d.ns), types.INT64),
    "Abs": _method(lambda d: Duration(min(abs(d.ns), MAX_INT)), types.DURATION),
    "Truncate": _method(_truncate_duration, types.DURATION, types.DURATION),
    "Round": _method(_round_duration, types.DURATION, types.DURATION),
    "String": _method(str, types.STRING),
}

_METHODS: dict[str, dict[str, Method]] = {
    "time": _TIME_METHODS,
    "duration": _DURATION_METHODS,
    "month": {"String": _method(str, types.STRING)},
    "weekday": {"String": _method(str, types.STRING)},
    "location": {"String": _method(str, types.STRING)},
}
