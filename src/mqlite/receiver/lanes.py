"""A dispatcher's state for each queue (a lane) and for each process that runs handlers (a lane
group).

A slot is a lane's capacity for one batch, which is one handler call.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from mqlite.receiver.backoff import NEVER
from mqlite.receiver.options import PoolSettings, ReceiverSettings
from mqlite.receiver.reports import Reporter

if TYPE_CHECKING:
    from mqlite.receiver.claims import Batch
    from mqlite.receiver.executor import Executor


class WorkerStamp(msgspec.Struct, array_like=True):
    """Identifies the worker in attempt reports. Adding `epoch_ms` to a time of `Clock.elapsed`
    gives the store's time."""

    id: str = ""
    epoch_ms: int = 0


class QueueLane:
    """The state of one queue in one process. `InFlight` changes the counters, under its lock."""

    group: LaneGroup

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
        """The number of slots that are reserved for a claim or hold a batch."""
        self.unsettled = 0
        self.lately: deque[int] = deque(maxlen=self.concurrency + settings.prefetch)
        """The times at which the most recent handlers ended, which determine how much is
        prefetched."""
        self.enough = 0
        """The lane claims more messages when `taken` has fallen to this number."""
        self.scarce = False
        """No backlog is known, so nothing is prefetched."""
        self.redelivered = False
        """The last claim found a message that had been delivered before."""
        self.rank = 0.0
        """Among the lanes that have messages and free slots, the one with the lowest rank claims
        next."""
        self.filling: Batch | None = None
        """A partial batch that waits for more messages."""
        self.must_begin: Batch | None = None
        """A batch that must start before the next claim, because it may be a final delivery."""


class LaneGroup:
    """The lanes of one process, which share its executor and its `max_running`."""

    def __init__(self, lanes: Sequence[QueueLane], pool: PoolSettings, executor: Executor) -> None:
        self.lanes = {lane.queue: lane for lane in lanes}
        self.executor = executor
        self.most = pool.max_running or NEVER
        self.capacity = min(sum(lane.concurrency for lane in lanes), self.most)
        self.strict_order = pool.strict_order
        weights = {lane.settings.weight for lane in lanes}
        self.ordered = bool(pool.max_running) and len(lanes) > 1
        self.ordered &= pool.strict_order or len(weights) > 1
        """Whether some queues have priority. If so, nothing is prefetched, because prefetched
        messages would overtake those of a preferred queue."""
        self.batches: dict[Batch, None] = {}
        """The batches that are running or waiting for a handler."""
        self.taken = 0
        self.rank = 0.0
        self.paused = False
        self.problem = ""
        """Why the executor cannot run jobs; empty if it can."""
        for place, lane in enumerate(lanes):
            lane.group, lane.rank = self, place if pool.strict_order else 0
