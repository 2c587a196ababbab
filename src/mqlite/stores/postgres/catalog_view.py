"""One transaction's view of the catalog cache, which all connections of a store share.

If an operation, such as a send, has used the cache and its version differs from the database's, the
operation restarts with an empty cache.

A transaction that changes the catalog switches to a private cache, so that other transactions do
not see the change before the commit.
"""

from __future__ import annotations

from collections.abc import Callable

from mqlite.engine.catalog import Queue, Topic
from mqlite.engine.operations import Row
from mqlite.stores.name_cache import CatalogCache
from mqlite.stores.postgres.catalog_version import (
    INCREMENT_VERSION,
    TRY_INCREMENT_VERSION,
    only_row,
)
from mqlite.stores.postgres.name_cache import SharedNameCache, VersionedNameCache


class RestartOperation(Exception):
    """The operation must restart, usually because it relied on cached queues or topics that have
    since changed. Nothing was written."""


class CatalogView:
    """The cache that one connection uses. Call `reset` before each transaction."""

    def __init__(self, shared: SharedNameCache, execute: Callable[[str], list[Row]]) -> None:
        """`execute` runs a statement in the connection's transaction."""
        self._shared = shared
        self._execute = execute

    def reset(self, *, can_restart: bool) -> None:
        """`can_restart` is False for a transaction that the application controls."""
        latest = self._shared.latest
        self._cache: CatalogCache = latest
        self.cached_version = latest.catalog_version
        """The catalog version that the cached queues and topics belong to."""
        self.was_used = False
        """The caller sets this once it has given a lookup's result to the operation."""
        self.was_changed = False
        """Whether the transaction has changed a queue or topic. `_cache` is then private."""
        self._written_version: int | None = None
        self._can_restart = can_restart

    def use(self, checked: SharedNameCache) -> None:
        """Switches to a cache that the caller knows to be current."""
        self._cache = checked.latest

    def get_by_name(self, name: str) -> Queue | Topic | None:
        return self._cache.get_by_name(name)

    def get_queue_by_id(self, id_: int) -> Queue | None:
        return self._cache.get_queue_by_id(id_)

    def remember(self, found: Queue | Topic) -> None:
        self._cache.remember(found)

    def invalidate(self, name: str) -> None:
        """Call this when the transaction changes the named queue or topic."""
        if not self.was_changed:
            self.was_changed = True
            self._cache = CatalogCache()
        self._cache.invalidate(name)

    def restart_if_stale(self, database_version: int) -> None:
        """Empties the shared cache and raises RestartOperation, if the versions differ."""
        if database_version != self.cached_version:
            self._shared.latest = VersionedNameCache(database_version)
            raise RestartOperation

    def on_begin(self, database_version: int) -> None:
        """Checks the version that was read together with BEGIN. Raises RestartOperation."""
        if self.was_used:
            self.restart_if_stale(database_version)
        elif database_version != self.cached_version:
            # The operation has not looked at the stale cache yet, so it can simply switch.
            self._cache = self._shared.advance_to(database_version)
            self.cached_version = database_version

    def clear_private_cache(self) -> None:
        """Call this after a rollback to a savepoint, which may have undone catalog changes."""
        if self.was_changed:
            self._cache = CatalogCache()

    def increment_version_if_changed(self) -> None:
        """Increments the version in the database, if the transaction has changed a queue or topic.
        Call it just before the commit."""
        if self.was_changed:
            rows = self._execute(TRY_INCREMENT_VERSION if self._can_restart else INCREMENT_VERSION)
            if not rows and self._can_restart:
                raise RestartOperation
            (self._written_version,) = only_row(rows)
            had_concurrent_change = self._written_version != self.cached_version + 1
            if had_concurrent_change and self._can_restart:
                # The other transaction might have created a queue or topic with the same name.
                raise RestartOperation

    def invalidate_cache_after_commit(self) -> None:
        """Invalidates the shared cache if the committed transaction changed a queue or topic."""
        if self._written_version:
            self._shared.advance_to(self._written_version)
