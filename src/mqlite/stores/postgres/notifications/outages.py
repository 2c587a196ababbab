"""Tracks which of the threads that send and receive notifications cannot reach the server."""

from __future__ import annotations

import logging
import threading
from typing import Final, Literal

from mqlite.runtime.interrupts import InterruptSafeLogger

_RETRY_PAUSE_S: Final = 1.0

_NotificationThread = Literal["sender", "listener"]


class OutageTracker:
    """Paces the retries of both threads, and logs an outage only once."""

    def __init__(
        self, logger: logging.Logger | InterruptSafeLogger, stopped: threading.Event
    ) -> None:
        self.disconnected_threads: set[_NotificationThread] = set()
        self._logger = logger
        self._stopped = stopped

    def pause_after_failure(self, thread: _NotificationThread, error: Exception) -> bool:
        """Records the failure, and pauses. Returns whether to retry, which is true until the event
        `stopped` is set."""
        if not self.disconnected_threads:
            cause = str(error).partition("\n")[0]
            self._logger.warning("no connection for wake-ups; retrying: %s", cause)
        self.disconnected_threads.add(thread)
        return not self._stopped.wait(_RETRY_PAUSE_S)
