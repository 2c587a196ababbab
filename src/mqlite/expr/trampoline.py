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
    """Runs a walk and all walks that it yields, and returns its result. An exception aborts the
    whole walk; outer generators cannot catch it."""
    pending: list[Generator[Any, Any, Any]] = [walk]
    result: Any = None
    while pending:
        try:
            call = pending[-1].send(result)
        except StopIteration as finished:
            pending.pop()
            result = finished.value
        else:
            pending.append(call)
            result = None
    value: T = result
    return value
