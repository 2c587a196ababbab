"""Decides when a pool starts its next child, and when it counts as unable to run jobs."""

from __future__ import annotations

from typing import Final

_MAX_FAILURES: Final = 3
_SLOW_START_MS: Final = 15_000
_HEALTHY_MS: Final = 10_000
"""A child that has lived this long is replaced without a backoff."""
_FIRST_PAUSE_MS: Final = 250
_LONGEST_PAUSE_MS: Final = 60_000
_OUTAGE_PAUSE_MS: Final = 2000


class ChildStartBackoff:
    """Tracks failed starts and crashes, and backs off: no child may be started before `next_start_at_ms`.

    `usual_ms` is how long the worker's first child took to start.
    """

    def __init__(self, usual_ms: int) -> None:
        self.next_start_at_ms = self._pause_ms = 0
        self._start_timeout_ms = max(_SLOW_START_MS, 3 * usual_ms)
        self._no_child_since: int | None = None
        self._failures = 0
        self._last_failure_reason = ""

    def record_ready(self) -> None:
        """Records that a child is ready."""
        self._no_child_since, self._failures = None, 0

    def record_start_failure(self, reason: str, now: int, *, database_unavailable: bool) -> int:
        """Records that a child ended before it was ready, and returns the backoff.

        During a database `database_unavailable` the backoff stays short, so that the worker recovers quickly.
        """
        self._failures += 1
        self._last_failure_reason = reason
        if database_unavailable:
            self._pause_ms = _OUTAGE_PAUSE_MS // 2  # `_back_off` doubles it
        return self._back_off(now)

    def record_crash(self, now: int, started: int, *, started_any_job: bool) -> int:
        """Records that a ready child ended unexpectedly, and returns the backoff. `started_any_job` says
        whether the child had started any job."""
        if started_any_job or now - started > _HEALTHY_MS:
            self._pause_ms = 0
            return 0
        return self._back_off(now)

    def _back_off(self, now: int) -> int:
        self._pause_ms = min(max(2 * self._pause_ms, _FIRST_PAUSE_MS), _LONGEST_PAUSE_MS)
        self.next_start_at_ms = now + self._pause_ms
        return self._pause_ms

    def check_start_problem(self, now: int) -> str:
        """Returns why the pool cannot run jobs, or "" while this may still be an ordinary
        replacement. Call it only while no child is ready."""
        if self._no_child_since is None:
            self._no_child_since = now
        overdue = now - self._no_child_since >= self._start_timeout_ms
        if self._failures >= _MAX_FAILURES or (self._failures and overdue):
            return f"its child processes fail to start: {self._last_failure_reason}"
        return (
            f"no child process has started within {self._start_timeout_ms // 1000} s"
            if overdue
            else ""
        )
