"""The expression language's builtin functions on arrays and maps.

`@typed_by(name, rule)` and `@builtin(name, signatures)` register a function with its compile-time
type check. The function checks its arguments again, because some types are known only at run time.
Error messages match the Go implementation of expr-lang.

The `budget` argument limits the cost of an evaluation: `budget.visit` charges for work, and
`budget.grow` for memory.
"""

from __future__ import annotations

from collections.abc import Hashable

from mqlite.expr.access import fetch, slice_of
from mqlite.expr.budget import Budget
from mqlite.expr.errors import EvaluationError
from mqlite.expr.gotime.clock import NAMED_INTS
from mqlite.expr.operations import descending, equal, sort_values
from mqlite.expr.textform import text_of
from mqlite.expr.types import ANY, ARRAY, PAIRS_MAP, STRING, STRINGS, CheckFailed, Type
from mqlite.expr.values import (
    NIL_ANYS,
    AnyMap,
    Ints,
    Pair,
    Pairs,
    Value,
    is_array,
    is_int,
    is_map,
    is_number,
    kind_name,
)

from .registry import (
    builtin,
    elements,
    exactly,
    format_type,
    go_kind,
    signature,
    takes_one,
    typed_by,
)

_MAX_DEPTH = 10_000
_INTS = Type("[]int", "array")
_FLOATS = Type("[]float64", "array")
# From this magnitude on, floats can no longer represent every integer.
_EXACT_FLOAT_LIMIT = 2**53


def _element_type(array: Type) -> Type:
    """Returns the element type that the array's Go type declares. Anything that the type check has
    inferred about the elements of a literal is ignored."""
    return ANY if array.is_unknown else array.go_item


def _kind_error(problem: str, value: Value) -> EvaluationError:
    """Returns an error whose message is `problem`, with the value's Go kind in place of `{}`."""
    return EvaluationError(problem.format(kind_name(value)))


# -- elements ------------------------------------------------------------------------------


@typed_by("first", takes_one("cannot get first element from {}", "array", gives=_element_type))
def first(budget: Budget, value: Value) -> Value:
    """The first element, or nil."""
    return _element(budget, value, 0)


@typed_by("last", takes_one("cannot get last element from {}", "array", gives=_element_type))
def last(budget: Budget, value: Value) -> Value:
    """The last element, or nil."""
    return _element(budget, value, -1)


def _element(budget: Budget, value: Value, index: int) -> Value:
    try:
        return fetch(budget, value, index)
    except EvaluationError:
        return None


def _take_type_rule(types: list[Type]) -> Type:
    exactly(2, types)
    source, count = types
    if go_kind(source) not in ("array", "unknown"):
        raise CheckFailed(f"cannot take from {format_type(source)}")
    if go_kind(count) not in ("integer", "unknown"):
        raise CheckFailed(f"cannot take {format_type(count)} elements")
    # The result has the Go type of the source. Plain `ARRAY` drops any inferred element type.
    return ARRAY if source.name == ARRAY.name else source


@typed_by("take", _take_type_rule)
def take(budget: Budget, value: Value, count: Value) -> Value:
    """The first `count` elements."""
    if not is_array(value):
        raise _kind_error("cannot take from {}", value)
    if isinstance(count, NAMED_INTS):
        count = int(count)
    if not is_int(count):
        raise _kind_error("cannot take {} elements", count)
    if count < 0:
        raise EvaluationError("reflect.Value.Slice: slice index out of bounds")
    # This is `value[0:count]`; `slice_of` takes the stop before the start.
    return slice_of(budget, value, count, 0)


@typed_by("reverse", takes_one("cannot reverse {}", "array", gives=ARRAY))
def reverse(budget: Budget, value: Value) -> list[Value]:
    """The elements in reverse order."""
    if not is_array(value):
        raise _kind_error("cannot reverse {}", value)
    budget.grow(len(value))
    return elements(value)[::-1]


@typed_by("uniq", takes_one("cannot uniq {}", "array", gives=ARRAY))
def uniq(budget: Budget, value: Value) -> list[Value]:
    """The elements without duplicates, keeping the first of each."""
    if not is_array(value):
        raise _kind_error("cannot uniq {}", value)
    unique_items: list[Value] = []
    seen_keys: set[Hashable] = set()
    seen_without_key: list[Value] = []
    for item in elements(value):
        budget.visit()
        key = _hash_key(item)
        if key is None:
            budget.visit(len(seen_without_key))
            if any(equal(budget, other, item) for other in seen_without_key):
                continue
            seen_without_key.append(item)
        elif key in seen_keys:
            continue
        seen_keys.add(key)
        unique_items.append(item)
    return unique_items


def _hash_key(item: Value) -> Hashable:
    """Returns a hashable key that is equal for equal values, or None if the value must be compared
    with `equal`."""
    if isinstance(item, bool):
        # In Python `True == 1`, so a boolean needs a key that cannot equal a number.
        return (bool, item)
    if isinstance(item, str):
        return item
    if is_number(item) and abs(item) < _EXACT_FLOAT_LIMIT:
        return float(item)
    return None


def _concat_type_rule(types: list[Type]) -> Type:
    if not types:
        raise CheckFailed("invalid number of arguments (expected at least 1, got 0)")
    for argument_type in types:
        if go_kind(argument_type) not in ("array", "unknown"):
            raise CheckFailed(f"cannot concat {format_type(argument_type)}")
    return ARRAY


@typed_by("concat", _concat_type_rule)
def concat(budget: Budget, *arrays: Value) -> list[Value]:
    """The elements of all arrays, in order."""
    joined: list[Value] = []
    for array in arrays:
        if not is_array(array):
            raise _kind_error("cannot concat {}", array)
        budget.grow(len(array))
        joined += elements(array)
    # An empty result is Go's nil slice: an empty array that also equals nil.
    return joined or NIL_ANYS


@typed_by("flatten", takes_one("cannot flatten {}", "array", gives=ARRAY))
def flatten(budget: Budget, value: Value) -> list[Value]:
    """The elements of an array, with nested arrays replaced by their elements."""
    if not is_array(value):
        raise _kind_error("cannot flatten {}", value)
    flat: list[Value] = []
    pending: list[tuple[Value, int]] = [(value, 0)]
    while pending:
        item, depth = pending.pop()
        budget.visit()
        if not is_array(item):
            flat.append(item)
            continue
        if depth > _MAX_DEPTH:
            raise EvaluationError("recursion depth exceeded")
        pending.extend((inner, depth + 1) for inner in reversed(elements(item)))
    budget.grow(len(flat))
    return flat


@builtin(
    "sort",
    *(signature(kind, STRING, gives=ARRAY) for kind in (ARRAY, STRINGS, _FLOATS, _INTS)),
    *(signature(kind, gives=ARRAY) for kind in (ARRAY, STRINGS, _FLOATS, _INTS)),
)
def sort(budget: Budget, value: Value, order: Value = "asc") -> list[Value]:
    """The sorted elements. As in Go, a value that is not a sortable type of array gives the nil
    slice: an empty array that also equals nil."""
    reverse_order = descending(order, "invalid order {}, expected asc or desc")
    if type(value) not in (list, tuple, range, Ints):
        return NIL_ANYS
    budget.grow(len(value))
    return sort_values(budget, list(value), reverse_order)


# -- maps ----------------------------------------------------------------------------------


def _entries(value: Value) -> list[tuple[Value, Value]]:
    return list(value.entries.values() if isinstance(value, AnyMap) else value.items())


@typed_by("keys", takes_one("cannot get keys from {}", "map", gives=ARRAY))
def keys(budget: Budget, value: Value) -> list[Value]:
    """The keys of a map."""
    if not is_map(value):
        raise _kind_error("cannot get keys from {}", value)
    budget.visit(len(value))
    return [key for key, _ in _entries(value)]


@typed_by("values", takes_one("cannot get values from {}", "map", gives=ARRAY))
def values(budget: Budget, value: Value) -> list[Value]:
    """The values of a map."""
    if not is_map(value):
        raise _kind_error("cannot get values from {}", value)
    budget.visit(len(value))
    return [entry_value for _, entry_value in _entries(value)]


@typed_by("toPairs", takes_one("cannot transform {} to pairs", "map", gives=ARRAY))
def to_pairs(budget: Budget, value: Value) -> Pairs:
    """A map's entries, each as an array of key and value."""
    if not is_map(value):
        raise _kind_error("cannot transform {} to pairs", value)
    budget.visit(len(value))
    return Pairs(Pair(entry) for entry in _entries(value))


@typed_by("fromPairs", takes_one("cannot transform {} from pairs", "array", gives=PAIRS_MAP))
def from_pairs(budget: Budget, value: Value) -> AnyMap:
    """A map built from [key, value] pairs. For duplicate keys, the last one wins."""
    if not is_array(value):
        raise EvaluationError(f"cannot transform {text_of(budget, value)} from pairs")
    result = AnyMap(PAIRS_MAP.name, None)
    for pair in elements(value):
        budget.visit()
        if not is_array(pair):
            raise EvaluationError(f"invalid pair {text_of(budget, pair)}")
        if len(pair) != 2:
            raise EvaluationError(f"invalid pair length {text_of(budget, pair)}")
        key, entry_value = elements(pair)
        result.put(key, entry_value)
    return result
