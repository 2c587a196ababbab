"""Bundles the objects that collect the metrics of one store."""

from __future__ import annotations

import logging
from collections.abc import Callable

from mqlite.observation.effects import MessageEventCounter
from mqlite.observation.maintenance import MaintenanceMeter
from mqlite.observation.reporting import FailureLog
from mqlite.observation.storage import StorageMeter


class StoreMeters:
    """Counts and times a store's message events, storage operations and maintenance. All counts
    start at zero when the store opens."""

    def __init__(
        self,
        now: Callable[[], int],
        get_cached_queue_name: Callable[[int], str | None],
        logger: logging.Logger,
    ) -> None:
        """`now` returns the store's time in epoch milliseconds. `get_cached_queue_name` takes a
        queue's id, and returns None if the name is not cached. Failures are logged to `logger`."""
        failure_log = FailureLog(logger)
        self.started_at_ms = now()
        self.merge_other_processes: Callable[[], None] = lambda: None
        """A hook that adds other processes' counts to this process's. It does nothing by default; a
        store that shares its counts between processes replaces it."""
        self.message_events = MessageEventCounter(get_cached_queue_name)
        self.storage = StorageMeter(now, failure_log)
        self.maintenance = MaintenanceMeter(now, failure_log)
