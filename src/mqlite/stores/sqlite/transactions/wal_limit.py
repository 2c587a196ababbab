"""Keeps the write-ahead log (WAL) small while an application writes on its own connections.

Normally each connection runs checkpoints automatically. But some SQLite versions can lose pages if
one connection writes while another runs a checkpoint. This is known as the *WAL-reset bug*. So
`mqlite.configure` turns off automatic checkpoints on the application's connection, and mqlite's
maintenance thread runs the checkpoints instead.

If no process runs a maintenance thread, the WAL keeps growing. This module then takes over, in one
of two ways:

- In SQLAlchemy and Django, `mqlite.configure` installs hooks. The hooks call
  `checkpoint_large_wals` between the application's transactions.
- On a connection without such hooks, each send through mqlite calls `_InTransactionWalLimiter`.

These checkpoints, and those of an idle worker, avoid the write lock. SQLite would fail an
application's statement that needs that lock during a read.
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
"""The WAL size at which this module takes over. A maintenance thread normally keeps the WAL
smaller."""
_BLOCK_WRITERS_AT_BYTES: Final = 2 * _LARGE_WAL_BYTES
"""From this WAL size on, a checkpoint may block the writers in order to catch up with them."""
_MQLITE_AUTOCHECKPOINT_PAGES: Final = _LARGE_WAL_BYTES // 4096
"""When this module turns automatic checkpoints back on, it sets `PRAGMA wal_autocheckpoint` to this
number of pages. An application is unlikely to choose the same number, so mqlite can recognize its
own setting."""

_SIZE_CHECK_INTERVAL_S: Final = 0.05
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
    """Call this after a write inside the application's transaction. It notifies waiting receivers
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
        if delegates_checkpoints_to_mqlite(app_connection):
            _limiters.setdefault(state, _InTransactionWalLimiter()).limit_wal_size(app_connection)


def delegates_checkpoints_to_mqlite(app_connection: CallerConnection) -> bool:
    """Whether mqlite decides when this connection runs checkpoints.

    That is the case if `wal_autocheckpoint` is 0 (off), or has the value that this module sets. Any
    other value means that the application manages its own checkpoints.
    """
    connection = app_connection.connection
    if app_connection.library == "Django" and get_connection_state(connection).is_configured:
        return True  # mqlite sets up each of Django's connections after the project's own options.
    return _run_pragma(connection, "wal_autocheckpoint") in (0, _MQLITE_AUTOCHECKPOINT_PAGES)


class _InTransactionWalLimiter:
    """Limits the WAL for a connection without ORM hooks.

    Without hooks, mqlite is called only while the application's transaction is open, and a
    checkpoint cannot finish at that time. So this class arranges for checkpoints in one of two
    other ways:

    - If no other connection writes, the class turns SQLite's automatic checkpoints back on once the
      WAL is large. That is safe, because the WAL-reset bug needs a second writer.
    - Otherwise a background thread runs the checkpoints. The drawback is that the thread may have
      to block the application's writes.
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
            _run_pragma(connection, "wal_autocheckpoint = 0")  # turns automatic checkpoints off
        self._previous_data_version = data_version

        if now < self._has_other_writers_until:
            # Automatic checkpoints are unsafe, so use a background thread.
            watch_wal_size(app_connection.database_path)
            checkpoint_large_wals(in_background=True)
        elif now >= self._next_size_check_at:
            # This connection seems to be the only writer, so SQLite may run the checkpoints.
            self._next_size_check_at = now + _SIZE_CHECK_INTERVAL_S
            if wal_has_reached(wal_path_of(app_connection.database_path), _LARGE_WAL_BYTES):
                _run_pragma(connection, f"wal_autocheckpoint = {_MQLITE_AUTOCHECKPOINT_PAGES}")


def _run_pragma(connection: sqlite3.Connection, pragma: str) -> int:
    [(value,)] = sqlite3.Cursor(connection).execute(f"PRAGMA {pragma}")
    return int(value)


def watch_wal_size(database: Path) -> None:
    """Adds the database's WAL to the WALs that `checkpoint_large_wals` checks. If the list is full,
    the WAL that was added first is dropped."""
    if database not in _watched_wals:
        if len(_watched_wals) >= _MAX_WATCHED_WALS:
            oldest = next(iter(_watched_wals.copy()))  # another thread may change the original
            _watched_wals.pop(oldest, None)
        _watched_wals[database] = _WatchedWal(database)


def checkpoint_large_wals(*, in_background: bool = False) -> None:
    """Checkpoints the watched WALs that have grown too large.

    Call this between transactions, so that the next transaction can reset the WAL. If the calling
    thread is inside a transaction, or must not wait for the disk, pass `in_background=True`.
    """
    now = monotonic()
    for wal in _watched_wals.copy().values():
        if now < wal.next_size_check_at:
            continue
        wal.next_size_check_at = now + _SIZE_CHECK_INTERVAL_S
        if not wal_has_reached(wal_path_of(wal.database), _LARGE_WAL_BYTES):
            continue
        # Assume that the checkpoint will copy nothing. If it does better, it shortens this pause.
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
        """How many of the WAL's frames (pages) were copied as of the last checkpoint, or -1 if that
        is unknown."""

    def checkpoint(self) -> None:
        """Copies the WAL into the database file. If writers keep appending to a very large WAL,
        this method blocks them so that the copying can finish.

        Blocking is a last resort, because it can make the application's writes fail. A connection
        with an unfinished read cannot wait for the write lock, so its write fails immediately.
        """
        location = SqliteLocation(self.database)
        with (
            delay_forks(),
            suppress(sqlite3.Error),
            # `guard_connection` keeps a transaction open during each checkpoint. No writer can then
            # reset the WAL while pages are being copied, which avoids the WAL-reset bug.
            closing(open_extra_writer(location)) as guard_connection,
            closing(open_extra_writer(location)) as checkpoint_connection,
        ):
            copied_frames, fell_behind = _checkpoint_twice(guard_connection, checkpoint_connection)
            if fell_behind and wal_has_reached(wal_path_of(self.database), _BLOCK_WRITERS_AT_BYTES):
                _checkpoint_with_write_lock(guard_connection, checkpoint_connection)
            made_progress = copied_frames != self._previous_copied_frames
            if made_progress:
                self._previous_copied_frames = copied_frames
                self.next_size_check_at = monotonic() + _SIZE_CHECK_INTERVAL_S


def _checkpoint_twice(
    guard_connection: sqlite3.Connection, checkpoint_connection: sqlite3.Connection
) -> tuple[int, bool]:
    """Runs two checkpoints without blocking writers. The first does most of the copying, and the
    second shows whether the WAL grew meanwhile.

    Returns the number of copied frames, and whether the checkpoints fell behind the writers.
    """
    # Each call returns (frames in the WAL, copied frames). Both are -1 if the call did nothing,
    # because another connection was running a checkpoint.
    frames_before, _ = checkpoint_without_write_lock(guard_connection, checkpoint_connection)
    frames_after, copied_frames = checkpoint_without_write_lock(
        guard_connection, checkpoint_connection
    )
    wal_has_grown = frames_before >= 0 and frames_after > frames_before
    # If even the old frames remain uncopied, an open read transaction is in the way. Blocking the
    # writers would not help then.
    old_frames_are_copied = copied_frames >= frames_before
    return copied_frames, wal_has_grown and old_frames_are_copied


def _checkpoint_with_write_lock(
    guard_connection: sqlite3.Connection, checkpoint_connection: sqlite3.Connection
) -> None:
    """Checkpoints with all writers blocked, so that the WAL cannot grow during the copy. The lock
    is released when `guard_connection` closes."""
    # Retry every millisecond. With a longer `busy_timeout`, SQLite would sleep longer between
    # attempts, and miss the short moments when the write lock is free.
    guard_connection.execute("PRAGMA busy_timeout = 1")
    retry_while_busy(lambda: guard_connection.execute("BEGIN IMMEDIATE"), _WRITE_LOCK_TIMEOUT_S)
    checkpoint_connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
