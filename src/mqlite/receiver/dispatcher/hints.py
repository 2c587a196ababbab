"""The base class of the objects that tell a worker when to look at its queues.

To avoid polling empty queues, the dispatcher waits for *hints*: notices that a queue might have
messages, or that a job was canceled.

There are two subclasses. `StoreHints` gets the hints from a database that this process has opened,
and `BrokerHints` from a broker over HTTP. The base class tracks what both need: the queues that do
not exist, and the canceled jobs.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.state import Claim, QueueLane
from mqlite.requests.jobs import CanceledJobs

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

RECHECK_MS: Final = 1000
"""How often to poll for changes that produce no hint, such as the creation of a queue that the
worker is waiting for."""


class QueueHints(ABC):
    """A source of hints. The dispatcher calls the `on_` methods to report the result of each
    receive request. The base class marks queues as ready in `_inflight`, which makes the dispatcher
    try to receive from them.
    """

    claim_handle: BaseMQ
    """A second handle on the same database or broker, which is used only for receive requests."""
    before_cancel: Callable[[Claim], None]
    """Called before a handler learns that its job is canceled."""

    def __init__(self, mq: BaseMQ, inflight: InFlight) -> None:
        self._mq = mq
        self._inflight = inflight
        self._lanes = inflight.lanes
        self._wait_ms = min(lane.settings.wait_ms for lane in self._lanes.values())
        """How long to wait for a hint before the queues are checked again."""
        self._missing_queues: set[str] = set()
        self._canceled_job_ids: frozenset[str] = frozenset()
        self._has_received_jobs = False
        """Whether any message so far was a job. Only a job can be canceled while its handler
        runs, so the watch for cancellations starts with the first job."""

    def on_queue_missing(self, lane: QueueLane) -> None:
        """Records that a receive request failed because the lane's queue does not exist."""
        if lane.queue not in self._missing_queues:
            self._missing_queues.add(lane.queue)
            text = "waiting for queue %r, which does not exist; 'mqlite create-queue' creates it"
            lane.reporter.write_log(logging.WARNING, text, lane.queue)
        self.on_queue_emptied()

    def on_queue_found(self, lane: QueueLane) -> None:
        if lane.queue in self._missing_queues:
            self._missing_queues.discard(lane.queue)
            lane.reporter.write_log(logging.WARNING, "queue %r exists now", lane.queue)

    def on_claimed(self, claims: Iterable[Claim]) -> None:
        """Starts watching newly leased messages for cancellation, and applies the cancellations
        that are already known."""
        if not (claims := [claim for claim in claims if claim.message.job_id]):
            return  # Such claims can also come from the settler's thread.
        if self._canceled_job_ids:
            self._mark_canceled(claims)
            # A retry may have revived such a job. It is then released, and must run at its next claim.
            self._canceled_job_ids -= {claim.message.job_id for claim in claims}
        if not self._has_received_jobs:
            self._has_received_jobs = True
            self._watch_cancellations()

    def _mark_canceled(self, claims: Iterable[Claim]) -> None:
        """Marks and reports the claims whose jobs are known to be canceled."""
        for claim in claims:
            message = claim.message
            if message.job_id not in self._canceled_job_ids:
                continue
            if not claim.canceled:
                self.before_cancel(claim)
            if claim.cancel():
                claim.lane.reporter.report_canceled(message)

    def _read_cancellations(self, mq: BaseMQ, wait_ms: int) -> None:
        """Updates the ids of canceled jobs, waiting up to `wait_ms` for a change.

        Subclasses may ignore this method's errors. If the worker misses a cancellation, the handler
        only does needless work, because the database refuses to complete a canceled job.
        """
        request = CanceledJobs(
            queues=[*self._lanes], known=[*self._canceled_job_ids], wait_time_ms=wait_ms
        )
        self._canceled_job_ids = frozenset(mq.do(request))

    @abstractmethod
    def _watch_cancellations(self) -> None:
        """Starts watching for canceled jobs."""

    @abstractmethod
    def on_queue_emptied(self) -> None:
        """Called after a receive request has left its queue empty, or found it missing."""

    def has_pending_hint(self, queue: str) -> bool:
        """Whether a hint for the queue has arrived, but has not marked it as ready yet."""
        return False

    def forward_unused_wakeups(self) -> None:  # noqa: B027
        """Passes the hints that this worker has not acted on to another worker.

        Only `StoreHints` needs this, because a store notifies only one worker of a new message. If
        a busy worker kept that hint, the message would wait although other workers are idle.
        """

    @abstractmethod
    def stop_claiming(self) -> None:
        """Stops watching for new messages. Cancellations are still watched."""

    @abstractmethod
    def stop(self, timeout: float) -> None:
        """Stops all watching, and waits up to `timeout` seconds until it has stopped."""
