"""Runs a worker's handlers in this process, within its concurrency limits.

Two limits restrict how many batches run at the same time: `concurrency` for each queue, and
`max_running` for all queues together. Once both limits allow a batch to run, the executor *admits*
the batch. An admitted batch goes to a thread, or to the event loop if its handler is async.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextvars import copy_context
from typing import Any, Final

from mqlite.api.messages import BaseMessage
from mqlite.errors import InvalidArgument
from mqlite.receiver.backoff import UNLIMITED
from mqlite.receiver.deliveries import AsyncDelivery, Delivery
from mqlite.receiver.execution import stacks
from mqlite.receiver.execution.attempts import QueueHandler
from mqlite.receiver.execution.protocols import AttemptListener
from mqlite.receiver.execution.task_runner import HandlerTaskRunner
from mqlite.receiver.execution.thread_pool import BorrowedThreadPool, HandlerThreadPool
from mqlite.receiver.execution.tracing import trace_failure, trace_unfinished
from mqlite.receiver.options import PoolSettings
from mqlite.receiver.outcomes import HandlerResult
from mqlite.receiver.state import Batch, Claim, QueueLane
from mqlite.receiver.tracebacks import ExceptionDetails, describe_stack
from mqlite.runtime.locks import new_lock

MAX_HUNG_THREADS: Final = 20
"""The worker stops when this many threads are stuck in handlers that have timed out. Only a restart
of the process can free such threads. A `background` block only suspends those handlers."""
_MAX_QUEUES_WITH_OWN_THREADS: Final = 16
"""A worker with up to this many queues gives each queue its own threads. That helps a handler that
keeps an object which works in only one thread, such as a `sqlite3` connection.

If the worker has more queues, or sets `max_running`, all queues share one pool of threads.
"""


class _QueueAdmission:
    """The executor's record of one queue: its waiting batches, and what will run them."""

    def __init__(self, queue_handler: QueueHandler, thread_pool: HandlerThreadPool) -> None:
        self.queue_handler = queue_handler
        self.thread_pool = thread_pool
        self.waiting: deque[Batch] = deque()
        """The batches that are not admitted yet."""
        self.admitted_count = 0
        """The number of batches that count toward the queue's `concurrency`."""


class LocalExecutor:
    """Implements the `Executor` protocol with threads and asyncio tasks.

    Set `listener` before calling `start`. Sync handlers use the database handle `mq`, and async
    handlers use `async_mq`. If you pass `async_mq`, create the executor in the event loop that will
    run the handlers.
    """

    runs_in_dispatcher_process: Final = True
    is_awaiting_process_exit: Final = False
    listener: AttemptListener
    """The executor reports to this object when each handler call starts and ends. It also reports
    each message's *outcome*, such as "complete" or "retry"."""

    def __init__(
        self,
        queue_handlers: Sequence[QueueHandler],
        pool: PoolSettings,
        mq: Any,
        async_mq: Any = None,
        claim_type: type[Claim] = Claim,
    ) -> None:
        if async_mq is None and any(queue_handler.is_async for queue_handler in queue_handlers):
            raise InvalidArgument(
                "handler is a coroutine function; use a handle from open_async or connect_async"
            )
        self.lock = new_lock()
        self.context = copy_context()
        """The context variables at the executor's creation. Each handler call gets a copy."""
        self._mq = mq
        self._async_mq = async_mq
        self._claim_type = claim_type
        self._max_running = pool.max_running or UNLIMITED
        """The limit on admitted batches across all queues."""
        needs_loop = async_mq is not None and any(
            queue_handler.may_be_async for queue_handler in queue_handlers
        )
        self._task_runner = HandlerTaskRunner(self) if needs_loop else None
        shares_threads = pool.max_running or len(queue_handlers) > _MAX_QUEUES_WITH_OWN_THREADS
        shared_thread_pool = HandlerThreadPool(self) if shares_threads else None
        self._queues = {
            handler.lane: _QueueAdmission(handler, shared_thread_pool or HandlerThreadPool(self))
            for handler in queue_handlers
        }
        self._admitted_batches: set[Batch] = set()
        self._shared_count = 0
        """How many of them count toward `max_running`."""
        self._blocked_queues: dict[_QueueAdmission, None] = {}
        """The queues whose next batch is held up only by `max_running`. The dict is an ordered set,
        so the queue that was blocked first gets the next free capacity."""
        self._hung_batches: set[Batch] = set()
        """The batches that have timed out, and whose threads are still stuck in the handler."""
        self.on_suspensions_changed: Callable[[], object] | None = None
        """If it is set, too many hung threads suspend their lanes instead of stopping the worker."""

    def borrow_thread_if_serial(self) -> BorrowedThreadPool | None:
        """If only one batch can run at a time, sends all batches to a pool that the caller must
        run, and returns that pool. Call this before `start`."""
        shared = sum(lane.concurrency for lane in self._queues if lane.shares_slots)
        own = sum(lane.concurrency for lane in self._queues if not lane.shares_slots)
        if min(self._max_running, shared) + own != 1:
            return None
        thread_pool = BorrowedThreadPool(self)
        for queue in self._queues.values():
            queue.thread_pool = thread_pool
        return thread_pool

    def queue_handler_for(self, batch: Batch) -> QueueHandler:
        return self._queues[batch.lane].queue_handler

    def make_claims(self, lane: QueueLane, messages: Sequence[BaseMessage]) -> list[Claim]:
        return self._queues[lane].queue_handler.make_claims(
            messages, self._mq, self._async_mq, self._claim_type
        )

    def start(self, batches: Sequence[Batch]) -> None:
        """Runs the batches, which all belong to one queue, as soon as the limits allow."""
        queue = self._queues[batches[0].lane]
        with self.lock:
            queue.waiting.extend(batches)
            self._admit_waiting(queue)

    def _admit_waiting(self, queue: _QueueAdmission) -> None:
        """Admits as many of the queue's batches as the limits allow. The caller holds the lock."""
        lane = queue.queue_handler.lane
        while queue.waiting and queue.admitted_count < lane.concurrency:
            if lane.shares_slots and self._shared_count >= self._max_running:
                self._blocked_queues[queue] = None
                return
            batch = queue.waiting.popleft()
            queue.admitted_count += 1
            self._admitted_batches.add(batch)
            self._shared_count += lane.shares_slots
            # The message's class shows whether its handler is async.
            if self._task_runner is not None and isinstance(batch.claims[0].message, AsyncDelivery):
                self._task_runner.put(batch)
            else:
                queue.thread_pool.put(batch)

    def free_capacity(self, batch: Batch) -> None:
        """Stops counting the batch toward the concurrency limits, and admits the next batches. The
        caller holds the lock."""
        if batch not in self._admitted_batches:  # `time_out` has already freed its capacity
            self._hung_batches.discard(batch)
            self._update_suspensions()
            return
        self._admitted_batches.remove(batch)
        self._shared_count -= batch.lane.shares_slots
        queue = self._queues[batch.lane]
        queue.admitted_count -= 1
        # Queues that were already waiting for capacity go before this batch's own queue.
        while self._blocked_queues and self._shared_count < self._max_running:
            longest_blocked = next(iter(self._blocked_queues))
            del self._blocked_queues[longest_blocked]
            self._admit_waiting(longest_blocked)
        self._admit_waiting(queue)

    def _update_suspensions(self) -> None:
        """The caller holds the lock."""
        if self.on_suspensions_changed is not None:
            is_at_limit = len(self._hung_batches) >= MAX_HUNG_THREADS
            hung_lanes = {batch.lane for batch in self._hung_batches}
            for lane in self._queues:
                lane.is_suspended = is_at_limit and lane in hung_lanes
            self.on_suspensions_changed()

    def report_starts(self) -> None:
        """Does nothing, because this executor reports each handler's start immediately."""

    def withdraw_unstarted(self, batches: Sequence[Batch]) -> list[Batch]:
        """Takes back the given batches, except where the handler has already started. Returns the
        batches that were taken back."""
        selected = set(batches)
        queues = {self._queues[batch.lane] for batch in batches}
        with self.lock:
            not_admitted: list[Batch] = []
            admitted: list[Batch] = []  # but not taken by a thread or the event loop yet
            for queue in queues:
                not_admitted += _remove_selected(queue.waiting, selected)
                admitted += _remove_selected(queue.thread_pool.ready, selected)
            if self._task_runner is not None:
                admitted += _remove_selected(self._task_runner.ready, selected)
            for batch in admitted:
                self.free_capacity(batch)
        return not_admitted + admitted

    def finish_attempt(self, batch: Batch, results: Sequence[HandlerResult]) -> bool:
        """Reports the end of a handler call, and each message's outcome, to the listener.

        `results` has one item for each message: an outcome, or the error that the handler raised.
        The list is empty if the handler was not called.

        Returns False if the end was already reported, for example because the call had timed out.
        """
        if not self.listener.end_attempt(batch):
            return False
        self._submit_results(batch, results)
        return True

    def _submit_results(self, batch: Batch, results: Sequence[HandlerResult]) -> None:
        # In a supervisor's child process, a timeout sets `timeout_error`. The call then fails even
        # if the handler returned.
        if batch.timeout_error is not None:
            results = [batch.timeout_error] * len(batch.claims)
        outcomes = self.queue_handler_for(batch).resolve_outcomes(batch, results)
        for result in results:
            if isinstance(result, SystemExit) and batch.claims[0].route:  # It comes from a task.
                if threading.current_thread() is not threading.main_thread():
                    continue
                # A signal handler may have raised it. If not, a service manager must restart us.
                result.code = result.code or 1
            # Outcomes are `Exception`s too, so only an error such as SystemExit stops the worker.
            if not isinstance(result, Exception | asyncio.CancelledError):
                self.listener.stop_with_error(result)
        self.listener.submit_outcomes(batch, outcomes)

    def interrupt(self, batch: Batch) -> None:
        """Asks the handler to end: its messages now appear `lost` to it, and it can no longer
        settle them. If the handler is async, this also cancels its task."""
        for claim in batch.claims:
            claim.set_taken_from_handler()
        if self._task_runner is not None:
            self._task_runner.cancel(batch)

    def is_starved(self, batch: Batch) -> bool:
        """Returns whether the batch's async handler is kept waiting by a blocked event loop."""
        return self._task_runner is not None and self._task_runner.is_starved(batch)

    def batch_running_on_loop(self) -> Batch | None:
        """Returns the batch whose task the event loop is running right now."""
        return None if self._task_runner is None else self._task_runner.running_batch()

    def build_timeout_error(self, batch: Batch) -> TimeoutError:
        """Returns a TimeoutError whose traceback shows where the handler is now."""
        if not stacks.can_read_stacks():
            traceback = None
        elif batch.thread_id or self._task_runner is None:  # a sync handler
            traceback = stacks.traceback_of_thread(batch.thread_id)
        else:
            traceback = self._task_runner.traceback_of(batch)
        return batch.build_timeout_error().with_traceback(traceback)

    def find_stack(self, batch: Batch, claim: Claim) -> ExceptionDetails:
        return describe_stack(
            self.build_timeout_error(batch), with_traceback=batch.lane.settings.tracebacks
        )

    def time_out(self, batch: Batch) -> None:
        """Fails the batch immediately, without waiting for its handler to end.

        Python cannot stop a thread, so the handler may keep running. But the batch no longer counts
        toward the limits, and another thread runs the next batch.
        """
        runs_in_thread = isinstance(batch.claims[0].message, Delivery)
        if not self.listener.end_attempt(batch):
            return  # the attempt has already ended
        # The trace comes first, because a settled claim no longer has its message.
        if runs_in_thread:  # An async handler's own span ends with its cancellation.
            trace_unfinished(batch, self.build_timeout_error(batch))
        self._submit_results(batch, [self.build_timeout_error(batch)] * len(batch.claims))
        batch.timeout_error = self.build_timeout_error(batch)
        batch.timeout_error.__traceback__ = None  # It would keep the handler's variables alive.
        self.interrupt(batch)
        with self.lock:
            # If the batch is no longer admitted, its handler has returned in the meantime.
            thread_is_hung = runs_in_thread and batch in self._admitted_batches
            self.free_capacity(batch)
            if not thread_is_hung:
                return
            self._hung_batches.add(batch)
            hung_count = len(self._hung_batches)
            was_suspended = batch.lane.is_suspended
            self._update_suspensions()
        queue_name = batch.lane.queue
        template = "%d of at most %d threads are busy with handlers of %r that have timed out"
        batch.lane.reporter.write_log(
            logging.WARNING, template, hung_count, MAX_HUNG_THREADS, queue_name
        )
        if batch.lane.is_suspended and not was_suspended:
            template = (
                "%r and any other queue with hung handlers get no messages until those return"
            )
            batch.lane.reporter.write_log(logging.ERROR, template, queue_name)
        elif hung_count >= MAX_HUNG_THREADS and self.on_suspensions_changed is None:
            reason = f"{hung_count} handlers of {queue_name!r} are hung; restart the process"
            self.listener.stop_with_error(TimeoutError(reason))

    def trace_failure(self, claims: Sequence[Claim], error: BaseException) -> None:
        trace_failure(claims, error)

    def announce_shutdown(self) -> None:
        """Lets handlers see that the worker is shutting down."""
        for lane in self._queues:
            lane.draining = True

    def interrupt_for_shutdown(self, batches: Sequence[Batch]) -> bool:
        """Cancels the async handlers among the batches, and returns whether there are any."""
        if self._task_runner is None:
            return False
        self._task_runner.shutting_down = True
        for batch in batches:
            self._task_runner.cancel(batch)
        messages = (claim.message for batch in batches for claim in batch.claims)
        return any(isinstance(message, AsyncDelivery) for message in messages)

    def running_batches_by_pid(self) -> dict[int, list[Batch]]:
        return {}  # this executor has no child processes

    def kill(self) -> None:
        """Does nothing, because a thread cannot be killed."""

    def stop(self) -> None:
        """Lets the threads exit once they are idle."""
        if self._task_runner is not None:
            self._task_runner.loop_watch.stop()
        with self.lock:
            for queue in self._queues.values():
                queue.thread_pool.stop()


def _remove_selected(batches: deque[Batch], selected: Collection[Batch]) -> list[Batch]:
    """Removes the selected batches from the deque, and returns them."""
    removed = [batch for batch in batches if batch in selected]
    kept = [batch for batch in batches if batch not in selected]
    batches.clear()
    batches.extend(kept)
    return removed
