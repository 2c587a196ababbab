"""Waits for the file's write lock without starving.

SQLite has no queue for it, and its own busy handler backs off so far that it starves next to a busy
writer. So writers poll, and one that has waited long says so on the board. The others then hold back,
but only while it keeps saying so: a suspended process delays nobody.
"""

from __future__ import annotations

import time
from typing import Final

from mqlite.stores.sqlite.processes.board import WAITING_SINCE, WAITING_UNTIL, Board

RETRY_S: Final = 0.0005
_SLOWEST_S: Final = 0.004
_STARVING_MS: Final = 150
_PRECEDENCE_MS: Final = 3


class LockWait:
    """Used by the holder of the writer's turn."""

    def __init__(self, board: Board) -> None:
        self.sleeping = False
        self._board = board
        self._since = 0

    def must_yield(self) -> bool:
        """Whether another process has waited longer, and is about to try again."""
        numbers = self._board.numbers
        until = numbers[WAITING_UNTIL]
        if not until or (self._since and self._since <= numbers[WAITING_SINCE]):
            return False
        if 0 < until - _now() <= _PRECEDENCE_MS:
            return True
        numbers[WAITING_UNTIL] = 0
        return False

    def pause(self) -> None:
        """Sleep between two attempts."""
        now = _now()
        self._since = self._since or now
        waited = now - self._since
        if waited >= _STARVING_MS and not self.must_yield():
            self._board.numbers[WAITING_SINCE] = self._since
            self._board.numbers[WAITING_UNTIL] = now + _PRECEDENCE_MS
            seconds = RETRY_S / 2
        else:
            # Many writers that poll quickly take the processor from the one that has the lock.
            seconds = min(RETRY_S + waited / 4000, _SLOWEST_S)
        self.sleeping = True
        try:
            time.sleep(seconds)
        finally:
            self.sleeping = False

    def end(self) -> None:
        """The wait is over, with or without the lock."""
        if self._since == self._board.numbers[WAITING_SINCE]:
            self._board.numbers[WAITING_UNTIL] = 0
        self._since = 0


def _now() -> int:
    return time.time_ns() // 1_000_000
