"""Tracks when each kind of maintenance work, such as expiring leases, is next due.

The maintenance thread sleeps until these times, so it need not poll the database. The work is done
in *passes*. A pass does the due work of one kind, and then reads that kind's next due time from the
database.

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
"""Means that only a query can find the due time. The value is a time in the past, so the work
counts as due, and a pass runs."""
NEVER: Final = MAX_MS
"""There is no work of this kind."""


class MaintenanceDueTimes:
    """The next due time of each kind of work, in epoch milliseconds. Thread-safe.

    A due time is unknown while its pass runs, and after the pass has failed. A commit during the
    pass is not missed: either the pass sees its rows, or `record_due_time` records it.
    """

    def __init__(self) -> None:
        self.on_due_time_moved_earlier: Callable[[], None] = lambda: None
        self._lock = new_lock()
        self._due_times: dict[str, int] = {}
        """The due time of each kind whose last pass has succeeded."""
        self._earliest_recorded: dict[str, int] = {}
        """The earliest time recorded for each kind since its pass last started."""

    def earliest(self, kind: str) -> int:
        """Returns when work of `kind` is next due, `NEVER`, or `UNKNOWN_DUE_TIME`."""
        return self._due_times.get(kind, UNKNOWN_DUE_TIME)

    def record_due_time(self, kind: str, at: int) -> None:
        """Records that work of `kind` becomes due at `at`. Call it only after the commit."""
        if at >= self._earliest_recorded.get(kind, NEVER):
            # An equal or earlier time is already recorded. This check needs no lock: if a pass
            # clears that record concurrently, the pass's own query will see the caller's commit.
            return
        with self._lock:
            if at < self._earliest_recorded.get(kind, NEVER):
                self._earliest_recorded[kind] = at
            due_time = self._due_times.get(kind)
            moved_earlier = due_time is not None and at < due_time
            if moved_earlier:
                self._due_times[kind] = at
        if moved_earlier:
            self.on_due_time_moved_earlier()

    def invalidate(self, now: int) -> None:
        """Makes all work due now. Use it if a commit may have gone unrecorded."""
        for kind in self._due_times.copy():
            self.record_due_time(kind, now)

    @contextmanager
    def refreshing(self, kind: str) -> Iterator[None]:
        """Wraps a pass, which must report its earliest remaining work to `record_due_time`. If the
        pass raises, the due time stays unknown."""
        with self._lock:
            self._due_times.pop(kind, None)
            self._earliest_recorded.pop(kind, None)
        yield
        with self._lock:
            self._due_times[kind] = self._earliest_recorded.get(kind, NEVER)
