"""Long polls for something other than a claim, such as a job's result.

A watch runs a query, and repeats it whenever a commit signals one of its channels (the numbers by
which the store wakes waiters).
"""

from __future__ import annotations

import _thread
from collections.abc import Callable, Iterable
from typing import Any

from mqlite.embedded.receiving import Waits
from mqlite.engine.jobs import job_tracking
from mqlite.engine.messages import readiness
from mqlite.engine.state import job_state, stored_values
from mqlite.engine.steps import Operation, Signal
from mqlite.errors import Closed
from mqlite.requests.base import WatchRequest
from mqlite.requests.jobs import CanceledJobs, GetJob
from mqlite.requests.receiving import Readiness, WaitForMessages
from mqlite.requests.values import GetValues
from mqlite.runtime.interrupts import detach
from mqlite.stores.store import Store
from mqlite.stores.waiters import TaskWaiter, ThreadWaiter
from mqlite.types.limits import MAX_WAIT_MS


class _Watch:
    """Describes a watch: `query` runs once, and again after each wake-up on `channels`, until
    `is_satisfied` accepts its result."""

    def __init__(
        self, query: Operation[Any], signals: Iterable[Signal], is_satisfied: Callable[[Any], bool]
    ) -> None:
        self.query = query
        self.channels = [signal.channel for signal in signals]
        self.is_satisfied = is_satisfied
        self.woken = False

    def response(self, found: Any) -> Any:
        return found


class _QueueWatch(_Watch):
    """Watches queues for claimable messages. Its channels are the queue ids, which the first query
    finds."""

    def __init__(self, request: WaitForMessages) -> None:
        super().__init__(readiness.queue_states(request.queues), (), self._has_changed)
        self._request = request

    def _has_changed(self, states: list[readiness.QueueState]) -> bool:
        self.channels = [state.id for state in states] or [0]
        found, request = self.response(states), self._request
        known = {} if self.woken else request.known
        new = any(known.get(name) != first for name, first in found.ready.items())
        return new or not {*request.missing}.issuperset(found.missing)

    def response(self, found: list[readiness.QueueState]) -> Readiness:
        present = {state.name for state in found}
        return Readiness(
            ready={state.name: state.next for state in found if state.next},
            missing=[name for name in self._request.queues if name not in present],
            single_attempt=[state.name for state in found if state.max_delivery_count == 1],
        )


def _watch_of(request: WatchRequest[Any]) -> _Watch:
    if isinstance(request, GetJob):
        query = job_tracking.get_job(request.id, alone=True)
        return _Watch(query, [job_state.end_of(request.id)], lambda job: job.finished)
    if isinstance(request, GetValues):
        read = stored_values.get_values(request.keys, request.known)
        return _Watch(read, [stored_values.change_of(request.keys)], bool)
    if isinstance(request, WaitForMessages):
        return _QueueWatch(request)
    assert isinstance(request, CanceledJobs)
    queues = request.queues
    return _Watch(
        job_tracking.interrupted_in(queues) if queues else job_tracking.interrupted(request.queue),
        map(job_state.interruption_in, queues or [request.queue]),
        lambda ids: not {*request.known}.issuperset(ids),
    )


def watch(store: Store, request: WatchRequest[Any], waits: Waits) -> Any:
    """Returns the response once the awaited condition holds or the time is up. Raises the query's
    errors, and Closed if `waits` is ended."""
    watched, clock = _watch_of(request), store.clock
    end = clock.elapsed() + min(request.wait_time_ms, MAX_WAIT_MS)
    if request.wait_time_ms > 0:
        store.start()
    else:
        store.catch_up()
    place = ThreadWaiter(store.waiters, clock, 0)

    def leave() -> None:
        store.waiters.leave(place)
        waits.discard(place.event)

    try:
        waits.add(place.event)
        store.waiters.watch(place, watched.channels)
        while not watched.is_satisfied(found := store.run(watched.query)) and (
            until := _until(store, end, waits)
        ):
            if place.channels:
                place.wait(until)
                watched.woken = True
            else:
                store.waiters.watch(place, watched.channels)
        leave()
    except BaseException:
        # Clean up in another thread, because a second interrupt could stop a `with` or `finally`
        # block here.
        _thread.start_new_thread(detach, (leave,))
        raise
    return watched.response(found)


async def watch_async(store: Store, request: WatchRequest[Any], waits: Waits) -> Any:
    """The async version of `watch`."""
    watched = _watch_of(request)
    end = store.clock.elapsed() + min(request.wait_time_ms, MAX_WAIT_MS)
    with TaskWaiter(store.waiters, store.clock, 0) as place, waits.waiting(place.event):
        store.waiters.watch(place, watched.channels)
        while not watched.is_satisfied(found := await store.run_async(watched.query)) and (
            until := _until(store, end, waits)
        ):
            if place.channels:
                await place.wait(until)
                watched.woken = True
            else:
                store.waiters.watch(place, watched.channels)
    return watched.response(found)


def _until(store: Store, end: int, waits: Waits) -> int:
    """Returns the deadline of the next wait in epoch milliseconds, or 0 if the time is up. Raises
    Closed if `waits` is ended."""
    now = store.clock.now()
    left = end - store.clock.elapsed()
    if left <= 0:
        return 0
    if waits.ended:
        raise Closed
    return now + left
