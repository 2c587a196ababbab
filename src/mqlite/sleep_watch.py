"""Notices that the machine has slept."""

from __future__ import annotations

from mqlite.clock import Clock, SystemClock


class SleepWatch:
    """Notices that wall time has moved on without monotonic time, as it does while the machine sleeps.
    `offset` is their difference. A test's clock never sleeps."""

    _SLEPT_MS = 1000

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.applies = type(clock) is SystemClock
        self.offset = self._bounds()[1] if self.applies else 0

    def _bounds(self) -> tuple[int, int]:
        """The thread may be paused between two readings."""
        before, now, after = self._clock.elapsed(), self._clock.now(), self._clock.elapsed()
        return now - after, now - before

    def has_slept(self, known: int = 0) -> bool:
        """Since the last call, or since another process had the offset `known`."""
        if not self.applies:
            return False
        earlier = min(self.offset, known or self.offset)
        least, self.offset = self._bounds()
        return least - earlier > self._SLEPT_MS
