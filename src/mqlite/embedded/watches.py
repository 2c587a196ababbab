"""Long polls for something other than messages, such as a job's result. They query again at each
signal."""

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
from mqlite.stores.waiters import AsyncPlace, Place
from mqlite.types.limits import MAX_WAIT_MS


class _Watch:
    """`look` is run at first, and after each wake-up on `channels`, until its result `suffices`."""

    def __init__(
        self, look: Operation[Any], signals: Iterable[Signal], suffices: Callable[[Any], bool]
    ) -> None:
        self.look = look
        self.channels = [signal.channel for signal in signals]
        self.suffices = suffices
        self.woken = False

    def response(self, found: Any) -> Any:
        return found


class _QueueWatch(_Watch):
    """Its channels are the ids of the queues, which the first look finds."""

    def __init__(self, request: WaitForMessages) -> None:
        super().__init__(readiness.queue_states(request.queues), (), self._has_news)
        self._request = request

    def _has_news(self, states: list[readiness.QueueState]) -> bool:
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
        look = job_tracking.get_job(request.id, alone=True)
        return _Watch(look, [job_state.end_of(request.id)], lambda job: job.finished)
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
    """The response, once it is what the request waits for or its time is up. Raises what the look
    raises, and Closed when `waits` end."""
    watched, clock = _watch_of(request), store.clock
    end = clock.elapsed() + min(request.wait_time_ms, MAX_WAIT_MS)
    if request.wait_time_ms > 0:
        store.start()
    else:
        store.catch_up()
    place = Place(store.waiters, clock, 0)

    def leave() -> None:
        store.waiters.leave(place)
        waits.discard(place.event)

    try:
        waits.add(place.event)
        store.waiters.watch(place, watched.channels)
        while not watched.suffices(found := store.run(watched.look)) and (
            until := _until(store, end, waits)
        ):
            if place.channels:
                place.wait(until)
                watched.woken = True
            else:
                store.waiters.watch(place, watched.channels)
        leave()
    except BaseException:
        # The end of a `with` block can itself be interrupted.
        _thread.start_new_thread(detach, (leave,))
        raise
    return watched.response(found)


async def watch_async(store: Store, request: WatchRequest[Any], waits: Waits) -> Any:
    """`watch` for a task."""
    watched = _watch_of(request)
    end = store.clock.elapsed() + min(request.wait_time_ms, MAX_WAIT_MS)
    with AsyncPlace(store.waiters, store.clock, 0) as place, waits.waiting(place.event):
        store.waiters.watch(place, watched.channels)
        while not watched.suffices(found := await store.run_async(watched.look)) and (
            until := _until(store, end, waits)
        ):
            if place.channels:
                await place.wait(until)
                watched.woken = True
            else:
                store.waiters.watch(place, watched.channels)
    return watched.response(found)


def _until(store: Store, end: int, waits: Waits) -> int:
    """Until when to wait on, in epoch milliseconds; 0 where the time is up."""
    now = store.clock.now()
    left = end - store.clock.elapsed()
    if left <= 0:
        return 0
    if waits.ended:
        raise Closed
    return now + left
