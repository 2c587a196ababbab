"""Detects that the machine was suspended, for example because a laptop was closed."""

from __future__ import annotations

from mqlite.clock import Clock, SystemClock


class SuspendDetector:
    """Detects a suspension by watching the *offset*: wall time minus monotonic time.

    The offset is normally constant. Monotonic time stands still while the machine is suspended, so
    a suspension of one minute increases the offset by one minute.
    """

    _MIN_SUSPENSION_MS = 1000

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.is_enabled = type(clock) is SystemClock
        """Whether `clock` is the real system clock. A test's clock can jump without a suspension,
        so detection is turned off for any other clock."""
        self.clock_offset_ms = 0
        """The offset at the last measurement. A measurement gives a range, and this is the range's
        upper bound, so that an imprecise measurement is never mistaken for a suspension."""
        if self.is_enabled:
            _, self.clock_offset_ms = self._measure_offset_bounds()

    def detect_suspension(self, shared_offset_ms: int = 0) -> bool:
        """Measures `clock_offset_ms` again, and returns whether the machine was suspended since the
        previous measurement.

        `shared_offset_ms` is an offset that another process has measured, or 0 for none. A
        suspension since that measurement is reported too.
        """
        if not self.is_enabled:
            return False
        previous_offset_ms = self.clock_offset_ms
        if shared_offset_ms:
            previous_offset_ms = min(previous_offset_ms, shared_offset_ms)
        lower_bound_ms, upper_bound_ms = self._measure_offset_bounds()
        self.clock_offset_ms = upper_bound_ms
        return lower_bound_ms - previous_offset_ms > self._MIN_SUSPENSION_MS

    def _measure_offset_bounds(self) -> tuple[int, int]:
        """Returns a lower and an upper bound of the current offset. It cannot be read exactly,
        because the thread may be paused between two clock readings."""
        monotonic_before = self._clock.elapsed()
        wall_time = self._clock.now()
        monotonic_after = self._clock.elapsed()
        return wall_time - monotonic_after, wall_time - monotonic_before
