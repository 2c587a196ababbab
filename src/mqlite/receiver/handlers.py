"""Runs handlers in this process: plain functions in threads, coroutine functions as tasks.

The dispatcher receives messages, and passes them to a `LocalExecutor` in batches. A `Batch` has the
leased messages (claims) for one handler call (an attempt). Its `lane` holds the settings and state
of its queue. `state.Executor` documents the methods that the dispatcher calls.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from types import TracebackType
from typing import Any, Final, Protocol

from mqlite.api.messages import BaseMessage
from mqlite.errors import InvalidArgument
from mqlite.receiver import stacks
from mqlite.receiver.attempts import QueueHandler
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.deliveries import AsyncDelivery, Delivery
from mqlite.receiver.options import PoolSettings
from mqlite.receiver.outcomes import RELEASE, RELEASE_AT_SHUTDOWN, HandlerResult, Outcome
from mqlite.receiver.state import Batch, Claim, QueueLane
from mqlite.runtime.locks import new_lock
from mqlite.runtime.threads import new_daemon_thread

MAX_HUNG_THREADS: Final = 20
"""The worker stops when this many threads are stuck in handlers that have timed out. Only a restart
frees them."""
_MAX_QUEUES_WITH_OWN_THREADS: Final = 16
"""A worker with up to this many queues gives each queue its own threads, because a handler can keep
an object that works only in the thread that created it, such as a `sqlite3` connection. If the
worker has more queues, or sets `max_running`, all queues share one pool of threads."""

current_batch: Final[ContextVar[Batch | None]] = ContextVar("mqlite batch", default=None)
"""The batch that the current asyncio task is handling."""


class AttemptListener(Protocol):
    """Receives an executor's events. Any thread can call these methods."""

    def begin_attempt(self, batch: Batch) -> bool:
        """Called before a handler starts. Returns False if the handler must not be called."""

    def end_attempt(self, batch: Batch) -> bool:
        """Called when an attempt ends. Returns False if the end of the attempt was already
        reported; otherwise the executor calls `submit_outcomes` next."""

    def submit_outcomes(self, batch: Batch, outcomes: Sequence[tuple[Claim, Outcome]]) -> None:
        """Has each message completed, abandoned or otherwise settled with its outcome."""
        ...

    def stop_with_error(self, error: BaseException) -> None:
        """Stops the worker because of this error."""


class _QueueState:
    """The executor's state for one queue.

    A batch stays in `waiting` until the concurrency limits have room for it. It is then *admitted*:
    it is passed to a thread or the event loop, and counts toward the limits until `free_capacity`.
    `admitted` is the number of such batches.
    """

    def __init__(self, queue_handler: QueueHandler, threads: _Threads) -> None:
        self.queue_handler = queue_handler
        self.threads = threads
        self.admitted = 0
        self.waiting: deque[Batch] = deque()


class LocalExecutor:
    """The `Executor` that runs handlers in this process. Set `listener` before calling `start`.

    Plain functions get the handle `mq`, and coroutine functions get `async_mq`. With `async_mq`,
    create the executor in the event loop that will run the handlers.
    """

    runs_in_dispatcher_process: Final = True
    is_awaiting_process_exit: Final = False
    listener: AttemptListener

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
        self._mq, self._async_mq, self._claim_type = mq, async_mq, claim_type
        self._max_running = pool.max_running or NEVER  # NEVER is a huge number: no limit
        needs_loop = async_mq is not None and any(
            queue_handler.may_await for queue_handler in queue_handlers
        )
        self._tasks = _Tasks(self) if needs_loop else None
        shared_threads = (
            _Threads(self)
            if pool.max_running or len(queue_handlers) > _MAX_QUEUES_WITH_OWN_THREADS
            else None
        )
        self._queues = {
            queue_handler.lane: _QueueState(queue_handler, shared_threads or _Threads(self))
            for queue_handler in queue_handlers
        }
        self._admitted: set[Batch] = set()
        self._blocked_queues: dict[_QueueState, None] = {}
        """The queues whose next batch is held up only by `max_running`. The dict is an ordered set,
        so the queue that was blocked first gets the next free capacity."""
        self._hanging: set[Batch] = set()
        """The batches that have timed out, and whose threads are still stuck in the handler."""

    def queue_handler_for(self, batch: Batch) -> QueueHandler:
        return self._queues[batch.lane].queue_handler

    def make_claims(self, lane: QueueLane, messages: Sequence[BaseMessage]) -> list[Claim]:
        return self._queues[lane].queue_handler.make_claims(
            messages, self._mq, self._async_mq, self._claim_type
        )

    def start(self, batches: Sequence[Batch]) -> None:
        state = self._queues[batches[0].lane]
        with self.lock:
            state.waiting.extend(batches)
            self._admit(state)

    def _admit(self, state: _QueueState) -> None:
        """Passes waiting batches to a thread or the event loop, as far as the concurrency limits
        allow. The caller holds the lock."""
        while state.waiting and state.admitted < state.queue_handler.lane.concurrency:
            if len(self._admitted) >= self._max_running:
                self._blocked_queues[state] = None
                return
            batch = state.waiting.popleft()
            state.admitted += 1
            self._admitted.add(batch)
            if self._tasks is not None and isinstance(batch.claims[0].message, AsyncDelivery):
                self._tasks.put(batch)
            else:
                state.threads.put(batch)

    def free_capacity(self, batch: Batch) -> None:
        """Stops counting the batch toward the concurrency limits, and admits the next batches. The
        caller holds the lock."""
        if batch not in self._admitted:  # `time_out` has already freed its capacity
            self._hanging.discard(batch)
            return
        self._admitted.remove(batch)
        state = self._queues[batch.lane]
        state.admitted -= 1
        # Queues that were already waiting for capacity go before this batch's own queue.
        while self._blocked_queues and len(self._admitted) < self._max_running:
            first = next(iter(self._blocked_queues))
            del self._blocked_queues[first]
            self._admit(first)
        self._admit(state)

    def report_starts(self) -> None:
        """Does nothing, because each start is reported as it happens."""

    def withdraw_unstarted(self, batches: Sequence[Batch]) -> list[Batch]:
        selected = set(batches)
        states = {self._queues[batch.lane] for batch in batches}
        with self.lock:
            # A batch that has not started is either still waiting, or admitted and in a `ready`
            # deque. Only an admitted batch has capacity to free.
            withdrawn = [batch for state in states for batch in _extract(state.waiting, selected)]
            ready_deques = [state.threads.ready for state in states]
            ready_deques += [self._tasks.ready] if self._tasks else []
            for batch in [batch for ready in ready_deques for batch in _extract(ready, selected)]:
                self.free_capacity(batch)
                withdrawn.append(batch)
        return withdrawn

    def finish_attempt(self, batch: Batch, decided: Sequence[HandlerResult]) -> bool:
        """Reports the end of an attempt, and passes its outcomes to the listener to be settled.
        `decided` has the handler's outcome or exception for each message, and is empty if the
        handler was not called. Returns False if the end was already reported."""
        if not self.listener.end_attempt(batch):
            return False
        if batch.forced_error is not None:
            decided = [batch.forced_error] * len(batch.claims)
        outcomes = self.queue_handler_for(batch).resolve_outcomes(batch, decided)
        for each in decided:
            if not isinstance(each, Exception | asyncio.CancelledError):
                self.listener.stop_with_error(each)  # such as SystemExit, which stops the worker
        self.listener.submit_outcomes(batch, outcomes)
        return True

    def interrupt(self, batch: Batch) -> None:
        """Asks the handler to end, by marking its messages as lost and canceling its task."""
        for claim in batch.claims:
            claim.set_taken_from_handler()
        if self._tasks is not None:
            self._tasks.cancel(batch)

    def is_starved(self, batch: Batch) -> bool:
        """Returns whether the batch's task cannot run because another task occupies the event
        loop."""
        return self._tasks is not None and self._tasks.is_starved(batch)

    def batch_running_on_loop(self) -> Batch | None:
        """Returns the batch whose task the event loop is running right now."""
        return None if self._tasks is None else self._tasks.current()

    def timeout_error(self, batch: Batch) -> TimeoutError:
        """Returns a TimeoutError whose traceback shows where the handler is now."""
        if not stacks.can_read_stacks():
            stack = None
        elif batch.thread_id or self._tasks is None:
            stack = stacks.traceback_of_thread(batch.thread_id)
        else:
            stack = self._tasks.stack(batch)
        return batch.timeout_error().with_traceback(stack)

    def time_out(self, batch: Batch) -> None:
        """Fails the attempt immediately. A thread cannot be stopped, so this frees the batch's
        capacity, which lets another thread take over from the stuck one."""
        # Plain functions, which run in threads, get a `Delivery`. Tasks get an `AsyncDelivery`.
        thread_is_stuck = isinstance(batch.claims[0].message, Delivery)
        if not self.finish_attempt(batch, [self.timeout_error(batch)] * len(batch.claims)):
            return
        self.interrupt(batch)
        with self.lock:
            # If the batch is no longer admitted, its handler has returned in the meantime.
            thread_is_stuck &= batch in self._admitted
            self.free_capacity(batch)
            if not thread_is_stuck:
                return
            self._hanging.add(batch)
            hanging, queue = len(self._hanging), batch.lane.queue
        template = "%d of at most %d threads are busy with handlers of %r that have timed out"
        batch.lane.reporter.log(logging.WARNING, template, hanging, MAX_HUNG_THREADS, queue)
        if hanging >= MAX_HUNG_THREADS:
            why = f"{hanging} handlers of {queue!r} are hung; restart the process"
            self.listener.stop_with_error(TimeoutError(why))

    def announce_shutdown(self) -> None:
        for lane in self._queues:
            lane.draining = True

    def interrupt_for_shutdown(self, batches: Sequence[Batch]) -> bool:
        if self._tasks is None:
            return False
        self._tasks.shutting_down = True
        for batch in batches:
            self._tasks.cancel(batch)
        return any(isinstance(claim.message, AsyncDelivery) for b in batches for claim in b.claims)

    def running_batches_by_pid(self) -> dict[int, list[Batch]]:
        return {}

    def kill(self) -> None:
        """Does nothing, because a thread cannot be killed."""

    def stop(self) -> None:
        with self.lock:
            for state in self._queues.values():
                state.threads.stop()


def _extract(batches: deque[Batch], selected: Collection[Batch]) -> list[Batch]:
    """Removes the selected batches from the deque, and returns them."""
    removed = [batch for batch in batches if batch in selected]
    kept = [batch for batch in batches if batch not in selected]
    batches.clear()
    batches.extend(kept)
    return removed


class _Threads:
    """A pool of threads for plain functions, which grows on demand.

    At most one thread is woken at a time. That thread takes a batch, and wakes another thread only
    if more batches are ready. Short handlers therefore run in sequence on one thread, which is
    several times faster than waking a thread for each.
    """

    def __init__(self, executor: LocalExecutor) -> None:
        self.ready: deque[Batch] = deque()
        """The admitted batches that no thread has taken yet."""
        self._executor = executor
        self._has_work = threading.Condition(executor.lock)
        self._threads = 0
        """The number of threads that have been started."""
        self._idle = 0
        """The number of threads that wait for work and have not been notified."""
        self._wake_pending = 0
        """The number of threads that are about to check `ready`, because they were just started or
        woken, or have just finished a batch. While it is above 0, no other thread is woken."""
        self._stopped = False

    def put(self, batch: Batch) -> None:
        """Queues a batch for a thread. The caller holds the executor's lock."""
        self.ready.append(batch)
        if not self._wake_pending:
            self._wake()

    def stop(self) -> None:
        """Lets idle threads exit. The caller holds the executor's lock."""
        self._stopped = True
        self._has_work.notify_all()

    def _wake(self) -> None:
        """Wakes an idle thread or starts a new one. Raises RuntimeError if not even the first
        thread can be started."""
        if self._idle:
            self._idle -= 1
            self._has_work.notify()
        else:
            try:
                new_daemon_thread(self._serve, f"mqlite handler {self._threads + 1}").start()
            except RuntimeError:
                if not self._threads:
                    raise
                return  # the existing threads take the batch; a later call tries again
            self._threads += 1
        self._wake_pending += 1

    def _serve(self) -> None:
        """The body of a thread: calls handlers, each in a fresh copy of the context, until
        `stop`."""
        executor, context = self._executor, self._executor.context.copy()
        batch, thread = None, threading.get_ident()
        while (batch := self._next_batch(batch)) is not None:
            batch.thread_id = thread
            if executor.listener.begin_attempt(batch):
                executor.finish_attempt(
                    batch, context.copy().run(executor.queue_handler_for(batch).call, batch)
                )
            else:
                executor.finish_attempt(batch, [])

    def _next_batch(self, finished_batch: Batch | None) -> Batch | None:
        """Frees the capacity of `finished_batch`, and waits for the next batch. Returns None after
        `stop`."""
        with self._executor.lock:
            if finished_batch is not None:
                # `free_capacity` can add a batch to `ready`. This thread checks `ready` next, so
                # it counts itself as pending to keep `put` from waking another thread.
                self._wake_pending += 1
                self._executor.free_capacity(finished_batch)
            while True:
                # This thread now makes the check for which it was counted, above or by `_wake`.
                self._wake_pending -= 1
                if self.ready:
                    batch = self.ready.popleft()
                    if self.ready and not self._wake_pending:
                        self._wake()
                    return batch
                if self._stopped:
                    return None
                self._idle += 1
                self._has_work.wait()


class _Tasks:
    """Runs coroutine functions as tasks of the current event loop. Any thread can add batches."""

    def __init__(self, executor: LocalExecutor) -> None:
        self.ready: deque[Batch] = deque()
        """The admitted batches that have no task yet."""
        self.shutting_down = False
        self._executor = executor
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._tasks: dict[Batch, asyncio.Task[None] | None] = {}
        """The task of each batch; None while the task is being created."""
        self._wake_pending = False
        """Whether the event loop will check `ready` without another wake-up."""
        self._is_starting = False
        """Whether `_start_ready` is running."""

    def put(self, batch: Batch) -> None:
        """Queues a batch for the event loop. The caller holds the executor's lock."""
        self.ready.append(batch)
        if not self._wake_pending:
            self._wake_pending = True
            self._loop.call_soon_threadsafe(self._start_ready)

    def cancel(self, batch: Batch) -> None:
        def cancel() -> None:
            if task := self._tasks.get(batch):
                task.cancel()

        with suppress(RuntimeError):  # the loop is closed: no handler runs any more
            self._loop.call_soon_threadsafe(cancel)

    def is_starved(self, batch: Batch) -> bool:
        task = self._tasks.get(batch)
        return task is not None and asyncio.current_task(self._loop) not in (None, task)

    def current(self) -> Batch | None:
        if (running := asyncio.current_task(self._loop)) is None:
            return None
        return next((b for b, t in self._tasks.copy().items() if t is running), None)

    def stack(self, batch: Batch) -> TracebackType | None:
        if (task := self._tasks.get(batch)) is None:
            return None
        if asyncio.current_task(self._loop) is task:
            return stacks.traceback_of_thread(self._thread)
        return stacks.traceback_of_waiting_task(task)

    def _start_ready(self) -> None:
        """Creates a task for each ready batch. Runs in the event loop."""
        # With an eager task factory, a task can end inside `create_task` and call this method
        # again. The loop of the outer call then starts the remaining batches.
        if self._is_starting:
            return
        self._is_starting = True
        try:
            while (batch := self._next_batch()) is not None:
                self._begin(batch)
        finally:
            self._is_starting = False

    def _next_batch(self) -> Batch | None:
        with self._executor.lock:
            self._wake_pending = bool(self.ready)
            return self.ready.popleft() if self.ready else None

    def _begin(self, batch: Batch) -> None:
        self._tasks[batch] = None
        task = self._loop.create_task(self._call(batch), context=self._executor.context.copy())
        if task.done():  # an eager task factory has already run it to its end
            return
        self._tasks[batch] = task
        for claim in batch.claims:
            claim.on_lost = partial(self._on_claim_lost, batch)
        task.add_done_callback(partial(self._release_if_never_ran, batch))
        if self.shutting_down:
            task.cancel()

    async def _call(self, batch: Batch) -> None:
        # The handler's results are not stored in a variable. An exception among them refers to this
        # frame through its traceback, so a variable would create a reference cycle.
        if self._executor.listener.begin_attempt(batch):
            current_batch.set(batch)
            map_error = partial(self._map_error, batch)
            self._end(
                batch, await self._executor.queue_handler_for(batch).call_async(batch, map_error)
            )
        else:
            self._end(batch, [])

    def _map_error(self, batch: Batch, error: BaseException) -> HandlerResult:
        """Returns the result for an exception that the handler raised. If the shutdown canceled the
        task, the result is `RELEASE_AT_SHUTDOWN`, which releases the message for another run. But a job that
        must start only `at_most_once` fails, as it does after any other exception."""
        interrupted = self.shutting_down and isinstance(error, asyncio.CancelledError)
        return RELEASE_AT_SHUTDOWN if interrupted and not batch.at_most_once else error

    def _end(self, batch: Batch, decided: Sequence[HandlerResult]) -> None:
        self._tasks.pop(batch, None)
        self._executor.finish_attempt(batch, decided)
        with self._executor.lock:
            self._wake_pending = True  # `_start_ready` is called below
            self._executor.free_capacity(batch)
        self._start_ready()

    def _release_if_never_ran(self, batch: Batch, task: asyncio.Task[None]) -> None:
        """Releases the batch of a task that was canceled before it started. Such a task never runs
        `_call`, so its batch is still in `_tasks`."""
        if batch in self._tasks:
            self._end(batch, [RELEASE] * len(batch.claims))

    def _on_claim_lost(self, batch: Batch, claim: Claim) -> None:
        """Cancels the task once all messages of its batch are lost."""
        if batch.all_leases_lost:
            self.cancel(batch)
