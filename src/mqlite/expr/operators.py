"""Implements some operators of the language.

This file has `not`, the string operators, `in` on a set, and array and map literals.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Set
from typing import Any

from mqlite.expr import regex
from mqlite.expr.budget import Budget
from mqlite.expr.errors import EvaluationError
from mqlite.expr.text import to_bytes_if_any_invalid
from mqlite.expr.values import Value, go_type_name, is_nil, require_bool, type_mismatch_error

# The work charged for compiling a regular expression at run time.
_COMPILE_BASE_COST = 500
_COMPILE_COST_PER_CHARACTER = 20

_GO_BYTES_TYPE = "[]uint8"


def logical_not(budget: Budget, value: Value) -> bool:
    """`not value`. Raises EvaluationError unless the value is a boolean."""
    return not require_bool(value)


def in_set(items: Set[Value], budget: Budget, value: Value) -> bool:
    """`value in items`, for an expression such as `x in [1, 2, 3]`.

    The optimiser has turned the list of literals into the set `items`. The set is never empty, and
    holds only strings or only integers. A nil value counts as "" or as 0, to match the items' type.
    """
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
        budget.charge_scan(a)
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
        raise type_mismatch_error(text, _GO_BYTES_TYPE)
    return pattern.search(budget, text)


def compile_and_match(budget: Budget, text: Value, pattern: Value) -> bool:
    """The operator `text matches pattern`, for a pattern that must be compiled at run time."""
    if is_nil(text) or is_nil(pattern):
        return False
    if type(pattern) is not str:
        raise type_mismatch_error(pattern, "string")
    if type(text) is not str and type(text) is not bytes:
        raise type_mismatch_error(text, _GO_BYTES_TYPE)
    budget.charge_work(_COMPILE_BASE_COST + _COMPILE_COST_PER_CHARACTER * len(pattern))
    try:
        compiled = regex.compile(pattern)
    except regex.PatternError as problem:
        raise EvaluationError(str(problem)) from None
    return matches_compiled(compiled, budget, text)


def new_array(budget: Budget, *items: Value) -> list[Value]:
    budget.charge_memory(len(items))
    return list(items)


def new_map(budget: Budget, *keys_and_values: Value) -> dict[str, Value]:
    """A map literal, from alternating keys and values. For duplicate keys, the first one wins."""
    budget.charge_memory(len(keys_and_values) // 2)
    result: dict[str, Value] = {}
    for key, value in zip(keys_and_values[::2], keys_and_values[1::2], strict=True):
        if type(key) is not str:
            raise type_mismatch_error(key, "string")
        result.setdefault(key, value)
    return result
