"""Caches queues and topics by name and id, so that an operation need not query the database for
them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from mqlite.engine.catalog import Queue, Topic


class NameCache(Protocol):
    """The interface of the caches."""

    def get_by_name(self, name: str, /) -> Queue | Topic | None:
        """Returns the queue or topic with this name, or None if it is not cached."""

    def get_queue_by_id(self, id_: int) -> Queue | None:
        """Returns the live queue with this id, or None if it is not cached."""

    def remember(self, found: Queue | Topic) -> None:
        """Caches a queue or topic that was read from the database."""

    def invalidate(self, name: str) -> None:
        """Invalidates the entry for this name."""


class NullNameCache:
    """Caches nothing. For connections whose view of the database may differ from the writer's."""

    def get_by_name(self, name: str) -> None:
        return None

    def get_queue_by_id(self, id_: int) -> None:
        return None

    def remember(self, found: Queue | Topic) -> None:
        pass

    def invalidate(self, name: str) -> None:
        pass


class CatalogCache:
    """Caches the queues and topics that were found. Misses are not cached, because names come from
    callers, and a flood of unknown ones must not fill the memory.

    The cache is updated inside the writing transaction, which therefore sees its own changes. Each
    change increments `version`, so that a rollback can detect it and clear the cache.
    """

    def __init__(self) -> None:
        self.version = 0
        self._by_name: dict[str, Queue | Topic] = {}
        self._by_id: dict[int, Queue] = {}
        self.get_by_name: Callable[[str], Queue | Topic | None] = self._by_name.get
        """This is the dictionary's own `get`, which is faster than a method that calls it."""

    def get_queue_by_id(self, id_: int) -> Queue | None:
        return self._by_id.get(id_)

    def remember(self, found: Queue | Topic) -> None:
        self._by_name[found.name] = found
        if isinstance(found, Queue):
            self._by_id[found.id] = found

    def invalidate(self, name: str) -> None:
        self.version += 1
        removed = self._by_name.pop(name, None)
        if isinstance(removed, Queue):
            self._by_id.pop(removed.id, None)

    def clear(self) -> None:
        """Empties the cache, for example after a transaction that changed names was rolled back."""
        self.version += 1
        self._by_name.clear()
        self._by_id.clear()
