"""The thread pool that runs operations on a database server.

A caller hands in a *ticket*: its operation, and the future on which it waits. The ticket waits in a
*lane*, until a pool thread takes it as part of a *batch*, the tickets that run in one transaction.

A batch often has only one ticket. But concurrent operations of one kind are merged
(`Operation.merge_spec`), so that they share round trips and a commit. If a merged operation fails or
would wait for a lock, its tickets are retried separately.

Operations never run on a caller's thread. An exception that a signal handler raises in that thread
therefore cannot damage the work of other callers.
"""

from __future__ import annotations

import queue
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Sequence
from time import monotonic
from typing import Any, Final

from mqlite.engine.steps import Operation
from mqlite.errors import Closed, OutcomeUnknown, Unavailable
from mqlite.runtime.locks import new_lock
from mqlite.runtime.threads import new_daemon_thread
from mqlite.stores.futures import BacklogLimits, Ticket, deliver_outcomes
from mqlite.stores.store import LockContended

MAX_MERGED_OPERATIONS: Final = 128
"""The maximum number of operations that are merged into one."""
MAX_MERGED_BYTES: Final = 1024 * 1024
"""The maximum total size of the operations that are merged into one."""
_BATCHES_IN_FLIGHT: Final = 2
"""How many batches of one merge key run concurrently: one commits while the next is built. With
more, each batch would be smaller."""

RunOperation = Callable[[Operation[Any], float, bool], Any]
"""A function `run(operation, deadline, waits_for_locks)` that returns the operation's result. The
deadline is in monotonic seconds. Unless `waits_for_locks` is true, the function raises Contended
instead of waiting long for a lock."""


class _Lane:
    """The waiting tickets of one kind, in FIFO order, with their own concurrency limit.

    - `free_batches`: how many more of the lane's batches can start now.
    - `key`: the `Operation.merge_spec` key that its operations share, or None if they are not merged.
    - `batch_size`: the maximum number of tickets in a batch.
    - `waits_for_locks`: whether the operations wait for database locks until their deadline.
    """

    def __init__(
        self,
        free_batches: int,
        *,
        key: Hashable = None,
        batch_size: int = 1,
        waits_for_locks: bool = False,
    ) -> None:
        self.free_batches = free_batches
        self.key = key
        self.batch_size = batch_size
        self.waits_for_locks = waits_for_locks
        self.waiting: OrderedDict[Ticket, None] = OrderedDict()
        """The tickets that have not started, as an ordered set."""
        self.previous_batch_size = 0
        """The number of tickets in the lane's previous batch."""
        self.is_ready = False
        """Whether the lane is in the pool's `_ready_lanes`."""


class OperationPool:
    """Runs the operations of tickets on up to `connections` threads.

    A *settlement* is an operation that ends the delivery of a message. Settlements go first, and
    get `settling` additional threads, so that finished work does not wait behind sends. Each
    dictionary with boolean keys holds the entry for settlements under True, and the entry for other
    operations under False (`Ticket.may_use_reserve`).

    `pause` returns how many seconds a small batch should wait for more operations.
    """

    def __init__(
        self,
        run: RunOperation,
        connections: int,
        settling: int,
        pause: Callable[[], float] = lambda: 0,
    ) -> None:
        self._run = run
        self._pause = pause
        self._connections = connections
        self._max_threads = connections + settling
        self._admission = BacklogLimits()
        """Refuses new tickets when too many are waiting."""
        self._lock = new_lock()
        self._queued: dict[Ticket, _Lane] = {}
        """Every ticket that has not started, with its lane."""
        self._bytes = 0
        """The total size of the tickets in `_queued`."""
        self._unmerged_lanes = {settles: _Lane(self._max_threads) for settles in (False, True)}
        """The lanes for operations that run one to a batch."""
        # An operation occupies a connection while it waits for a lock, so each of these lanes is
        # limited to half of the connections.
        max_lock_waits = max(connections // 2, 1)
        self._lock_wait_lanes = {
            settles: _Lane(max_lock_waits, waits_for_locks=True) for settles in (False, True)
        }
        """The lanes for operations that met a held lock, and run again with a longer timeout."""
        self._merge_lanes: dict[Hashable, _Lane] = {}
        """The lanes for operations that can be merged, by merge key."""
        self._ready_lanes: dict[bool, deque[_Lane]] = {False: deque(), True: deque()}
        """The lanes that can start a batch, in the order in which they became ready."""
        self._running_batches = {False: 0, True: 0}
        self._wakeup: queue.SimpleQueue[None] = queue.SimpleQueue()
        """Each item that is put here wakes one idle thread."""
        self._idle = 0
        """The number of threads that wait on `_wakeup`."""
        self._closed = False
        self._threads: list[threading.Thread] = []
        self._start_worker()

    def __len__(self) -> int:
        return len(self._queued)

    def enqueue(self, ticket: Ticket) -> None:
        """Queues the ticket. Raises Closed, or Unavailable if too many are waiting."""
        with self._lock:
            if self._closed:
                raise Closed
            self._admission.check(ticket, len(self._queued), self._bytes)
            self._append(ticket, self._lane_of(ticket))

    def enqueue_follow_up(self, ticket: Ticket) -> None:
        """Queues a ticket that completes earlier work, for example by undoing a claim. The ticket
        is accepted even if the pool is full or closing. Raises Closed once the pool is closed and
        has no work left."""
        with self._lock:
            if self._closed and not self.is_busy:
                raise Closed
            self._append(ticket, self._unmerged_lanes[ticket.may_use_reserve])

    def withdraw(self, ticket: Ticket) -> bool:
        """Removes the ticket. Returns False if it has already started."""
        with self._lock:
            lane = self._queued.pop(ticket, None)
            if lane is None:
                return False
            del lane.waiting[ticket]
            self._bytes -= ticket.size_bytes
            return True

    def close_and_wait(self, timeout: float) -> bool:
        """Refuses new tickets and waits for the queued ones. Returns whether they finished in
        time."""
        with self._lock:
            self._closed = True
            self._wake_if_drained()
        deadline = monotonic() + timeout
        for thread in self._threads:
            thread.join(max(0.0, deadline - monotonic()))
        return not any(thread.is_alive() for thread in self._threads)

    @property
    def is_busy(self) -> bool:
        """Whether any operation is running or waiting."""
        return bool(self._queued) or any(self._running_batches.values())

    def _wake_if_drained(self) -> None:
        """Wakes all threads once no work is left, so that they exit."""
        if not self.is_busy:
            for _ in self._threads:
                self._wakeup.put(None)

    def _lane_of(self, ticket: Ticket) -> _Lane:
        merge = ticket.operation.merge_spec if ticket.operation else None
        if merge is None:
            return self._unmerged_lanes[ticket.may_use_reserve]
        lane = self._merge_lanes.get(merge.key)
        if lane is None:
            lane = _Lane(_BATCHES_IN_FLIGHT, key=merge.key, batch_size=MAX_MERGED_OPERATIONS)
            self._merge_lanes[merge.key] = lane
        return lane

    def _append(self, ticket: Ticket, lane: _Lane) -> None:
        """Adds the ticket to the lane.

        If a signal handler raises in the middle of this method, no harm is done: the caller then
        drops the ticket, and at worst a thread is woken needlessly.
        """
        self._queued[ticket] = lane
        self._bytes += ticket.size_bytes
        lane.waiting[ticket] = None
        self._mark_ready(lane, ticket.may_use_reserve)

    def _mark_ready(self, lane: _Lane, settles: bool) -> None:
        """Marks the lane as ready if it can start a batch, and wakes an idle thread."""
        if lane.free_batches and not lane.is_ready:
            self._ready_lanes[settles].append(lane)
            if self._idle:
                self._wakeup.put(None)
                self._idle -= 1
            lane.is_ready = True

    def _start_worker(self) -> None:
        number = len(self._threads) + 1
        thread = new_daemon_thread(self._worker_loop, f"mqlite-store-{number}")
        self._threads.append(thread)
        thread.start()

    def _worker_loop(self) -> None:
        """Runs one batch after another, until the pool is closed and has no work left."""
        while True:
            with self._lock:
                batch = self._next_batch()
                if batch is None:
                    if self._closed and not self.is_busy:
                        return
                    self._idle += 1
            if batch is None:
                self._wakeup.get()
                continue
            lane, tickets = batch
            self._wait_for_more(lane, tickets)
            settles = tickets[0].may_use_reserve
            retries: list[tuple[Ticket, _Lane]] = []
            try:
                retries = self._run_batch(lane, tickets)
            finally:
                with self._lock:
                    for ticket, retry_lane in retries:
                        ticket.started = False
                        self._append(ticket, retry_lane)
                    self._running_batches[settles] -= 1
                    lane.free_batches += 1
                    if lane.waiting:
                        self._mark_ready(lane, settles)
                    else:
                        self._drop_if_unused(lane)
                    if self._closed:
                        self._wake_if_drained()

    def _next_batch(self) -> tuple[_Lane, list[Ticket]] | None:
        """Returns the next batch and its lane, if any can start. Settlements go first."""
        for settles in (True, False):
            ready = self._ready_lanes[settles]
            while ready and (settles or self._running_batches[False] < self._connections):
                lane = ready.popleft()
                lane.is_ready = False
                tickets = self._fill_batch(lane, [])
                if tickets:
                    lane.free_batches -= 1
                    self._running_batches[settles] += 1
                    if lane.waiting:
                        self._mark_ready(lane, settles)
                    # Start a thread now, so that one is idle when the next batch is ready.
                    if not self._idle and len(self._threads) < self._max_threads:
                        self._start_worker()
                    return lane, tickets
                self._drop_if_unused(lane)
        return None

    def _drop_if_unused(self, lane: _Lane) -> None:
        """Drops the lane of a merge key once it has no batch running. The lane must be empty."""
        if lane.key is not None and lane.free_batches == _BATCHES_IN_FLIGHT:
            self._merge_lanes.pop(lane.key, None)

    def _wait_for_more(self, lane: _Lane, tickets: list[Ticket]) -> None:
        """Waits briefly for more tickets if this batch is smaller than the previous one, and adds
        them to `tickets`. Callers that got their results together tend to send their next requests
        at almost the same time, so the missing ones are probably about to arrive."""
        if len(tickets) < lane.previous_batch_size and (pause := self._pause()) > 0:
            time.sleep(pause)
            with self._lock:
                self._fill_batch(lane, tickets)
        lane.previous_batch_size = len(tickets)

    def _fill_batch(self, lane: _Lane, batch: list[Ticket]) -> list[Ticket]:
        """Moves the lane's waiting tickets into `batch` until that is full, and returns it."""
        capacity = MAX_MERGED_BYTES - sum(ticket.size_bytes for ticket in batch)
        while lane.waiting and len(batch) < lane.batch_size:
            ticket = next(iter(lane.waiting))
            if batch and ticket.size_bytes > capacity:
                break
            del lane.waiting[ticket], self._queued[ticket]
            self._bytes -= ticket.size_bytes
            capacity -= ticket.size_bytes
            ticket.started = True
            batch.append(ticket)
        return batch

    def _run_batch(self, lane: _Lane, tickets: list[Ticket]) -> list[tuple[Ticket, _Lane]]:
        """Runs the tickets and delivers their outcomes. Returns the tickets that must run again
        instead, each with its new lane."""
        to_retry: Sequence[Ticket] = ()
        if len(tickets) == 1:
            [ticket] = tickets
            try:
                self._run_single(ticket, waits_for_locks=lane.waits_for_locks)
            except LockContended:
                return [(ticket, self._lock_wait_lanes[ticket.may_use_reserve])]
        elif not self._run_merged(tickets):
            # Retry only the tickets whose callers still wait for them.
            to_retry = [ticket for ticket in tickets if ticket.is_wanted]
            tickets = [ticket for ticket in tickets if ticket not in to_retry]
        deliver_outcomes(tickets)
        return [(ticket, self._unmerged_lanes[ticket.may_use_reserve]) for ticket in to_retry]

    def _run_single(self, ticket: Ticket, *, waits_for_locks: bool) -> None:
        """Runs one ticket, and stores its result or error. Raises Contended if it must run again in
        a lane that waits for locks."""
        operation = ticket.operation
        assert operation is not None
        try:
            ticket.result = self._run(operation, ticket.deadline, waits_for_locks)
        except LockContended as error:
            if operation.combines_requests:
                # The submitter has combined several requests in this operation. It gets Contended
                # as a result, and then retries the requests separately.
                ticket.result = error
            elif ticket.is_wanted:  # its caller still waits for it
                raise
            else:
                ticket.error = error
        except BaseException as error:
            ticket.error = error

    def _run_merged(self, tickets: Sequence[Ticket]) -> bool:
        """Runs the tickets as one operation. Returns False if they must be retried separately."""
        merges = [ticket.operation.merge_spec for ticket in tickets if ticket.operation]
        merge = merges[0]
        assert merge is not None
        operation = merge.build_operation([each.item for each in merges if each])
        try:
            # False: a merged operation never waits for a lock, which would delay all its tickets.
            results = self._run(operation, max(ticket.deadline for ticket in tickets), False)
        except BaseException as error:
            # An outage or an unknown outcome concerns all tickets, so they all fail. A held lock or
            # any other error might concern only one of them, so they are retried separately.
            if isinstance(error, LockContended) or not isinstance(
                error, Unavailable | OutcomeUnknown
            ):
                return False
            for ticket in tickets:
                ticket.error = error
            return True
        for ticket, result in zip(tickets, results, strict=True):
            if isinstance(result, BaseException):
                ticket.error = result
            else:
                ticket.result = result
        return True
