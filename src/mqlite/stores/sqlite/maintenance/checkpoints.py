"""Keeps the write-ahead log ("the log") and the database file small.

A checkpoint copies the log's *frames* (changed pages) into the file. Once all are copied, the next
writer *resets* the log: it starts again at the beginning. An open read, or *snapshot*, can prevent
both. Incremental vacuum returns the file's free pages to the disk.

A maintenance *pass* is recurring background work, written as a generator (`TransactionPlan`).

Two locks have similar names. The *writer lock* guards the writer connection against this process's
other threads. The *write lock* is SQLite's lock on the file, which all processes compete for.
"""

from __future__ import annotations

import os
import sqlite3
import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import cache, partial
from io import FileIO
from pathlib import Path
from time import monotonic, time_ns
from typing import Final

from mqlite.engine.steps import Pause, TransactionPlan
from mqlite.errors import Unavailable
from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.stores.sqlite.connection import read_pragma
from mqlite.stores.sqlite.failures import is_disk_full, raise_if_database_failure
from mqlite.stores.sqlite.file.disk_reserve import RESERVE_BYTES, DiskReserve
from mqlite.stores.sqlite.file.presence import FilePresenceMonitor
from mqlite.stores.sqlite.location import wal_path_of
from mqlite.stores.sqlite.processes.board import (
    CHECKPOINT_COUNT,
    CHECKPOINT_STARTED_AT,
    OTHER_PROCESS_JOINED,
    SharedMemoryState,
)
from mqlite.stores.sqlite.reader import Reader
from mqlite.stores.sqlite.write.committer import Committer
from mqlite.stores.sqlite.write.gil_contention import is_gil_contended
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S

CHECKPOINT_BYTES: Final = 5 * 1024 * 1024
"""The log size at which a checkpoint runs even under load. It is small because all writers wait
during a checkpoint."""
RECLAIM_THRESHOLD_PAGES: Final = 256
"""With this many free pages, the maintenance pass returns them to the disk."""

_CHUNK_PAGES: Final = 512
"""The most free pages that one transaction returns to the disk."""
_RETRY_S: Final = 1.0
"""The longest pause before an incomplete checkpoint is retried."""
_CONTENDED_BYTES: Final = 4 * CHECKPOINT_BYTES
"""A process whose threads compete for the GIL would hold the write lock for long, so it postpones
checkpoints until the log has this size."""
_LONG_COPY_BYTES: Final = 8 * CHECKPOINT_BYTES
"""From this size on, most of the log is copied before the write lock is taken. Otherwise an
application's write could time out behind the checkpoint."""
_FORCE_RESET_BYTES: Final = 6 * CHECKPOINT_BYTES
"""From this log size on, even a process that writes nothing itself takes the write lock for a
checkpoint. The log cannot be reset while other writers keep appending to it."""
_SYNC_FILE_RANGE_WRITE: Final = 2
_IN_PROGRESS_MS: Final = 250
"""An unfinished checkpoint keeps other processes from starting an urgent one for this long."""
READER_WAIT_S: Final = 0.05
"""How long a checkpoint waits for each `Reader` of this process to finish its current read. All
writers are blocked meanwhile. Without this wait, back-to-back reads would always hold a snapshot,
and the log could never be reset."""

# The format of the log: https://sqlite.org/fileformat2.html#walformat. It is safe to open and close
# that file, unlike the database: SQLite holds no locks on it.
_HEADER: Final = struct.Struct(">8xI4x8s8x")
"""The page size, and the salt, which changes whenever the log is reset."""
_FRAME_HEADER: Final = struct.Struct(">8x8s8x")
"""The salt under which the frame was written."""


class Checkpointer:
    """Runs checkpoints and vacuum for one file.

    - `connection` is the writer connection, and `exclusive` takes the writer lock.
    - `second` is another connection, which runs checkpoints while the first holds the write lock or
      a snapshot.
    - `committer` counts commits in `written`. Its `copied` is the value of `written` at the last
      complete checkpoint, so there is nothing to copy while the two are equal.
    - `presence` detects files that were moved or overwritten.
    - `reserve` is disk space that is set aside, so that consumers can still write on a full disk.
      Its `release` frees that space, and its `restore` sets it aside again. Its `measure_disk` records how
      much the file will grow at the next checkpoint.
    - `board` is the memory that all processes of the file share.
    """

    def __init__(
        self,
        path: Path,
        connection: sqlite3.Connection,
        second: sqlite3.Connection,
        committer: Committer,
        presence: FilePresenceMonitor,
        reserve: DiskReserve,
        board: SharedMemoryState,
        exclusive: Callable[[float], AbstractContextManager[None]],
    ) -> None:
        self._file = path
        self._log = wal_path_of(path)
        self._connection = connection
        self._second = second
        self._committer = committer
        self._presence = presence
        self._reserve = reserve
        self._exclusive = exclusive
        self.readers: Sequence[Reader] = ()
        self._board = board
        # `checkpoint_if_due` keeps the first three: the numbers of all commits and of our own at
        # its last run, and the number of complete checkpoints when it last saw a new commit.
        # `_copied_frames` is how far the last checkpoint without the write lock got in the log.
        self._commits_at_last_pass = self._own_commits_at_last_pass = self._checkpoints_seen = (
            self._copied_frames
        ) = 0
        self._made_progress = True
        """Whether the last checkpoint without the write lock copied any new frames."""
        self._last_was_complete = True
        """Whether the last checkpoint copied the whole log."""
        self._retry_s = _RETRY_S
        self._last_attempt_at = float("-inf")

    def log_bytes(self) -> int:
        try:
            return os.stat(self._log).st_size
        except OSError as error:
            reraise_if_interrupt(error)
            return 0

    def is_checkpoint_urgent(self, size: int = 0) -> bool:
        """Whether the log has reached `size` (default: `CHECKPOINT_BYTES`) and needs a checkpoint
        now.

        Returns False shortly after an incomplete checkpoint: while another connection's snapshot
        pins the log, an immediate retry would only delay the writer.
        """
        if not (self._may_retry() and log_has_reached(self._log, size or CHECKPOINT_BYTES)):
            return False
        # `CHECKPOINT_STARTED_AT` is when some process began a checkpoint that is still running, or 0.
        if abs(_now_ms() - self._board.numbers[CHECKPOINT_STARTED_AT]) < _IN_PROGRESS_MS:
            return False
        return not self._would_delay_others() or log_has_reached(self._log, _CONTENDED_BYTES)

    def start_background_log_sync(self) -> None:
        """Starts writing the log to disk in the background, if the system supports that. This
        shortens the next checkpoint, which matters in a process without background threads: there,
        the application's own call waits for the checkpoint."""
        if (sync_file_range := _sync_file_range()) is not None:
            with suppress(OSError):
                (file,) = map(FileIO, (self._log,))  # interrupt-safe, as in `log_has_reached`
                with file:
                    sync_file_range(file.fileno(), 0, 0, _SYNC_FILE_RANGE_WRITE)

    def _would_delay_others(self) -> bool:
        """Whether a checkpoint here would block other processes for long. That is so if another
        process has opened the file (`OTHER_PROCESS_JOINED`), and this one's threads compete for the GIL."""
        return bool(self._board.numbers[OTHER_PROCESS_JOINED]) and is_gil_contended()

    def _may_retry(self) -> bool:
        return self._last_was_complete or monotonic() - self._last_attempt_at >= self._retry_s

    def checkpoint(
        self, wait_s: float = DEFAULT_LOCK_TIMEOUT_S, *, take_write_lock: bool = True
    ) -> bool:
        """Copies the log into the file. Returns False if a reader's snapshot or a full disk
        prevents that. Raises Unavailable.

        With `lock=False` it does not take the write lock, so other connections can keep writing.
        """
        self._board.numbers[CHECKPOINT_STARTED_AT] = _now_ms()
        self._committer.is_syncing_wal = True
        try:
            _flush(self._log)
        finally:
            self._committer.is_syncing_wal = False
        try:
            with self._exclusive(monotonic() + wait_s):
                return self._copy_log(wait_s, take_write_lock)
        finally:
            self._board.numbers[CHECKPOINT_STARTED_AT] = 0

    def _copy_log(self, wait_s: float = DEFAULT_LOCK_TIMEOUT_S, lock: bool = True) -> bool:
        """Like `checkpoint`, for a caller that holds the writer lock.

        If the disk has no room for the file to grow, the reserve is released during the copy. If
        that is still not enough, nothing is copied, because a failed attempt would use up the
        remaining space.
        """
        growth = self._growth_bytes()
        reserve_released = growth > self._reserve.growable_bytes and self._reserve.release()
        try:
            # Set the pause that applies if this attempt is incomplete. It starts short, because the
            # usual obstacle is a brief read in another process, and doubles with each failure.
            self._retry_s = (
                _RETRY_S / 32 if self._last_was_complete else min(2 * self._retry_s, _RETRY_S)
            )
            self._last_attempt_at, self._last_was_complete = monotonic(), False
            if growth <= self._reserve.growable_bytes:
                self._last_was_complete = (
                    self._copy_locked(wait_s) if lock else self._copy_unlocked()
                )
        finally:
            if reserve_released:
                self._reserve.restore()
        return self._last_was_complete

    def _copy_locked(self, wait_s: float) -> bool:
        """Checkpoints while holding the write lock. Returns whether the whole log was copied."""
        # Check the files first. A log that another program has overwritten must not be copied, and
        # an overwritten database can be detected only before a checkpoint changes it.
        self._presence.inspect_files()
        # While the writer connection holds the write lock, no other can write or reset the log.
        # A checkpoint on the second connection is therefore safe from SQLite's WAL-reset bug, which
        # can corrupt the file if the log is reset during a checkpoint.
        try:
            if log_has_reached(self._log, _LONG_COPY_BYTES):
                checkpoint_without_write_lock(self._connection, self._second)
            self._committer.begin(monotonic() + wait_s)
            written = self._committer.commit_count
            copy = partial(self._second.execute, "PRAGMA wal_checkpoint(PASSIVE)")
            # Wrap the call, so that it first waits for each of our readers to finish its read.
            for reader in self.readers:
                copy = partial(reader.call_between_reads, copy, READER_WAIT_S)
            row = copy().fetchone()
            # The row is (busy, frames in the log, frames copied). If all frames were copied, add 1
            # to the shared count of complete checkpoints.
            self._board.numbers[CHECKPOINT_COUNT] += row[1] == row[2]
        except sqlite3.Error as error:
            raise_if_database_failure(error)
            raise
        finally:
            self._committer.release_write_lock()
            self._committer.rollback()
        self._presence.inspect_files()
        if row[0] or row[1] != row[2]:
            return False
        self._committer.commit_count_at_checkpoint = written
        self._reserve.measure_disk(0)
        return True

    def _copy_unlocked(self) -> bool:
        """Checkpoints without the write lock. Returns whether the whole log was copied."""
        self._presence.inspect_files()
        written = self._committer.commit_count
        try:
            frames, copied = checkpoint_without_write_lock(self._connection, self._second)
        except sqlite3.Error as error:
            raise_if_database_failure(error)
            raise
        finally:
            self._committer.release_write_lock()
        self._presence.inspect_files()
        self._made_progress = copied not in (-1, self._copied_frames)  # -1: another checkpoint runs
        if self._made_progress:
            self._copied_frames = copied
        # The checkpoint is incomplete if it did not run, or left some frames uncopied.
        if not 0 <= copied == frames:
            return False
        self._committer.commit_count_at_checkpoint = written
        self._reserve.measure_disk(0)
        return True

    def free_disk_space(self, size: int) -> bool:
        """Frees space on a full disk by a checkpoint. The caller must hold the writer lock.

        `size` is the size of the send that needs the space, or 0 for any other operation. Only
        those other operations get the reserve. Returns whether a retry is worthwhile, which is
        never the case for a send.
        """
        may_retry = not size and self._reserve.release()
        if self._committer.commit_count != self._committer.commit_count_at_checkpoint and (
            not size or self._may_retry()
        ):
            with suppress(Unavailable):
                if self._copy_log():
                    may_retry = not size
                    # Restore the reserve immediately, before another program takes the space.
                    self._reserve.restore()
        self._reserve.measure_disk(self._growth_bytes())
        self._reserve.reserve_pending_growth()
        return may_retry

    def truncate_log_to_free_space(self) -> bool:
        """Truncates a fully copied log. Returns whether that freed any space. The caller must hold
        the writer lock."""
        if self._growth_bytes() > 0 or not (
            self.log_bytes() and self.checkpoint_and_truncate_log()
        ):
            return False
        self._reserve.restore()
        return True

    def report_pending_growth(self) -> None:
        """Tells the reserve how much the file will grow at the next checkpoint, so that it can
        refuse sends before that checkpoint would run out of space. The caller must hold the writer
        lock."""
        if self.log_bytes() > self._reserve.max_absorbable_growth_bytes:
            self._reserve.measure_disk(self._growth_bytes())

    def _growth_bytes(self) -> int:
        """Returns how many bytes the file must grow by at the next checkpoint."""
        size = read_pragma(self._connection, "page_count") * read_pragma(
            self._connection, "page_size"
        )
        try:
            return int(size - os.stat(self._file).st_size)
        except OSError as error:
            reraise_if_interrupt(error)
            return 0

    def restore_reserve(self) -> TransactionPlan[None]:
        """A maintenance pass that restores the reserve. If the disk is too full for that, it first
        reclaims the file's free pages and truncates the log."""
        if self._presence.problem:
            return
        # The space that is needed to accept sends again, and to fit the largest refused send.
        lacking_bytes = self._reserve.shortfall_bytes + self._reserve.largest_refused_send_bytes
        log_bytes = self.log_bytes() if self._reserve.is_depleted else 0
        try:
            # Reclaim only if the free pages and the log together can supply what is lacking.
            if 0 < lacking_bytes <= self._free_bytes() + log_bytes and self.checkpoint():
                if self._free_bytes():
                    self._reserve.release()  # reclaiming pages needs space in the log
                    yield from self.reclaim_free_pages(lacking_bytes + RESERVE_BYTES)
                if self._reserve.is_depleted:
                    with self._exclusive(monotonic() + DEFAULT_LOCK_TIMEOUT_S):
                        self.truncate_log_to_free_space()
        finally:
            self._reserve.restore()

    def _free_bytes(self) -> int:
        """Returns the total size of the free pages inside the database file."""
        with self._exclusive(monotonic() + DEFAULT_LOCK_TIMEOUT_S):
            pages = read_pragma(self._connection, "freelist_count")
            return int(pages * read_pragma(self._connection, "page_size"))

    def checkpoint_if_due(self) -> TransactionPlan[None]:
        """A maintenance pass that checkpoints when the log is large, or when nothing has been
        written since the previous pass."""
        commits = self._committer.commit_count
        no_new_commits = commits == self._commits_at_last_pass
        # Subtract other connections' commits. `external_commits.detection_count` counts the checks that have found
        # such commits, plus the very first check.
        own_commits = commits - max(self._committer.external_commits.detection_count - 1, 0)
        # One commit still counts as idle, because it might be only a worker's heartbeat.
        this_process_idle = own_commits - self._own_commits_at_last_pass <= 1
        self._commits_at_last_pass, self._own_commits_at_last_pass = commits, own_commits
        checkpoints = self._board.numbers[CHECKPOINT_COUNT]
        # `checkpoints` counts the complete checkpoints of all processes. If it has grown since the
        # last pass that saw a new commit, that commit has already been copied.
        if not no_new_commits:
            self._checkpoints_seen = checkpoints
        elif checkpoints != self._checkpoints_seen:  # another process has copied the whole log
            self._committer.commit_count_at_checkpoint = commits
        if commits != self._committer.commit_count_at_checkpoint:
            if no_new_commits and self._would_delay_others():
                # Syncing the log makes the commits just as durable, and needs no lock. So sync it
                # instead, and treat the log as copied.
                _flush(self._log)
                self._committer.commit_count_at_checkpoint = commits
            elif no_new_commits or self.is_checkpoint_urgent():
                # If only other connections write, avoid the write lock. If one of them had an open
                # read, SQLite would fail its write instead of letting it wait for that lock.
                if this_process_idle and commits != own_commits:
                    self.checkpoint(take_write_lock=False)
                    # If the copying makes progress but the log is still very large, the writers
                    # append too fast for it to be reset. Block them for one checkpoint.
                    if (
                        not no_new_commits
                        and self._made_progress
                        and log_has_reached(self._log, _FORCE_RESET_BYTES)
                    ):
                        self.checkpoint()
                else:
                    self.checkpoint()
        yield from ()  # a pass must be a generator

    def reclaim_if_due(self) -> TransactionPlan[None]:
        """A maintenance pass that returns free pages to the disk when there are many."""
        with self._exclusive(monotonic() + DEFAULT_LOCK_TIMEOUT_S):
            free = read_pragma(self._connection, "freelist_count")
        if free >= RECLAIM_THRESHOLD_PAGES:
            yield from self.reclaim_free_pages()

    def reclaim_free_pages(self, enough_bytes: int = sys.maxsize) -> TransactionPlan[None]:
        """Returns free pages to the disk, until none are left or `enough_bytes` have been returned.
        It works in chunks, so that other writers can run in between."""
        yield Pause(0)
        self.checkpoint()
        previous_free_pages = -1
        while enough_bytes > 0:
            yield Pause(0)
            free_pages, reclaimed_bytes = self._reclaim_chunk()
            enough_bytes -= reclaimed_bytes
            if self._reserve.refuses_sends:
                self.checkpoint()
            if free_pages in (0, previous_free_pages):
                break
            previous_free_pages = free_pages
        yield Pause(0)
        self.checkpoint()

    def vacuum(self) -> None:
        """Rewrites the whole file. Raises Unavailable."""
        with self._exclusive(monotonic() + DEFAULT_LOCK_TIMEOUT_S):
            try:
                # This setting takes effect with the VACUUM.
                self._connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
                self._connection.execute("VACUUM")
            except sqlite3.Error as error:
                raise_if_database_failure(error)
                raise
        self.checkpoint()

    def checkpoint_and_truncate_log(self) -> bool:
        """Checkpoints and truncates the log. The caller must hold the writer lock.

        Returns False if a reader or a full disk prevented that. No data is lost then, and the call
        can be retried.
        """
        if not self._presence.has_original_log_files:  # another file has replaced the log
            return True
        if self._presence.overwritten_suffix is not None:
            # The log is damaged or belongs to the old contents, so it would corrupt the database.
            with suppress(OSError):
                os.truncate(self._log, 0)
            return True
        with suppress(sqlite3.Error):
            row = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
            return not row[0]
        return False

    def on_last_close(self) -> None:
        """Empties the log before the last process closes the file. Otherwise SQLite would start its
        own checkpoint, which on a full disk could fail halfway and use up the consumers' space."""
        if self._growth_bytes() > self._reserve.growable_bytes:
            self._reserve.release()
        self._presence.inspect_files()
        self.checkpoint_and_truncate_log()
        self._reserve.on_last_close()

    def _reclaim_chunk(self) -> tuple[int, int]:
        """Reclaims one chunk. Returns the number of free pages left, and an upper bound for the
        bytes reclaimed. On a full disk the chunk shrinks until it fits into the log."""
        pages = _CHUNK_PAGES
        with self._exclusive(monotonic() + DEFAULT_LOCK_TIMEOUT_S):
            while True:
                try:
                    # execute() would free one page only, on Python 3.11.
                    self._connection.executescript(f"PRAGMA incremental_vacuum({pages})")
                    break
                except sqlite3.Error as error:
                    if not is_disk_full(error) or pages == 1:
                        raise_if_database_failure(error)
                        raise
                pages = max(pages // 4, 1)
            free: int = read_pragma(self._connection, "freelist_count")
            return free, pages * read_pragma(self._connection, "page_size")


def checkpoint_without_write_lock(
    guard: sqlite3.Connection, second: sqlite3.Connection
) -> tuple[int, int]:
    """Copies committed frames into the file while other connections write. Returns how many frames
    the log has, and how many of them are copied; both are -1 if another checkpoint is running.
    Raises sqlite3.Error.

    The checkpoint runs on `second`, while `guard` holds a read transaction. That avoids SQLite's
    WAL-reset bug, which occurs only if a writer resets the log while a checkpoint is copying. A
    read that began with part of the log uncopied prevents a reset. One that began with all of it
    copied prevents the checkpoint from copying anything.
    """
    try:
        guard.execute("BEGIN")
        guard.execute("PRAGMA schema_version").fetchall()
        _, frames, copied = second.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
    finally:
        guard.rollback()
    return frames, copied


def _now_ms() -> int:
    return time_ns() // 1_000_000


def log_has_reached(log: Path, size: int) -> bool:
    """Whether about `size` bytes were written to the log since its last reset.

    The file's size does not show this, because SQLite overwrites old frames instead of truncating
    the file. So this reads the frame at that offset. The frame was written since the reset if it
    has the same salt as the log's header.
    """
    try:
        # Python runs signal handlers after an ordinary call returns, but not after this unpacking.
        # So a handler cannot raise before the `with`, which would leave the file open.
        (file,) = map(FileIO, (log,))
        with file:
            page_size, salt = _HEADER.unpack(file.read(_HEADER.size))
            file.seek(size - size % (_FRAME_HEADER.size + page_size), os.SEEK_CUR)
            return _FRAME_HEADER.unpack(file.read(_FRAME_HEADER.size)) == (salt,)
    except struct.error:  # the file is shorter
        return False
    except OSError as error:
        reraise_if_interrupt(error)
        return not isinstance(error, FileNotFoundError)  # if in doubt, checkpoint


@cache
def _sync_file_range() -> Callable[[int, int, int, int], int] | None:
    if sys.platform != "linux":
        return None
    try:
        import ctypes

        call = ctypes.CDLL(None).sync_file_range
    except (ImportError, OSError, AttributeError):
        return None
    call.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
    return call


def _flush(log: Path) -> None:
    """Syncs the log before a checkpoint takes the lock, so that writers wait less. The checkpoint
    itself syncs whatever is left."""
    sync = getattr(os, "fdatasync", os.fsync)
    with suppress(OSError), FileIO(log) as file:
        sync(file.fileno())
        sync(file.fileno())  # again, for the little that was written meanwhile
