"""Walks a graph that is in memory."""

from collections.abc import Callable, Iterable
from typing import TypeVar

T = TypeVar("T")


def reachable(start: Iterable[T], neighbours: Callable[[T], Iterable[T]]) -> set[T]:
    """Returns these nodes, and all that they lead to. Calls `neighbours` once for each."""
    reached = level = {*start}
    while level := {other for node in level for other in neighbours(node)} - reached:
        reached |= level
    return reached
