"""Tracks when each kind of maintenance work, such as expiring leases, is next due.

Passes run at fixed intervals, but the maintenance thread also wakes at these due times, so that due
work need not wait for the next interval.

A commit between passes can move a due time earlier. For example, if the next lease expires in 60
seconds and a commit adds a 10-second lease, the next pass is due in 10 seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from mqlite.durations import MAX_MS
from mqlite.runtime.locks import new_lock

UNKNOWN_DUE_TIME: Final = 0
"""Means that the due time must be read from the database. The value is a time in the past, so a
pass runs immediately and reads the real due time."""
NEVER: Final = MAX_MS
"""There is no work of this kind."""


class MaintenanceDueTimes:
    """The next due time of each kind of work, in epoch milliseconds. Thread-safe.

    While a pass runs, the due time of its kind is unknown. Two sources then report due times to
    `record_due_time`: the pass itself, and any transaction that commits new work meanwhile. When
    the pass ends, the earliest reported time becomes the due time. So new work is not missed, even
    if it was committed after the pass had read the database.
    """

    def __init__(self) -> None:
        self.on_due_time_moved_earlier: Callable[[], None] = lambda: None
        self._lock = new_lock()
        self._due_times: dict[str, int] = {}
        """The known due times. A kind has no entry before its first pass, during a pass, and after
        a failed pass."""
        self._earliest_since_pass_began: dict[str, int] = {}
        """For each kind, the earliest time that `record_due_time` has received since the latest
        pass began. At the end of the pass, it becomes the kind's entry in `_due_times`."""

    def earliest(self, kind: str) -> int:
        """Returns when work of `kind` is next due, `NEVER`, or `UNKNOWN_DUE_TIME`."""
        return self._due_times.get(kind, UNKNOWN_DUE_TIME)

    def record_due_time(self, kind: str, at: int) -> None:
        """Records that work of `kind` becomes due at the time `at`. Call this only after the work
        has been committed, so that a pass can find the work."""
        if at >= self._earliest_since_pass_began.get(kind, NEVER):
            # An equal or earlier time is already recorded. Without the lock, a pass may begin right
            # now and erase that time. That is harmless: the caller's work is committed, so the pass
            # finds it in the database.
            return
        with self._lock:
            if at < self._earliest_since_pass_began.get(kind, NEVER):
                self._earliest_since_pass_began[kind] = at
            due_time = self._due_times.get(kind)
            moved_earlier = due_time is not None and at < due_time
            if moved_earlier:
                self._due_times[kind] = at
        if moved_earlier:
            self.on_due_time_moved_earlier()

    def invalidate(self, now: int) -> None:
        """Makes every kind of work due now. Call this if a transaction may have added work without
        a call of `record_due_time`."""
        for kind in self._due_times.copy():
            self.record_due_time(kind, now)

    @contextmanager
    def refreshing(self, kind: str) -> Iterator[None]:
        """Surrounds one pass. The code in the `with` block must report the due time of any
        remaining work to `record_due_time`. If the block raises, the due time stays unknown."""
        with self._lock:
            self._due_times.pop(kind, None)
            self._earliest_since_pass_began.pop(kind, None)
        yield
        with self._lock:
            self._due_times[kind] = self._earliest_since_pass_began.get(kind, NEVER)
