"""Measures how long database work blocks an event loop, to decide when to use a thread instead."""

from __future__ import annotations

from time import monotonic
from typing import Final

_SLOW_S: Final = 0.002
_SLOW_IN_A_ROW: Final = 3
_REST: Final = 200
"""After a stall, event loops stay off the database for this many times its length."""


class Stalls:
    """Whether event loops had better leave the database to other threads. What they run
    themselves can take long for reasons that nobody can see beforehand: pages that come from a
    slow disk, a thread that keeps the interpreter busy. One slow operation tells little, the
    system may have had other things to do; several in a row do."""

    def __init__(self) -> None:
        self._slow = 0
        self._until = float("-inf")

    @property
    def expected(self) -> bool:
        return self._slow >= _SLOW_IN_A_ROW and monotonic() < self._until

    def took(self, seconds: float) -> None:
        """An event loop was held up for so long."""
        if seconds < _SLOW_S:
            self._slow = 0
        else:
            self._slow += 1
            self._until = monotonic() + seconds * _REST
