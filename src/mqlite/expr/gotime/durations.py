"""Go's `time.Duration` for filter expressions, and its text form, such as "1h30m"."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import total_ordering

from mqlite.expr.values import MAX_INT, MIN_INT, truncate_to_int64, wrap_to_int64

NS_PER_MICROSECOND = 1_000
NS_PER_MILLISECOND = 1_000_000
NS_PER_SECOND = 1_000_000_000

DURATION_UNITS: Mapping[str, int] = {
    "ns": 1,
    "us": NS_PER_MICROSECOND,
    "µs": NS_PER_MICROSECOND,
    "ms": NS_PER_MILLISECOND,
    "s": NS_PER_SECOND,
    "m": 60 * NS_PER_SECOND,
    "h": 3600 * NS_PER_SECOND,
    "d": 86_400 * NS_PER_SECOND,
    "w": 7 * 86_400 * NS_PER_SECOND,
}
"""The length of each unit in nanoseconds. Days and weeks are not in Go's syntax."""

# Go accepts both the micro sign (U+00B5) and the Greek letter mu (U+03BC), which look alike.
_UNITS_WITH_GREEK_MU = {**DURATION_UNITS, "μs": NS_PER_MICROSECOND}

# A term is a number and its unit: "1h30m" has the terms "1h" and "30m".
# The groups are the digits before the point, the digits after it, and the unit.
_GO_TERM = re.compile(r"([0-9]*)(?:\.([0-9]*))?(ns|us|µs|μs|ms|s|m|h)")
# The groups are the number and the unit.
_EXTENDED_TERM = re.compile(r"([0-9]+(?:\.[0-9]+)?|\.[0-9]+)(ns|us|µs|ms|s|m|h|d|w)")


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
        """Formats the duration as Go does, such as "1.5ms" or "1h0m30s"."""
        abs_ns = abs(self.ns)
        sign = "-" if self.ns < 0 else ""
        if abs_ns == 0:
            return "0s"
        if abs_ns < NS_PER_MICROSECOND:
            return f"{sign}{abs_ns}ns"
        if abs_ns < NS_PER_MILLISECOND:
            return f"{sign}{_format_in_unit(abs_ns, NS_PER_MICROSECOND)}µs"
        if abs_ns < NS_PER_SECOND:
            return f"{sign}{_format_in_unit(abs_ns, NS_PER_MILLISECOND)}ms"
        total_minutes, ns_in_minute = divmod(abs_ns, 60 * NS_PER_SECOND)
        hours, minutes = divmod(total_minutes, 60)
        text = f"{_format_in_unit(ns_in_minute, NS_PER_SECOND)}s"
        if hours or minutes:
            text = f"{minutes}m{text}"
        return f"{sign}{hours}h{text}" if hours else sign + text


def _format_in_unit(ns: int, ns_per_unit: int) -> str:
    """Formats `ns / ns_per_unit` exactly, without trailing zeros. The unit is a power of ten."""
    whole, remainder = divmod(ns, ns_per_unit)
    if not remainder:
        return str(whole)
    # Adding the unit and dropping the leading 1 pads the fraction with zeros.
    fraction = str(ns_per_unit + remainder)[1:]
    return f"{whole}.{fraction.rstrip('0')}"


def parse_duration(text: str) -> Duration:
    """Parses a duration such as `1h30m`, as Go's `time.ParseDuration` does.

    The result is exact to the nanosecond. Raises ValueError for invalid text or an overflow.
    """
    sign, terms = _split_into_terms(text, _GO_TERM)
    total_ns = 0
    for whole, fraction, unit in terms:
        if not (whole or fraction):
            raise ValueError(text)
        ns_per_unit = _UNITS_WITH_GREEK_MU[unit]
        total_ns += int(whole or 0) * ns_per_unit
        if fraction:
            total_ns += int(fraction) * ns_per_unit // 10 ** len(fraction)
    if not MIN_INT <= sign * total_ns <= MAX_INT:
        raise ValueError(text)
    return Duration(sign * total_ns)


def parse_extended_duration(text: str) -> Duration:
    """Parses a duration that may also use the units `d` and `w`. Raises ValueError.

    Each term is computed as a float and truncated to nanoseconds. The sum wraps around on overflow.
    """
    sign, terms = _split_into_terms(text, _EXTENDED_TERM)
    total_ns = sum(truncate_to_int64(float(count) * DURATION_UNITS[unit]) for count, unit in terms)
    return Duration(sign * total_ns)


def _split_into_terms(
    text: str, term_pattern: re.Pattern[str]
) -> tuple[int, list[tuple[str, ...]]]:
    """Returns a duration's sign (1 or -1), and the groups of `term_pattern` for each term. Raises
    ValueError if the text holds anything else."""
    sign = -1 if text.startswith("-") else 1
    unsigned = text[1:] if text.startswith(("+", "-")) else text
    terms: list[tuple[str, ...]] = []
    if unsigned == "0":
        # Only zero may be written without a unit.
        return sign, terms
    position = 0
    while term_match := term_pattern.match(unsigned, position):
        terms.append(term_match.groups())
        position = term_match.end()
    if not terms or position < len(unsigned):
        raise ValueError(text)
    return sign, terms
