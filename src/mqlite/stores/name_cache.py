"""Caches queues and topics by name and id, so that an operation need not query the database for
them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from mqlite.engine.catalog import Queue, Topic


class NameCache(Protocol):
    def get_by_name(self, name: str, /) -> Queue | Topic | None:
        """Returns the queue or topic with this name, or None if it is not cached."""

    def get_queue_by_id(self, id_: int) -> Queue | None:
        """Returns the queue with this id, or None if it is not cached."""

    def remember(self, found: Queue | Topic) -> None:
        """Caches a queue or topic that was read from the database."""

    def invalidate(self, name: str) -> None:
        """Forgets the queue or topic with this name, because it has been changed or deleted."""


class NullNameCache:
    """Caches nothing.

    This is for connections other than the one on which the store writes, such as a reader. They may
    see a different state of the database, so they cannot share the writing connection's cache.
    """

    def get_by_name(self, name: str) -> None:
        return None

    def get_queue_by_id(self, id_: int) -> None:
        return None

    def remember(self, found: Queue | Topic) -> None:
        pass

    def invalidate(self, name: str) -> None:
        pass


class CatalogCache:
    """Caches the queues and topics that were found in the database.

    Names that were not found are not cached. Callers can send any number of unknown names, which
    would fill the memory.

    A transaction that changes a queue or topic invalidates the entry immediately, so that the
    transaction sees its own change. If the transaction is then rolled back, the cache may hold data
    that was never committed. To detect this, each invalidation increments `version`. After a
    rollback, the store clears the cache if `version` has changed.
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
