"""Tracks the earliest time at which each kind of maintenance work can become due."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from mqlite.durations import MAX_MS
from mqlite.runtime.locks import new_lock

UNKNOWN_DEADLINE: Final = 0
"""The deadline is not known without a query. As a time, it is long past, so the work counts as
due."""
NEVER: Final = MAX_MS
"""There is no work of this kind."""


class MaintenanceDueTimes:
    """The next deadline of each kind of work, such as expiring leases, in epoch milliseconds.

    Each kind has a *maintenance pass*, which does the due work and then reads the next deadline
    from the database. Afterwards, each commit that adds earlier work lowers the deadline
    through `record_due_time`.

    A deadline is `UNKNOWN_DEADLINE` while its pass runs, and after the pass has failed. A commit during the
    pass is not missed: either the pass sees its rows, or `record_due_time` records it.
    """

    def __init__(self) -> None:
        self.on_deadline_moved_earlier: Callable[[], None] = lambda: None
        """Called when a known deadline moves earlier."""
        self._lock = new_lock()
        self._deadlines: dict[str, int] = {}
        """The deadline of each kind whose pass has completed."""
        self._earliest_noted: dict[str, int] = {}
        """The earliest time reported for each kind since its pass last started."""

    def earliest(self, kind: str) -> int:
        """Returns epoch milliseconds, `UNKNOWN_DEADLINE` if a query is needed, or `NEVER` if there is no
        work."""
        return self._deadlines.get(kind, UNKNOWN_DEADLINE)

    def record_due_time(self, kind: str, at: int) -> None:
        """Records that work of `kind` becomes due at `at`. Call it only after the commit."""
        if at >= self._earliest_noted.get(kind, NEVER):
            # This check needs no lock. If a pass resets `_earliest_noted` concurrently, it queries
            # the database afterwards, and sees this commit.
            return
        with self._lock:
            if at < self._earliest_noted.get(kind, NEVER):
                self._earliest_noted[kind] = at
            deadline = self._deadlines.get(kind)
            is_sooner = deadline is not None and at < deadline
            if is_sooner:
                self._deadlines[kind] = at
        if is_sooner:
            self.on_deadline_moved_earlier()

    def invalidate(self, now: int) -> None:
        """Makes every pass due now, because there may have been a commit whose effects were
        lost."""
        for kind in self._deadlines.copy():
            self.record_due_time(kind, now)

    @contextmanager
    def refreshing(self, kind: str) -> Iterator[None]:
        """Wraps a pass that queries the earliest work of `kind` and reports it through `record_due_time`. If
        the pass raises, the deadline stays unknown."""
        with self._lock:
            self._deadlines.pop(kind, None)
            self._earliest_noted.pop(kind, None)
        yield
        with self._lock:
            self._deadlines[kind] = self._earliest_noted.get(kind, NEVER)
