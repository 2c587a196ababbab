"""Caches a database's catalog.

Reading the database's catalog version takes a query, which is too slow to run for every lookup. So
a process that changes the catalog also copies the new version to shared memory. A lookup trusts the
cache for as long as this *shared version* stays the same.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Final

from mqlite.engine.catalog import Queue, Topic
from mqlite.engine.statements import Sql
from mqlite.stores.name_cache import CatalogCache
from mqlite.stores.sqlite.processes.shared_memory import SHARED_CATALOG_VERSION, SharedMemoryState

CATALOG_VERSION_SQL: Final = "coalesce((SELECT value FROM mqlite_meta WHERE key = 'catalog'), '')"
"""An SQL expression for the catalog version, or '' if none is stored yet."""
_SELECT_VERSION: Final = f"SELECT {CATALOG_VERSION_SQL}"
SET_VERSION: Final = Sql.write("""
    INSERT INTO mqlite_meta (key, value) VALUES ('catalog', ?)
    ON CONFLICT (key) DO UPDATE SET value = excluded.value
""")


class SqliteNameCache(CatalogCache):
    def __init__(self, shared_state: SharedMemoryState) -> None:
        super().__init__()
        self.catalog_version: str | None = None
        """The catalog version that the cached entries belong to, or None if that is unknown."""
        self.ready_queue_ids: set[int] = set()
        """The ids of the queues that probably have new messages. Normally, a receiver checks that
        a queue has messages before it opens a write transaction. It skips the check for these
        queues. This set is only an optimization, and is cleared together with the cache."""
        self._shared_state = shared_state
        self._verified_shared_version = 0
        """The shared version at the time when the cache was last checked against the database."""
        # In the base class, `get_by_name` is an instance attribute and not a method. The only way
        # to override it is therefore to assign it.
        self.get_by_name = self._get_by_name_if_current

    def _get_by_name_if_current(self, name: str) -> Queue | Topic | None:
        if self._shared_state.numbers[SHARED_CATALOG_VERSION] == self._verified_shared_version:
            return self._by_name.get(name)
        return None

    @property
    def may_be_stale(self) -> bool:
        """Whether the cache's version is unknown, or a process has announced a catalog change."""
        return (
            self.catalog_version is None
            or self._shared_state.numbers[SHARED_CATALOG_VERSION] != self._verified_shared_version
        )

    def verify(self, execute: Callable[[str], sqlite3.Cursor]) -> bool:
        """Returns whether the cache has the database's catalog version. If not, clears the cache
        and adopts that version. `execute` runs SQL on the database."""
        # A change reaches the database first, and shared memory second. Read the two in the
        # opposite order, so that a change between the reads is not missed.
        self._verified_shared_version = self._shared_state.numbers[SHARED_CATALOG_VERSION]
        [(database_version,)] = execute(_SELECT_VERSION).fetchall()
        if database_version == self.catalog_version:
            return True
        self.clear()
        self.catalog_version = database_version
        return False

    def publish_shared_version(self) -> None:
        """Copies the catalog version to shared memory, so that other processes verify their caches.
        Call this after committing a change to the catalog."""
        # Shared memory holds integers, and the catalog version is hexadecimal text. If the version
        # is unknown, write the arbitrary number 1. Other processes do not interpret the number,
        # and only check whether it has changed.
        self._shared_state.numbers[SHARED_CATALOG_VERSION] = int(self.catalog_version or "1", 16)

    def take_ready_hint(self, queue_name: str) -> bool:
        """Returns whether the queue is in `ready_queue_ids`, and removes it from there."""
        queue = self.get_by_name(queue_name)
        if isinstance(queue, Queue) and queue.id in self.ready_queue_ids:
            self.ready_queue_ids.discard(queue.id)
            return True
        return False

    def clear(self) -> None:
        self.catalog_version = None
        self.ready_queue_ids.clear()
        super().clear()
