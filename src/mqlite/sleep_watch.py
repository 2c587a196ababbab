"""Detects that the machine was suspended, for example because a laptop was closed."""

from __future__ import annotations

from mqlite.clock import Clock, SystemClock


class SuspendDetector:
    """Compares wall time with monotonic time. Monotonic time stands still while the machine is
    suspended, so the offset between the two clocks grows by the length of the suspension."""

    _MIN_SUSPENSION_MS = 1000

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.is_enabled = type(clock) is SystemClock
        """False for any other clock, such as a test's, whose jumps are not suspensions."""
        self.clock_offset_ms = 0
        """Wall time minus monotonic time, as last measured. It is the upper bound of that
        measurement."""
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
