"""The expression language's builtin functions for times, durations and time zones.

`@typed_by(name, rule)` and `@builtin(name, signatures)` register a function with its compile-time
type check. `budget.visit` charges work to the evaluation. A *layout* is Go's kind of date format,
such as "2006-01-02".
"""

from __future__ import annotations

import time

from mqlite.expr.budget import Budget
from mqlite.expr.errors import EvaluationError
from mqlite.expr.gotime.layout import DATE_LAYOUTS, TimeParseError, parse_time
from mqlite.expr.gotime.time_types import LOCAL, Duration, Time, TimeZone, load_zone, parse_duration
from mqlite.expr.types import DURATION, STRING, TIME, TIME_ZONE, Type, TypeCheckError
from mqlite.expr.values import Value, require_string
from mqlite.runtime.quoting import quote

from .registry import builtin, builtin_with_type_rule, check_argument_count, signature

# The work charged for parsing a date and for loading a zone, in units of one element visit.
_PARSING_COST = 20
_ZONE_COST = 50


def _now_type(types: list[Type]) -> Type:
    check_argument_count(0, types)
    return TIME


@builtin_with_type_rule("now", _now_type)
def now(budget: Budget) -> Time:
    """The current wall-clock time, in the host's zone."""
    return Time(time.time_ns(), LOCAL)


@builtin("duration", signature(STRING, returns=DURATION))
def duration(budget: Budget, text: Value) -> Duration:
    """Parses a duration such as `1h30m`."""
    text = require_string(text)
    budget.visit(len(text))
    try:
        return parse_duration(text)
    except ValueError:
        raise EvaluationError(f"time: invalid duration {quote(text)}") from None


@builtin("timezone", signature(STRING, returns=TIME_ZONE))
def timezone(budget: Budget, name: Value) -> TimeZone:
    """Loads a time zone by its IANA name."""
    budget.visit(_ZONE_COST)
    return _zone(require_string(name))


def _zone(name: str) -> TimeZone:
    try:
        return load_zone(name)
    except LookupError:
        raise EvaluationError(f"unknown time zone {name}") from None


def _date_type(types: list[Type]) -> Type:
    if not types:
        raise TypeCheckError("invalid number of arguments (expected at least 1, got 0)")
    if len(types) > 3:
        raise TypeCheckError(f"invalid number of arguments (expected at most 3, got {len(types)})")
    return TIME


@builtin_with_type_rule("date", _date_type)
def date(budget: Budget, first: Value, *arguments: Value) -> Time:
    """Parses a time: `date(text, layout, zone)`, where the layout and zone are optional.

    Without a layout, each of `DATE_LAYOUTS` is tried. The zone may also come first, as a
    `TimeZone`.
    """
    zone: TimeZone | None = None
    if isinstance(first, TimeZone):
        if not arguments:
            raise EvaluationError("runtime error: index out of range [0] with length 0")
        zone, first, arguments = first, arguments[0], arguments[1:]
    text = require_string(first)
    layout_and_zone = list(map(require_string, arguments))
    if len(layout_and_zone) == 2:
        zone = _zone(layout_and_zone[1])
    budget.visit(_PARSING_COST + len(text) + sum(map(len, layout_and_zone)))
    for layout in layout_and_zone[:1] or DATE_LAYOUTS:
        try:
            return parse_time(text, layout, zone)
        except TimeParseError:
            continue
    if layout_and_zone:
        raise EvaluationError(
            f"parsing time {quote(text)} as {quote(layout_and_zone[0])}: cannot parse"
        )
    raise EvaluationError(f"invalid date {text}")
