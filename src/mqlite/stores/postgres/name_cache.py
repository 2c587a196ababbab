"""The cache of queues and topics that a store's connections share.

The *catalogue* version is a counter in the database, which every change of a queue or topic
increments.
"""

from __future__ import annotations

from mqlite.engine.catalog import Queue, Topic
from mqlite.stores.name_cache import NameCache


class KnownNames(NameCache):
    """The cached queues and topics of one catalogue version."""

    def __init__(self, catalogue: int) -> None:
        super().__init__()
        self.catalogue = catalogue


class SharedNames:
    """The name cache of all connections of a store.

    Each version has its own cache, because a transaction that began before a change may still read
    and cache the old state.
    """

    def __init__(self) -> None:
        self.latest = KnownNames(-1)
        """The cache of the highest version seen. No database has version -1, so the first use
        replaces it."""

    def advance_to(self, catalogue: int) -> KnownNames:
        """Returns the cache for this version. It becomes `latest`, unless a later version was
        seen."""
        cache = self.latest
        if cache.catalogue != catalogue:
            cache = KnownNames(catalogue)
            if catalogue > self.latest.catalogue:
                self.latest = cache
        return cache

    def forget(self) -> None:
        """Resets the cache. After a failover, the new server's version numbers may differ."""
        self.latest = KnownNames(-1)

    def known(self, name: str) -> Queue | Topic | None:
        return self.latest.known(name)

    def known_queue(self, id_: int) -> Queue | None:
        return self.latest.known_queue(id_)

    def remember(self, found: Queue | Topic) -> None:
        self.latest.remember(found)

    def changed(self, name: str) -> None:
        self.latest.changed(name)
