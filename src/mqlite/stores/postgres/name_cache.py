"""The names that the connections of a store share, by version of the catalogue."""

from __future__ import annotations

from mqlite.engine.catalog import Queue, Topic
from mqlite.stores.name_cache import NameCache


class KnownNames(NameCache):
    """What is known of names, as they were at one version of the database's."""

    def __init__(self, catalogue: int) -> None:
        super().__init__()
        self.catalogue = catalogue


class SharedNames:
    """What all connections of a store know of names.

    Each version has a cache of its own: who began before a change may still read, and remember,
    what was true then.
    """

    def __init__(self) -> None:
        self.latest = KnownNames(-1)

    def at(self, catalogue: int) -> KnownNames:
        """What is known at this version, which is the latest unless a later one was seen."""
        known = self.latest
        if known.catalogue != catalogue:
            known = KnownNames(catalogue)
            if catalogue > self.latest.catalogue:
                self.latest = known
        return known

    def forget(self) -> None:
        """Another server may have taken over, and have counted its versions differently."""
        self.latest = KnownNames(-1)

    def known(self, name: str) -> Queue | Topic | None:
        return self.latest.known(name)

    def known_queue(self, id_: int) -> Queue | None:
        return self.latest.known_queue(id_)

    def remember(self, found: Queue | Topic) -> None:
        self.latest.remember(found)

    def changed(self, name: str) -> None:
        self.latest.changed(name)
