"""Notifies a worker's loop of new messages and canceled jobs, without a thread that waits for them.

The store keeps a list of waiters for each queue, and wakes one for each new message. A `ThreadWaiter` is
an entry in that list. This has nothing to do with a topic's subscriptions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, cast

from mqlite.engine.messages import readiness
from mqlite.engine.state import job_state
from mqlite.stores.store import Store
from mqlite.stores.waiters import ThreadWaiter


class _Callback:
    """Replaces the event of a `ThreadWaiter`, so that a wake-up calls a function."""

    def __init__(self, call: Callable[[], object]) -> None:
        self.set = call


class StoreSubscription:
    """Keeps a place among the waiters of each queue, as a long poll does.

    The store calls `wake` from any thread when there is a new wake-up. Call the methods from one
    thread only.
    """

    def __init__(self, store: Store, wake: Callable[[], object]) -> None:
        self._store = store
        self._wake = wake
        self._places: dict[str, ThreadWaiter] = {}
        self._woken: dict[str, None] = {}
        self._unused: dict[str, ThreadWaiter] = {}
        self._cancellations: ThreadWaiter | None = None

    def is_notified(self) -> bool:
        """Whether wake-ups from other processes arrive. They do not if the store cannot start a
        listener thread, as in a pre-fork server's master process."""
        return self._store.waiters.poll is None

    def take_woken(self) -> list[str]:
        """Returns the queues that may have new messages. The caller must claim from each, or call
        `pass_on`."""
        names = [self._woken.popitem()[0] for _ in range(len(self._woken))]
        self._unused.update((name, self._places[name]) for name in names if name in self._places)
        return names

    def pass_on(self) -> None:
        """Passes the wake-ups that no claim has used to other receivers."""
        while self._unused:
            self._store.waiters.leave(self._unused.popitem()[1])

    def before_claim(self, queue: str) -> None:
        """Registers as a waiter before a claim, so that a message that arrives right after the
        claim is not missed."""
        if (place := self._places.get(queue)) is not None:
            self._wait_on(queue, place.queue_id)

    def after_claim(self, queue: str, queue_id: int) -> None:
        """Registers as a waiter on a queue that had no place yet. A message may have arrived in the
        meantime, so the queue also counts as woken."""
        if (place := self._places.get(queue)) is None or place.queue_id != queue_id:
            self._wait_on(queue, queue_id)
            self._mark_woken(queue)

    def states(self, queues: Collection[str]) -> dict[str, bool]:
        """Returns whether each queue has a claimable message, using one statement. Queues that do
        not exist are omitted."""
        for queue in queues:
            self.before_claim(queue)
        states = self._store.run(readiness.queue_states([*queues]))
        for state in states:
            self.after_claim(state.name, state.id)
            # Treat the message as an unused wake-up, so that `pass_on` can forward it.
            if state.next:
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
            self._store.waiters.rearm(place)
        return woken

    def leave_queues(self) -> None:
        for place in [*self._places.values()]:
            self._store.waiters.leave(place)

    def close(self) -> None:
        self.leave_queues()
        if self._cancellations is not None:
            self._store.waiters.leave(self._cancellations)

    def _wait_on(self, queue: str, queue_id: int) -> None:
        """Replaces the queue's place with a new one at the end of the list, so that a process's
        receivers are woken round-robin."""
        waiters = self._store.waiters
        self._unused.pop(queue, None)
        if (old := self._places.get(queue)) is not None:
            old.woken = False
            waiters.leave(old)
        self._woken.pop(queue, None)
        place = self._places[queue] = self._place(queue_id, partial(self._mark_woken, queue))
        waiters.enter(place)

    def _place(self, queue_id: int, call: Callable[[], object]) -> ThreadWaiter:
        place = ThreadWaiter(self._store.waiters, self._store.clock, queue_id)
        place.event = cast(Any, _Callback(call))
        return place

    def _mark_woken(self, queue: str) -> None:
        """Marks a queue as woken, and wakes the worker's loop."""
        self._woken[queue] = None
        self._wake()
