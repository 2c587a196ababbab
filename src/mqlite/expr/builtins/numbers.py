"""The expression language's builtin functions on numbers and bits.

`@typed_by(name, rule)` and `@builtin(name, signatures)` register a function with its compile-time
type check. The `budget` argument limits the cost of an evaluation. Error messages match the Go
implementation of expr-lang.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from mqlite.expr import trampoline
from mqlite.expr.budget import Budget
from mqlite.expr.errors import EvaluationError
from mqlite.expr.gotime.time_types import INTEGER_TIME_TYPES
from mqlite.expr.operations import ORDERINGS
from mqlite.expr.trampoline import Walk
from mqlite.expr.types import ANY, FLOAT, INT, Type, TypeCheckError
from mqlite.expr.values import Value, go_type_name, is_array, is_int, is_number, wrap_to_int64

from .registry import (
    TypeRule,
    array_elements,
    builtin,
    builtin_with_type_rule,
    format_type,
    go_kind,
    signature,
    single_argument_rule,
)

_MAX_DEPTH = 10_000


def _takes_number(name: str, gives: Type | Callable[[Type], Type]) -> TypeRule:
    return single_argument_rule(
        f"invalid argument for {name} (type {{}})", "integer", "float", returns=gives
    )


def _need_number(name: str, value: Value) -> Value:
    if is_number(value):
        return value
    raise EvaluationError(f"invalid argument for {name} (type {go_type_name(value)})")


@builtin_with_type_rule("abs", _takes_number("abs", lambda number: number))
def absolute(budget: Budget, value: Value) -> Value:
    """The absolute value. For the smallest integer it overflows, which leaves the value
    unchanged."""
    number = _need_number("abs", value)
    if isinstance(number, float):
        return -number if number < 0 else number
    # Keep the class of the integer, which represents its Go type, such as `int64`.
    return type(number)(wrap_to_int64(abs(number)))


def _round_half_away_from_zero(number: float) -> int:
    whole = math.trunc(number)
    return whole + int(math.copysign(1, number)) * (abs(number - whole) >= 0.5)


def _register_rounding(name: str, function: Callable[[float], int]) -> None:
    """Registers a rounding builtin. Its result is a float, and keeps the sign of zero, infinities
    and NaN."""

    @builtin_with_type_rule(name, _takes_number(name, FLOAT))
    def apply(budget: Budget, value: Value) -> float:
        number = float(_need_number(name, value))
        if not math.isfinite(number):
            return number
        return math.copysign(float(abs(function(number))), number)


_register_rounding("ceil", math.ceil)
_register_rounding("floor", math.floor)
_register_rounding("round", _round_half_away_from_zero)


# -- aggregates ----------------------------------------------------------------------------

# Arrays can be nested more deeply than Python's recursion limit allows. So the functions that
# return a `Walk` yield their recursive calls, and `trampoline.run` executes those calls.


def _aggregate_type(name: str, types: list[Type]) -> Type:
    """Checks the argument types of `max`, `min`, `mean` or `median`, and returns the result
    type."""
    if not types:
        raise TypeCheckError(f"not enough arguments to call {name}")
    for argument_type in types:
        if go_kind(argument_type) in ("array", "unknown"):
            return ANY
        if go_kind(argument_type) not in ("integer", "float"):
            raise TypeCheckError(f"invalid argument for {name} (type {format_type(argument_type)})")
    return types[0]


@builtin_with_type_rule("max", lambda types: _aggregate_type("max", types))
def maximum(budget: Budget, *values: Value) -> Value:
    """The largest number, including those in nested arrays; nil if there is none."""
    return trampoline.run(_extreme(budget, "max", "<", values, 0))


@builtin_with_type_rule("min", lambda types: _aggregate_type("min", types))
def minimum(budget: Budget, *values: Value) -> Value:
    """The smallest number, including those in nested arrays; nil if there is none."""
    return trampoline.run(_extreme(budget, "min", ">", values, 0))


def _check_depth(depth: int) -> None:
    if depth > _MAX_DEPTH:
        raise EvaluationError("recursion depth exceeded")


def _extreme(
    budget: Budget, name: str, op: str, values: tuple[Value, ...], depth: int
) -> Walk[Value]:
    """Returns the maximum or minimum of the values, including those in nested arrays.

    `name` is the builtin's name, for error messages. `op` is "<" for the maximum and ">" for the
    minimum: a value replaces the best one so far if `best op value` is true.
    """
    _check_depth(depth)
    is_worse = ORDERINGS[op]
    best: Value = None
    for value in values:
        budget.visit()
        if not is_array(value):
            # `INTEGER_TIME_TYPES` are durations, months and weekdays, which Go defines as integers.
            if not is_number(value) and not isinstance(value, INTEGER_TIME_TYPES):
                # A single argument that is not a number is returned unchanged.
                if len(values) == 1:
                    return value
                raise EvaluationError(f"invalid argument for {name} (type {go_type_name(value)})")
            if best is None or is_worse(budget, best, value):
                best = value
            continue
        for item in array_elements(value):
            budget.visit()
            candidate = item
            if not is_number(item):
                # A nested array is reduced to its own maximum or minimum. Any other item comes back
                # unchanged, and is rejected below.
                candidate = yield _extreme(budget, name, op, (item,), depth + 1)
            if not is_number(candidate):
                raise EvaluationError(
                    f"invalid argument for {name} (type {go_type_name(candidate)})"
                )
            if best is None or is_worse(budget, best, candidate):
                best = candidate
    return best


@builtin_with_type_rule("mean", lambda types: _aggregate_type("mean", types))
def mean(budget: Budget, *values: Value) -> float:
    """The mean of the numbers, including those in nested arrays; 0 if there are none."""
    count, total = trampoline.run(_count_and_sum(budget, values, 0))
    return total / count if count else 0.0


def _count_and_sum(
    budget: Budget, values: tuple[Value, ...], depth: int
) -> Walk[tuple[int, float]]:
    _check_depth(depth)
    count, total = 0, 0.0
    for value in values:
        budget.visit()
        if is_array(value):
            nested_count_and_sum: tuple[int, float] = yield _count_and_sum(
                budget, tuple(array_elements(value)), depth + 1
            )
            count, total = count + nested_count_and_sum[0], total + nested_count_and_sum[1]
        else:
            count, total = count + 1, total + _as_float("mean", value)
    return count, total


@builtin_with_type_rule("median", lambda types: _aggregate_type("median", types))
def median(budget: Budget, *values: Value) -> float:
    """The median of the numbers, including those in nested arrays; 0 if there are none."""
    numbers = sorted(_flattened_floats(budget, values))
    if not numbers:
        return 0.0
    middle = len(numbers) // 2
    if len(numbers) % 2:
        return numbers[middle]
    return (numbers[middle - 1] + numbers[middle]) / 2


def _flattened_floats(budget: Budget, values: tuple[Value, ...]) -> list[float]:
    numbers: list[float] = []
    pending: list[tuple[Value, int]] = [(value, 0) for value in reversed(values)]
    while pending:
        value, depth = pending.pop()
        budget.visit()
        if is_array(value):
            _check_depth(depth + 1)
            pending.extend((item, depth + 1) for item in reversed(array_elements(value)))
        else:
            numbers.append(_as_float("median", value))
    return numbers


def _as_float(name: str, value: Value) -> float:
    if is_number(value):
        return float(value)
    if isinstance(value, INTEGER_TIME_TYPES):
        return float(int(value))
    raise EvaluationError(f"invalid argument for {name} (type {go_type_name(value)})")


# -- bits ----------------------------------------------------------------------------------


def _register_bit_operation(name: str, operation: Callable[[int, int], int]) -> None:
    @builtin(name, signature(INT, INT, returns=INT))
    def apply(budget: Budget, a: Value, b: Value) -> int:
        return wrap_to_int64(operation(_need_int(name, a), _need_int(name, b)))


def _need_int(name: str, value: Value) -> int:
    if is_int(value):
        return int(value)
    raise EvaluationError(f"cannot use {go_type_name(value)} as argument (type int) to call {name}")


def _checked_shift(operation: Callable[[int, int], int]) -> Callable[[int, int], int]:
    def shift(number: int, count: int) -> int:
        if count < 0:
            raise EvaluationError(f"invalid operation: negative shift count {count} (type int)")
        # Shifting by more than 64 bits gives the same 64-bit result. The cap stops a left shift
        # from building a huge Python integer.
        return operation(number, min(count, 64))

    return shift


_register_bit_operation("bitand", lambda a, b: a & b)
_register_bit_operation("bitor", lambda a, b: a | b)
_register_bit_operation("bitxor", lambda a, b: a ^ b)
_register_bit_operation("bitnand", lambda a, b: a & ~b)
_register_bit_operation("bitshl", _checked_shift(lambda number, count: number << count))
_register_bit_operation("bitshr", _checked_shift(lambda number, count: number >> count))
_register_bit_operation(
    "bitushr", _checked_shift(lambda number, count: (number & 0xFFFF_FFFF_FFFF_FFFF) >> count)
)


@builtin("bitnot", signature(INT, returns=INT))
def bit_not(budget: Budget, value: Value) -> int:
    """The bitwise complement."""
    return ~_need_int("bitnot", value)
