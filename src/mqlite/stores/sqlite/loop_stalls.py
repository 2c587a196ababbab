"""Measures how long database work blocks an event loop, to decide when to use a thread instead."""

from __future__ import annotations

from time import monotonic
from typing import Final

_SLOW_S: Final = 0.002
_SLOW_IN_A_ROW: Final = 3
_BACKOFF_FACTOR: Final = 200
"""After a stall, event loops avoid the database for this multiple of the stall's duration."""


class StallDetector:
    """Decides whether event loops should leave database work to other threads.

    An operation can be slow for unpredictable reasons, such as a slow disk or a thread that holds
    the GIL. One slow operation may be chance, so only several in a row count.
    """

    def __init__(self) -> None:
        self._slow_streak = 0
        self._avoid_until = float("-inf")

    @property
    def is_stall_likely(self) -> bool:
        """Whether the next operation is likely to block the loop for too long."""
        return self._slow_streak >= _SLOW_IN_A_ROW and monotonic() < self._avoid_until

    def record_duration(self, seconds: float) -> None:
        """Records that an operation blocked an event loop for `seconds`."""
        if seconds < _SLOW_S:
            self._slow_streak = 0
        else:
            self._slow_streak += 1
            self._avoid_until = monotonic() + seconds * _BACKOFF_FACTOR
