"""The cache of queues and topics, invalidated when another process changes them."""

from __future__ import annotations

from typing import Final

from mqlite.engine.catalog import Queue, Topic
from mqlite.engine.statements import Sql
from mqlite.stores.name_cache import CatalogCache
from mqlite.stores.sqlite.processes.board import CATALOG_CHANGE_MARK, SharedMemoryState

CATALOG_VERSION_SQL: Final = "coalesce((SELECT value FROM mqlite_meta WHERE key = 'catalog'), '')"
"""SQL for the catalog's version: a random text that changes whenever a queue or topic changes."""
SELECT_VERSION: Final = f"SELECT {CATALOG_VERSION_SQL}"
SET_VERSION: Final = Sql.write("""
    INSERT INTO mqlite_meta (key, value) VALUES ('catalog', ?)
    ON CONFLICT (key) DO UPDATE SET value = excluded.value
""")


class SqliteNameCache(CatalogCache):
    """The cache of a SQLite file's queues and topics, which together are its *catalog*.

    Writes compare the cached catalog version with the database's. To avoid that query, lookups
    check only the *hint*: a copy of the version in shared memory (the `SharedMemoryState`).
    """

    def __init__(self, board: SharedMemoryState) -> None:
        super().__init__()
        self.catalog_version: str | None = None
        """The catalog version that the cached entries belong to, or None if that is unknown."""
        self.ready_queue_ids: set[int] = set()
        """The ids of the queues that probably have new messages. A receiver on such a queue takes
        the write lock without first checking for messages."""
        self._board = board
        self._hint = 0
        """The hint as it was when the cache was last verified. While it differs, every lookup
        misses."""
        self.get_by_name = self._known

    def _known(self, name: str) -> Queue | Topic | None:
        return (
            self._by_name.get(name)
            if self._board.numbers[CATALOG_CHANGE_MARK] == self._hint
            else None
        )

    @property
    def needs_verification(self) -> bool:
        """Whether the cache must be checked against the database's version."""
        return (
            self.catalog_version is None or self._board.numbers[CATALOG_CHANGE_MARK] != self._hint
        )

    def record_hint(self) -> None:
        """Records the current hint. Call it before reading the version for `adopt_version`."""
        self._hint = self._board.numbers[CATALOG_CHANGE_MARK]

    def adopt_version(self, catalog: str) -> bool:
        """Adopts the database's version, `catalog`. If it is new, clears the cache and returns
        False."""
        if catalog == self.catalog_version:
            return True
        self.clear()
        self.catalog_version = catalog
        return False

    def publish_version_hint(self) -> None:
        """Updates the hint for other processes, after a change was committed."""
        # The version is hexadecimal. The hint only has to change, so 1 serves for an unknown
        # version.
        self._board.numbers[CATALOG_CHANGE_MARK] = int(self.catalog_version or "1", 16)

    def clear(self) -> None:
        self.catalog_version = None
        self.ready_queue_ids.clear()
        super().clear()
