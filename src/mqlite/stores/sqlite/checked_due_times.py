"""Keeps this process from relying on due times that another connection's commit has outdated.

A receive skips its search for expired messages if no message is due to expire yet. This process
keeps the due times in memory, so they can be wrong after another connection has added a message
that expires sooner.
"""

from __future__ import annotations

from mqlite.clock import Clock
from mqlite.stores.due_times import UNKNOWN_DUE_TIME, MaintenanceDueTimes
from mqlite.stores.sqlite.external_commits import ExternalCommitWatcher


class CheckedDueTimes:
    """Reports all due times as unknown from another connection's commit until the next reset."""

    def __init__(
        self, due_times: MaintenanceDueTimes, external_commits: ExternalCommitWatcher, clock: Clock
    ) -> None:
        self._due_times = due_times
        self._external_commits = external_commits
        """Its `detection_count` grows whenever it finds a commit by another connection."""
        self._clock = clock
        self._detection_count_at_reset = 0

    def earliest(self, kind: str) -> int:
        """Returns when work of this kind is next due, or `UNKNOWN_DUE_TIME`."""
        is_current = self._detection_count_at_reset == self._external_commits.detection_count
        return self._due_times.earliest(kind) if is_current else UNKNOWN_DUE_TIME

    def reset_if_outdated(self, detection_count: int) -> bool:
        """Resets the due times if `detection_count` has changed since the last reset, and returns
        whether it did. A reset makes all work due now, so that maintenance reads the real due times
        from the database."""
        if detection_count == self._detection_count_at_reset:
            return False
        self._due_times.invalidate(self._clock.now())
        self._detection_count_at_reset = detection_count
        return True
