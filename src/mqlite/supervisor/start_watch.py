"""Decides when a pool counts as unable to run jobs, because its children fail or hang at start."""

from __future__ import annotations

from typing import Final

_MOST_FAILURES: Final = 3
_SLOW_START_MS: Final = 15_000


class StartWatch:
    """`usual_ms` is how long the worker's first child took to start."""

    def __init__(self, usual_ms: int) -> None:
        self._limit_ms = max(_SLOW_START_MS, 3 * usual_ms)
        self._missing_since: int | None = None
        self._failures = 0
        self._reason = ""

    def ready(self) -> None:
        self._missing_since, self._failures = None, 0

    def failed(self, reason: str) -> None:
        self._failures += 1
        self._reason = reason

    def problem(self, now: int) -> str:
        """Call it while no child is ready. Empty as long as that may be an ordinary replacement."""
        if self._missing_since is None:
            self._missing_since = now
        overdue = now - self._missing_since >= self._limit_ms
        if self._failures >= _MOST_FAILURES or (self._failures and overdue):
            return f"its child processes fail to start: {self._reason}"
        return f"no child process has started within {self._limit_ms // 1000} s" if overdue else ""
