"""Claims (receives and leases) messages for all queues of a dispatcher.

A receive request is sent whenever a queue has a free slot and might have messages.

Terms:
- A `Claim` is one leased message, and a `Batch` is the messages of one handler call.
- A slot is the capacity for one handler call, and a lane is the dispatcher's state for one queue.
- A hint is a notification that a queue might have messages.
- Messages come from a store in this process, or from a `remote` broker over HTTP.
- A message is on its final delivery if one more failure would make it a dead letter.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from mqlite.api.messages import Message
from mqlite.errors import Closed, MqliteError, NotFound, Unsupported
from mqlite.receiver.backoff import backoff_ms, is_permanent
from mqlite.receiver.dispatcher.hints import QueueHints
from mqlite.receiver.dispatcher.inflight import InFlight, SlotReservation, partial_batch_deadline
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.state import Batch, Claim
from mqlite.requests.receiving import Receive
from mqlite.runtime.threads import new_daemon_thread
from mqlite.types.limits import MAX_RECEIVE_BATCH

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_POLL_HEAD_START_S: Final = 0.2
"""How long a long poll is given to reach the broker before a shutdown interrupts it."""
_MAX_LISTED_QUEUES: Final = 100
"""A receive request to a broker lists the worker's queues only if there are at most this many."""


class _PendingReceive:
    """A receive request for reserved slots, kept until it succeeds.

    It requests `max_messages` messages, and accepts at most `max_final` on their final delivery.
    Retries use the same `id`, so that after a lost response the broker returns the same messages.
    """

    def __init__(self, reservation: SlotReservation, now: int, *, remote: bool) -> None:
        self.reservation = reservation
        self.lane = lane = reservation.lane
        self.filling = lane.partial_batch
        """The partial batch that this request adds to, if any."""
        self.id = secrets.token_hex(16) if remote else ""
        self.failures = self.retry_at = 0
        # `batch_size` is 0 if the handler takes single messages. `idle` is the number of handlers
        # that could start immediately.
        batch_size, idle = lane.settings.batch, reservation.idle_handlers
        self.singly = lane.group.executor.runs_in_dispatcher_process and not batch_size
        """Whether to claim at most one final delivery at a time. That is needed if handlers run in
        the dispatcher's process, where one handler could crash it before the next has started."""
        if self.filling is None:
            self.max_messages = min(batch_size or reservation.slots, MAX_RECEIVE_BATCH)
            self.wait_ms = lane.settings.wait_ms if idle else 0
        else:
            self.max_messages = min(batch_size - len(self.filling.claims), MAX_RECEIVE_BATCH)
            self.wait_ms = min(max(partial_batch_deadline(lane) - now, 0), lane.settings.wait_ms)
        # A message on its final delivery is claimed only for an idle handler. If it were prefetched
        # and this process were killed, it would become a dead letter without ever having been
        # started. This limit does not apply to a handler that takes batches.
        if batch_size:
            self.max_final = self.max_messages
        else:
            self.max_final = min(idle, 1) if self.singly else idle


class Claimer:
    """Sends one receive request each time that `timer` is due.

    It passes the new claims to `track_claims`, each batch that is ready for a handler to `begin`,
    and a permanent error to `fail`. With `wait_for_queues`, a missing queue is not an error.
    """

    def __init__(
        self,
        mq: BaseMQ,
        inflight: InFlight,
        hints: QueueHints,
        scheduler: TimerScheduler,
        track_claims: Callable[[Sequence[Claim]], None],
        begin: Callable[[list[Batch]], None],
        fail: Callable[[BaseException], None],
        *,
        wait_for_queues: bool,
    ) -> None:
        self.timer = scheduler.add(self._receive_once)
        self._mq = mq
        self._remote = mq.remote
        self._now = mq.clock.elapsed
        self._inflight = inflight
        self._hints = hints
        self._track_claims = track_claims
        self._begin = begin
        self._fail = fail
        self._wait_for_queues = wait_for_queues
        queues = [*inflight.groups[0].lanes]
        self._long_polls = mq.remote and len(queues) == 1
        """Whether the receive requests themselves wait for messages. With several queues they
        cannot, because waiting on one queue would delay the others."""
        lists_queues = len(queues) > 1 and not (mq.remote and len(queues) > _MAX_LISTED_QUEUES)
        self._served_queues = queues if lists_queues else []
        """The worker's queues if there are several, which each request lists. If their jobs share a
        concurrency limit, the store uses the list to decide which queue's job runs next."""
        self._pending: _PendingReceive | None = None
        # `_is_old_broker` is set once the broker has rejected the newer fields of `Receive`.
        # `_in_outage` is set from a reported failure until the next successful request.
        self._is_old_broker = self._in_outage = self._stopped = False
        self._request_began_s = 0.0
        self._responded = threading.Event()
        """Cleared while a request to a broker is in progress, which began at `_request_began_s`."""

    @property
    def waits_for_response(self) -> bool:
        return self._pending is not None

    def stop(self) -> None:
        """Stops claiming, and interrupts a long poll in progress. Returns immediately."""
        if self._stopped:
            return
        self._stopped = True
        self._hints.stop_claiming()
        self.timer.wake()
        if self._remote:
            new_daemon_thread(self._interrupt_poll, "mqlite closing").start()

    def _interrupt_poll(self) -> None:
        """Interrupts the long poll by closing `hints.claims`, the handle that sent it.

        This runs in its own thread, because closing may wait for a connection attempt. It first
        gives the poll time to reach the broker. Otherwise the request in `_recover_claimed` could
        overtake the poll and miss its messages.
        """
        self._responded.wait(max(self._request_began_s + _POLL_HEAD_START_S - time.monotonic(), 0))
        self._hints.claim_handle.close()

    def _receive_once(self, now: int) -> int:
        """Sends or retries one receive request. Returns when to run again; 0 means immediately."""
        if self._pending is None and (reservation := self._inflight.reserve_slots()):
            self._pending = _PendingReceive(reservation, now, remote=self._remote)
        request_finished = False
        if (pending := self._pending) is not None and (self._stopped or pending.retry_at <= now):
            request_finished = self._claim(pending)
        self._hints.forward_unused_wakeups()  # give unused hints to other receivers
        if self._pending is not None:
            return 0 if self._stopped else self._pending.retry_at
        if self._stopped:
            self._begin(
                self._inflight.take_partial_batches()
            )  # `begin` releases them, as we are stopping
        return (
            0
            if request_finished and self._inflight.has_ready_queues
            else self._inflight.earliest_partial_batch_deadline()
        )

    def _claim(self, pending: _PendingReceive) -> bool:
        """Receives messages for the reserved slots. Returns False if the request must be
        retried."""
        lane, claims = pending.lane, []
        try:
            if (messages := self._receive(pending)) is None:
                return False
            claims = lane.group.executor.make_claims(lane, messages) if messages else []
        except BaseException as error:
            lane.reporter.report_queue_error("stopped receiving from", error)
            self._fail(error)
        for claim in claims:
            claim.lane = lane
        self._pending = None
        self._batch_and_start(pending, claims)
        return True

    def _batch_and_start(self, pending: _PendingReceive, claims: list[Claim]) -> None:
        """Puts new claims into batches and starts them. A partial batch is kept until it is full or
        its `batch_wait` has passed."""
        lane, batch, now = pending.lane, pending.filling, self._now()
        batch_size, batches = lane.settings.batch, []
        # Add the claims to the partial batch. Create new batches if there is none, or if a shutdown
        # has released it.
        if batch is None or not self._inflight.add_to_partial_batch(batch, claims):
            parts = [claims] if batch_size and claims else [[claim] for claim in claims]
            batches = [Batch(lane, part, now) for part in parts]
            self._inflight.assign_slots(
                pending.reservation, batches, crash_kills_dispatcher=pending.singly
            )
            batch = batches[0] if batch_size and batches else None
        self._track_claims(claims)
        if batch_size:
            if batch is not None and len(batch.claims) < batch_size:
                # The batch is not full. Make it the lane's partial batch (`set_partial_batch`) if the queue
                # returned all that was requested, or if there is still time to wait.
                may_have_more = len(claims) == pending.max_messages
                if may_have_more or now < batch.claimed_at + lane.settings.batch_wait_ms:
                    self._inflight.set_partial_batch(lane, batch)
                    return
            self._inflight.set_partial_batch(lane, None)  # the lane has no partial batch any more
            batches = [batch] if batch else []
        self._begin(batches)

    def _receive(self, pending: _PendingReceive) -> list[Message] | None:
        """Returns the messages, or None after a transient error. Raises permanent errors."""
        lane = pending.lane
        self._request_began_s = time.monotonic()
        if self._stopped:
            # A request to a broker might have leased messages even though it failed.
            return self._recover_claimed(pending) if pending.failures and self._remote else []
        if self._remote:
            self._responded.clear()
        try:
            messages = self._request(pending)
        except MqliteError as error:
            if self._wait_for_queues and isinstance(error, NotFound):
                self._hints.on_queue_missing(lane)
                return []
            self._on_failure(pending, error)
            return None
        finally:
            if self._remote:
                self._responded.set()
        if self._in_outage:
            self._in_outage = False
            lane.reporter.log(logging.WARNING, "receiving from %r again", lane.queue)
        self._hints.on_queue_found(lane)
        # Send another request without waiting for a hint in three cases:
        # - The requests are long polls, which take the place of hints.
        # - The response was full, so more messages are likely. A request to a store for a single
        #   message is exempt: the store sends a hint if any are left.
        # - The request excluded final deliveries, so such messages might have been left behind.
        got_full_response = len(messages) == pending.max_messages and (
            self._remote or pending.max_messages > 1
        )
        if self._long_polls or got_full_response or not pending.max_final:
            self._inflight.mark_queues_ready([lane.queue])
        else:
            self._hints.on_queue_emptied()
        return messages

    def _request(self, pending: _PendingReceive) -> list[Message]:
        """Sends the receive request. If an older broker rejects the newer fields, it is sent again
        without them."""
        # During an outage the request does not long-poll, so that the recovery is logged
        # immediately.
        request = Receive(
            queue=pending.lane.queue,
            max_messages=pending.max_messages,
            wait_time_ms=pending.wait_ms if self._long_polls and not self._in_outage else 0,
            receive_attempt_id=pending.id,
        )
        if not self._is_old_broker:
            request.report_due = True  # include when each message became due
            request.served_queues = self._served_queues
            request.strict_order = bool(self._served_queues) and self._inflight.strict_order
            # The field `worker` says whether we will renew the leases.
            request.worker = pending.lane.settings.auto_renew
            request.max_last_deliveries = (
                pending.max_final if pending.max_final < pending.max_messages else None
            )
        try:
            # `hints.claims` is a second handle like `mq`, only for receive requests.
            return self._hints.claim_handle._receive(request)
        except Unsupported:
            if self._is_old_broker:
                raise
            self._is_old_broker = True
            return self._request(pending)

    def _on_failure(self, pending: _PendingReceive, error: MqliteError) -> None:
        """Schedules a retry, or raises a permanent error.

        A local store's first failure is retried immediately. An HTTP client has already done that
        itself.
        """
        pending.failures += 1
        if self._stopped:
            return
        if is_permanent(error):
            raise error
        if pending.failures > 1 or self._remote:
            pending.retry_at = self._now() + backoff_ms(pending.failures, error)
            self._in_outage = True
            pending.lane.reporter.report_queue_error("cannot receive from", error)

    def _recover_claimed(self, pending: _PendingReceive) -> list[Message]:
        """Fetches any messages that the interrupted poll had claimed, so that they can be
        released."""
        lane = pending.lane
        try:
            return self._mq.receive(
                lane.queue, max_messages=pending.max_messages, attempt_id=pending.id
            )
        except Closed:
            return []
        except MqliteError as error:
            lane.reporter.report_queue_error("cannot release messages possibly claimed from", error)
            return []
