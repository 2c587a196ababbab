"""Gives the dispatcher hints: which queues might have messages, and which jobs were canceled.

The hints come from the notifications of a store in this process, or from background threads that
long-poll a broker.

Terms:
- To claim is to receive and lease messages; a `Claim` object is one leased message.
- `InFlight` tracks the held claims, and chooses the queue to claim from next.
- A lane is the dispatcher's state for one queue.
- A handle, such as `mq`, is an open connection to the database or the broker.
- A queue is ready if it has a message that can be claimed.
"""

from __future__ import annotations

import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from mqlite.errors import MqliteError, NotFound, Unsupported
from mqlite.receiver.backoff import backoff_ms, is_permanent, wait_until
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.state import Claim, QueueLane
from mqlite.requests.jobs import CanceledJobs
from mqlite.requests.receiving import Readiness, WaitForMessages
from mqlite.runtime.threads import new_daemon_thread
from mqlite.types.limits import MAX_WAIT_MS

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_RECHECK_MS: Final = 1000
"""The polling interval for two changes that wake no receiver: a missing queue is created, or a
message is released in a queue that the broker has already reported as ready."""
_POLL_MS: Final = 50
"""The polling interval if the store cannot send notifications, or if a broker's ready queues have
no free handler."""
_OLD_BROKER_POLL_MS: Final = 250
_MAX_UNCHECKED: Final = 2
"""If the store notifies about more queues than this, one query first finds those that have
messages, which saves a receive request for each empty queue."""


class QueueHints(ABC):
    """The base class of `StoreHints` and `BrokerHints`.

    Detecting a cancellation only saves work, because a canceled job can be neither renewed nor
    settled. Errors in reading cancellations are therefore ignored. If there is an outage, the
    failing receive requests and renewals report it.
    """

    claim_handle: BaseMQ
    """Not a list of claims, but the handle for claiming: it sends the receive requests."""

    def __init__(self, mq: BaseMQ, inflight: InFlight) -> None:
        self._mq = mq
        self._inflight = inflight
        self._lanes = inflight.groups[0].lanes
        self._wait_ms = min(lane.settings.wait_ms for lane in self._lanes.values())
        self._missing_queues: set[str] = set()
        self._canceled_job_ids: frozenset[str] = frozenset()
        self._has_jobs = False
        """Whether any received message was a job. Until then, cancellations are not watched."""
        self._stopped = False

    def on_queue_missing(self, lane: QueueLane) -> None:
        """Records that a receive request failed because the lane's queue does not exist."""
        if lane.queue not in self._missing_queues:
            self._missing_queues.add(lane.queue)
            text = "waiting for queue %r, which does not exist; 'mqlite create-queue' creates it"
            lane.reporter.log(logging.WARNING, text, lane.queue)
        self.on_queue_emptied()

    def on_queue_found(self, lane: QueueLane) -> None:
        """Records that the lane's queue exists."""
        if lane.queue in self._missing_queues:
            self._missing_queues.discard(lane.queue)
            lane.reporter.log(logging.WARNING, "queue %r exists now", lane.queue)

    def on_claimed(self, claims: Iterable[Claim]) -> None:
        """Starts watching new claims for cancellation, and applies cancellations that are already
        known."""
        if self._canceled_job_ids:
            self._cancel(claims)
        if not self._has_jobs and any(claim.message.job_id for claim in claims):
            self._has_jobs = True
            self._watch_cancellations()

    def _cancel(self, claims: Iterable[Claim]) -> None:
        """Marks and reports the claims whose jobs are known to be canceled."""
        for claim in claims:
            message = claim.message
            if message.job_id in self._canceled_job_ids and claim.cancel():
                claim.lane.reporter.report_canceled(message)

    def _read_cancellations(self, mq: BaseMQ, wait_ms: int) -> None:
        """Updates the ids of canceled jobs, waiting up to `wait_ms` for a change."""
        request = CanceledJobs(known=[*self._canceled_job_ids], wait_time_ms=wait_ms)
        if len(self._lanes) == 1 and mq.remote:  # the only form that an older broker accepts
            [request.queue] = self._lanes
        else:
            request.queues = [*self._lanes]
        self._canceled_job_ids = frozenset(mq.do(request))

    @abstractmethod
    def _watch_cancellations(self) -> None: ...

    @abstractmethod
    def on_queue_emptied(self) -> None:
        """Called after a receive request has left its queue empty, or found it missing."""

    def forward_unused_wakeups(self) -> None:  # noqa: B027
        """Passes the store's notifications that this receiver has not acted on to other receivers,
        which may have capacity for the messages."""

    @abstractmethod
    def stop_claiming(self) -> None: ...

    @abstractmethod
    def stop(self, timeout: float) -> None: ...


class StoreHints(QueueHints):
    """Hints from a store in this process. Its timers run on the thread that also claims."""

    def __init__(self, mq: BaseMQ, inflight: InFlight, scheduler: TimerScheduler) -> None:
        super().__init__(mq, inflight)
        self._timer = scheduler.add(self._handle_notifications)
        self._missing_timer = scheduler.add(self._check_missing)
        self._fallback_timer = scheduler.add(self._check_all)
        self._fallback_timer.schedule_by(mq.clock.elapsed() + self._wait_ms)
        self.claim_handle, self._subscription = mq._watch_queues(self._timer.wake)
        self._must_read_cancellations = False

    def _handle_notifications(self, now: int) -> None:
        """Handles the store's notifications of new messages and cancellations."""
        # Poll if the store cannot send notifications.
        if not self._subscription.receives_commit_notifications():
            self._fallback_timer.schedule_by(now + _POLL_MS)
        if self._stopped:
            self._subscription.stop_watching_queues()
        elif notified_queues := self._subscription.take_woken_queues():
            self._mark_ready(notified_queues)
        if self._has_jobs:
            with suppress(MqliteError):
                self._must_read_cancellations |= self._subscription.take_cancellation_flag(
                    self._lanes
                )
                if self._must_read_cancellations:
                    # This thread also sends the receive requests, so none is in progress. Only a
                    # held claim can therefore be affected, and the old ids are not needed.
                    self._canceled_job_ids = frozenset()
                    if held := self._inflight.held_claims():
                        self._read_cancellations(self._mq, 0)
                        self._cancel(held)
                    self._must_read_cancellations = False

    def _mark_ready(self, queues: Collection[str], max_unchecked: int = _MAX_UNCHECKED) -> None:
        """Tells `InFlight` that these queues might have messages. If there are more than
        `max_unchecked`, a query first filters out the empty ones."""
        if len(queues) > max_unchecked:
            with suppress(MqliteError):  # the receive requests will report the error
                # The result lacks the queues that do not exist.
                has_messages = self._subscription.claimable_by_queue(queues)
                # Find the queues that are recorded as missing but exist, or the other way round.
                # Receive from those too, because the receive request logs that change.
                existence_changed = {
                    q for q in queues if (q in has_messages) == (q in self._missing_queues)
                }
                queues = [q for q in queues if has_messages.get(q) or q in existence_changed]
        self._inflight.mark_queues_ready(queues)

    def _check_missing(self, now: int) -> None:
        if self._missing_queues and not self._stopped:
            self._missing_timer.schedule_within_seconds(_RECHECK_MS / 1000)
            self._mark_ready([*self._missing_queues], max_unchecked=0)

    def _check_all(self, now: int) -> int:
        """Checks all queues periodically, in case notifications are lost or never sent."""
        self._must_read_cancellations = True
        self._timer.wake()
        if not self._stopped:
            self._mark_ready(self._lanes)
        return now + max(self._wait_ms, _POLL_MS)

    def _watch_cancellations(self) -> None:
        self._timer.wake()

    def on_queue_emptied(self) -> None:
        if self._missing_queues:
            self._missing_timer.schedule_within_seconds(_RECHECK_MS / 1000)

    def forward_unused_wakeups(self) -> None:
        self._subscription.pass_on_wakeups()

    def stop_claiming(self) -> None:
        self._stopped = True
        self._timer.wake()

    def stop(self, timeout: float) -> None:
        self._subscription.close()


class _LongPolls:
    """A thread that calls `poll` repeatedly. It has its own handle, which `stop` closes to
    interrupt the poll."""

    def __init__(self, name: str, mq: BaseMQ, poll: Callable[[BaseMQ], object]) -> None:
        self.stopped = False
        self.failures = 0
        self._mq = mq
        self._poll_mq: BaseMQ | None = None
        self._wake = threading.Event()
        self._thread = new_daemon_thread(partial(self._run, poll), f"mqlite {name}")

    def start(self) -> None:
        if self._thread.ident is None:
            self._thread.start()

    def stop(self, timeout: float) -> None:
        self.stopped = True
        self._wake.set()
        poll_mq, self._poll_mq = self._poll_mq, None
        if poll_mq is not None:
            # Close in another thread, because closing may wait for a connection attempt.
            new_daemon_thread(poll_mq.close, "mqlite closing").start()
            self._thread.join(timeout)

    def _run(self, poll: Callable[[BaseMQ], object]) -> None:
        with suppress(MqliteError), self._mq.blocking() as poll_mq:
            self._poll_mq = poll_mq
            while not self.stopped:
                poll(poll_mq)

    def pause(self, ms: int) -> None:
        wait_until(self._mq.clock, self._mq.clock.elapsed() + ms, self._wake)
        self._wake.clear()


class BrokerHints(QueueHints):
    """Hints from a broker.

    With a single queue, the receive requests themselves are long polls, so this class watches the
    queue only while it does not exist.
    """

    def __init__(
        self, mq: BaseMQ, inflight: InFlight, fail: Callable[[BaseException], None]
    ) -> None:
        super().__init__(mq, inflight)
        self.claim_handle = mq.blocking()
        self._fail = fail
        self._last_readiness = Readiness()
        self._emptied = threading.Event()
        """Set when a receive request has emptied a queue, so that the poller continues."""
        self._queue_poller = _LongPolls("queue watch", mq, self._poll_queues)
        self._cancellation_poller = _LongPolls("cancellations", mq, self._poll_cancellations)

    def on_queue_emptied(self) -> None:
        self._queue_poller.start()
        self._emptied.set()

    def _poll_queues(self, poll_mq: BaseMQ) -> None:
        self._emptied.clear()
        try:
            self._wait_for_messages(poll_mq, self._last_readiness)
            self._queue_poller.failures = 0
        except Unsupported:  # an older broker cannot report readiness, so just try to receive
            threading.Event().wait(_OLD_BROKER_POLL_MS / 1000)
            self._inflight.mark_queues_ready(self._lanes)
        except MqliteError as error:
            if not self._queue_poller.stopped:
                self._on_failure(error)

    def _wait_for_messages(self, poll_mq: BaseMQ, previous: Readiness) -> None:
        """Long-polls until the ready or missing queues differ from `previous`."""
        # The receive requests already long-poll the only queue, so there is nothing to watch.
        if len(self._lanes) == 1 and not self._missing_queues:
            self._emptied.wait(_RECHECK_MS / 1000)
            self._last_readiness = Readiness()
            return
        needs_recheck = previous.ready or previous.missing or self._missing_queues
        self._last_readiness = readiness = poll_mq.do(
            WaitForMessages(
                queues=[*self._lanes],
                known=previous.ready,
                missing=previous.missing,
                wait_time_ms=min(self._wait_ms, _RECHECK_MS) if needs_recheck else self._wait_ms,
            )
        )
        existence_changed = self._missing_queues.symmetric_difference(readiness.missing)
        if (
            not self._inflight.mark_queues_ready([*readiness.ready, *existence_changed])
            and readiness.ready
        ):
            self._emptied.wait(_POLL_MS / 1000)  # all handlers of those queues are busy

    def _on_failure(self, error: MqliteError) -> None:
        reporter = next(iter(self._lanes.values())).reporter
        if is_permanent(error):
            reporter.report_queue_error("stopped receiving from", error)
            self._queue_poller.stopped = True
            self._fail(error)
            return
        self._queue_poller.failures += 1
        if self._queue_poller.failures > 1:
            reporter.report_queue_error("cannot receive from", error)
        self._queue_poller.pause(backoff_ms(self._queue_poller.failures, error))

    def _watch_cancellations(self) -> None:
        self._cancellation_poller.start()

    def _poll_cancellations(self, poll_mq: BaseMQ) -> None:
        try:
            self._wait_for_cancellations(poll_mq)
            self._cancellation_poller.failures = 0
        except MqliteError as error:
            if is_permanent(error) and not isinstance(error, NotFound):
                raise  # silently ends the poller's thread
            self._cancellation_poller.failures += 1
            self._cancellation_poller.pause(backoff_ms(self._cancellation_poller.failures))
        self._cancel(self._inflight.held_claims())

    def _wait_for_cancellations(self, poll_mq: BaseMQ) -> None:
        try:
            self._read_cancellations(poll_mq, MAX_WAIT_MS)
        except Unsupported:  # an older broker takes only one queue per request
            if len(self._lanes) == 1:
                raise
            self._cancellation_poller.pause(_RECHECK_MS)
            queues = {claim.queue for claim in self._inflight.held_claims() if claim.message.job_id}
            self._canceled_job_ids = frozenset(
                i for q in queues for i in poll_mq.do(CanceledJobs(queue=q))
            )

    def stop_claiming(self) -> None:
        self._queue_poller.stop(0)

    def stop(self, timeout: float) -> None:
        self._cancellation_poller.stop(timeout)
