"""Delays the restart of a worker's child process after failed starts and early crashes.

It also decides when the lack of a ready child makes the worker unhealthy. Times are milliseconds of
the monotonic clock.
"""

from __future__ import annotations

from typing import Final

_FAILED_STARTS_UNTIL_UNHEALTHY: Final = 3
_MIN_START_TIMEOUT_MS: Final = 15_000
_HEALTHY_LIFETIME_MS: Final = 10_000
"""A child that has lived this long is replaced without a backoff."""
_MIN_BACKOFF_MS: Final = 250
_MAX_BACKOFF_MS: Final = 60_000
_DATABASE_OUTAGE_BACKOFF_MS: Final = 2000
"""The backoff does not grow during an outage, so that the worker recovers quickly after it."""


class ChildStartBackoff:
    """Exponential backoff for starting child processes."""

    def __init__(self, first_start_duration_ms: int) -> None:
        """`first_start_duration_ms` is how long the worker's first child took to start."""
        self.next_start_at_ms = 0
        """No child may be started before this time."""
        self._backoff_ms = 0
        self._start_timeout_ms = max(_MIN_START_TIMEOUT_MS, 3 * first_start_duration_ms)
        self._no_ready_child_since: int | None = None
        self._failed_starts = 0
        self._last_failure_reason = ""

    def record_ready(self) -> None:
        self._no_ready_child_since = None
        self._failed_starts = 0

    def record_start_failure(self, reason: str, now: int, *, database_unavailable: bool) -> int:
        """Records that a child ended before it was ready. Returns the backoff in milliseconds."""
        self._failed_starts += 1
        self._last_failure_reason = reason
        if database_unavailable:
            return self._back_off(now, _DATABASE_OUTAGE_BACKOFF_MS)
        return self._back_off(now, 2 * self._backoff_ms)

    def record_crash(self, now: int, started_at: int, *, started_any_job: bool) -> int:
        """Records that a ready child ended unexpectedly. Returns the backoff in milliseconds.

        Only a child that died early and before its first job counts as a problem with starting.
        """
        if started_any_job or now - started_at > _HEALTHY_LIFETIME_MS:
            self._backoff_ms = 0
            return 0
        return self._back_off(now, 2 * self._backoff_ms)

    def _back_off(self, now: int, backoff_ms: int) -> int:
        self._backoff_ms = min(max(backoff_ms, _MIN_BACKOFF_MS), _MAX_BACKOFF_MS)
        self.next_start_at_ms = now + self._backoff_ms
        return self._backoff_ms

    def check_start_problem(self, now: int) -> str:
        """Returns why the worker is unhealthy, or "" while this may still be an ordinary restart.

        Call it repeatedly while no child is ready. The first call starts the timeout.
        """
        if self._no_ready_child_since is None:
            self._no_ready_child_since = now
        timed_out = now - self._no_ready_child_since >= self._start_timeout_ms
        failed_too_often = self._failed_starts >= _FAILED_STARTS_UNTIL_UNHEALTHY
        if failed_too_often or (self._failed_starts and timed_out):
            return f"its child processes fail to start: {self._last_failure_reason}"
        if timed_out:
            return f"no child process has started within {self._start_timeout_ms // 1000} s"
        return ""
