"""Refuses commits that would leave a nearly full disk with no space even for deletions.

A commit only appends to the write-ahead log; the database file grows at the next checkpoint. If the
file cannot grow by that much, the log is never reused, and soon not even a deletion can be written.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from mqlite.stores.sqlite.connection import read_pragma
from mqlite.stores.sqlite.file.disk_reserve import DiskReserve

_ADVICE: Final = "the last free space is kept for deleting finished jobs and dead letters"


class GrowthRefused(sqlite3.OperationalError):
    """The transaction would grow the file into space that must stay free."""

    sqlite_errorcode = sqlite3.SQLITE_FULL
    sqlite_errorname = "SQLITE_FULL"


class SpaceGuard:
    """Measures the writer's transactions while the disk is nearly full. `reserve` manages the disk
    space that is set aside for consumers."""

    def __init__(self, connection: sqlite3.Connection, reserve: DiskReserve) -> None:
        self._connection = connection
        self._reserve = reserve
        self._pages_before: tuple[int, int] | None = None

    def record_size_before_writes(self) -> None:
        """Records the database's size. Call it with SQLite's write lock, before any write."""
        self._pages_before = self._pages() if self._reserve.is_disk_low else None

    def has_space(self, size: int) -> bool:
        """Whether a job's result or error of `size` bytes fits into the file's free pages, or else
        leaves half of the reserve unused."""
        if not self._reserve.is_disk_low:
            return True
        (total, used), page_size = self._pages(), read_pragma(self._connection, "page_size")
        needed_bytes = used * page_size + size
        return needed_bytes <= total * page_size or self._reserve.would_keep_half_of_reserve(
            self._reserve.growth_bytes_to_reach(needed_bytes)
        )

    def check_growth_before_commit(self) -> None:
        """Before a commit, raises GrowthRefused if the transaction needs too much space."""
        if self._pages_before is None:
            return
        (total_before, used_before), (total, used) = self._pages_before, self._pages()
        growth = self._reserve.growth_bytes_to_reach(
            total * read_pragma(self._connection, "page_size")
        )
        # A deletion may need a new page to rebalance an index, but it frees more than it takes.
        if total > total_before and not self._reserve.has_room_for_growth(
            growth, deleting=used <= used_before
        ):
            raise GrowthRefused(_ADVICE)
        self._reserve.measure_disk(growth)
        self._reserve.reserve_pending_growth()

    def _pages(self) -> tuple[int, int]:
        """Returns the total number of pages in the database, and the number in use."""
        total: int = read_pragma(self._connection, "page_count")
        return total, total - read_pragma(self._connection, "freelist_count")
