"""Waits for the file's write lock without starving.

SQLite has no queue for this lock, and its busy handler backs off so far that it starves next to a
busy writer. So writers poll. One that has waited long requests priority in shared memory (the
`SharedMemoryState`), and the others hold back. The request expires unless it is renewed, so a suspended process
delays no one.

Quick polls catch the gaps between another program's transactions. One long transaction has no gaps,
so a writer that sees no commits polls slowly.
"""

from __future__ import annotations

import sqlite3
import time
from typing import Final

from mqlite.stores.sqlite.processes.board import (
    WAITING_SINCE,
    WRITER_PRIORITY_UNTIL,
    SharedMemoryState,
)

RETRY_INTERVAL_S: Final = 0.0005
_MAX_QUICK_PAUSE_S: Final = 0.004
_STARVING_MS: Final = 150
"""A writer that has waited this long requests priority."""
_PRIORITY_MS: Final = 3
"""How long such a request lasts."""
_SLOW_PAUSE_MS: Final = 10
"""The pause between slow polls."""
_QUICK_AT_FIRST_S: Final = 2.0
"""Poll quickly at first even without commits: transactions that write nothing also have gaps."""
_QUICK_AFTER_COMMIT_S: Final = 10.0
"""How long polls stay quick after another connection was seen to commit."""


class LockWait:
    """Paces the attempts to take the write lock. The caller must hold the writer connection."""

    def __init__(self, board: SharedMemoryState, connection: sqlite3.Connection) -> None:
        self.sleeping = False
        """Whether the waiting thread is asleep between two attempts, with no transaction open."""
        self._board = board
        self._connection = connection
        self._waiting_since = 0
        """When the current wait began, in epoch milliseconds, or 0 if there is none."""
        self._quick_until = 0.0
        """The monotonic time until which polls stay quick."""
        self._data_version: int | None = None

    def resume_quick_polling(self) -> None:
        """Starts polling quickly again, because the lock has had a new holder since the last
        wait."""
        self._quick_until = time.monotonic() + _QUICK_AT_FIRST_S
        self._data_version = None

    def other_writer_has_priority(self) -> bool:
        """Whether another process has waited longer, and is about to try again."""
        numbers = self._board.numbers
        until = numbers[WRITER_PRIORITY_UNTIL]
        # Either no writer has requested priority, or this one has waited at least as long.
        if not until or (self._waiting_since and self._waiting_since <= numbers[WAITING_SINCE]):
            return False
        # Honor a request that is still valid. Clear one that has expired, or that ends too far in
        # the future because the clock was set back.
        if 0 < until - _now() <= _PRIORITY_MS + _SLOW_PAUSE_MS:
            return True
        numbers[WRITER_PRIORITY_UNTIL] = 0
        return False

    def pause(self) -> None:
        """Sleeps between two attempts. After a long wait, it also requests priority."""
        now = _now()
        self._waiting_since = self._waiting_since or now
        waited_ms = now - self._waiting_since
        # `slow_ms` is 0 while polls are quick. Otherwise it is the length of this pause, and a
        # request for priority must last that much longer.
        slow_ms = _SLOW_PAUSE_MS if waited_ms >= _STARVING_MS and not self._expects_gaps() else 0
        if waited_ms >= _STARVING_MS and not self.other_writer_has_priority():
            self._board.numbers[WAITING_SINCE] = self._waiting_since
            self._board.numbers[WRITER_PRIORITY_UNTIL] = now + _PRIORITY_MS + slow_ms
            seconds = RETRY_INTERVAL_S / 2
        else:
            # Back off gradually, because many writers that poll quickly would take the processor
            # from the one that has the lock.
            seconds = min(RETRY_INTERVAL_S + waited_ms / 4000, _MAX_QUICK_PAUSE_S)
        self.sleeping = True
        try:
            time.sleep(max(seconds, slow_ms / 1000))
        finally:
            self.sleeping = False

    def _expects_gaps(self) -> bool:
        """Whether quick polling is worthwhile: the wait has just begun, or commits were seen recently."""
        now = time.monotonic()
        if self._data_version is not None and now < self._quick_until:
            return True
        try:
            [(version,)] = self._connection.execute("PRAGMA data_version").fetchall()
        except sqlite3.Error:  # an exclusive lock blocks readers too
            return now < self._quick_until
        if self._data_version not in (None, version):
            self._quick_until = now + _QUICK_AFTER_COMMIT_S
        self._data_version = version
        return now < self._quick_until

    def end(self) -> None:
        """Ends the wait, successful or not, and withdraws this process's request for priority."""
        if self._waiting_since == self._board.numbers[WAITING_SINCE]:
            self._board.numbers[WRITER_PRIORITY_UNTIL] = 0
        self._waiting_since = 0


def _now() -> int:
    return time.time_ns() // 1_000_000
