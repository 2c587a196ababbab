"""Notifies a worker's loop of new messages and canceled jobs, without a thread that waits for them.

The store keeps a list of waiters for each queue, and wakes one waiter for each new message. The
worker *uses* that wake-up by claiming (leasing) from the queue. If the worker cannot claim, it
removes its waiter from the list, and the store passes the unused wake-up to the next waiter.

"Subscription" here has nothing to do with a topic's subscriptions.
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
    """Stands in for the event of a `ThreadWaiter`. The store wakes a waiter by calling
    `event.set()`, which here calls the callback."""

    def __init__(self, callback: Callable[[], object]) -> None:
        self.set = callback


class StoreWakeups:
    """Keeps a waiter registered for each of a worker's queues, as a long poll does.

    The store calls `wake` from any thread when there is a new wake-up. Call the methods from one
    thread only.
    """

    def __init__(self, store: Store, wake: Callable[[], object]) -> None:
        self._store = store
        self._wake = wake
        self._waiter_by_queue: dict[str, ThreadWaiter] = {}
        self._woken_queues: dict[str, None] = {}
        """The queues that have had a wake-up that `take_woken_queues` has not reported. Used as a set."""
        self._unused_wakeups: dict[str, ThreadWaiter] = {}
        """The waiters, by queue, whose wake-up the worker has been told about but has not used."""
        self._cancellation_waiter: ThreadWaiter | None = None

    def receives_commit_notifications(self) -> bool:
        """Whether the store is notified of other processes' commits. It has to poll instead if it
        cannot start a listener thread, as in a pre-fork server's master process."""
        return self._store.waiters.poll_other_processes is None

    def take_woken_queues(self) -> list[str]:
        """Returns the queues that may have new messages. The caller must claim from each, or call
        `pass_on_wakeups`."""
        # Pop the queues one by one, because other threads may add more meanwhile.
        queues = [self._woken_queues.popitem()[0] for _ in range(len(self._woken_queues))]
        self._unused_wakeups.update(
            (name, self._waiter_by_queue[name]) for name in queues if name in self._waiter_by_queue
        )
        return queues

    def pass_on_wakeups(self) -> None:
        """Passes the wake-ups that no claim has used to other receivers."""
        while self._unused_wakeups:
            self._store.waiters.unregister(self._unused_wakeups.popitem()[1])

    def before_claim(self, queue: str) -> None:
        """Registers a new waiter before a claim, so that a message that arrives right after the
        claim is not missed. Does nothing if the queue's id is not known yet."""
        if (waiter := self._waiter_by_queue.get(queue)) is not None:
            self._replace_waiter(queue, waiter.queue_id)

    def after_claim(self, queue: str, queue_id: int) -> None:
        """Registers a waiter if the queue has none, or if its id has changed.

        A waiter needs the queue's id, which the worker learns only from a claim. A message may have
        arrived between that claim and this registration, so the queue is also marked as woken.
        """
        if (waiter := self._waiter_by_queue.get(queue)) is None or waiter.queue_id != queue_id:
            self._replace_waiter(queue, queue_id)
            self._mark_woken(queue)

    def claimable_by_queue(self, queues: Collection[str]) -> dict[str, bool]:
        """Returns whether each queue has a claimable message, using one statement. Queues that do
        not exist are omitted."""
        # As around a claim, register waiters so that no later message is missed.
        for queue in queues:
            self.before_claim(queue)
        states = self._store.run(readiness.queue_states([*queues]))
        for state in states:
            self.after_claim(state.name, state.id)
            # A claimable message (`state.next_delivery`) counts as a wake-up, which `pass_on_wakeups` can forward.
            if state.next_delivery:
                waiter = self._unused_wakeups[state.name] = self._waiter_by_queue[state.name]
                waiter.woken = True
        return {state.name: bool(state.next_delivery) for state in states}

    def take_cancellation_flag(self, queues: Collection[str]) -> bool:
        """Whether a running job of these queues may have been canceled since the last call. The
        first call starts watching the queues, and returns True."""
        if (waiter := self._cancellation_waiter) is None:
            # No queue has the id 0. This waiter listens only to the cancellation signals.
            waiter = self._cancellation_waiter = self._new_waiter(queue_id=0, callback=self._wake)
            self._store.waiters.add_watcher(
                waiter, [job_state.running_job_canceled_signal(q).channel for q in queues]
            )
            return True
        if woken := waiter.woken:
            self._store.waiters.rearm(waiter)
        return woken

    def stop_watching_queues(self) -> None:
        for waiter in [*self._waiter_by_queue.values()]:
            self._store.waiters.unregister(waiter)

    def close(self) -> None:
        self.stop_watching_queues()
        if self._cancellation_waiter is not None:
            self._store.waiters.unregister(self._cancellation_waiter)

    def _replace_waiter(self, queue: str, queue_id: int) -> None:
        """Replaces the queue's waiter with a new one at the end of the store's list, so that a
        process's receivers are woken round-robin."""
        waiters = self._store.waiters
        self._unused_wakeups.pop(queue, None)
        if (old_waiter := self._waiter_by_queue.get(queue)) is not None:
            old_waiter.woken = (
                False  # A claim uses this wake-up, so `unregister` must not pass it on.
            )
            waiters.unregister(old_waiter)
        self._woken_queues.pop(queue, None)
        waiter = self._waiter_by_queue[queue] = self._new_waiter(
            queue_id, partial(self._mark_woken, queue)
        )
        waiters.add_receiver(waiter)

    def _new_waiter(self, queue_id: int, callback: Callable[[], object]) -> ThreadWaiter:
        waiter = ThreadWaiter(self._store.waiters, self._store.clock, queue_id)
        waiter.event = cast(Any, _Callback(callback))
        return waiter

    def _mark_woken(self, queue: str) -> None:
        """Marks a queue as woken, and wakes the worker's loop."""
        self._woken_queues[queue] = None
        self._wake()
