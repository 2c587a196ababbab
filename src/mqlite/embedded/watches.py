"""Long polls for something other than a claim, such as a job's result.

A watch runs a query, and repeats it whenever a commit signals one of its channels. A channel is an
integer by which the store wakes waiters: a queue's id, or the number of a `WakeWaiters`, such as the end
of a job. The `waits` parameter holds the long polls of one handle (the object that `mqlite.open`
returns), so that the handle can end them all early.
"""

from __future__ import annotations

import _thread
from collections.abc import Callable, Iterable
from typing import Any

from mqlite.embedded.receiving import LongPollStopper
from mqlite.engine.jobs import job_tracking
from mqlite.engine.messages import readiness
from mqlite.engine.state import job_state, stored_values
from mqlite.engine.steps import Operation, WakeWaiters
from mqlite.errors import Closed
from mqlite.requests.base import WatchRequest
from mqlite.requests.jobs import CanceledJobs, GetJob
from mqlite.requests.receiving import Readiness, WaitForMessages
from mqlite.requests.values import GetValues
from mqlite.runtime.interrupts import run_in_new_thread
from mqlite.stores.store import Store
from mqlite.stores.waiters import TaskWaiter, ThreadWaiter
from mqlite.types.limits import MAX_WAIT_MS


class _Condition:
    """What a watch waits for: a result of `query` that `is_satisfied` accepts. The query runs once,
    and again after each wake-up on `channels`."""

    def __init__(
        self,
        query: Operation[Any],
        signals: Iterable[WakeWaiters],
        is_satisfied: Callable[[Any], bool],
    ) -> None:
        self.query = query
        self.channels = [signal.channel for signal in signals]
        self.is_satisfied = is_satisfied
        self.woken = False
        """Whether the watch has returned from a wait at least once."""

    def response(self, result: Any) -> Any:
        """Converts the query's result to the request's response."""
        return result


class _QueueCondition(_Condition):
    """Waits for claimable messages. Its channels are the queue ids, which the first query finds."""

    def __init__(self, request: WaitForMessages) -> None:
        super().__init__(readiness.queue_states(request.queues), (), self._has_changed)
        self._request = request

    def _has_changed(self, states: list[readiness.QueueState]) -> bool:
        """Whether the queues differ from the client's previous response: a queue's next message is
        not the one in `request.known`, or a queue is newly missing. Also sets `channels`."""
        # To `watch`, an empty list means that the channels are not known yet. So if none of the
        # queues exists, use 0, which is no queue's id.
        self.channels = [state.id for state in states] or [0]
        result, request = self.response(states), self._request
        # After a wait, any claimable message counts as new.
        known = {} if self.woken else request.known
        has_new_message = any(
            known.get(name) != next_message for name, next_message in result.ready.items()
        )
        return has_new_message or not {*request.missing}.issuperset(result.missing)

    def response(self, result: list[readiness.QueueState]) -> Readiness:
        present = {state.name for state in result}
        return Readiness(
            ready={state.name: state.next_delivery for state in result if state.next_delivery},
            missing=[name for name in self._request.queues if name not in present],
            single_attempt=[state.name for state in result if state.max_delivery_count == 1],
        )


def _condition_of(request: WatchRequest[Any]) -> _Condition:
    if isinstance(request, GetJob):
        # `is_outermost` means that the query is not part of another operation.
        query = job_tracking.get_job(request.id, is_outermost=True)
        return _Condition(query, [job_state.job_ended_signal(request.id)], lambda job: job.finished)
    if isinstance(request, GetValues):
        read = stored_values.get_values(request.keys, request.known)
        # The result is empty while the values equal `request.known`, so `bool` detects a change.
        return _Condition(read, [stored_values.change_signal_for_keys(request.keys)], bool)
    if isinstance(request, WaitForMessages):
        return _QueueCondition(request)
    assert isinstance(request, CanceledJobs)
    queues = request.queues
    return _Condition(
        job_tracking.interrupted_in(queues) if queues else job_tracking.interrupted(request.queue),
        map(job_state.running_job_canceled_signal, queues or [request.queue]),
        lambda ids: not {*request.known}.issuperset(ids),  # Another job has been canceled.
    )


def watch(store: Store, request: WatchRequest[Any], waits: LongPollStopper) -> Any:
    """Returns the response once the awaited condition holds or the time is up. Raises the query's
    errors, and Closed if the handle has ended its long polls."""
    condition, clock = _condition_of(request), store.clock
    deadline = clock.elapsed() + min(request.wait_time_ms, MAX_WAIT_MS)
    if request.wait_time_ms > 0:
        store.start()  # Start the threads that deliver wake-ups and run maintenance.
    else:
        store.run_overdue_maintenance()  # Only run overdue maintenance.
    # The queue id is 0 because this waiter claims from no queue; it only watches channels.
    waiter = ThreadWaiter(store.waiters, clock, queue_id=0)

    def leave() -> None:
        store.waiters.unregister(waiter)
        waits.discard(waiter.event)

    try:
        waits.add(waiter.event)
        store.waiters.add_watcher(waiter, condition.channels)
        while not condition.is_satisfied(result := store.run(condition.query)) and (
            wake_time := _next_wake_time(store, deadline, waits)
        ):
            if waiter.channels:
                waiter.wait(wake_time)
                condition.woken = True
            else:
                # A `_QueueCondition` has only now learned its channels. Register, and query again.
                store.waiters.add_watcher(waiter, condition.channels)
        leave()
    except BaseException:
        # `run_in_new_thread` runs `leave` in another thread, where a second KeyboardInterrupt cannot stop it.
        _thread.start_new_thread(run_in_new_thread, (leave,))
        raise
    return condition.response(result)


async def watch_async(store: Store, request: WatchRequest[Any], waits: LongPollStopper) -> Any:
    """The async version of `watch`."""
    condition = _condition_of(request)
    deadline = store.clock.elapsed() + min(request.wait_time_ms, MAX_WAIT_MS)
    with TaskWaiter(store.waiters, store.clock, 0) as waiter, waits.waiting(waiter.event):
        store.waiters.add_watcher(waiter, condition.channels)
        while not condition.is_satisfied(result := await store.run_async(condition.query)) and (
            wake_time := _next_wake_time(store, deadline, waits)
        ):
            if waiter.channels:
                await waiter.wait(wake_time)
                condition.woken = True
            else:
                store.waiters.add_watcher(waiter, condition.channels)
    return condition.response(result)


def _next_wake_time(store: Store, deadline: int, waits: LongPollStopper) -> int:
    """Returns the deadline of the next wait in epoch milliseconds, or 0 if the time is up. Raises
    Closed if the handle has ended its long polls."""
    now = store.clock.now()
    remaining_ms = deadline - store.clock.elapsed()
    if remaining_ms <= 0:
        return 0
    if waits.is_stopped:
        raise Closed
    return now + remaining_ms
