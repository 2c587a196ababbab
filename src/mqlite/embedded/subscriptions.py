"""Lets a worker's loop learn of messages and cancellations without a thread that waits for them."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, cast

from mqlite.engine.messages import readiness
from mqlite.engine.state import job_state
from mqlite.stores.store import Store
from mqlite.stores.waiters import Place


class _Callback:
    """Stands in for the event of a waiter's place."""

    def __init__(self, call: Callable[[], object]) -> None:
        self.set = call


class StoreSubscription:
    """Keeps a place among the waiters of each queue, as a long poll does. `wake` is called from any
    thread when there is something to take. The methods are for one thread."""

    def __init__(self, store: Store, wake: Callable[[], object]) -> None:
        self._store = store
        self._wake = wake
        self._places: dict[str, Place] = {}
        self._woken: dict[str, None] = {}
        self._unused: dict[str, Place] = {}
        self._cancellations: Place | None = None

    def is_notified(self) -> bool:
        """False where no thread may listen for other processes, as in a server's master before it forks."""
        return self._store.waiters.poll is None

    def take_woken(self) -> list[str]:
        """The queues that may have got messages. Claim from each, or `pass_on` its wake-up."""
        names = [self._woken.popitem()[0] for _ in range(len(self._woken))]
        self._unused.update((name, self._places[name]) for name in names if name in self._places)
        return names

    def pass_on(self) -> None:
        """Give the wake-ups that no claim has used to other receivers."""
        while self._unused:
            self._store.waiters.leave(self._unused.popitem()[1])

    def before_claim(self, queue: str) -> None:
        """Wait from now on, so that a message that arrives after the claim is not missed."""
        if (place := self._places.get(queue)) is not None:
            self._wait_on(queue, place.queue_id)

    def after_claim(self, queue: str, queue_id: int) -> None:
        """If the queue is new here, a message may have arrived before it had a place."""
        if (place := self._places.get(queue)) is None or place.queue_id != queue_id:
            self._wait_on(queue, queue_id)
            self._note(queue)

    def states(self, queues: Collection[str]) -> dict[str, bool]:
        """Whether each of these has a message, by one statement. Missing queues are left out."""
        for queue in queues:
            self.before_claim(queue)
        states = self._store.run(readiness.queue_states([*queues]))
        for state in states:
            self.after_claim(state.name, state.id)
            if state.next:  # no claim has used the wake-up for it yet
                place = self._unused[state.name] = self._places[state.name]
                place.woken = True
        return {state.name: bool(state.next) for state in states}

    def take_cancellations(self, queues: Collection[str]) -> bool:
        """Whether a running job of these queues may have been canceled since the last call."""
        if (place := self._cancellations) is None:
            place = self._cancellations = self._place(0, self._wake)
            self._store.waiters.watch(place, [job_state.interruption_in(q).channel for q in queues])
            return True
        if woken := place.woken:
            self._store.waiters.again(place)
        return woken

    def leave_queues(self) -> None:
        for place in [*self._places.values()]:
            self._store.waiters.leave(place)

    def close(self) -> None:
        self.leave_queues()
        if self._cancellations is not None:
            self._store.waiters.leave(self._cancellations)

    def _wait_on(self, queue: str, queue_id: int) -> None:
        """The new place is the last in line, so the receivers of a process take turns."""
        waiters = self._store.waiters
        self._unused.pop(queue, None)
        if (old := self._places.get(queue)) is not None:
            old.woken = False
            waiters.leave(old)
        self._woken.pop(queue, None)
        place = self._places[queue] = self._place(queue_id, partial(self._note, queue))
        waiters.enter(place)

    def _place(self, queue_id: int, call: Callable[[], object]) -> Place:
        place = Place(self._store.waiters, self._store.clock, queue_id)
        place.event = cast(Any, _Callback(call))
        return place

    def _note(self, queue: str) -> None:
        self._woken[queue] = None
        self._wake()
