"""Keeps leases from expiring when their workers have had no chance to renew them.

Renewing is impossible while a long transaction holds the database's write lock, or while the
machine is suspended (asleep). In both cases, mqlite postpones the expiry of all workers' leases, to
give the workers time to renew them.

The end time of the postponement is kept in shared memory, so that all processes honor it. Times are
epoch milliseconds.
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
"""Every postponement is shorter than this. A stored end time that is further in the future shows
that the wall clock was set back. Such an end time is ignored."""
_POSTPONEMENT_AFTER_SLEEP_MS: Final = 8_000
"""How long workers have to renew their leases after the machine has slept."""
_CLOCK_TOLERANCE_MS: Final = 1_000
"""If the wall clock falls behind the monotonic clock by more than this between two checks, mqlite
assumes that the wall clock was set back."""


class ExpiryPostponement:
    """Reads and sets the time before which no worker's lease expires.

    To detect that the machine has slept, this class watches the *clock offset*: wall time minus
    monotonic time. The offset is normally constant. The monotonic clock stops during sleep, so a
    sleep of one minute increases the offset by one minute.
    """

    def __init__(self, shared_state: SharedMemoryState, clock: Clock) -> None:
        self._shared_state = shared_state
        self._clock = clock
        self._sleep_detector = SuspendDetector(clock)

    def share_clock_offset(self) -> None:
        """Writes the clock offset to shared memory. Other processes compare their own offset with
        the shared offset, to detect whether the machine has slept since this call."""
        self._shared_state.numbers[CLOCK_OFFSET] = self._sleep_detector.clock_offset_ms

    def get_end(self) -> int:
        """Returns the end time of the latest postponement, or 0 if there is none. If the machine
        has slept since the last check, starts a new postponement first."""
        self._postpone_if_slept()
        return self._read_plausible_end()

    def postpone_until(self, until: int) -> int:
        """Postpones expiry until the time `until`, and returns the end time of the postponement. If
        `until` is 0, this method is the same as `get_end`.

        If the machine has slept since the last check, `until` is ignored, and the postponement
        lasts for `_POSTPONEMENT_AFTER_SLEEP_MS`.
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
        # Share the offset only when it has jumped. A process in a container may have a different
        # monotonic clock, and therefore a different offset. If that process shared its offset at
        # every check, the other processes could keep mistaking the difference for sleep.
        if has_slept or clock_was_set_back:
            self.share_clock_offset()
        return has_slept

    def _read_plausible_end(self) -> int:
        """Returns the stored end of the postponement, or 0 if it is too far in the future."""
        end = self._shared_state.numbers[LEASE_EXPIRY_POSTPONED_UNTIL]
        return end if end < self._clock.now() + _MAX_POSTPONEMENT_MS else 0
