"""Shrinks a SQLite database file after rows have been deleted.

Deleted rows leave unused *free pages* in the file. To *reclaim* those pages is to remove them. Like
any write, reclaiming first goes to the WAL. The file shrinks only when a checkpoint copies the WAL
into it.

The methods that reclaim are generators, so that the caller can stop them early. They yield
`Pause(0)` wherever it is safe to stop.
"""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from time import monotonic
from typing import Final

from mqlite.engine.operations import Pause, TransactionPlan
from mqlite.errors import Unavailable
from mqlite.stores.sqlite.connection import read_pragma
from mqlite.stores.sqlite.failures import (
    is_disk_full,
    is_statement_error,
    raise_if_database_failure,
)
from mqlite.stores.sqlite.file.disk_reserve import DiskReserve
from mqlite.stores.sqlite.maintenance.checkpoints import Checkpointer
from mqlite.stores.sqlite.write.committer import Committer
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S

_RECLAIM_THRESHOLD_PAGES: Final = 256
"""`reclaim_if_due` does nothing until the file has this many free pages."""
_CHUNK_PAGES: Final = 512
"""The most free pages that one transaction reclaims."""


class FreePages:
    def __init__(
        self,
        connection: sqlite3.Connection,
        *,
        committer: Committer,
        checkpointer: Checkpointer,
        reserve: DiskReserve,
        hold_writer_connection: Callable[[float], AbstractContextManager[None]],
    ) -> None:
        self._connection = connection
        self._hold_writer_connection = hold_writer_connection
        """Returns a context manager that gives this thread sole use of the connection. The argument
        is the deadline for acquiring the connection."""
        self._committer = committer
        self._checkpointer = checkpointer
        self._reserve = reserve

    def reclaim_if_due(self) -> TransactionPlan[None]:
        """Reclaims the free pages if there are many."""
        with self._hold_connection():
            free_pages = read_pragma(self._connection, "freelist_count")
        if free_pages >= _RECLAIM_THRESHOLD_PAGES:
            yield from self.reclaim()

    def reclaim(self, wanted_bytes: int = sys.maxsize) -> TransactionPlan[None]:
        """Reclaims free pages until none are left, or until `wanted_bytes` have been freed. The
        work is done in chunks, so that other writers can run in between."""
        yield Pause(0)
        self._checkpointer.checkpoint()
        previous_free_pages = None
        while wanted_bytes > 0:
            yield Pause(0)
            free_pages, reclaimed_bytes = self._reclaim_chunk()
            wanted_bytes -= reclaimed_bytes
            if self._reserve.refuses_sends:  # the disk is full, so keep the WAL small
                self._checkpointer.checkpoint()
            if free_pages in (0, previous_free_pages):  # finished, or no progress
                break
            previous_free_pages = free_pages
        yield Pause(0)
        self._checkpointer.checkpoint()

    def vacuum(self) -> None:
        """Compacts the database by rewriting the whole file. Raises Unavailable."""
        with self._hold_connection():
            try:
                # Reclaiming free pages requires this setting. On an existing file, the setting
                # takes effect with the next VACUUM.
                self._run_script("PRAGMA auto_vacuum = INCREMENTAL")
                self._run_script("VACUUM")
            except sqlite3.Error as error:
                raise_if_database_failure(error)
                if is_statement_error(error):
                    raise Unavailable(
                        f"mqlite cannot rewrite this file ({error}): run VACUUM on a connection of"
                        " your application, which has its SQL functions and collations",
                        reason="storage",
                    ) from None
                raise
        self._checkpointer.checkpoint()

    def _reclaim_chunk(self) -> tuple[int, int]:
        """Reclaims one chunk of free pages. Returns the number of free pages left, and an upper
        bound for the bytes freed.

        Reclaiming writes to the WAL, so it can fail on a full disk. This method then retries with
        smaller chunks.
        """
        chunk_pages = _CHUNK_PAGES
        with self._hold_connection():
            while True:
                try:
                    # On Python 3.11, an ordinary `execute` would free only one page.
                    self._run_script(f"PRAGMA incremental_vacuum({chunk_pages})")
                    break
                except sqlite3.Error as error:
                    if not is_disk_full(error) or chunk_pages == 1:
                        raise_if_database_failure(error)
                        raise
                chunk_pages = max(chunk_pages // 4, 1)
            free_pages: int = read_pragma(self._connection, "freelist_count")
            return free_pages, chunk_pages * read_pragma(self._connection, "page_size")

    def size_bytes(self) -> int:
        with self._hold_connection():
            free_pages = read_pragma(self._connection, "freelist_count")
            return int(free_pages * read_pragma(self._connection, "page_size"))

    def _run_script(self, script: str) -> None:
        self._committer.run_script(script, monotonic() + DEFAULT_LOCK_TIMEOUT_S)

    def _hold_connection(self) -> AbstractContextManager[None]:
        return self._hold_writer_connection(monotonic() + DEFAULT_LOCK_TIMEOUT_S)
