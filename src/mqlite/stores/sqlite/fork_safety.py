"""Keeps open databases safe across a fork.

SQLite remembers which locks its process has on a file. A forked child inherits that belief, but not the
locks: what it opens there later would write without them, and others could reset the log under it. So
nobody uses our connections while the process is forked, and the child closes its copies, with which
SQLite forgets the file. Where a transaction is open meanwhile, the child can never use the file.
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
_left: Final[list[ForkGuard]] = []
"""Kept for ever: what SQLite does when it closes them is not for a child to do."""


class ForkGuard:
    """Connections that this process has to a file, each of which is used under one of the locks."""

    def __init__(
        self,
        file: Path,
        connections: Iterable[sqlite3.Connection],
        locks: Sequence[threading.Lock],
        sleeping: Callable[[], bool],
    ) -> None:
        """`sleeping` says that the holder of the last lock only waits for another process."""
        self._sleeping = sleeping
        self.file = file
        self.connections = connections
        self._locks = locks
        self._taken: list[threading.Lock] = []
        _all.add(self)

    def forget(self) -> None:
        """They are closed."""
        _all.discard(self)

    @property
    def quiet(self) -> bool:
        """In a child: whether nobody was using them at the fork."""
        locks = self._locks[:-1] if self._sleeping() else self._locks
        return all(lock in self._taken or not lock.locked() for lock in locks)

    def pause(self) -> None:
        until = monotonic() + _WAIT_S
        for lock in self._locks:
            if not taken(lock, max(until - monotonic(), 0)):
                # A fork follows without another thread running, unless a later hook lets one.
                while not self._sleeping() and lock.locked() and monotonic() < until + _ATTEMPT_S:
                    time.sleep(0)
                return
            self._taken.append(lock)

    def go_on(self) -> None:
        while self._taken:
            self._taken.pop().release()


def check_usable(file: Path | None) -> None:
    """Raises WrongProcess where this process can never open the file."""
    if file in _unusable:
        raise WrongProcess(
            f"this process was forked while a transaction was open on {file}, and cannot use the "
            "file: end transactions before a fork, or start processes by spawn"
        )


@contextmanager
def no_fork() -> Iterator[None]:
    """A fork in another thread waits for the end of the block, in which connections have no guard."""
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
        guard.go_on()
    with suppress(RuntimeError):  # the wait for it was interrupted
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
            _left.append(guard)
    _all.clear()


def _close_inherited(guard: ForkGuard) -> None:
    """The parent may be gone by now. SQLite must not take these for the last connections, and delete
    a write-ahead log of which they know nothing."""
    with ExitStack() as marks:
        mark_in_use(guard.file, marks)
        for connection in guard.connections:
            if sys.version_info >= (3, 12):
                connection.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE)
            connection.close()


forks.on_fork(_in_child)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before, after_in_parent=_in_parent)
