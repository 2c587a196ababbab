"""The cache of queues and topics, invalidated when another process changes them."""

from __future__ import annotations

from typing import Final

from mqlite.engine.catalog import Queue, Topic
from mqlite.engine.statements import Sql
from mqlite.stores.name_cache import NameCache
from mqlite.stores.sqlite.processes.board import CATALOG, Board

CATALOG_VERSION: Final = "coalesce((SELECT value FROM mqlite_meta WHERE key = 'catalog'), '')"
"""SQL: a random text that every transaction replaces which changes a queue or a topic."""
SELECT_VERSION: Final = f"SELECT {CATALOG_VERSION}"
SET_VERSION: Final = Sql.write("""
    INSERT INTO mqlite_meta (key, value) VALUES ('catalog', ?)
    ON CONFLICT (key) DO UPDATE SET value = excluded.value
""")


class FileNames(NameCache):
    """Every write checks `catalog` against the database. Callers that ask outside a transaction rely
    on the board's hint."""

    def __init__(self, board: Board) -> None:
        super().__init__()
        self.catalog: str | None = None
        """The version that the cache was read under; None if that is not known."""
        self.stocked: set[int] = set()
        """Queues for which this process has made messages ready since its last claim there."""
        self._board = board
        self._hint = 0
        self.known = self._known

    def _known(self, name: str) -> Queue | Topic | None:
        return self._by_name.get(name) if self._board.numbers[CATALOG] == self._hint else None

    @property
    def doubtful(self) -> bool:
        return self.catalog is None or self._board.numbers[CATALOG] != self._hint

    def doubt(self) -> None:
        """To be called before the version is read for `confirm`."""
        self._hint = self._board.numbers[CATALOG]

    def confirm(self, catalog: str) -> bool:
        """Take the database's version; False if that has emptied the cache."""
        if catalog == self.catalog:
            return True
        self.clear()
        self.catalog = catalog
        return False

    def announce(self) -> None:
        """A change is committed."""
        self._board.numbers[CATALOG] = int(self.catalog or "1", 16)

    def clear(self) -> None:
        self.catalog = None
        self.stocked.clear()
        super().clear()
