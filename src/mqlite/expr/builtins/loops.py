"""The builtins that evaluate a body (a predicate) for each element, such as `all`, `filter` and
`map`.

Each loop is a generator that yields an element and is sent the body's result for it. One definition
therefore serves both ways of evaluating a body; see `mqlite.expr.forms`.

A loop's `slot` is the index of `#`, the current element, among the evaluation's local variables.
`#index` and `#acc` follow it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

from mqlite.expr.arithmetic import add
from mqlite.expr.budget import Budget
from mqlite.expr.errors import EvaluationError
from mqlite.expr.operations import descending, sort_by_keys
from mqlite.expr.text import to_bytes
from mqlite.expr.types import ARRAY, BOOL, GROUPS, INT, UNKNOWN, Type, array_of
from mqlite.expr.values import NIL_ANYS, AnyMap, Value, is_array, is_map, kind_name, truth

from .registry import BUILTINS, BuiltinFunction, LoopRule, elements

INDEX, ACCUMULATOR = 1, 2
"""The offsets of `#index` and `#acc` from the slot of `#`."""

UNREADABLE = object()
"""The placeholder for an element of a map. As in Go, a loop can iterate over a map, but reading an
element is an error."""

SKIP = object()
"""The result of a fused filter-and-map body for an element that the filter rejects."""

Loop: TypeAlias = Generator[Value, Value, Value]


@dataclass(slots=True)
class LoopRun:
    """The inputs of one run of a loop.

    `extra` holds the arguments after the body. `threshold` and `required` are set by the optimiser;
    see `nodes.Builtin`.
    """

    budget: Budget
    items: Sequence[Value]
    slot: int
    extra: Sequence[Value] = ()
    threshold: int | None = None
    required: bool = False


def _loop(
    name: str, shown: str, rule: LoopRule
) -> Callable[[Callable[[LoopRun], Loop]], Callable[[LoopRun], Loop]]:
    """Registers a loop builtin. `shown` is its Go type, for error messages."""

    def declare(loop: Callable[[LoopRun], Loop]) -> Callable[[LoopRun], Loop]:
        BUILTINS[name] = BuiltinFunction(name, loop, shown=Type(shown, "function"), loop=rule)
        return loop

    return declare


def loop_items(budget: Budget, value: Value) -> Sequence[Value]:
    """Returns the elements to loop over. Raises EvaluationError if the value is not iterable."""
    if isinstance(value, bytes):
        budget.visit(len(value))
        return elements(value)
    if is_array(value):
        sequence: Sequence[Value] = value
        return sequence
    if isinstance(value, str):
        budget.visit(len(value))
        return elements(to_bytes(value))
    if is_map(value):
        budget.visit(len(value))
        return [UNREADABLE] * len(value)
    kind = "zero" if value is None else kind_name(value)
    raise EvaluationError(f"reflect: call of reflect.Value.Len on {kind} Value")


def initial_locals(items: Sequence[Value]) -> tuple[Value, int, None]:
    """Returns the values of `#`, `#index` and `#acc` before the first iteration."""
    return (items[0] if len(items) else UNREADABLE), 0, None


def readable(value: Value) -> Value:
    """Returns an element that is being read. Raises EvaluationError for an element of a map."""
    if value is UNREADABLE:
        raise EvaluationError("reflect: call of reflect.Value.Index on map Value")
    return value


_TEST = "func([]interface {}, func(interface {}) bool) "
_MAPPING = "func([]interface {}, func(interface {}) interface {}) "


def _same(collection: Type, _: Type | None) -> Type:
    return array_of(collection.item) if collection.is_array else ARRAY


_RETURNS_BOOL = LoopRule(lambda collection, body: BOOL, wants_bool=True)
_FINDS = LoopRule(lambda collection, body: collection.item, wants_bool=True)
_FINDS_INDEX = LoopRule(lambda collection, body: INT, wants_bool=True)
_OPTIONAL_BODY = ("value", "predicate?")
_OPTIONAL_LAST = ("value", "predicate", "value?")


def _short_circuit(name: str, by: bool, then: bool) -> None:
    """Registers a loop that returns `then` as soon as the body's result is `by`, and otherwise the
    opposite."""

    @_loop(name, _TEST + "bool", _RETURNS_BOOL)
    def decide(run: LoopRun) -> Loop:
        for item in run.items:
            if truth((yield item)) is by:
                return then
        return not then


_short_circuit("all", by=False, then=False)
_short_circuit("none", by=True, then=False)
_short_circuit("any", by=True, then=True)


@_loop("one", _TEST + "bool", _RETURNS_BOOL)
def _one(run: LoopRun) -> Loop:
    found = 0
    for item in run.items:
        found += truth((yield item))
    return found == 1


@_loop("count", _TEST + "int", replace(_FINDS_INDEX, arguments=_OPTIONAL_BODY))
def _count(run: LoopRun) -> Loop:
    found = 0
    for item in run.items:
        found += truth((yield item))
        if found == run.threshold:
            break
    return found


@_loop("filter", _TEST + "[]interface {}", LoopRule(_same, wants_bool=True))
def _filter(run: LoopRun) -> Loop:
    kept: list[Value] = []
    for item in run.items:
        if truth((yield item)):
            kept.append(readable(item))
    run.budget.grow(len(kept))
    return kept


def filter_map(run: LoopRun) -> Loop:
    """`filter` fused with a following `map`. The body returns SKIP for rejected elements."""
    kept: list[Value] = []
    for item in run.items:
        body_result = yield item
        if body_result is not SKIP:
            kept.append(body_result)
    run.budget.grow(len(kept))
    return kept


@_loop(
    "map",
    _MAPPING + "[]interface {}",
    LoopRule(lambda collection, body: array_of(body or UNKNOWN), pointers={"index": INT}),
)
def _map(run: LoopRun) -> Loop:
    mapped: list[Value] = []
    local = run.budget.locals
    for index, item in enumerate(run.items):
        local[run.slot + INDEX] = index
        mapped.append((yield item))
    run.budget.grow(len(mapped))
    return mapped


def _found(run: LoopRun, items: Iterable[Value]) -> Loop:
    for item in items:
        if truth((yield item)):
            return readable(item)
    return _missed(run)


def _missed(run: LoopRun) -> None:
    if run.required:
        raise EvaluationError("reflect: slice index out of range")


@_loop("find", _TEST + "interface {}", _FINDS)
def _find(run: LoopRun) -> Loop:
    return _found(run, run.items)


@_loop("findLast", _TEST + "interface {}", _FINDS)
def _find_last(run: LoopRun) -> Loop:
    return _found(run, reversed(run.items))


def find_map(run: LoopRun) -> Loop:
    """`find` fused with a following `map`. The body returns SKIP for elements that do not match."""
    return _first_mapped(run, run.items)


def find_last_map(run: LoopRun) -> Loop:
    """Like `find_map`, but searches from the end."""
    return _first_mapped(run, reversed(run.items))


def _first_mapped(run: LoopRun, items: Iterable[Value]) -> Loop:
    for item in items:
        body_result = yield item
        if body_result is not SKIP:
            return body_result
    return _missed(run)


def _found_at(run: LoopRun, indexes: Iterable[int]) -> Loop:
    for index in indexes:
        if truth((yield run.items[index])):
            return index
    return None


@_loop("findIndex", _TEST + "int", _FINDS_INDEX)
def _find_index(run: LoopRun) -> Loop:
    return _found_at(run, range(len(run.items)))


@_loop("findLastIndex", _TEST + "int", _FINDS_INDEX)
def _find_last_index(run: LoopRun) -> Loop:
    return _found_at(run, reversed(range(len(run.items))))


@_loop(
    "sum",
    _MAPPING + "int",
    LoopRule(lambda collection, body: body or collection.item, arguments=_OPTIONAL_BODY),
)
def _sum(run: LoopRun) -> Loop:
    total: Value = 0
    for item in run.items:
        total = add(run.budget, (yield item), total)
    return total


@_loop(
    "groupBy",
    _MAPPING + "map[interface {}][]interface {}",
    LoopRule(lambda collection, body: GROUPS),
)
def _group_by(run: LoopRun) -> Loop:
    groups = AnyMap(GROUPS.name, NIL_ANYS)
    for item in run.items:
        key = yield item
        group = groups.get(key)
        if group is NIL_ANYS:
            group = []
            groups.put(key, group)
        group.append(readable(item))
    return groups


@_loop("sortBy", _MAPPING + "[]interface {}", LoopRule(_same, arguments=_OPTIONAL_LAST))
def _sort_by(run: LoopRun) -> Loop:
    reverse_order = descending(
        run.extra[0] if run.extra else "asc", "unknown order, use asc or desc"
    )
    keys: list[Value] = []
    for item in run.items:
        keys.append((yield item))
    run.budget.grow(len(keys))
    return sort_by_keys(run.budget, list(map(readable, run.items)), keys, reverse_order)


@_loop(
    "reduce",
    "func([]interface {}, func(interface {}) interface {}, interface {}) interface {}",
    LoopRule(
        lambda collection, body: body or UNKNOWN,
        pointers={"index": INT, "acc": UNKNOWN},
        arguments=_OPTIONAL_LAST,
    ),
)
def _reduce(run: LoopRun) -> Loop:
    local: list[Any] = run.budget.locals
    accumulator = run.slot + ACCUMULATOR
    start = 0
    if run.extra:
        result = run.extra[0]
    elif len(run.items):
        result, start = readable(run.items[0]), 1
    else:
        raise EvaluationError("reduce of empty array with no initial value")
    for index in range(start, len(run.items)):
        local[run.slot + INDEX] = index
        local[accumulator] = result
        result = yield run.items[index]
    return result
