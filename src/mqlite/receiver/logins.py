"""Detects that a server refuses a worker's credentials, in which case retrying cannot succeed."""

from __future__ import annotations

from typing import Final

from mqlite.errors import (
    LOGIN_REFUSAL_PHRASES,
    OTHER_HOSTS_PHRASE,
    MqliteError,
    Unauthenticated,
    Unavailable,
)

LOGIN_RETRY_MS: Final = 10_000
"""How long `mqlite worker` retries refused credentials. A secret store may lag behind the
server."""


def is_login_refusal(error: BaseException) -> bool:
    if isinstance(error, Unavailable):
        # A standby may always refuse the login, while the primary is only restarting.
        text = str(error).partition(OTHER_HOSTS_PHRASE)[0]
        return any(phrase in text for phrase in LOGIN_REFUSAL_PHRASES)
    return isinstance(error, Unauthenticated)


class LoginRefusalTracker:
    """Decides from a worker's heartbeats when its login has been refused for too long."""

    def __init__(self, retry_ms: int = LOGIN_RETRY_MS, *, exits: bool = True) -> None:
        self.refused_since_ms: int | None = None
        """When the current series of refusals began; None if the last heartbeat was not refused."""
        self.has_lasted = False
        """Whether that series has lasted for `retry_ms`."""
        self._retry_ms = retry_ms
        self._exits = exits

    def record_success(self) -> None:
        self.refused_since_ms, self.has_lasted = None, False

    def should_exit_after_failure(self, error: MqliteError, now: int) -> bool:
        """Records a failed heartbeat. Returns whether the worker must exit."""
        if not is_login_refusal(error):
            self.record_success()
            return False
        if self.refused_since_ms is None:
            self.refused_since_ms = now
        self.has_lasted = now - self.refused_since_ms >= self._retry_ms
        return self.has_lasted and self._exits
