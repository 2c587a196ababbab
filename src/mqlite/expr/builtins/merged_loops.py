"""Loops that select and transform elements in a single pass.

The optimiser turns the two loops of `map(filter(xs, # > 1), # * 2)` into one loop with the body
`# > 1 ? # * 2 : SKIP`.
"""

from __future__ import annotations

from collections.abc import Iterable

from mqlite.expr.values import Value

from .loop_inputs import LoopGenerator, LoopInputs, no_match_result

SKIP = object()
"""The body's result for an element that the filter rejects."""


def filter_map(inputs: LoopInputs) -> LoopGenerator:
    """Returns all the body's results other than `SKIP`."""
    kept: list[Value] = []
    for item in inputs.items:
        body_result = yield item
        if body_result is not SKIP:
            kept.append(body_result)
    inputs.budget.charge_memory(len(kept))
    return kept


def find_map(inputs: LoopInputs) -> LoopGenerator:
    """Like `filter_map`, but returns only the first result."""
    return _first_mapped_match(inputs, inputs.items)


def find_last_map(inputs: LoopInputs) -> LoopGenerator:
    """Like `find_map`, but searches from the end."""
    return _first_mapped_match(inputs, reversed(inputs.items))


def _first_mapped_match(inputs: LoopInputs, items: Iterable[Value]) -> LoopGenerator:
    for item in items:
        body_result = yield item
        if body_result is not SKIP:
            return body_result
    return no_match_result(inputs)
