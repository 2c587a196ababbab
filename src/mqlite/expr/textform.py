"""Formats the values of filter expressions as Go does: as plain text for `string()` and error
messages, and as JSON.
"""

from __future__ import annotations

import math
import re
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, repeat
from typing import NamedTuple

from mqlite.expr.gotime.durations import Duration
from mqlite.expr.gotime.time_formatting import RFC3339_NANO, STRING_LAYOUT, format_time
from mqlite.expr.gotime.time_types import Month, Time, Weekday
from mqlite.expr.gotime.zones import TimeZone

from .budget import Budget
from .errors import EvaluationError
from .text import encode_go_string
from .values import AnyMap, EnvValue, FunctionValue, Value, go_type_name, is_array, is_map, is_nil


class _ContainerParts(NamedTuple):
    """The pieces of the output for an array, map or struct. The `_open_*` functions build them.

    `members` yields each member together with its prefix, which is the text before it. In a map,
    the prefix includes the key. `closing` is the text after the last member.

    For the array `[1 2]`, the members are `("[", 1)` and `(" ", 2)`, and `closing` is `"]"`.
    """

    members: Iterator[tuple[str, Value]]
    closing: str


def _format(
    budget: Budget,
    value: Value,
    open_container: Callable[[Value, int], _ContainerParts | None],
    format_scalar: Callable[[Value], str],
) -> str:
    """Formats a value of any depth, without recursion.

    `open_container` receives a value and its depth. It returns a `_ContainerParts` for a container,
    and None for any other value, which `format_scalar` then formats.
    """
    parts: list[str] = []
    open_containers: list[_ContainerParts] = []
    while True:
        budget.charge_work()
        container = open_container(value, len(open_containers))
        if container is None:
            text = format_scalar(value)
            budget.charge_new_string(len(text))
            parts.append(text)
        else:
            open_containers.append(container)
        # Move on to the next member, closing each container that has none left.
        while open_containers:
            member = next(open_containers[-1].members, None)
            if member is not None:
                prefix, value = member
                budget.charge_new_string(len(prefix))
                parts.append(prefix)
                break
            parts.append(open_containers.pop().closing)
        else:  # no container is open any more, so the whole value has been written
            return "".join(parts)


def format_as_text(budget: Budget, value: Value) -> str:
    """Formats a value like Go's `%v`. Strings are not quoted, even inside containers."""
    if type(value) is str:
        return value

    def open_container(item: Value, depth: int) -> _ContainerParts | None:
        if is_array(item):
            return _open_array(item)
        if is_map(item):
            return _open_map(budget, item)
        return _open_struct(item) if isinstance(item, EnvValue) else None

    return _format(budget, value, open_container, _scalar_text)


def _open_array(items: Sequence[Value]) -> _ContainerParts:
    prefixes = chain("[", repeat(" "))
    # An empty container has no member to carry the opening bracket, so the closing text has both.
    return _ContainerParts(zip(prefixes, items, strict=False), "]" if len(items) else "[]")


def _open_map(budget: Budget, value: Value) -> _ContainerParts:
    """Opens a map, with its entries sorted by key."""
    if isinstance(value, AnyMap):
        entries = [
            (format_as_text(budget, key), entry_value)
            for key, entry_value in value.entries.values()
        ]
    else:
        entries = list(value.items())
    entries.sort(key=lambda entry: entry[0])
    prefixes = chain(["map["], repeat(" "))
    members = (
        (f"{prefix}{key}:", entry_value)
        for prefix, (key, entry_value) in zip(prefixes, entries, strict=False)
    )
    return _ContainerParts(members, "]" if entries else "map[]")


def _open_struct(value: EnvValue) -> _ContainerParts:
    prefixes = chain("{", repeat(" "))
    members = (
        (prefix, value.values[name])
        for prefix, name in zip(prefixes, value.fields.values(), strict=False)
    )
    return _ContainerParts(members, "}" if value.fields else "{}")


def _scalar_text(value: Value) -> str:
    if isinstance(value, str):
        return value
    if value is None:
        return "<nil>"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        return int.__repr__(value)
    if isinstance(value, float):
        return _float_text(value)
    if isinstance(value, FunctionValue):
        return go_type_name(value)
    if isinstance(value, Time):
        return format_time(value, STRING_LAYOUT)
    return str(value)


def _digits_and_exponent(number: float) -> tuple[str, int]:
    """Returns the shortest digits that identify a finite float's magnitude, and the decimal
    exponent of the first digit. For example, -0.025 gives `("25", -2)`."""
    mantissa, _, exponent = f"{abs(number)!r}".partition("e")
    whole, _, fraction = mantissa.partition(".")
    digits = (whole + fraction).lstrip("0")
    leading_zeros = len(whole + fraction) - len(digits)
    if not digits:
        return "0", 0
    return digits.rstrip("0"), int(exponent or 0) + len(whole) - 1 - leading_zeros


def _float_text(number: float) -> str:
    """Formats a float with the fewest digits needed, in exponent notation below 1e-4 and from 1e6
    on."""
    if math.isnan(number):
        return "NaN"
    if number in (float("inf"), float("-inf")):
        return "+Inf" if number > 0 else "-Inf"
    digits, exponent = _digits_and_exponent(number)
    sign = "-" if str(number)[0] == "-" else ""
    if -4 <= exponent <= 5:
        return sign + _format_without_exponent(digits, exponent)
    return f"{sign}{_format_mantissa(digits)}e{'-' if exponent < 0 else '+'}{abs(exponent):02d}"


def _format_without_exponent(digits: str, exponent: int) -> str:
    """Formats digits without an exponent. A whole number has no decimal point."""
    if exponent < 0:
        return f"0.{'0' * (-exponent - 1)}{digits}"
    whole = digits[: exponent + 1].ljust(exponent + 1, "0")
    fraction = digits[exponent + 1 :]
    return f"{whole}.{fraction}" if fraction else whole


def _format_mantissa(digits: str) -> str:
    """Formats digits as the mantissa of exponent notation."""
    return f"{digits[0]}.{digits[1:]}" if len(digits) > 1 else digits


# -- JSON ---------------------------------------------------------------------------------

_NEEDS_ESCAPE = re.compile('["\\\\<>&\u2028\u2029\x00-\x1f\ud800-\udfff]')
_SHORT_ESCAPES = {
    '"': '\\"',
    "\\": "\\\\",
    "\n": "\\n",
    "\r": "\\r",
    "\t": "\\t",
    "\b": "\\b",
    "\f": "\\f",
}


def to_json(budget: Budget, value: Value) -> str:
    """Formats a value as JSON, indented by two spaces. Raises EvaluationError if JSON cannot
    represent it."""
    return _format(budget, value, _open_json, _json_scalar)


def _open_json(item: Value, depth: int) -> _ContainerParts | None:
    if isinstance(item, dict):
        if not item:
            return _ContainerParts(iter(()), "{}")
        return _ContainerParts(_object_members(item, depth), _indent(depth) + "}")
    if is_array(item) and not isinstance(item, bytes) and not is_nil(item):
        if not len(item):
            return _ContainerParts(iter(()), "[]")
        return _ContainerParts(_array_members(item, depth), _indent(depth) + "]")
    return None


def _object_members(item: dict[str, Value], depth: int) -> Iterator[tuple[str, Value]]:
    indent = _indent(depth + 1)
    prefix = "{"
    # Go sorts the keys by their bytes.
    for key in sorted(item, key=encode_go_string):
        yield f"{prefix}{indent}{_quoted(key)}: ", item[key]
        prefix = ","


def _array_members(item: Sequence[Value], depth: int) -> Iterator[tuple[str, Value]]:
    indent = _indent(depth + 1)
    prefix = "["
    for element in item:
        yield prefix + indent, element
        prefix = ","


def _indent(depth: int) -> str:
    return "\n" + "  " * depth


def _json_scalar(value: Value) -> str:
    if is_nil(value):
        return "null"
    match value:
        case bool():
            return "true" if value else "false"
        case int():
            return int.__repr__(value)
        case float():
            return _json_float(value)
        case str():
            return _quoted(value)
        case bytes():
            return f'"{b64encode(value).decode()}"'
        case Duration() | Month() | Weekday():
            return str(int(value))
        case Time():
            return _json_time(value)
        case TimeZone():  # Go's `time.Location` is a struct without exported fields
            return "{}"
    raise EvaluationError(f"json: unsupported type: {go_type_name(value)}")


def _json_time(value: Time) -> str:
    if not 0 <= value.civil().year <= 9999:
        raise EvaluationError("json: Time.MarshalJSON: year outside of range [0,9999]")
    return f'"{format_time(value, RFC3339_NANO)}"'


def _json_float(number: float) -> str:
    if not math.isfinite(number):
        raise EvaluationError(f"json: unsupported value: {_float_text(number)}")
    digits, exponent = _digits_and_exponent(number)
    sign = "-" if math.copysign(1.0, number) < 0 else ""
    if number == 0 or 1e-6 <= abs(number) < 1e21:
        return sign + _format_without_exponent(digits, exponent)
    return f"{sign}{_format_mantissa(digits)}e{exponent:+d}"


def _quoted(text: str) -> str:
    return f'"{_NEEDS_ESCAPE.sub(_escape, text)}"'


def _escape(found: re.Match[str]) -> str:
    char = found.group()
    # A surrogate stands for a byte that is not valid UTF-8, which Go replaces with U+FFFD.
    if "\ud800" <= char <= "\udfff":
        return "\\ufffd"
    return _SHORT_ESCAPES.get(char) or f"\\u{ord(char):04x}"
