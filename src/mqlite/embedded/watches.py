"""Long polls for something other than messages, such as a job's result. They query again at each
signal."""

from __future__ import annotations

import _thread
from collections.abc import Callable
from typing import Any, NamedTuple

from mqlite.embedded.receiving import Waits
from mqlite.engine.jobs import job_tracking
from mqlite.engine.state import job_state, stored_values
from mqlite.engine.steps import Operation, Signal
from mqlite.errors import Closed
from mqlite.model import MAX_WAIT_MS
from mqlite.requests.base import WatchRequest
from mqlite.requests.jobs import CanceledJobs, GetJob
from mqlite.requests.values import GetValues
from mqlite.runtime.interrupts import detach
from mqlite.stores.store import Store
from mqlite.stores.waiters import Place


class _Watched(NamedTuple):
    look: Operation[Any]
    signal: Signal
    suffices: Callable[[Any], bool]


def _watched(request: WatchRequest[Any]) -> _Watched:
    if isinstance(request, GetJob):
        look = job_tracking.get_job(request.id)
        return _Watched(look, job_state.end_of(request.id), lambda job: job.finished)
    if isinstance(request, GetValues):
        read = stored_values.get_values(request.keys, request.known)
        return _Watched(read, stored_values.change_of(request.keys), bool)
    assert isinstance(request, CanceledJobs)
    return _Watched(
        job_tracking.interrupted(request.queue),
        job_state.interruption_in(request.queue),
        lambda ids: not {*request.known}.issuperset(ids),
    )


def watch(store: Store, request: WatchRequest[Any], waits: Waits) -> Any:
    """The answer, once it is what the request waits for or its time is up. Raises what the look
    raises, and Closed when `waits` end."""
    (look, signal, suffices), clock = _watched(request), store.clock
    end = clock.elapsed() + min(request.wait_time_ms, MAX_WAIT_MS)
    if request.wait_time_ms > 0:
        store.start()
    else:
        store.catch_up()
    place = Place(store.waiters, clock, signal.channel)

    def leave() -> None:
        store.waiters.leave(place)
        waits.discard(place.event)

    try:
        waits.add(place.event)
        store.waiters.enter(place)
        while not suffices(found := store.run(look)) and (until := _until(store, end, waits)):
            place.wait(until)
        leave()
    except BaseException:
        # The end of a `with` block can itself be interrupted.
        _thread.start_new_thread(detach, (leave,))
        raise
    return found


async def watch_async(store: Store, request: WatchRequest[Any], waits: Waits) -> Any:
    """`watch` for a task."""
    look, signal, suffices = _watched(request)
    end = store.clock.elapsed() + min(request.wait_time_ms, MAX_WAIT_MS)
    with store.waiters.join_async(signal.channel) as place, waits.waiting(place.event):
        while not suffices(found := await store.run_async(look)) and (
            until := _until(store, end, waits)
        ):
            await place.wait(until)
    return found


def _until(store: Store, end: int, waits: Waits) -> int:
    """Until when to wait on, in epoch milliseconds; 0 where the time is up."""
    now = store.clock.now()
    left = end - store.clock.elapsed()
    if left <= 0:
        return 0
    if waits.ended:
        raise Closed
    return now + left
