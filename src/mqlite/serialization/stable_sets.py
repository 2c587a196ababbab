"""Sets that iterate in the same order in every process.

Python gives a set of strings another order in each process. But a task may name its steps by the
index of an item, and another process may continue the job.
"""

from __future__ import annotations

import threading
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import chain
from numbers import Number
from typing import Any, Final, Self

from mqlite.runtime.locks import new_rlock

_OPERATIONS: Final = (
    *("copy", "union", "intersection", "difference", "symmetric_difference"),
    *(f"__{side}{name}__" for side in ("", "r") for name in ("or", "and", "sub", "xor")),
)
_METHOD_BY_OPERATOR: Final = {
    "__ior__": "update",
    "__isub__": "difference_update",
    "__iand__": "intersection_update",
    "__ixor__": "symmetric_difference_update",
}


class _Sorted:
    """Sorts the items only once, because a loop may iterate or pop thousands of times."""

    _order: list[Any] | None = None

    def _sorted(self) -> list[Any]:
        builtin: Any = set if isinstance(self, set) else frozenset
        order = self._order
        # The lengths differ if C code has bypassed the set's methods.
        if order is None or len(order) != builtin.__len__(self):
            order = self._order = sorted(builtin.__iter__(self), key=repr)
        return order

    def __iter__(self) -> Iterator[Any]:
        return iter(self._sorted().copy())

    def __getstate__(self) -> None:
        """A copy must not share the list, or the lock."""


class StableSet(_Sorted, set[Any]):
    """Its lock makes each change atomic, as those of a builtin set are."""

    _lock: threading.RLock

    def __new__(cls, *_: Any) -> Self:
        self = super().__new__(cls)
        self._lock = new_rlock()
        return self

    def __iter__(self) -> Iterator[Any]:
        with self._lock:
            return super().__iter__()

    def add(self, item: Any) -> None:
        with self._lock:
            if (order := self._order) is not None and item not in self:
                insort(order, item, key=repr)
            super().add(item)

    def discard(self, item: Any) -> None:
        with suppress(KeyError):
            self.remove(item)

    def remove(self, item: Any) -> None:
        with self._lock:
            super().remove(item)
            if (order := self._order) is not None:
                index = bisect_left(order, repr(item), key=repr)
                if order[index : index + 1] == [item]:
                    del order[index]
                else:  # The set had an equal item with another text, such as 1.0 for 1.
                    self._order = None

    def pop(self) -> Any:
        with self._lock:
            while self:
                with suppress(KeyError):  # C code has replaced this item.
                    super().remove(first := self._sorted().pop(0))
                    return first
        raise KeyError("pop from an empty set")

    def update(self, *others: Iterable[Any]) -> None:
        for item in chain(*others):
            self.add(item)

    def difference_update(self, *others: Iterable[Any]) -> None:
        for item in chain(*others):
            self.discard(item)

    def __repr__(self) -> str:
        return f"{{{repr([*self])[1:-1]}}}" if self else "set()"


class StableFrozenset(_Sorted, frozenset[Any]):
    def __repr__(self) -> str:
        return f"frozenset({StableSet(self) or ''})"


def _sort_again(operation: Callable[..., Any]) -> Callable[..., Any]:
    def method(self: Any, *others: Any) -> None:
        with self._lock:
            operation(self, *others)
            self._order = None

    return method


def _in_place(operation: Callable[..., Any]) -> Callable[..., Any]:
    """The builtin operators, such as `|=`, would bypass the methods that keep the order."""

    def method(self: Any, other: Any) -> Any:
        if not isinstance(other, set | frozenset):
            return NotImplemented
        operation(self, other)
        return self

    return method


def _keep_stable(operation: Callable[..., Any]) -> Callable[..., Any]:
    """The operations of a set's subclass would return a builtin set."""

    def method(self: Any, *others: Any) -> Any:
        result = operation(self, *others)
        return result if result is NotImplemented else type(self)(result)

    return method


for _name in _OPERATIONS:
    setattr(StableSet, _name, _keep_stable(getattr(set, _name)))
    setattr(StableFrozenset, _name, _keep_stable(getattr(frozenset, _name)))
for _name in ("clear", "intersection_update", "symmetric_difference_update"):
    setattr(StableSet, _name, _sort_again(getattr(set, _name)))
for _name, _method in _METHOD_BY_OPERATOR.items():
    setattr(StableSet, _name, _in_place(getattr(StableSet, _method)))


def make_stable_set(items: Iterable[Any], *, is_frozen: bool) -> Any:
    return (StableFrozenset if is_frozen else StableSet)(items)


def has_stable_hash(item: Any) -> bool:
    """Returns whether a builtin set of such items has the same order in every process."""
    if isinstance(item, tuple):
        return all(map(has_stable_hash, item))
    if isinstance(item, datetime):
        return item.tzinfo is not None
    return isinstance(item, Number | timedelta) or type(item).__module__ == "uuid"
