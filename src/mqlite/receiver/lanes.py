"""A dispatcher's state for each of its queues, and the settings that they share."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

import msgspec

from mqlite.receiver.options import PoolSettings, ReceiverSettings
from mqlite.receiver.reports import Reporter

if TYPE_CHECKING:
    from mqlite.receiver.claims import Batch


class WorkerStamp(msgspec.Struct, array_like=True):
    """Who reports attempts. Adding `epoch_ms` to a time of `Clock.elapsed` gives the store's time."""

    id: str = ""
    epoch_ms: int = 0


class QueueLane:
    """One queue of a dispatcher. `InFlight` changes the counters, under its lock."""

    def __init__(
        self, settings: ReceiverSettings, pool: PoolSettings, reporter: Reporter | None = None
    ) -> None:
        self.queue = settings.queue
        self.settings = settings
        self.reporter = reporter or Reporter(settings.queue, settings.on_error)
        self.concurrency = min(settings.concurrency, pool.max_running or settings.concurrency)
        self.worker = WorkerStamp()
        self.draining = False
        self.taken = 0
        """Slots that are reserved for a claim, or hold a batch."""
        self.unsettled = 0
        self.lately: deque[int] = deque(maxlen=self.concurrency + settings.prefetch)
        """When the last handlers ended."""
        self.enough = 0
        """More is claimed when no more slots than this are taken."""
        self.scarce = False
        """The last claim found fewer messages than it asked for."""
        self.redelivered = False
        """The last claim found a message that had been delivered before."""
        self.rank = 0.0
        """Of the lanes that have messages and free slots, the lowest claims next."""
        self.filling: Batch | None = None
        """A batch that waits for more messages."""
        self.must_begin: Batch | None = None
        """The next claim waits until this has begun."""
