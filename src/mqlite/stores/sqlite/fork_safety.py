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
from mqlite.runtime.interrupts import taken
from mqlite.stores.sqlite.inode import mark_in_use

_WAIT_S: Final = 1.0
_ATTEMPT_S: Final = 0.01
_OPENING_S: Final = 30.0
_forking = threading.RLock()
_opening: Final[set[threading.Event]] = set()
_all: Final[WeakSet[ForkGuard]] = WeakSet()
_unusable: Final[set[Path]] = set()
_abandoned: Final[list[ForkGuard]] = []
"""Connections that were in use at the fork. They are never freed, because SQLite's cleanup on
closing must not run in the child, on files that the parent is using."""


class ForkGuard:
    """This process's connections to one file, and the locks under which they are used."""

    def __init__(
        self,
        file: Path,
        connections: Iterable[sqlite3.Connection],
        locks: Sequence[threading.Lock],
        sleeping: Callable[[], bool],
    ) -> None:
        """`sleeping` returns whether the holder of the last lock is only waiting for another
        process."""
        self._sleeping = sleeping
        self.file = file
        self.connections = connections
        self._locks = locks
        self._taken: list[threading.Lock] = []
        _all.add(self)

    def forget(self) -> None:
        """Unregisters the guard, because its connections are being closed."""
        _all.discard(self)

    @property
    def quiet(self) -> bool:
        """In a forked child: whether the connections were idle at the fork."""
        locks = self._locks[:-1] if self._sleeping() else self._locks
        return all(lock in self._taken or not lock.locked() for lock in locks)

    def pause(self) -> None:
        """Takes the locks before a fork, so that no connection is in use. Gives up after
        `_WAIT_S`."""
        until = monotonic() + _WAIT_S
        for lock in self._locks:
            if not taken(lock, max(until - monotonic(), 0)):
                # Wait briefly for the holder to sleep or finish. No other thread runs between this
                # and the fork, unless a later hook releases the GIL.
                while not self._sleeping() and lock.locked() and monotonic() < until + _ATTEMPT_S:
                    time.sleep(0)
                return
            self._taken.append(lock)

    def resume(self) -> None:
        while self._taken:
            self._taken.pop().release()


def check_usable(file: Path | None) -> None:
    """Raises WrongProcess if a fork during a transaction has made the file unusable here."""
    if file in _unusable:
        raise WrongProcess(
            f"this process was forked while a transaction was open on {file}, and cannot use the "
            "file: end transactions before a fork, or start processes by spawn"
        )


@contextmanager
def no_fork() -> Iterator[None]:
    """Delays forks in other threads during the block, whose connections have no `ForkGuard`."""
    done = threading.Event()
    with _forking:
        _opening.add(done)
    try:
        yield
    finally:
        _opening.discard(done)
        done.set()


def _before() -> None:
    forks.check()
    _forking.acquire()
    for done in _opening.copy():
        done.wait(_OPENING_S)
    for guard in list(_all):
        guard.pause()


def _in_parent() -> None:
    for guard in list(_all):
        guard.resume()
    with suppress(RuntimeError):  # `_before` was interrupted before it got the lock
        _forking.release()


def _in_child() -> None:
    global _forking
    _forking = threading.RLock()
    _opening.clear()
    for guard in list(_all):
        if guard.quiet:
            _close_inherited(guard)
        else:
            _unusable.add(guard.file)
            _abandoned.append(guard)
    _all.clear()


def _close_inherited(guard: ForkGuard) -> None:
    """Closes the child's copies of the connections. The parent may have exited, so SQLite must not
    treat them as the last ones and delete a write-ahead log that has changed since."""
    with ExitStack() as marks:
        mark_in_use(guard.file, marks)
        for connection in guard.connections:
            if sys.version_info >= (3, 12):
                connection.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
            connection.close()


forks.on_fork(_in_child)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before, after_in_parent=_in_parent)
