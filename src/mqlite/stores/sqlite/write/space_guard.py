"""Refuses commits that would leave a nearly full disk with no space even for deletions.

A commit only appends to the write-ahead log. The database file grows later, when a checkpoint
copies the log into it. If the disk has no room for that growth, the checkpoint fails and the log
can never be reused. Soon not even a deletion can be written. So the growth is checked before the
commit.
"""

from __future__ import annotations

import sqlite3
from typing import Final, NamedTuple

from mqlite.stores.sqlite.connection import read_pragma
from mqlite.stores.sqlite.file.disk_reserve import DiskReserve

_REFUSAL_MESSAGE: Final = "the last free space is kept for deleting finished jobs and dead letters"


class GrowthRefused(sqlite3.OperationalError):
    """The transaction would grow the file into space that must stay free."""

    sqlite_errorcode = sqlite3.SQLITE_FULL
    sqlite_errorname = "SQLITE_FULL"


class _PageCounts(NamedTuple):
    total: int
    used: int


class SpaceGuard:
    """Checks how much each transaction grows the database, while the disk is nearly full.

    The limits come from `reserve`. It manages a file that sets disk space aside, so that consumers
    can still write when the rest of the disk is full.
    """

    def __init__(self, connection: sqlite3.Connection, reserve: DiskReserve) -> None:
        self._connection = connection
        self._reserve = reserve
        self._pages_before: _PageCounts | None = None
        """The size at the start of the transaction, or None if the disk was not nearly full."""

    def record_size_before_writes(self) -> None:
        """Call this once the transaction has SQLite's write lock, before any write."""
        self._pages_before = self._count_pages() if self._reserve.is_disk_low else None

    def has_space(self, size_bytes: int) -> bool:
        """Whether a job's result or error of this size may be stored. It must either fit into the
        file's free pages, or grow the file so little that half of the reserve remains."""
        if not self._reserve.is_disk_low:
            return True
        pages = self._count_pages()
        page_size = read_pragma(self._connection, "page_size")
        needed_bytes = pages.used * page_size + size_bytes
        if needed_bytes <= pages.total * page_size:
            return True
        growth_bytes = self._reserve.growth_bytes_to_reach(needed_bytes)
        return self._reserve.would_keep_half_of_reserve(growth_bytes)

    def check_growth_before_commit(self) -> None:
        """Raises GrowthRefused if the transaction needs too much space. Otherwise reserves the
        space by which the database file will grow at the next checkpoint."""
        before = self._pages_before
        if before is None:
            return
        after = self._count_pages()
        new_size_bytes = after.total * read_pragma(self._connection, "page_size")
        growth_bytes = self._reserve.growth_bytes_to_reach(new_size_bytes)
        # A deletion may need a new page to rebalance an index, but it frees more than it takes.
        is_deletion = after.used <= before.used
        if after.total > before.total and not self._reserve.has_room_for_growth(
            growth_bytes, deleting=is_deletion
        ):
            raise GrowthRefused(_REFUSAL_MESSAGE)
        self._reserve.measure_disk(pending_growth_bytes=growth_bytes)
        self._reserve.reserve_pending_growth()

    def _count_pages(self) -> _PageCounts:
        total: int = read_pragma(self._connection, "page_count")
        return _PageCounts(total, used=total - read_pragma(self._connection, "freelist_count"))
