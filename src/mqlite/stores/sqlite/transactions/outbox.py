"""Wake-ups and checkpoints after *outbox* sends: sends on an application's own connection.

A connection that `mqlite.configure` has set up runs no checkpoints of its own. If no process with
background threads has the database open, the sender itself must therefore keep the write-ahead log
from growing.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from time import monotonic
from typing import Final
from weakref import WeakKeyDictionary

from mqlite.runtime.interrupts import ThreadCall
from mqlite.stores.sqlite.caller_connections import (
    CallerConnection,
    ConnectionState,
    get_connection_state,
)
from mqlite.stores.sqlite.connection import open_extra_writer, retry_while_busy
from mqlite.stores.sqlite.fork_safety import delay_forks
from mqlite.stores.sqlite.location import SqliteLocation, wal_path_of
from mqlite.stores.sqlite.maintenance.checkpoints import (
    CHECKPOINT_BYTES,
    checkpoint_without_write_lock,
)
from mqlite.stores.sqlite.maintenance.wal_file import log_has_reached
from mqlite.stores.sqlite.processes.wakeups import announce_outbox

_UNATTENDED_BYTES: Final = 3 * CHECKPOINT_BYTES
"""A log of this size shows that no maintenance thread is running checkpoints."""
_FORCE_RESET_BYTES: Final = 2 * _UNATTENDED_BYTES
"""From this size on, a checkpoint may block the writers so that the log can be reset."""
_EVERY_S: Final = 0.05
_STALLED_S: Final = 1.0
"""The pause after a checkpoint that made no progress."""
_MAX_FILES: Final = 16

_OWN_CHECKPOINT_PAGES: Final = _UNATTENDED_BYTES // 4096
"""The `wal_autocheckpoint` that `_PlainSender` sets. The unusual value also shows that mqlite chose
it."""
_SHARED_S: Final = 10.0
"""How long after another connection's commit a sender assumes that it is not the only writer."""

_watched_logs: Final[dict[Path, _UnattendedLog]] = {}
_senders: Final[WeakKeyDictionary[ConnectionState, _PlainSender]] = WeakKeyDictionary()


def announce_send_and_limit_wal(caller: CallerConnection) -> None:
    """Announces the coming commit of a send to receivers, and limits the size of the write-ahead
    log."""
    announce_outbox(caller.database_path)
    state = get_connection_state(caller.connection)
    if state.is_configured and caller.library != "sqlite3":
        # The hook that mqlite has added to the ORM calls `checkpoint_large_logs` between
        # transactions, so it is enough to register the file.
        watch_wal_size(caller.database_path)
        return
    with state.lock:
        if delegates_checkpoints_to_mqlite(caller.connection):
            _senders.setdefault(state, _PlainSender()).limit_log_size(caller)


def delegates_checkpoints_to_mqlite(connection: sqlite3.Connection) -> bool:
    """Whether the connection leaves checkpoints to mqlite: its automatic checkpoints are either
    off, or were turned on by `_PlainSender`."""
    return _pragma(connection, "wal_autocheckpoint") in (0, _OWN_CHECKPOINT_PAGES)


class _PlainSender:
    """Limits the write-ahead log for a connection without ORM hooks.

    On such a connection, mqlite's code runs only inside the application's transactions, where no
    checkpoint can finish. A checkpoint in another thread would need the write lock to catch up with
    the writer. While it held that lock, SQLite would fail any statement of the application that
    starts writing during a read.

    So if this connection is the file's only writer, SQLite's automatic checkpoints are turned on
    when the log is large. That is safe, because SQLite's WAL-reset bug needs a second writer. If
    there are other writers, checkpoints run in another thread after all.
    """

    def __init__(self) -> None:
        self._data_version: int | None = None
        self._shared_until = self._check_at = 0.0

    def limit_log_size(self, caller: CallerConnection) -> None:
        connection, now = caller.connection, monotonic()
        version = _pragma(connection, "data_version")
        # `data_version` changes when another connection has committed.
        if self._data_version not in (None, version):
            self._shared_until = now + _SHARED_S
            _pragma(connection, "wal_autocheckpoint = 0")
        self._data_version = version
        if now < self._shared_until:
            watch_wal_size(caller.database_path)
            checkpoint_large_logs(in_background=True)
        elif now >= self._check_at:
            self._check_at = now + _EVERY_S
            if log_has_reached(wal_path_of(caller.database_path), _UNATTENDED_BYTES):
                _pragma(connection, f"wal_autocheckpoint = {_OWN_CHECKPOINT_PAGES}")


def _pragma(connection: sqlite3.Connection, text: str) -> int:
    [(value,)] = sqlite3.Cursor(connection).execute(f"PRAGMA {text}")
    return int(value)


def watch_wal_size(database: Path) -> None:
    """Includes the file in `checkpoint_large_logs`. If too many files are included, the oldest one
    is dropped."""
    if database not in _watched_logs:
        if len(_watched_logs) >= _MAX_FILES:
            _watched_logs.pop(next(iter(_watched_logs.copy())), None)
        _watched_logs[database] = _UnattendedLog(database)


def checkpoint_large_logs(*, in_background: bool = False) -> None:
    """Checkpoints the write-ahead logs that have grown too large.

    Call it between transactions, so that the next transaction resets the log. If that is not
    possible, pass `in_background`.
    """
    now = monotonic()
    for log in _watched_logs.copy().values():
        if now >= log.check_at:
            log.check_at = now + _EVERY_S
            if log_has_reached(wal_path_of(log.database), _UNATTENDED_BYTES):
                log.check_at = now + _STALLED_S
                if in_background:
                    ThreadCall(log.checkpoint).start()
                else:
                    log.checkpoint()


class _UnattendedLog:
    """The write-ahead log of a file whose connections leave checkpoints to mqlite."""

    def __init__(self, database: Path) -> None:
        self.database = database
        self.check_at = 0.0
        """When (monotonic) the size of the log is next checked."""
        self._copied = -1
        """The number of copied frames that the last checkpoint reported, or -1 if there is none."""

    def checkpoint(self) -> None:
        """Checkpoints without the write lock if possible. Holding it would fail the application's
        statements that start writing during a read."""
        location = SqliteLocation(self.database)
        with (
            delay_forks(),
            suppress(sqlite3.Error),
            closing(open_extra_writer(location)) as guard,
            closing(open_extra_writer(location)) as second,
        ):
            # Copy twice. The first run takes long, and the second shows how much was appended
            # meanwhile.
            earlier_frames, _ = checkpoint_without_write_lock(guard, second)
            frames, copied = checkpoint_without_write_lock(guard, second)
            # Blocking the writers helps only if they keep appending, and no old reader pins the
            # log.
            writers_outrun_us = frames > earlier_frames >= 0 and copied >= earlier_frames
            if writers_outrun_us and log_has_reached(
                wal_path_of(self.database), _FORCE_RESET_BYTES
            ):
                _checkpoint_with_lock(guard, second)
            # The checkpoint has made progress, so the next check need not wait for `_STALLED_S`.
            if copied != self._copied:
                self._copied, self.check_at = copied, monotonic() + _EVERY_S


def _checkpoint_with_lock(guard: sqlite3.Connection, second: sqlite3.Connection) -> None:
    """Checkpoints with all writers blocked, which is the only way to let a busy log be reset."""
    # With a longer timeout, SQLite would back off and miss the gaps between other transactions.
    guard.execute("PRAGMA busy_timeout = 1")
    retry_while_busy(lambda: guard.execute("BEGIN IMMEDIATE"), _STALLED_S)
    second.execute("PRAGMA wal_checkpoint(PASSIVE)")
