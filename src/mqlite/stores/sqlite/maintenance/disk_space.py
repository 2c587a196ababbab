"""Frees the disk space that a SQLite database no longer needs, and recovers from a full disk.

A commit only appends to the write-ahead log (WAL). A *checkpoint* later copies the WAL into the
database file, which can make the file grow. The space that the next checkpoint will need is called
the *pending growth*.

Consumers must be able to empty the queues on a full disk, but receiving and completing messages are
writes too. So a placeholder file, the *reserve*, sets some space aside for consumers. When the disk
is full, mqlite *releases* the reserve by deleting that file. mqlite then refuses *sends* (writes
that add new messages) until it has restored the reserve.

This module frees space in two more ways:

- Deleted rows leave unused *free pages* in the database file. To *reclaim* those pages is to remove
  them, so that the file shrinks.
- After a checkpoint, the WAL can be truncated.

The slow methods are generators, so that the caller can stop them early. They yield `Pause(0)`
wherever it is safe to stop.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from time import monotonic
from typing import Final

from mqlite.engine.steps import Pause, TransactionPlan
from mqlite.errors import Unavailable
from mqlite.stores.sqlite.connection import read_pragma
from mqlite.stores.sqlite.failures import is_disk_full, raise_if_database_failure
from mqlite.stores.sqlite.file.disk_reserve import RESERVE_BYTES, DiskReserve
from mqlite.stores.sqlite.file.presence import FilePresenceMonitor
from mqlite.stores.sqlite.maintenance.checkpoints import Checkpointer
from mqlite.stores.sqlite.write.wal_tracker import WalTracker
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S

_RECLAIM_THRESHOLD_PAGES: Final = 256
"""`reclaim_if_due` does nothing until the file has this many free pages."""
_CHUNK_PAGES: Final = 512
"""The most free pages that one transaction reclaims."""


class DiskSpaceManager:
    """Manages the disk space of one database file."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        *,
        checkpointer: Checkpointer,
        wal: WalTracker,
        file_monitor: FilePresenceMonitor,
        reserve: DiskReserve,
        hold_writer_connection: Callable[[float], AbstractContextManager[None]],
    ) -> None:
        self._connection = connection
        """The writer connection: the connection through which mqlite writes to the database."""
        self._hold_writer_connection = hold_writer_connection
        """Returns a context manager that gives this thread sole use of the connection. The argument
        is the deadline for acquiring the connection."""
        self._checkpointer = checkpointer
        self._wal = wal
        self._file_monitor = file_monitor
        self._reserve = reserve

    # Methods for a caller that already has sole use of the writer connection.

    def free_disk_space(self, *, for_send: bool) -> bool:
        """Tries to make room after a write has found the disk full. Returns whether to retry the
        write.

        - For a consumer's write, this method releases the reserve and runs a checkpoint. It returns
          True if either step succeeds.
        - For a send (`for_send`), it only runs the checkpoint. It returns False, because the
          remaining space is meant for consumers.
        """
        should_retry = not for_send and self._reserve.release()
        has_uncopied_commits = self._wal.commit_count != self._wal.commit_count_at_checkpoint
        # The checkpointer backs off for a while after a checkpoint that could not finish. A failed
        # send is not important enough to cut that pause short.
        if has_uncopied_commits and not (for_send and self._checkpointer.is_backing_off()):
            with suppress(Unavailable):
                if self._checkpointer.checkpoint_holding_connection():
                    should_retry = not for_send
                    # Restore the reserve immediately, before another program takes the space.
                    self._reserve.restore()
        self._reserve.measure_disk(self._checkpointer.pending_growth_bytes())
        self._reserve.reserve_pending_growth()  # keep space for the next checkpoint
        return should_retry

    def report_pending_growth(self) -> None:
        """Reports the pending growth to the reserve, which can then refuse sends before they use up
        that space.

        A small WAL needs no report, because releasing the reserve would free enough space for the
        checkpoint.
        """
        if self._checkpointer.wal_bytes() > self._reserve.max_absorbable_growth_bytes:
            self._reserve.measure_disk(self._checkpointer.pending_growth_bytes())

    def truncate_wal_to_free_space(self) -> bool:
        """Runs a checkpoint and truncates the WAL, unless the checkpoint would make the database
        file grow. Returns whether any space was freed."""
        if self._checkpointer.pending_growth_bytes() > 0 or self._checkpointer.wal_bytes() == 0:
            return False
        if not self.checkpoint_and_truncate_wal():
            return False
        self._reserve.restore()
        return True

    def checkpoint_and_truncate_wal(self) -> bool:
        """Copies the WAL into the database file, and empties the WAL.

        Returns False if a reader or a full disk prevented this. No data is lost then, and the call
        can be retried.

        If another program has replaced the WAL, or overwritten one of the database's files, copying
        is unsafe. This method then skips the copy and returns True, because a retry would not help.
        """
        if not self._file_monitor.has_original_wal_files:  # another file has replaced the WAL
            return True
        if self._file_monitor.overwritten_suffix is not None:
            # Another program has overwritten one of the files. The WAL is damaged or belongs to the
            # old contents, so copying it would corrupt the database.
            with suppress(OSError):
                os.truncate(self._checkpointer.wal_path, 0)
            return True
        with suppress(sqlite3.Error):
            was_busy, _, _ = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
            return not was_busy
        return False

    def on_last_close(self) -> None:
        """Empties the WAL before the last process closes the file.

        Otherwise SQLite would start its own checkpoint. On a full disk, that checkpoint could fail
        halfway, and use up the space that consumers need.
        """
        # Release the reserve if the database file cannot grow enough without that space.
        if self._checkpointer.pending_growth_bytes() > self._reserve.growable_bytes:
            self._reserve.release()
        self._file_monitor.inspect_files()
        self.checkpoint_and_truncate_wal()
        self._reserve.on_last_close()

    # Methods that take the writer connection themselves.

    def restore_reserve(self) -> TransactionPlan[None]:
        """Restores as much of the reserve as fits on the disk.

        If the disk is too full for sends, this method first tries to make room by reclaiming free
        pages and truncating the WAL. It does so only if that would free enough space for sends.
        """
        if self._file_monitor.problem:  # the database was moved, deleted or overwritten
            return
        # Free enough that sends are accepted again, and that the largest refused send would fit.
        lacking_bytes = self._reserve.shortfall_bytes + self._reserve.largest_refused_send_bytes
        # The WAL is truncated only if the disk has no room for the whole reserve (`is_depleted`).
        reclaimable_wal_bytes = self._checkpointer.wal_bytes() if self._reserve.is_depleted else 0
        try:
            reclaiming_helps = 0 < lacking_bytes <= self._free_page_bytes() + reclaimable_wal_bytes
            if reclaiming_helps and self._checkpointer.checkpoint():
                if self._free_page_bytes():
                    self._reserve.release()  # reclaiming pages needs space in the WAL
                    yield from self.reclaim_free_pages(lacking_bytes + RESERVE_BYTES)
                if self._reserve.is_depleted:
                    with self._hold_connection():
                        self.truncate_wal_to_free_space()
        finally:
            self._reserve.restore()

    def reclaim_if_due(self) -> TransactionPlan[None]:
        """Reclaims the free pages if there are many."""
        with self._hold_connection():
            free_pages = read_pragma(self._connection, "freelist_count")
        if free_pages >= _RECLAIM_THRESHOLD_PAGES:
            yield from self.reclaim_free_pages()

    def reclaim_free_pages(self, wanted_bytes: int = sys.maxsize) -> TransactionPlan[None]:
        """Reclaims free pages until none are left, or until `wanted_bytes` have been freed. The
        work is done in chunks, so that other writers can run in between. Like any write, reclaiming
        goes to the WAL first, so the file shrinks only at a checkpoint."""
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
                self._connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
                self._connection.execute("VACUUM")
            except sqlite3.Error as error:
                raise_if_database_failure(error)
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
                    # Use `executescript`, because on Python 3.11 `execute` would free only one
                    # page.
                    self._connection.executescript(f"PRAGMA incremental_vacuum({chunk_pages})")
                    break
                except sqlite3.Error as error:
                    if not is_disk_full(error) or chunk_pages == 1:
                        raise_if_database_failure(error)
                        raise
                chunk_pages = max(chunk_pages // 4, 1)
            free_pages: int = read_pragma(self._connection, "freelist_count")
            return free_pages, chunk_pages * read_pragma(self._connection, "page_size")

    def _free_page_bytes(self) -> int:
        with self._hold_connection():
            free_pages = read_pragma(self._connection, "freelist_count")
            return int(free_pages * read_pragma(self._connection, "page_size"))

    def _hold_connection(self) -> AbstractContextManager[None]:
        return self._hold_writer_connection(monotonic() + DEFAULT_LOCK_TIMEOUT_S)
