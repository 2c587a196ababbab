"""Keeps workers' leases on messages from expiring while the workers cannot renew them.

A worker cannot renew a lease while a long transaction holds the database's write lock, or while the
machine sleeps. The expiry of workers' leases is then postponed, to leave time for renewing them.
The time at which the postponement *ends* is kept in shared memory, so that all processes honor it.
Times are epoch milliseconds.
"""

from __future__ import annotations

from typing import Final

from mqlite.clock import Clock
from mqlite.sleep_watch import SuspendDetector
from mqlite.stores.sqlite.processes.shared_memory import (
    CLOCK_OFFSET,
    LEASE_EXPIRY_POSTPONED_UNTIL,
    SharedMemoryState,
)

_MAX_POSTPONEMENT_MS: Final = 10_000
"""No postponement lasts this long. If one seems to, the clock was set back, so it is ignored."""
_POSTPONEMENT_AFTER_SLEEP_MS: Final = 8_000
"""The time that workers get to renew their leases after the machine has slept."""
_CLOCK_TOLERANCE_MS: Final = 1_000
"""The wall clock counts as set back if it loses more than this against the monotonic clock."""


class ExpiryPostponement:
    """Reads and sets the time before which no worker's lease expires.

    It detects sleep by the *clock offset*: wall time minus monotonic time. The offset grows while
    the machine sleeps, because the monotonic clock stands still then.
    """

    def __init__(self, shared_state: SharedMemoryState, clock: Clock) -> None:
        self._shared_state = shared_state
        self._clock = clock
        self._sleep_detector = SuspendDetector(clock)

    def share_clock_offset(self) -> None:
        """Stores this process's clock offset, so that other processes can detect later sleep."""
        self._shared_state.numbers[CLOCK_OFFSET] = self._sleep_detector.clock_offset_ms

    def get_end(self) -> int:
        """Returns the time until which expiry is postponed, or 0. Checks for sleep first."""
        self._postpone_if_slept()
        return self._read_plausible_end()

    def postpone_until(self, until: int) -> int:
        """Postpones expiry until `until`, unless that is 0. Returns the same as `get_end`.

        If the machine has just slept, `until` is ignored, and the postponement lasts for
        `_POSTPONEMENT_AFTER_SLEEP_MS`.
        """
        has_slept = self._postpone_if_slept()
        if until and not has_slept:
            self._shared_state.numbers[LEASE_EXPIRY_POSTPONED_UNTIL] = until
        return self._read_plausible_end()

    def _postpone_if_slept(self) -> bool:
        """Returns whether the machine has slept since the last check. If so, postpones expiry."""
        numbers, detector = self._shared_state.numbers, self._sleep_detector
        previous_offset_ms = detector.clock_offset_ms
        has_slept = detector.detect_suspension(numbers[CLOCK_OFFSET])  # updates `clock_offset_ms`
        if has_slept:
            numbers[LEASE_EXPIRY_POSTPONED_UNTIL] = self._clock.now() + _POSTPONEMENT_AFTER_SLEEP_MS
        clock_was_set_back = detector.clock_offset_ms < previous_offset_ms - _CLOCK_TOLERANCE_MS
        # Do not share the offset at every check. A process in a container may have a different
        # monotonic clock, and the others could mistake its different offset for sleep.
        if has_slept or clock_was_set_back:
            self.share_clock_offset()
        return has_slept

    def _read_plausible_end(self) -> int:
        """Returns the stored end of the postponement, or 0 if it is too far in the future."""
        end = self._shared_state.numbers[LEASE_EXPIRY_POSTPONED_UNTIL]
        return end if end < self._clock.now() + _MAX_POSTPONEMENT_MS else 0
