"""The operators other than arithmetic and access: equality, ordering and sorting, string and set
tests, and array and map literals.

Semantics and error messages match the Go implementation of expr-lang. The `budget` argument limits
the cost of an evaluation: `budget.visit` and `budget.read` charge for work, and `budget.grow` for
memory.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Set
from functools import cmp_to_key
from operator import ge, gt, le, lt
from typing import Any

from . import regex
from .budget import Budget
from .errors import EvaluationError
from .gotime.time_types import Duration, Time
from .text import encode_go_string, has_invalid_utf8, to_bytes_if_any_invalid
from .values import (
    AnyMap,
    NilArray,
    Value,
    WrappedIntRange,
    go_type_name,
    is_map,
    is_nil,
    is_number,
    require_bool,
    type_mismatch_error,
)

# The work charged for compiling a regular expression at run time: a base cost, and a cost per
# character.
_PATTERN_COST = 500
_PATTERN_CHARACTER_COST = 20


def logical_not(budget: Budget, value: Value) -> bool:
    """not value"""
    return not require_bool(value)


def equal_strings(budget: Budget, a: Value, b: Value) -> bool:
    """a == b, where both have the static type string. Any other value at run time is an error."""
    if type(a) is not str or type(b) is not str:
        raise type_mismatch_error(a if type(a) is not str else b, "string")
    if len(a) == len(b):
        budget.read(a)
    return a == b


def equal_ints(budget: Budget, a: Value, b: Value) -> bool:
    """a == b, where both have the static type int. Any other value at run time is an error."""
    if type(a) is not int or type(b) is not int:
        raise type_mismatch_error(a if type(a) is not int else b, "int")
    return a == b


def in_set(items: Set[Value], budget: Budget, value: Value) -> bool:
    """value in items, for a set of strings or of integers. nil is looked up as "" or 0."""
    item_type = type(next(iter(items)))
    if value is None:
        # `str()` is "", and `int()` is 0.
        return item_type() in items
    if type(value) is not item_type:
        name = "string" if item_type is str else "int"
        raise EvaluationError(
            f"reflect.Value.MapIndex: value of type {go_type_name(value)} "
            f"is not assignable to type {name}"
        )
    return value in items


def _string_operator(test: Callable[[Any, Any], bool]) -> Callable[..., bool]:
    """Builds an operator from a test of two strings. The operator returns false if an operand is
    nil, and raises if an operand is neither nil nor a string."""

    def apply(budget: Budget, a: Value, b: Value) -> bool:
        if a is None or b is None:
            return False
        if type(a) is not str or type(b) is not str:
            raise type_mismatch_error(a if type(a) is not str else b, "string")
        budget.read(a)
        return test(*to_bytes_if_any_invalid(a, b))

    return apply


contains = _string_operator(operator.contains)
starts_with = _string_operator(lambda text, part: text.startswith(part))
ends_with = _string_operator(lambda text, part: text.endswith(part))


def matches_compiled(pattern: regex.Pattern, budget: Budget, text: Value) -> bool:
    """The operator `text matches pattern`, for a pattern that is already compiled."""
    if is_nil(text):
        return False
    if type(text) is not str and type(text) is not bytes:
        raise type_mismatch_error(text, "[]uint8")
    return pattern.search(budget, text)


def matches(budget: Budget, text: Value, pattern: Value) -> bool:
    """The operator `text matches pattern`, for a pattern that must be compiled at run time."""
    if is_nil(text) or is_nil(pattern):
        return False
    if type(pattern) is not str:
        raise type_mismatch_error(pattern, "string")
    if type(text) is not str and type(text) is not bytes:
        raise type_mismatch_error(text, "[]uint8")
    budget.visit(_PATTERN_COST + _PATTERN_CHARACTER_COST * len(pattern))
    try:
        compiled = regex.compile(pattern)
    except regex.PatternError as problem:
        raise EvaluationError(str(problem)) from None
    return matches_compiled(compiled, budget, text)


def new_array(budget: Budget, *items: Value) -> list[Value]:
    """An array literal."""
    budget.grow(len(items))
    return list(items)


def new_map(budget: Budget, *parts: Value) -> dict[str, Value]:
    """A map literal, from alternating keys and values. For duplicate keys, the first one wins."""
    budget.grow(len(parts) // 2)
    result: dict[str, Value] = {}
    for key, value in zip(parts[::2], parts[1::2], strict=True):
        if type(key) is not str:
            raise type_mismatch_error(key, "string")
        result.setdefault(key, value)
    return result


_COMPARE: dict[str, Callable[[Any, Any], bool]] = {"<": lt, "<=": le, ">": gt, ">=": ge}

_SCALARS = frozenset([bool, str, Duration, Time])
# The array types that `equal` may compare element by element.
_PLAIN_ARRAYS = frozenset([list, tuple, range, bytes, WrappedIntRange, NilArray])


def _ordering(op: str, compare: Callable[[Any, Any], bool]) -> Callable[..., bool]:
    """Builds an ordering operator, such as `<`, for numbers, strings, times and durations."""

    def ordered(budget: Budget, a: Value, b: Value) -> bool:
        kind = type(a)
        if kind is type(b):
            if kind is int or kind is float:
                return compare(a, b)
            if kind is Duration or kind is Time:
                return compare(a.ns, b.ns)
            if kind is str:
                budget.read(a)
                return compare(*_bytewise(a, b))
        if is_number(a) and is_number(b):
            if float in (kind, type(b)):
                return compare(float(a), float(b))
            return compare(a, b)
        raise EvaluationError(f"invalid operation: {go_type_name(a)} {op} {go_type_name(b)}")

    return ordered


def _bytewise(a: str, b: str) -> tuple[str | bytes, str | bytes]:
    """Returns two strings in a form that Python compares in the order of their bytes.

    Valid strings already compare in that order. If either string is *broken*, which means that it
    contains invalid UTF-8, both are converted to bytes.
    """
    return (
        (encode_go_string(a), encode_go_string(b))
        if has_invalid_utf8(a) or has_invalid_utf8(b)
        else (a, b)
    )


def equal(budget: Budget, a: Value, b: Value) -> bool:
    """a == b

    Numbers are compared by value, and arrays element by element with these same rules. Everything
    else is compared by `_deep_equal`.
    """
    pairs = [(a, b)]
    while pairs:
        a, b = pairs.pop()
        a_type, b_type = type(a), type(b)
        if a_type is b_type and a_type in _SCALARS:
            if a_type is str and len(a) == len(b):
                budget.read(a)
            if a != b:
                return False
        elif is_number(a) and is_number(b):
            compare_as_floats = a_type is not b_type and float in (a_type, b_type)
            if compare_as_floats:
                a, b = float(a), float(b)
            if a != b:
                return False
        elif _compares_elementwise(a, b):
            if len(a) != len(b):
                return False
            budget.visit(len(a))
            pairs.extend(zip(reversed(a), reversed(b), strict=True))
        elif not (is_nil(a) and is_nil(b)) and not _deep_equal(budget, a, b):
            return False
    return True


def _compares_elementwise(a: Value, b: Value) -> bool:
    """Returns whether both values are arrays that `equal` compares element by element. That is so
    if they have the same type, or if one is a `[]interface {}`, Go's array of values of any
    type."""
    a_type, b_type = type(a), type(b)
    if a_type not in _PLAIN_ARRAYS or b_type not in _PLAIN_ARRAYS:
        return False
    return a_type is b_type or "[]interface {}" in (go_type_name(a), go_type_name(b))


def _deep_equal(budget: Budget, a: Value, b: Value) -> bool:
    """Returns whether two values are equal, including the Go types of all their parts, like
    `reflect.DeepEqual`."""
    pairs = [(a, b)]
    while pairs:
        a, b = pairs.pop()
        if go_type_name(a) != go_type_name(b) or is_nil(a) != is_nil(b):
            return False
        if isinstance(a, (dict, AnyMap, list, tuple, range)):
            if a is b:
                continue
            if len(a) != len(b):
                return False
            budget.visit(len(a))
            parts = _paired_elements(a, b)
            if parts is None:
                return False
            pairs.extend(reversed(parts))
        elif not _scalars_equal(budget, a, b):
            return False
    return True


def _scalars_equal(budget: Budget, a: Value, b: Value) -> bool:
    if isinstance(a, (str, bytes)):
        budget.read(a)
    if type(a) is Time:
        return bool(a.ns == b.ns and a.zone.name == b.zone.name)
    return bool(a == b)


def _paired_elements(a: Value, b: Value) -> list[tuple[Value, Value]] | None:
    """Pairs up the elements of two arrays or maps. Returns None if the maps have different keys."""
    if not is_map(a):
        return list(zip(a, b, strict=True))
    if isinstance(a, AnyMap):
        if a.entries.keys() != b.entries.keys():
            return None
        # Each entry is a pair of the original key and the value.
        return [(value, b.entries[key][1]) for key, (_, value) in a.entries.items()]
    if a.keys() != b.keys():
        return None
    return [(value, b[key]) for key, value in a.items()]


ORDERINGS = {op: _ordering(op, compare) for op, compare in _COMPARE.items()}
"""The ordering operators by symbol. They raise EvaluationError for values that cannot be
ordered."""


# -- sorting ------------------------------------------------------------------------------


def is_descending_order(order: Value, problem: str) -> bool:
    """Returns whether a sort order is "desc". Raises EvaluationError unless it is "asc" or "desc".
    `problem` is the error message for any other string, and may contain `{}` for that string."""
    if type(order) is not str:
        raise EvaluationError(
            f"interface conversion: interface {{}} is {go_type_name(order)}, not string"
        )
    if order not in ("asc", "desc"):
        raise EvaluationError(problem.format(order))
    return bool(order == "desc")


def sort_values(budget: Budget, items: list[Value], reverse_order: bool) -> list[Value]:
    """Sorts a list stably in place, and returns it. Raises EvaluationError if two items cannot be
    ordered."""
    budget.visit(len(items))
    items.sort(key=_sort_key(budget, items), reverse=reverse_order)
    return items


def sort_by_keys(
    budget: Budget, items: list[Value], keys: list[Value], reverse_order: bool
) -> list[Value]:
    """Returns the items sorted by their corresponding keys."""
    budget.visit(len(items))
    key_function = _sort_key(budget, keys)
    indexes = range(len(items))
    order = sorted(indexes, key=lambda index: key_function(keys[index]), reverse=reverse_order)
    return [items[index] for index in order]


def _sort_key(budget: Budget, values: list[Value]) -> Callable[[Value], Any]:
    """Returns a key function that makes Python sort these values in the language's order."""
    kinds = set(map(type, values))
    # Python's own order is right for integers and for strings that are valid UTF-8.
    if kinds == {int} or (kinds == {str} and not any(map(has_invalid_utf8, values))):
        return lambda value: value

    less = ORDERINGS["<"]

    def compare(a: Value, b: Value) -> int:
        budget.visit()
        if less(budget, a, b):
            return -1
        return 1 if less(budget, b, a) else 0

    return cmp_to_key(compare)
