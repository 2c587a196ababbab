"""Keeps open databases safe across a fork.

SQLite records which locks its process holds on a file. A forked child inherits that record, but not
the locks. Its new connections would then write without locks, and other processes could reset the
write-ahead log under them.

So our connections are paused during a fork, and the child closes its copies, which clears SQLite's
record. If a transaction is open at the fork, the child can never use the file.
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

_WAIT_S: Final = 1.0
"""How long a fork waits for the locks of each `ForkGuard`."""
_EXTRA_WAIT_S: Final = 0.01
_NO_FORK_WAIT_S: Final = 30.0
"""The longest time that a fork waits for each running `delay_forks` block."""
_fork_lock = new_rlock()
_no_fork_blocks: Final[set[threading.Event]] = set()
"""An event for each running `delay_forks` block, which is set when the block ends."""
_guards: Final[WeakSet[ForkGuard]] = WeakSet()
_unusable_files: Final[set[Path]] = set()
_abandoned: Final[list[ForkGuard]] = []
"""The guards whose connections were in use at the fork. This list keeps them from being freed:
closing a connection would run SQLite's cleanup in the child, on files that the parent is still
using."""


class ForkGuard:
    """This process's connections to one file, and the locks under which they are used."""

    def __init__(
        self,
        file: Path,
        connections: Iterable[sqlite3.Connection],
        locks: Sequence[threading.Lock],
        writer_is_waiting: Callable[[], bool],
    ) -> None:
        """The last of `locks` guards the writer connection. `writer_is_waiting` returns whether the thread
        that holds that lock is only waiting for another process, and so has no transaction open."""
        self._sleeping = writer_is_waiting
        self.file = file
        self.connections = connections
        self._locks = locks
        self._acquired: list[threading.Lock] = []
        _guards.add(self)

    def unregister(self) -> None:
        """Unregisters the guard, because its connections are being closed."""
        _guards.discard(self)

    @property
    def was_idle_at_fork(self) -> bool:
        """In a forked child: whether the connections were idle at the fork."""
        locks = self._locks[:-1] if self._sleeping() else self._locks
        return all(lock in self._acquired or not lock.locked() for lock in locks)

    def pause(self) -> None:
        """Takes the locks before a fork, so that no connection is in use. After `_WAIT_S`
        it lets the fork proceed without the remaining locks."""
        until = monotonic() + _WAIT_S
        for lock in self._locks:
            if not try_acquire(lock, max(until - monotonic(), 0)):
                # Wait briefly until the lock's holder sleeps or finishes. It will still be in that
                # state at the fork, because no other thread runs until then, unless a later fork
                # hook releases the GIL.
                while (
                    not self._sleeping() and lock.locked() and monotonic() < until + _EXTRA_WAIT_S
                ):
                    time.sleep(0)
                return
            self._acquired.append(lock)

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
        _no_fork_blocks.add(done)
    try:
        yield
    finally:
        _no_fork_blocks.discard(done)
        done.set()


def _before_fork() -> None:
    forks.reset_if_forked_and_get_pid()
    _fork_lock.acquire()
    for done in _no_fork_blocks.copy():
        done.wait(_NO_FORK_WAIT_S)
    for guard in list(_guards):
        guard.pause()


def _in_parent() -> None:
    for guard in list(_guards):
        guard.resume()
    with suppress(RuntimeError):  # `_before_fork` was interrupted before it got the lock
        _fork_lock.release()


def _in_child() -> None:
    global _fork_lock
    _fork_lock = new_rlock()
    _no_fork_blocks.clear()
    for guard in list(_guards):
        if guard.was_idle_at_fork:
            _close_inherited(guard)
        else:
            _unusable_files.add(guard.file)
            _abandoned.append(guard)
    _guards.clear()


def _close_inherited(guard: ForkGuard) -> None:
    """Closes the child's copies of the connections.

    If the parent has exited, SQLite could take these for the file's last connections, and delete a
    write-ahead log that has changed since the fork. Marking the file as in use prevents that.
    """
    with ExitStack() as marks:
        duplicate_sqlite_locks(guard.file, marks)
        for connection in guard.connections:
            if sys.version_info >= (3, 12):
                connection.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
            connection.close()


forks.on_fork(_in_child)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_in_parent)
