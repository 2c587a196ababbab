"""The expression language's builtins that loop over a collection, such as `filter` and `map`.

In `filter(xs, # > 1)`, the loop's body is `# > 1`, and `#` is the current element. Each loop is a
generator: at `result = yield item`, the evaluator runs the body for that element and sends back the
result. Error messages, including those that start with "reflect:", are copied from expr-lang, the
Go library that defines the language.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

from mqlite.expr.arithmetic import add
from mqlite.expr.budget import Budget
from mqlite.expr.comparisons import is_descending_order, sort_by_keys
from mqlite.expr.errors import EvaluationError
from mqlite.expr.text import encode_go_string
from mqlite.expr.types import ARRAY, BOOL, GROUP_BY_MAP, INT, UNKNOWN, Type, array_of
from mqlite.expr.values import (
    NIL_ARRAY,
    AnyMap,
    Value,
    go_kind_name,
    is_array,
    is_map,
    require_bool,
)

from .registry import BUILTINS, BuiltinFunction, LoopRule, array_elements

# A loop keeps its variables in three consecutive slots of `budget.locals`: `#`, `#index` and `#acc`
# (the accumulator of `reduce`). These are the offsets of the last two from the slot of `#`.
INDEX_SLOT_OFFSET = 1
ACCUMULATOR_SLOT_OFFSET = 2

UNREADABLE = object()
"""Stands for each element in a loop over a map. As in Go, the body runs once for each entry of the
map, but fails if it reads `#`."""

SKIP = object()
"""The optimiser merges `map(filter(...))` into one loop with a combined body. That body gives SKIP
for an element that the filter rejects."""

Loop: TypeAlias = Generator[Value, Value, Value]
"""A running loop. It yields elements, receives the body's results and returns its own result."""


@dataclass(slots=True)
class LoopRun:
    """The inputs of one run of a loop."""

    budget: Budget
    """The evaluation's limits on work and memory. It also holds the local variables."""
    items: Sequence[Value]
    slot: int
    """The index of `#` in `budget.locals`."""
    extra_arguments: Sequence[Value] = ()
    """The arguments after the body: the order of `sortBy`, or the initial value of `reduce`."""
    stop_at_count: int | None = None
    """The number of matches at which `count` may stop. The optimiser sets it if the count is only
    compared with a literal."""
    fails_if_not_found: bool = False
    """Whether a search without a match is an error. The optimiser sets it when it rewrites
    `filter(...)[0]` or `filter(...)[-1]` to `find` or `findLast`."""


def _register_loop(
    name: str, go_type_name: str, rule: LoopRule
) -> Callable[[Callable[[LoopRun], Loop]], Callable[[LoopRun], Loop]]:
    """Registers a loop builtin. `go_type_name` is its Go type, for error messages."""

    def declare(loop: Callable[[LoopRun], Loop]) -> Callable[[LoopRun], Loop]:
        BUILTINS[name] = BuiltinFunction(
            name, loop, displayed_type=Type(go_type_name, "function"), loop=rule
        )
        return loop

    return declare


def loop_items(budget: Budget, value: Value) -> Sequence[Value]:
    """Returns the elements to loop over; those of a string are its bytes. Raises EvaluationError if
    the value is not iterable."""
    if isinstance(value, bytes):
        budget.charge_work(len(value))
        return array_elements(value)
    if is_array(value):
        sequence: Sequence[Value] = value
        return sequence
    if isinstance(value, str):
        budget.charge_work(len(value))
        return array_elements(encode_go_string(value))
    if is_map(value):
        budget.charge_work(len(value))
        return [UNREADABLE] * len(value)
    kind = "zero" if value is None else go_kind_name(value)
    raise EvaluationError(f"reflect: call of reflect.Value.Len on {kind} Value")


def initial_locals(items: Sequence[Value]) -> tuple[Value, int, None]:
    """Returns the values of `#`, `#index` and `#acc` before the first iteration. The arguments
    after the body are evaluated with these values."""
    element = items[0] if len(items) else UNREADABLE
    index = 0
    accumulator = None
    return element, index, accumulator


def require_readable(value: Value) -> Value:
    """Returns the element unchanged. Raises EvaluationError if it is `UNREADABLE`."""
    if value is UNREADABLE:
        raise EvaluationError("reflect: call of reflect.Value.Index on map Value")
    return value


# The Go function types of loops whose body gives a boolean or any value, for error messages. Each
# builtin appends its result type.
_BOOL_BODY_GO_TYPE = "func([]interface {}, func(interface {}) bool) "
_ANY_BODY_GO_TYPE = "func([]interface {}, func(interface {}) interface {}) "


def _array_of_same_elements(collection: Type, body: Type | None) -> Type:
    return array_of(collection.element_or_unknown) if collection.is_array else ARRAY


# The lambda of a `LoopRule` computes the result type from the types of the collection and the body.
_RETURNS_BOOL = LoopRule(lambda collection, body: BOOL, requires_bool_body=True)
_RETURNS_ELEMENT = LoopRule(
    lambda collection, body: collection.element_or_unknown, requires_bool_body=True
)
_RETURNS_INT = LoopRule(lambda collection, body: INT, requires_bool_body=True)
# Argument lists in the parser's notation: "predicate" marks the body, and "?" means optional.
_OPTIONAL_BODY = ("value", "predicate?")
_OPTIONAL_THIRD_ARGUMENT = ("value", "predicate", "value?")


def _register_short_circuit(name: str, stop_on: bool, result_on_stop: bool) -> None:
    """Registers a loop that returns `result_on_stop` as soon as the body gives `stop_on`. If the
    body never does, the loop returns `not result_on_stop`."""

    @_register_loop(name, _BOOL_BODY_GO_TYPE + "bool", _RETURNS_BOOL)
    def short_circuit_loop(run: LoopRun) -> Loop:
        for item in run.items:
            if require_bool((yield item)) is stop_on:
                return result_on_stop
        return not result_on_stop


_register_short_circuit("all", stop_on=False, result_on_stop=False)
_register_short_circuit("none", stop_on=True, result_on_stop=False)
_register_short_circuit("any", stop_on=True, result_on_stop=True)


@_register_loop("one", _BOOL_BODY_GO_TYPE + "bool", _RETURNS_BOOL)
def _one(run: LoopRun) -> Loop:
    match_count = 0
    for item in run.items:
        match_count += require_bool((yield item))
    return match_count == 1


@_register_loop(
    "count", _BOOL_BODY_GO_TYPE + "int", replace(_RETURNS_INT, argument_kinds=_OPTIONAL_BODY)
)
def _count(run: LoopRun) -> Loop:
    match_count = 0
    for item in run.items:
        match_count += require_bool((yield item))
        if match_count == run.stop_at_count:
            break
    return match_count


@_register_loop(
    "filter",
    _BOOL_BODY_GO_TYPE + "[]interface {}",
    LoopRule(_array_of_same_elements, requires_bool_body=True),
)
def _filter(run: LoopRun) -> Loop:
    kept: list[Value] = []
    for item in run.items:
        if require_bool((yield item)):
            kept.append(require_readable(item))
    run.budget.charge_memory(len(kept))
    return kept


def filter_map(run: LoopRun) -> Loop:
    """The loop that the optimiser substitutes for `map(filter(...))`."""
    kept: list[Value] = []
    for item in run.items:
        body_result = yield item
        if body_result is not SKIP:
            kept.append(body_result)
    run.budget.charge_memory(len(kept))
    return kept


@_register_loop(
    "map",
    _ANY_BODY_GO_TYPE + "[]interface {}",
    LoopRule(
        lambda collection, body: array_of(body or UNKNOWN), loop_variable_types={"index": INT}
    ),
)
def _map(run: LoopRun) -> Loop:
    mapped: list[Value] = []
    local_variables = run.budget.locals
    for index, item in enumerate(run.items):
        local_variables[run.slot + INDEX_SLOT_OFFSET] = index
        mapped.append((yield item))
    run.budget.charge_memory(len(mapped))
    return mapped


def _first_match(run: LoopRun, items: Iterable[Value]) -> Loop:
    for item in items:
        if require_bool((yield item)):
            return require_readable(item)
    return _no_match_result(run)


def _no_match_result(run: LoopRun) -> None:
    """Ends a search without a match: the result is nil, unless a match is required."""
    if run.fails_if_not_found:
        raise EvaluationError("reflect: slice index out of range")


@_register_loop("find", _BOOL_BODY_GO_TYPE + "interface {}", _RETURNS_ELEMENT)
def _find(run: LoopRun) -> Loop:
    return _first_match(run, run.items)


@_register_loop("findLast", _BOOL_BODY_GO_TYPE + "interface {}", _RETURNS_ELEMENT)
def _find_last(run: LoopRun) -> Loop:
    return _first_match(run, reversed(run.items))


def find_map(run: LoopRun) -> Loop:
    """Like `filter_map`, but returns only the first result."""
    return _first_mapped_match(run, run.items)


def find_last_map(run: LoopRun) -> Loop:
    """Like `find_map`, but searches from the end."""
    return _first_mapped_match(run, reversed(run.items))


def _first_mapped_match(run: LoopRun, items: Iterable[Value]) -> Loop:
    for item in items:
        body_result = yield item
        if body_result is not SKIP:
            return body_result
    return _no_match_result(run)


def _first_matching_index(run: LoopRun, indexes: Iterable[int]) -> Loop:
    for index in indexes:
        if require_bool((yield run.items[index])):
            return index
    return None


@_register_loop("findIndex", _BOOL_BODY_GO_TYPE + "int", _RETURNS_INT)
def _find_index(run: LoopRun) -> Loop:
    return _first_matching_index(run, range(len(run.items)))


@_register_loop("findLastIndex", _BOOL_BODY_GO_TYPE + "int", _RETURNS_INT)
def _find_last_index(run: LoopRun) -> Loop:
    return _first_matching_index(run, reversed(range(len(run.items))))


@_register_loop(
    "sum",
    _ANY_BODY_GO_TYPE + "int",
    LoopRule(
        lambda collection, body: body or collection.element_or_unknown,
        argument_kinds=_OPTIONAL_BODY,
    ),
)
def _sum(run: LoopRun) -> Loop:
    total: Value = 0
    for item in run.items:
        total = add(run.budget, (yield item), total)
    return total


@_register_loop(
    "groupBy",
    _ANY_BODY_GO_TYPE + "map[interface {}][]interface {}",
    LoopRule(lambda collection, body: GROUP_BY_MAP),
)
def _group_by(run: LoopRun) -> Loop:
    missing_group = NIL_ARRAY
    groups = AnyMap(GROUP_BY_MAP.name, missing_group)
    for item in run.items:
        key = yield item
        group = groups.get(key)
        if group is missing_group:
            group = []
            groups.put(key, group)
        group.append(require_readable(item))
    return groups


@_register_loop(
    "sortBy",
    _ANY_BODY_GO_TYPE + "[]interface {}",
    LoopRule(_array_of_same_elements, argument_kinds=_OPTIONAL_THIRD_ARGUMENT),
)
def _sort_by(run: LoopRun) -> Loop:
    order = run.extra_arguments[0] if run.extra_arguments else "asc"
    reverse_order = is_descending_order(order, "unknown order, use asc or desc")
    keys: list[Value] = []
    for item in run.items:
        keys.append((yield item))
    run.budget.charge_memory(len(keys))
    return sort_by_keys(run.budget, list(map(require_readable, run.items)), keys, reverse_order)


@_register_loop(
    "reduce",
    "func([]interface {}, func(interface {}) interface {}, interface {}) interface {}",
    LoopRule(
        lambda collection, body: body or UNKNOWN,
        loop_variable_types={"index": INT, "acc": UNKNOWN},
        argument_kinds=_OPTIONAL_THIRD_ARGUMENT,
    ),
)
def _reduce(run: LoopRun) -> Loop:
    local_variables: list[Any] = run.budget.locals
    accumulator_slot = run.slot + ACCUMULATOR_SLOT_OFFSET
    start = 0
    if run.extra_arguments:
        accumulator = run.extra_arguments[0]
    elif len(run.items):
        accumulator = require_readable(run.items[0])
        start = 1
    else:
        raise EvaluationError("reduce of empty array with no initial value")
    for index in range(start, len(run.items)):
        local_variables[run.slot + INDEX_SLOT_OFFSET] = index
        local_variables[accumulator_slot] = accumulator
        accumulator = yield run.items[index]
    return accumulator
