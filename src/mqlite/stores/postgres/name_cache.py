"""The cache of queues and topics that a store's connections share.

The *catalogue* version is a counter in the database, which every change of a queue or topic
increments.
"""

from __future__ import annotations

from mqlite.engine.catalog import Queue, Topic
from mqlite.stores.name_cache import CatalogCache


class VersionedNameCache(CatalogCache):
    """The cached queues and topics of one catalogue version."""

    def __init__(self, catalogue: int) -> None:
        super().__init__()
        self.catalog_version = catalogue


class SharedNameCache:
    """The name cache of all connections of a store.

    Each version has its own cache, because a transaction that began before a change may still read
    and cache the old state.
    """

    def __init__(self) -> None:
        self.latest = VersionedNameCache(-1)
        """The cache of the highest version seen. No database has version -1, so the first use
        replaces it."""

    def advance_to(self, catalogue: int) -> VersionedNameCache:
        """Returns the cache for this version. It becomes `latest`, unless a later version was
        seen."""
        cache = self.latest
        if cache.catalog_version != catalogue:
            cache = VersionedNameCache(catalogue)
            if catalogue > self.latest.catalog_version:
                self.latest = cache
        return cache

    def clear(self) -> None:
        """Resets the cache. After a failover, the new server's version numbers may differ."""
        self.latest = VersionedNameCache(-1)

    def get_by_name(self, name: str) -> Queue | Topic | None:
        return self.latest.get_by_name(name)

    def get_queue_by_id(self, id_: int) -> Queue | None:
        return self.latest.get_queue_by_id(id_)

    def remember(self, found: Queue | Topic) -> None:
        self.latest.remember(found)

    def invalidate(self, name: str) -> None:
        self.latest.invalidate(name)
