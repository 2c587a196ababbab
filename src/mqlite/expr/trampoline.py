"""Runs recursive algorithms without using Python's call stack.

A syntax tree can be deeper than Python's recursion limit. So a tree walk is written as a generator
that *yields* each recursive call and is sent its result, and `run` keeps the pending generators in
a list.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, TypeAlias, TypeVar

T = TypeVar("T")

Walk: TypeAlias = Generator[Generator[Any, Any, Any], Any, T]
"""A recursive function as a generator: it yields other walks, and finally returns a `T`."""


def completed_walk(value: T) -> Walk[T]:
    """Returns a walk that makes no recursive call and only returns `value`."""
    return value
    yield  # unreachable, but makes this function a generator


def run(walk: Walk[T]) -> T:
    """Runs a walk and all walks that it yields, and returns its result. A walk's exception is raised
    in the walk that has yielded it."""
    pending: list[Generator[Any, Any, Any]] = [walk]
    result: Any = None
    error: Exception | None = None
    while pending:
        try:
            call = pending[-1].send(result) if error is None else pending[-1].throw(error)
        except StopIteration as finished:
            pending.pop()
            result, error = finished.value, None
        except Exception as raised:
            pending.pop()
            if not pending:
                raise
            error = raised
        else:
            pending.append(call)
            result = error = None
    value: T = result
    return value
