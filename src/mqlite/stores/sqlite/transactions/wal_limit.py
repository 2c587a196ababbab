"""Keeps the write-ahead log (WAL) small while an application writes on its own connections.

SQLite can reuse the WAL only after a checkpoint has copied it into the database file. Some SQLite
versions can lose pages if two connections write and checkpoint (the WAL-reset bug). So
`mqlite.configure` turns off a connection's automatic checkpoints, and leaves them to the
maintenance thread of some mqlite process.

This module is the fallback for when the WAL grows large anyway, as it does if no process has such a
thread. What it does depends on the connection:

- A configured ORM has hooks, which call `checkpoint_large_wals` between transactions.
- Any other connection gets an `_InTransactionWalLimiter`.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from time import monotonic
from typing import Final
from weakref import WeakKeyDictionary

from mqlite.runtime.interrupts import ThreadCall
from mqlite.stores.sqlite.caller_connections import CallerConnection
from mqlite.stores.sqlite.connection import open_extra_writer, retry_while_busy
from mqlite.stores.sqlite.connection_state import ConnectionState, get_connection_state
from mqlite.stores.sqlite.fork_safety import delay_forks
from mqlite.stores.sqlite.location import SqliteLocation, wal_path_of
from mqlite.stores.sqlite.maintenance.checkpoints import (
    CHECKPOINT_BYTES,
    checkpoint_without_write_lock,
)
from mqlite.stores.sqlite.maintenance.wal_file import wal_has_reached
from mqlite.stores.sqlite.processes.wakeups import announce_outbox

_LARGE_WAL_BYTES: Final = 3 * CHECKPOINT_BYTES
"""The size at which this module takes over. A maintenance thread would have checkpointed
earlier."""
_BLOCK_WRITERS_AT_BYTES: Final = 2 * _LARGE_WAL_BYTES
"""From this size on, a checkpoint may block the writers so that the WAL can be reused."""
_MQLITE_AUTOCHECKPOINT_PAGES: Final = _LARGE_WAL_BYTES // 4096
"""The `wal_autocheckpoint` that this module sets. The value is unusual, which lets
`delegates_checkpoints_to_mqlite` tell it from an application's own setting."""

_SIZE_CHECK_INTERVAL_S: Final = 0.05
"""The normal pause between two checks of a WAL's size."""
_PAUSE_AFTER_NO_PROGRESS_S: Final = 1.0
"""The pause after a checkpoint that made no progress."""
_WRITE_LOCK_TIMEOUT_S: Final = 1.0
_ASSUME_OTHER_WRITERS_S: Final = 10.0
"""How long after another connection's commit the database is assumed to have other writers."""
_MAX_WATCHED_WALS: Final = 16

_watched_wals: Final[dict[Path, _WatchedWal]] = {}
"""The WALs that `checkpoint_large_wals` checks, by the path of their database."""
_limiters: Final[WeakKeyDictionary[ConnectionState, _InTransactionWalLimiter]] = WeakKeyDictionary()


def announce_send_and_limit_wal(app_connection: CallerConnection) -> None:
    """Call this after a write inside the application's transaction. It tells waiting receivers
    that a commit is coming, and limits the size of the WAL."""
    announce_outbox(app_connection.database_path)
    state = get_connection_state(app_connection.connection)
    has_orm_hooks = state.is_configured and app_connection.library != "sqlite3"
    if has_orm_hooks:
        # The hooks that mqlite has added to the ORM call `checkpoint_large_wals` between
        # transactions, so it is enough to register the file.
        watch_wal_size(app_connection.database_path)
        return
    with state.lock:
        if delegates_checkpoints_to_mqlite(app_connection.connection):
            _limiters.setdefault(state, _InTransactionWalLimiter()).limit_wal_size(app_connection)


def delegates_checkpoints_to_mqlite(connection: sqlite3.Connection) -> bool:
    """Whether the connection's automatic checkpoints are off, or were turned on by this module."""
    return _run_pragma(connection, "wal_autocheckpoint") in (0, _MQLITE_AUTOCHECKPOINT_PAGES)


class _InTransactionWalLimiter:
    """Limits the WAL for a connection without ORM hooks.

    On such a connection, mqlite's code runs only inside the application's transactions, where no
    checkpoint can finish. So this class has the checkpoints run elsewhere:

    - If this connection is the only writer, SQLite's automatic checkpoints are turned back on. That
      is safe, because the WAL-reset bug needs a second writer.
    - If there are other writers, a background thread runs the checkpoints. This is the second
      choice, because that thread may have to block the application's writes.
    """

    def __init__(self) -> None:
        self._previous_data_version: int | None = None
        self._has_other_writers_until = 0.0
        self._next_size_check_at = 0.0

    def limit_wal_size(self, app_connection: CallerConnection) -> None:
        connection = app_connection.connection
        now = monotonic()
        # SQLite changes `data_version` whenever another connection commits.
        data_version = _run_pragma(connection, "data_version")
        other_connection_committed = self._previous_data_version not in (None, data_version)
        if other_connection_committed:
            self._has_other_writers_until = now + _ASSUME_OTHER_WRITERS_S
            _run_pragma(connection, "wal_autocheckpoint = 0")
        self._previous_data_version = data_version
        if now < self._has_other_writers_until:
            watch_wal_size(app_connection.database_path)
            checkpoint_large_wals(in_background=True)
        elif now >= self._next_size_check_at:
            self._next_size_check_at = now + _SIZE_CHECK_INTERVAL_S
            if wal_has_reached(wal_path_of(app_connection.database_path), _LARGE_WAL_BYTES):
                _run_pragma(connection, f"wal_autocheckpoint = {_MQLITE_AUTOCHECKPOINT_PAGES}")


def _run_pragma(connection: sqlite3.Connection, pragma: str) -> int:
    [(value,)] = sqlite3.Cursor(connection).execute(f"PRAGMA {pragma}")
    return int(value)


def watch_wal_size(database: Path) -> None:
    """Includes the database in `checkpoint_large_wals`. If too many are included, the oldest one is
    dropped."""
    if database not in _watched_wals:
        if len(_watched_wals) >= _MAX_WATCHED_WALS:
            oldest = next(iter(_watched_wals.copy()))  # another thread may change the original
            _watched_wals.pop(oldest, None)
        _watched_wals[database] = _WatchedWal(database)


def checkpoint_large_wals(*, in_background: bool = False) -> None:
    """Checkpoints the watched WALs that have grown too large.

    Call it between transactions, so that the next transaction reuses the WAL from its start. If
    that is not possible, pass `in_background` to use another thread.
    """
    now = monotonic()
    for wal in _watched_wals.copy().values():
        if now >= wal.next_size_check_at:
            wal.next_size_check_at = now + _SIZE_CHECK_INTERVAL_S
            if wal_has_reached(wal_path_of(wal.database), _LARGE_WAL_BYTES):
                # `checkpoint` shortens this pause if it makes progress.
                wal.next_size_check_at = now + _PAUSE_AFTER_NO_PROGRESS_S
                if in_background:
                    ThreadCall(wal.checkpoint).start()
                else:
                    wal.checkpoint()


class _WatchedWal:
    """The WAL of a database whose connections leave checkpoints to mqlite."""

    def __init__(self, database: Path) -> None:
        self.database = database
        self.next_size_check_at = 0.0
        self._previous_copied_frames = -1
        """How many of the WAL's frames (pages) were copied as of the last checkpoint."""

    def checkpoint(self) -> None:
        """Runs a checkpoint, and blocks the writers only if it cannot otherwise catch up with them.

        Blocking is a last resort, because it can make the application fail. If a connection with an
        unfinished read finds the write lock taken, SQLite raises an error instead of waiting.
        """
        location = SqliteLocation(self.database)
        with (
            delay_forks(),
            suppress(sqlite3.Error),
            # One connection holds a lock while the other runs the checkpoint.
            closing(open_extra_writer(location)) as lock_connection,
            closing(open_extra_writer(location)) as checkpoint_connection,
        ):
            # Each checkpoint returns the WAL's length in frames, and how many frames are copied.
            # Both are -1 if another connection is running a checkpoint. The first call does the
            # bulk of the copying. The second shows whether writers made the WAL longer meanwhile.
            frames_before, _ = checkpoint_without_write_lock(lock_connection, checkpoint_connection)
            frames_after, copied_frames = checkpoint_without_write_lock(
                lock_connection, checkpoint_connection
            )
            writers_keep_appending = frames_before >= 0 and frames_after > frames_before
            # A checkpoint cannot copy past the snapshot of an open read transaction. If such a
            # reader holds the copying back, blocking the writers would not help.
            copying_is_unhindered = copied_frames >= frames_before
            if (
                writers_keep_appending
                and copying_is_unhindered
                and wal_has_reached(wal_path_of(self.database), _BLOCK_WRITERS_AT_BYTES)
            ):
                _checkpoint_with_write_lock(lock_connection, checkpoint_connection)
            made_progress = copied_frames != self._previous_copied_frames
            if made_progress:
                self._previous_copied_frames = copied_frames
                self.next_size_check_at = monotonic() + _SIZE_CHECK_INTERVAL_S


def _checkpoint_with_write_lock(
    lock_connection: sqlite3.Connection, checkpoint_connection: sqlite3.Connection
) -> None:
    """Checkpoints with all writers blocked, which is the only way to catch up with a busy WAL. The
    lock is released when `lock_connection` closes."""
    # With a longer timeout, SQLite would back off and miss the gaps between other transactions.
    lock_connection.execute("PRAGMA busy_timeout = 1")
    retry_while_busy(lambda: lock_connection.execute("BEGIN IMMEDIATE"), _WRITE_LOCK_TIMEOUT_S)
    checkpoint_connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
