"""Bundles the meters of one open queue."""

from __future__ import annotations

import logging
from collections.abc import Callable

from mqlite.observation.effects import MessageEventCounter
from mqlite.observation.maintenance import MaintenanceMeter
from mqlite.observation.reporting import FailureLog
from mqlite.observation.storage import StorageMeter


class StoreMeters:
    """A store's meters for message events, storage operations and maintenance. They start at zero
    when the store opens."""

    def __init__(
        self,
        now: Callable[[], int],
        name_of: Callable[[int], str | None],
        logger: logging.Logger,
    ) -> None:
        """`now` returns the store's time in epoch milliseconds. `name_of` returns a queue's name
        from a cache, or None if that would need a database query. Failures are logged to
        `logger`."""
        log = FailureLog(logger)
        self.started_at_ms = now()
        self.merge_other_processes: Callable[[], None] = lambda: None
        """Adds other processes' counts to the meters. A store that shares its counters replaces
        this."""
        self.message_events = MessageEventCounter(name_of)
        self.storage = StorageMeter(now, log)
        self.maintenance = MaintenanceMeter(now, log)
