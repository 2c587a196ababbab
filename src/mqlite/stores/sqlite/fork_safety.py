"""Keeps open databases safe across a fork.

SQLite keeps a record in memory of the file locks that its process holds. A forked child inherits
that record, but not the file locks themselves. So even a new connection in the child would write
without file locks, which can corrupt the database.

To clear the record, the child must close the connections that it has inherited. That is safe only
if they were idle at the fork. So this module installs three fork hooks:

1. Before the fork, the parent waits for its connections to become idle, and keeps them idle.
2. After the fork, the parent lets its threads use the connections again.
3. The child closes its copies of the connections. If one was still in use because the wait timed
   out, the child leaves that database's connections open, and can never use the database.
"""

from __future__ import annotations

import os
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from time import monotonic
from typing import Final
from weakref import WeakSet

from mqlite.errors import WrongProcess
from mqlite.runtime import forks
from mqlite.runtime.interrupts import try_acquire
from mqlite.runtime.locks import new_rlock
from mqlite.stores.sqlite.inode import duplicate_sqlite_locks

_LOCK_WAIT_S: Final = 1.0
"""How long a fork waits for the connections to one file to become idle."""
_WRITER_SLEEP_WAIT_S: Final = 0.01
"""How much longer a fork then waits for the writer to fall asleep; see `ForkGuard`."""
_MAX_FORK_DELAY_S: Final = 30.0
"""The longest time that a fork waits for each running `delay_forks` block."""

_fork_lock = new_rlock()
"""Held during a fork, so that no new `delay_forks` block begins."""
_delay_end_events: Final[set[threading.Event]] = set()
"""An event for each running `delay_forks` block, which is set when the block ends."""
_guards: Final[WeakSet[ForkGuard]] = WeakSet()

_unusable_files: Final[set[Path]] = set()
"""In a forked child: the files whose connections were in use at the fork."""
_leaked_guards: Final[list[ForkGuard]] = []
"""In a forked child: the guards of `_unusable_files`. This list keeps the garbage collector from
closing their connections, which would run SQLite's cleanup on files that the parent still uses."""


class ForkGuard:
    """Keeps this process's connections to one file idle during a fork.

    In this class, a "lock" is the `threading.Lock` that a thread holds while it uses a connection.
    The guard takes all these locks before the fork, and the parent releases them afterwards.

    There is one special case. While another process is writing, the *writer* (the thread that uses
    the write connection) tries BEGIN, sleeps, and tries again. It holds its lock all that time, so
    the guard cannot take it. But no transaction is open during a sleep, so a fork is safe then.
    """

    def __init__(
        self,
        file: Path,
        connections: Iterable[sqlite3.Connection],
        *,
        reader_locks: Sequence[threading.Lock],
        writer_lock: threading.Lock,
        writer_is_sleeping: Callable[[], bool],
    ) -> None:
        self.file = file
        self.connections = connections
        self._all_locks = (*reader_locks, writer_lock)
        self._reader_locks = reader_locks
        self._writer_is_sleeping = writer_is_sleeping
        self._acquired: list[threading.Lock] = []
        _guards.add(self)

    def unregister(self) -> None:
        """Call this before the connections are closed."""
        _guards.discard(self)

    @property
    def was_idle_at_fork(self) -> bool:
        """In a forked child: whether all connections were idle at the fork.

        A connection was idle if `pause` took its lock, or if no thread held the lock. The write
        connection was also idle if the writer was sleeping.
        """
        locks = self._reader_locks if self._writer_is_sleeping() else self._all_locks
        return all(lock in self._acquired or not lock.locked() for lock in locks)

    def pause(self) -> None:
        """Takes the locks before a fork, so that no connection is in use. After `_LOCK_WAIT_S`
        it lets the fork proceed without the remaining locks."""
        deadline = monotonic() + _LOCK_WAIT_S
        for lock in self._all_locks:
            if not try_acquire(lock, max(deadline - monotonic(), 0)):
                self._wait_until_writer_sleeps(lock, deadline + _WRITER_SLEEP_WAIT_S)
                return
            self._acquired.append(lock)

    def _wait_until_writer_sleeps(self, lock: threading.Lock, deadline: float) -> None:
        """Waits until the writer sleeps, `lock` is released, or the deadline passes.

        A sleeping writer needs the GIL to continue. This thread normally keeps the GIL from here
        until the fork, so the writer stays asleep. (A later fork hook could release the GIL.)
        """
        while not self._writer_is_sleeping() and lock.locked() and monotonic() < deadline:
            time.sleep(0)  # let other threads run

    def resume(self) -> None:
        while self._acquired:
            self._acquired.pop().release()


def check_usable(file: Path | None) -> None:
    """Raises WrongProcess if a fork during a transaction has made the file unusable here."""
    if file in _unusable_files:
        raise WrongProcess(
            f"this process was forked while a transaction was open on {file}, and cannot use the "
            "file: end transactions before a fork, or start processes by spawn"
        )


@contextmanager
def delay_forks() -> Iterator[None]:
    """Delays forks in other threads during the block. Use it around connections that no `ForkGuard`
    covers, such as ones that are being opened or closed."""
    done = threading.Event()
    with _fork_lock:
        _delay_end_events.add(done)
    try:
        yield
    finally:
        _delay_end_events.discard(done)
        done.set()


def _before_fork() -> None:
    # C code can fork without running Python's fork hooks. If this process was created that way,
    # `_after_fork_in_child` may not have run yet. This call runs it if necessary.
    forks.reset_if_forked_and_get_pid()
    _fork_lock.acquire()
    for done in _delay_end_events.copy():
        done.wait(_MAX_FORK_DELAY_S)
    for guard in list(_guards):
        guard.pause()


def _after_fork_in_parent() -> None:
    for guard in list(_guards):
        guard.resume()
    with suppress(RuntimeError):  # `_before_fork` was interrupted before it got the lock
        _fork_lock.release()


def _after_fork_in_child() -> None:
    global _fork_lock
    _fork_lock = new_rlock()
    _delay_end_events.clear()
    for guard in list(_guards):
        if guard.was_idle_at_fork:
            _close_inherited(guard)
        else:
            _unusable_files.add(guard.file)
            _leaked_guards.append(guard)
    _guards.clear()


def _close_inherited(guard: ForkGuard) -> None:
    """Closes the child's copies of the connections.

    When the last connection to a database closes, SQLite deletes the write-ahead log. That must not
    happen here: the parent may have added commits to the log after the fork, and then exited. So
    the child first takes file locks that make SQLite believe that the database is still in use.
    """
    with ExitStack() as duplicate_locks:
        duplicate_sqlite_locks(guard.file, duplicate_locks)
        for connection in guard.connections:
            if sys.version_info >= (3, 12):
                # Also turn off the checkpoint that SQLite runs before it deletes the log.
                connection.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
            connection.close()


forks.on_fork(_after_fork_in_child)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent)
