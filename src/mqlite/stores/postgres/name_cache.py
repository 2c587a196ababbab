"""The cache of queues and topics that a store's connections share."""

from __future__ import annotations

from typing import Final

from mqlite.engine.catalog import Queue, Topic
from mqlite.stores.name_cache import CatalogCache

_UNKNOWN_VERSION: Final = -1
"""Lower than any real version, so that the first version read from the database replaces it."""


class VersionedNameCache(CatalogCache):
    def __init__(self, catalog_version: int) -> None:
        super().__init__()
        self.catalog_version = catalog_version


class SharedNameCache:
    """Implements the cache interface by delegating to the cache of the latest version.

    Each version has its own cache, because a transaction that began before a change may still read
    and cache the old state.
    """

    def __init__(self) -> None:
        self.latest = VersionedNameCache(_UNKNOWN_VERSION)
        """The cache of the highest version seen."""

    def advance_to(self, catalog_version: int) -> VersionedNameCache:
        """Returns `latest` if that has this version, and otherwise a new, empty cache. The new
        cache replaces `latest` only if its version is higher."""
        cache = self.latest
        if cache.catalog_version != catalog_version:
            cache = VersionedNameCache(catalog_version)
            if catalog_version > self.latest.catalog_version:
                self.latest = cache
        return cache

    def clear(self) -> None:
        """Resets the cache. After a failover, the new server's version numbers may differ."""
        self.latest = VersionedNameCache(_UNKNOWN_VERSION)

    def get_by_name(self, name: str) -> Queue | Topic | None:
        return self.latest.get_by_name(name)

    def get_queue_by_id(self, id_: int) -> Queue | None:
        return self.latest.get_queue_by_id(id_)

    def remember(self, found: Queue | Topic) -> None:
        self.latest.remember(found)

    def invalidate(self, name: str) -> None:
        self.latest.invalidate(name)
