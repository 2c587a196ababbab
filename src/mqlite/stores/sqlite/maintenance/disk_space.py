"""Makes room when the disk of a SQLite database is full."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from time import monotonic, sleep

from mqlite.engine.operations import TransactionPlan
from mqlite.errors import Unavailable
from mqlite.stores.sqlite.connection import BUSY_TIMEOUT_S
from mqlite.stores.sqlite.file.disk_reserve import RESERVE_BYTES, DiskReserve
from mqlite.stores.sqlite.file.presence import FilePresenceMonitor
from mqlite.stores.sqlite.maintenance.checkpoints import Checkpointer
from mqlite.stores.sqlite.maintenance.free_pages import FreePages
from mqlite.stores.sqlite.write.wal_tracker import WalTracker
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S


class DiskSpaceManager:
    def __init__(
        self,
        connection: sqlite3.Connection,
        *,
        checkpointer: Checkpointer,
        free_pages: FreePages,
        wal: WalTracker,
        file_monitor: FilePresenceMonitor,
        reserve: DiskReserve,
        hold_writer_connection: Callable[[float], AbstractContextManager[None]],
    ) -> None:
        self._connection = connection
        self._hold_writer_connection = hold_writer_connection
        """Returns a context manager that gives this thread sole use of the connection. The argument
        is the deadline for acquiring the connection."""
        self._checkpointer = checkpointer
        self._free_pages = free_pages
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
                    # After the checkpoint, the retry can reuse the WAL's space. So restore the
                    # reserve immediately, before another program takes the freed space.
                    self._reserve.restore()
        self._reserve.update_send_budget(self._checkpointer.pending_growth_bytes())
        self._reserve.keep_space_for_checkpoint()
        return should_retry

    def report_pending_growth(self) -> None:
        """Takes the pending growth into account in the send budget, so that sends leave enough
        space for the next checkpoint.

        That is unnecessary for a small WAL, because releasing the reserve would free enough space.
        """
        if self._checkpointer.wal_bytes() > self._reserve.borrowable_bytes:
            self._reserve.update_send_budget(self._checkpointer.pending_growth_bytes())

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
        try:
            was_busy, _, _ = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        except sqlite3.Error as error:
            self._checkpointer.flush_repair.mark_if_flush_failed(error)
            return False
        return not was_busy

    def on_last_close(self) -> None:
        """Empties the WAL before the last process closes the file.

        Otherwise SQLite would start its own checkpoint. On a full disk, that checkpoint could fail
        halfway, and use up the space that consumers need.
        """
        if not self._reserve.growth_fits_in_free_space(self._checkpointer.pending_growth_bytes()):
            self._reserve.release()
        self._file_monitor.inspect_files()
        self.checkpoint_and_truncate_wal()
        self._reserve.on_last_close()

    # For a caller that does not hold the writer connection.

    def empty_wal(self) -> bool:
        """Retries `checkpoint_and_truncate_wal` until the lock timeout. Raises Unavailable."""
        deadline = monotonic() + DEFAULT_LOCK_TIMEOUT_S
        while monotonic() < deadline:
            with self._hold_writer_connection(monotonic() + DEFAULT_LOCK_TIMEOUT_S):
                if self.checkpoint_and_truncate_wal():
                    return True
            sleep(BUSY_TIMEOUT_S)
        return False

    def restore_reserve(self) -> TransactionPlan[None]:
        """Restores as much of the reserve as fits on the disk.

        If the disk is too full for sends, this method first tries to make room by reclaiming free
        pages and truncating the WAL. It does so only if that would free enough space for sends.

        This is a generator, which yields wherever the caller can safely stop it.
        """
        if self._file_monitor.problem:  # the database was moved, deleted or overwritten
            return
        missing_bytes = self._reserve.missing_bytes_for_sends()
        # The WAL is truncated only if the disk has no room for the whole reserve.
        wal_bytes = 0 if self._reserve.fits_on_disk else self._checkpointer.wal_bytes()
        try:
            can_free_enough = 0 < missing_bytes <= self._free_pages.size_bytes() + wal_bytes
            if can_free_enough and self._checkpointer.checkpoint():
                if self._free_pages.size_bytes():
                    self._reserve.release()  # reclaiming pages needs space in the WAL
                    yield from self._free_pages.reclaim(missing_bytes + RESERVE_BYTES)
                if not self._reserve.fits_on_disk:
                    with self._hold_writer_connection(monotonic() + DEFAULT_LOCK_TIMEOUT_S):
                        self.truncate_wal_to_free_space()
        finally:
            self._reserve.restore()
