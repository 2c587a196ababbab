"""Detects that the machine was suspended."""

from __future__ import annotations

from mqlite.clock import Clock, SystemClock


class SuspendDetector:
    """Detects a suspension by comparing wall time with monotonic time, which stands still while the
    machine sleeps.

    `clock_offset_ms` is wall time minus monotonic time, in milliseconds. Only the system clock is watched; a
    test's clock never counts as having slept.
    """

    _MIN_SLEEP_MS = 1000

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.is_enabled = type(clock) is SystemClock
        self.clock_offset_ms = self._bounds()[1] if self.is_enabled else 0

    def _bounds(self) -> tuple[int, int]:
        """Returns a lower and an upper bound of the current offset. It cannot be read exactly,
        because the thread may be paused between two clock readings."""
        before, now, after = self._clock.elapsed(), self._clock.now(), self._clock.elapsed()
        return now - after, now - before

    def detect_suspension(self, shared_offset_ms: int = 0) -> bool:
        """Whether the machine has slept since the last call, or since another process measured the
        offset `shared_offset_ms`. A `shared_offset_ms` of 0 means that there is no such measurement."""
        if not self.is_enabled:
            return False
        previous_offset = min(self.clock_offset_ms, shared_offset_ms or self.clock_offset_ms)
        lower_bound, self.clock_offset_ms = self._bounds()
        return lower_bound - previous_offset > self._MIN_SLEEP_MS
