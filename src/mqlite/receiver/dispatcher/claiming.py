"""Receives messages for a worker, and passes them on to their handlers.

Receiving a message *leases* it: no other worker gets the message for a limited time. Receiving is
also called *claiming*. The worker sends its receive requests either to a *broker* (an mqlite
server, over HTTP) or to a *local database* (a database that this process has opened).

`Claimer` repeats these steps:

1. Choose a *ready* queue (one that might have messages), and reserve its free *slots*. A slot is
   room for one handler call, which may be running or waiting to start.
2. Send a receive request, and create a `Claim` to track the lease of each message it returns.
3. Group the claims into one `Batch` for each handler call, and start those calls.
4. If the queue probably has more messages, mark it as ready again. Otherwise leave that to
   `QueueHints`, which watches the queues for new messages.

The worker keeps the settings and state of each queue in an object called a *lane*.

Most handlers take one message, so their batches have one claim. A batch handler takes a list, and
filling that list can take several requests. Until then, the list is a *partial batch*.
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
from mqlite.receiver.dispatcher.inflight import InFlight, SlotReservation
from mqlite.receiver.dispatcher.slots import partial_batch_deadline
from mqlite.receiver.dispatcher.timers import TimerScheduler
from mqlite.receiver.state import Batch, Claim
from mqlite.requests.receiving import Receive
from mqlite.runtime.threads import new_daemon_thread
from mqlite.types.limits import MAX_RECEIVE_BATCH

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_IMMEDIATELY: Final = 0
"""The due time that makes a timer run again without delay."""
_POLL_HEAD_START_S: Final = 0.2
"""The time that a receive request gets to reach the broker, before a shutdown interrupts the
request."""
_MAX_LISTED_QUEUES: Final = 100
"""The most queue names to send to a broker in one request; see `Claimer._served_queues`."""


class _PendingReceive:
    """The parameters and the retry state of one receive request, whose slots are reserved."""

    def __init__(self, reservation: SlotReservation, now: int, *, remote: bool) -> None:
        self.reservation = reservation
        self.lane = lane = reservation.lane
        """The settings and state of the queue to receive from."""
        self.partial_batch = lane.partial_batch
        """A batch that is not full yet, and to which this request adds messages."""
        self.attempt_id = secrets.token_hex(16) if remote else ""
        """An id that stays the same when the request is retried. If a response was lost, the broker
        recognizes the id and returns the same messages again."""
        self.failures = 0
        self.retry_at = 0

        batch_size = lane.settings.batch  # 0 if the handler takes single messages
        # The number of reserved slots whose handler call could start immediately.
        idle_handlers = reservation.idle_handlers
        if self.partial_batch is None:
            # Ask for one full batch, or for one message per slot. Wait for messages to arrive only
            # if a handler is idle.
            self.max_messages = min(batch_size or reservation.slots, MAX_RECEIVE_BATCH)
            self.wait_ms = lane.settings.wait_ms if idle_handlers else 0
        else:
            # Ask for the rest of the batch, and wait no longer than until the batch must start.
            self.max_messages = min(batch_size - len(self.partial_batch.claims), MAX_RECEIVE_BATCH)
            self.wait_ms = min(max(partial_batch_deadline(lane) - now, 0), lane.settings.wait_ms)

        self.handlers_run_here = lane.group.executor.runs_in_dispatcher_process
        """Whether the handlers run in this process, and not in child processes."""
        self.max_last_deliveries = self._choose_max_last_deliveries(idle_handlers)

    def _choose_max_last_deliveries(self, idle_handlers: int) -> int:
        """Returns how many of the received messages may be on their last delivery.

        A queue delivers a message only a limited number of times. If the worker crashed while a
        message on its last delivery waited for a handler, that message would fail without running.
        So accept only as many of them as can start immediately.
        """
        if self.lane.settings.batch:
            # All the messages go to one call, for which a handler is already idle.
            return self.max_messages
        if self.handlers_run_here:
            # At most one: the first handler could crash this process before the second starts.
            return min(idle_handlers, 1)
        return idle_handlers


class Claimer:
    """Sends one receive request each time that `timer` is due.

    If a queue does not exist, the worker stops with an error. With `wait_for_queues`, it waits for
    the queue to be created instead.
    """

    def __init__(
        self,
        mq: BaseMQ,
        inflight: InFlight,
        hints: QueueHints,
        scheduler: TimerScheduler,
        track_claims: Callable[[Sequence[Claim]], None],
        start_or_release: Callable[[list[Batch]], None],
        stop_with_error: Callable[[BaseException], None],
        *,
        wait_for_queues: bool,
    ) -> None:
        self.timer = scheduler.add(self._on_timer)
        self._mq = mq
        self._remote = mq.remote
        self._now = mq.clock.elapsed
        self._inflight = inflight
        """Counts the slots, and chooses the queue to receive from."""
        self._queue_hints = hints
        """Marks a queue as ready when it gets messages. Also owns `claim_handle`, the separate
        client through which the receive requests are sent."""
        self._track_claims = track_claims
        """Passes new claims to the dispatcher, which renews their leases."""
        self._start_or_release = start_or_release
        """Starts the handlers of batches. During a shutdown, it releases their messages instead."""
        self._stop_with_error = stop_with_error
        self._wait_for_queues = wait_for_queues
        queues = [*inflight.lanes]
        self._uses_long_polls = mq.remote and len(queues) == 1
        """Whether the receive requests are *long polls*: the broker delays its response until a
        message arrives. A worker with several queues does not use long polls, because waiting on
        one queue would delay the other queues."""
        too_many_to_list = mq.remote and len(queues) > _MAX_LISTED_QUEUES
        self._served_queues = queues if len(queues) > 1 and not too_many_to_list else []
        """All the worker's queues, to send with each request; empty if no list is sent. If jobs in
        several queues share a concurrency limit, the database uses the list to choose a job."""
        self._pending: _PendingReceive | None = None
        self._is_old_broker = False
        """Whether the broker runs an older version, which rejects some fields of `Receive`."""
        self._in_outage = False
        """Whether a failed request was reported, and no request has succeeded since."""
        self._stopped = False
        self._request_began_s = 0.0
        """When the latest receive request began, in monotonic seconds."""
        self._responded = threading.Event()
        """Cleared while a request to a broker is in progress."""

    @property
    def waits_for_response(self) -> bool:
        """Whether a receive request is in progress, or is waiting for its retry."""
        return self._pending is not None

    def stop(self) -> None:
        """Stops receiving, and interrupts a long poll in progress. Returns immediately."""
        if self._stopped:
            return
        self._stopped = True
        self._queue_hints.stop_claiming()
        self.timer.wake()
        if self._remote:
            new_daemon_thread(self._interrupt_poll, "mqlite closing").start()

    def _interrupt_poll(self) -> None:
        """Interrupts the long poll, by closing the client that sends the receive requests. This
        method runs in its own thread, because closing can block while the client connects.

        The broker may still lease messages for the interrupted poll, and no handler would get them.
        To recover these messages, `_recover_claimed` later sends the same request again. The
        recovery works only if the original poll reaches the broker first, so this method waits
        briefly before it closes the client.
        """
        self._responded.wait(max(self._request_began_s + _POLL_HEAD_START_S - time.monotonic(), 0))
        self._queue_hints.claim_handle.close()

    def _on_timer(self, now: int) -> int:
        """Sends or retries one receive request. Returns when to run again."""
        if self._pending is None and (reservation := self._inflight.reserve_slots()):
            self._pending = _PendingReceive(reservation, now, remote=self._remote)
        pending = self._pending
        request_finished = False
        if pending is not None and (self._stopped or pending.retry_at <= now):
            request_finished = self._receive_and_start(pending)

        # The database notifies only one worker of each new message. If this worker was notified but
        # is too busy to receive the message, pass the notification on to another worker.
        self._queue_hints.forward_unused_wakeups()

        if self._pending is not None:  # the request has failed, and waits for its retry
            return _IMMEDIATELY if self._stopped else self._pending.retry_at
        if self._stopped:  # return the messages of the partial batches to their queues
            self._start_or_release(self._inflight.take_partial_batches())
        if request_finished and self._inflight.has_ready_queues:
            return _IMMEDIATELY
        # Sleep until a partial batch must start. A new message or a freed slot ends the sleep.
        return self._inflight.earliest_partial_batch_deadline()

    def _receive_and_start(self, pending: _PendingReceive) -> bool:
        """Receives messages and starts their handlers. Returns False if a retry is needed."""
        lane = pending.lane
        claims = []
        try:
            messages = self._receive_or_schedule_retry(pending)
            if messages is None:
                return False
            claims = lane.group.executor.make_claims(lane, messages) if messages else []
        except BaseException as error:
            lane.reporter.report_queue_error("stopped receiving from", error)
            self._stop_with_error(error)
        for claim in claims:
            claim.lane = lane
        self._pending = None
        if lane.settings.batch:
            self._collect_into_batch(pending, claims)
        else:
            self._start_individually(pending, claims)
        return True

    def _start_individually(self, pending: _PendingReceive, claims: list[Claim]) -> None:
        """Starts one handler call for each claim."""
        now = self._now()
        batches = [Batch(pending.lane, [claim], now) for claim in claims]
        # `protect_last_delivery` pauses receiving until a message on its last delivery has started.
        # Otherwise a newer message's handler could start first, and crash this process.
        self._inflight.assign_slots(
            pending.reservation, batches, protect_last_delivery=pending.handlers_run_here
        )
        self._track_claims(claims)
        self._start_or_release(batches)

    def _collect_into_batch(self, pending: _PendingReceive, claims: list[Claim]) -> None:
        """Adds the claims to the queue's partial batch. Then calls the batch handler, unless the
        batch should wait for more messages."""
        lane = pending.lane
        now = self._now()
        batch = pending.partial_batch
        # Start a new batch if there is no partial batch, or if a shutdown has returned the partial
        # batch's messages to the queue.
        if batch is None or not self._inflight.add_to_partial_batch(batch, claims):
            batch = Batch(lane, claims, now) if claims else None
            self._inflight.assign_slots(
                pending.reservation, [batch] if batch else [], protect_last_delivery=False
            )
        self._track_claims(claims)
        if batch is not None and len(batch.claims) < lane.settings.batch:
            queue_may_have_more = len(claims) == pending.max_messages
            has_time_to_wait = now < batch.claimed_at + lane.settings.batch_wait_ms
            if queue_may_have_more or has_time_to_wait:
                self._inflight.set_partial_batch(lane, batch)
                return
        self._inflight.set_partial_batch(lane, None)
        self._start_or_release([batch] if batch else [])

    def _receive_or_schedule_retry(self, pending: _PendingReceive) -> list[Message] | None:
        """Returns the messages, or None after a transient error. Raises permanent errors."""
        lane = pending.lane
        self._request_began_s = time.monotonic()
        if self._stopped:
            # The worker is shutting down, and wants no new messages. But if an earlier try of this
            # request failed, the broker may have leased messages that must be recovered.
            return self._recover_claimed(pending) if pending.failures and self._remote else []
        if self._remote:
            self._responded.clear()
        try:
            messages = self._send_request(pending)
        except MqliteError as error:
            if self._wait_for_queues and isinstance(error, NotFound):
                self._queue_hints.on_queue_missing(lane)
                return []
            self._schedule_retry_or_raise(pending, error)
            return None
        finally:
            if self._remote:
                self._responded.set()
        if self._in_outage:
            self._in_outage = False
            lane.reporter.write_log(logging.WARNING, "receiving from %r again", lane.queue)
        self._queue_hints.on_queue_found(lane)
        self._update_queue_readiness(pending, len(messages))
        return messages

    def _update_queue_readiness(self, pending: _PendingReceive, received_count: int) -> None:
        """Marks the queue as ready again if the next request should follow without waiting for a
        notification. (Reserving the slots has marked it as not ready.)"""
        # A full response suggests that the queue has more messages. The exception is a request for
        # one message from a local database, which notifies a worker anyway if messages remain.
        got_full_response = received_count == pending.max_messages
        more_are_likely = got_full_response and (self._remote or pending.max_messages > 1)
        # With `max_last_deliveries` at 0, the database stops when it reaches a message on its last
        # delivery. The response can then be empty although the queue is not.
        may_have_skipped_messages = pending.max_last_deliveries == 0
        if self._uses_long_polls or more_are_likely or may_have_skipped_messages:
            self._inflight.mark_queues_ready([pending.lane.queue])
        else:
            self._queue_hints.on_queue_emptied()

    def _send_request(self, pending: _PendingReceive) -> list[Message]:
        """Sends the receive request. If an older broker rejects the newer fields, this method sends
        the request again without those fields."""
        # After a failure, ask for an immediate response. The worker logs that it is receiving again
        # when a response arrives, and a long poll would delay that log line.
        should_wait = self._uses_long_polls and not self._in_outage
        request = Receive(
            queue=pending.lane.queue,
            max_messages=pending.max_messages,
            wait_time_ms=pending.wait_ms if should_wait else 0,
            receive_attempt_id=pending.attempt_id,
        )
        if not self._is_old_broker:
            request.report_due = True  # include when each message became due
            request.served_queues = self._served_queues
            request.strict_order = bool(self._served_queues) and self._inflight.strict_order
            # `worker` declares that this process renews the leases for as long as the handlers run.
            request.worker = pending.lane.settings.auto_renew
            if pending.max_last_deliveries < pending.max_messages:
                request.max_last_deliveries = pending.max_last_deliveries
        try:
            return self._queue_hints.claim_handle._receive(request)
        except Unsupported:
            if self._is_old_broker:
                raise
            self._is_old_broker = True
            return self._send_request(pending)

    def _schedule_retry_or_raise(self, pending: _PendingReceive, error: MqliteError) -> None:
        """Schedules a retry, or raises a permanent error.

        With a local database, the first retry is immediate. With a broker, even the first retry is
        delayed, because the HTTP client has already retried the request.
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
        """Retries a failed or interrupted request during a shutdown. Returns the messages that the
        broker leased for that request, so that the worker can return them to the queue."""
        lane = pending.lane
        try:
            return self._mq.receive(
                lane.queue, max_messages=pending.max_messages, attempt_id=pending.attempt_id
            )
        except Closed:
            return []
        except MqliteError as error:
            lane.reporter.report_queue_error("cannot release messages possibly claimed from", error)
            return []
