"""Sets that iterate in the same order in every process.

Python gives a set of strings another order in each process. But a task may name its steps by the
index of an item, and another process may continue the job.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta
from numbers import Number
from typing import Any, Final

_OPERATIONS: Final = (
    *("copy", "union", "intersection", "difference", "symmetric_difference"),
    *(f"__{side}{name}__" for side in ("", "r") for name in ("or", "and", "sub", "xor")),
)


def _iterate(items: Any) -> Iterator[Any]:
    builtin: Any = set if isinstance(items, set) else frozenset
    return iter(sorted(builtin.__iter__(items), key=repr))


class StableSet(set[Any]):
    __iter__ = _iterate

    def pop(self) -> Any:
        if not self:
            raise KeyError("pop from an empty set")
        self.remove(first := min(set.__iter__(self), key=repr))
        return first

    def __repr__(self) -> str:
        return f"{{{repr([*self])[1:-1]}}}" if self else "set()"


class StableFrozenset(frozenset[Any]):
    __iter__ = _iterate

    def __repr__(self) -> str:
        return f"frozenset({StableSet(self) or ''})"


def _keep_stable(operation: Callable[..., Any]) -> Callable[..., Any]:
    """The operations of a set's subclass would return a builtin set."""

    def method(self: Any, *others: Any) -> Any:
        result = operation(self, *others)
        return result if result is NotImplemented else type(self)(result)

    return method


for _name in _OPERATIONS:
    setattr(StableSet, _name, _keep_stable(getattr(set, _name)))
    setattr(StableFrozenset, _name, _keep_stable(getattr(frozenset, _name)))


def make_stable_set(items: Iterable[Any], *, is_frozen: bool) -> Any:
    return (StableFrozenset if is_frozen else StableSet)(items)


def has_stable_hash(item: Any) -> bool:
    """Returns whether a builtin set of such items has the same order in every process."""
    if isinstance(item, tuple):
        return all(map(has_stable_hash, item))
    if isinstance(item, datetime):
        return item.tzinfo is not None
    return isinstance(item, Number | timedelta) or type(item).__module__ == "uuid"
