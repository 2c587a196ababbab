"""What somebody waits for inside the product at this moment, and no public surface tells.

A test needs it to act just then: to cancel who waits in line, say. All that tests read of private parts
of a store, or a client, stands here; what a test asserts is what users would see.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from mqlite.clock import ManualClock
from mqlite.embedded.worker_wakeups import _CallbackEvent
from mqlite.engine.effects import CountMessageEvent, Effect
from mqlite.stores.waiters import ThreadWaiter, Waiters


def _without_background_work(store: Any) -> Any:
    assert isinstance(store.clock, ManualClock), "maintenance would be counted: pass a ManualClock"
    return store


def record_statements(store: Any, statements: list[str]) -> None:
    """Appends each statement of the connection that writes, from now on."""
    writing(_without_background_work(store)).set_trace_callback(statements.append)


def watch_events(
    store: Any, listen: Callable[[list[CountMessageEvent]], object]
) -> Callable[[], None]:
    """Passes each commit's events to `listen` before the commit's caller gets its result. Returns
    a function that ends this."""
    publisher = store._effect_publisher
    publish = publisher.publish

    def publish_and_listen(effects: Sequence[Effect]) -> None:
        publish(effects)
        if events := [each for each in effects if isinstance(each, CountMessageEvent)]:
            listen(events)

    publisher.publish = publish_and_listen
    return lambda: setattr(publisher, "publish", publish)


def add_receiver(waiters: Waiters, queue_id: int) -> ThreadWaiter:
    """Adds a receiver that claims nothing, so that a test sees whether it is woken."""
    waiter = ThreadWaiter(waiters, waiters._clock, queue_id)
    waiters.add_receiver(waiter)
    return waiter


def in_line(store: Any) -> int:
    """Callers who wait for their turn to write to the file."""
    return len(_without_background_work(store)._backlog.waiting)


def has_waiting_writer(store: Any) -> bool:
    """Whether a caller, or maintenance, waits to write to the file."""
    return bool(store._backlog.waiting)


def held_up(store: Any) -> bool:
    """Whether another connection keeps the store from writing."""
    contended: bool = store._committer.is_write_lock_contended
    return contended


def gathered(store: Any) -> int:
    """Callers on a server whose operations will be merged."""
    return len(_without_background_work(store)._thread_pool)


def merging(store: Any) -> bool:
    """Whether such operations wait, or are under way."""
    caller = getattr(store, "_inline_run_lock", None)
    busy: bool = store._thread_pool.is_busy or (caller is not None and caller.locked())
    return busy


def asleep(store: Any) -> bool:
    """Whether any receiver waits for messages."""
    return bool(store.waiters._sleeping)


def still_claiming(store: Any, queue_id: int) -> bool:
    """Whether a long poll has registered as a receiver, but has not begun to sleep. It claims once
    more in between, and passes on a wake-up that arrives during that claim."""
    with store.clock._lock:
        blocked = {wait._event for wait in store.clock._waits}
    receivers = [*store.waiters._sleeping.get(queue_id, ())]
    # A worker registers a callback instead of an event, and does not sleep on it.
    events = [each.event for each in receivers if not isinstance(each.event, _CallbackEvent)]
    return not blocked.issuperset(events)


def writing(store: Any) -> Any:
    """The connection that writes: a test stops it between two statements, or asks whether it is in a
    transaction."""
    return store._connection


def reading(store: Any) -> Any:
    """Who answers questions, to be kept busy."""
    return store._reader


def housekeeper(store: Any) -> Any:
    """Who moves the log into the file, which a test wants now and not when there is time."""
    return store._checkpointer


def short_of_memory(budget: Any) -> bool:
    """Whether an answer of the broker waits for others to be sent."""
    return bool(budget._waiting)


def closing(client: Any) -> bool:
    """Whether `close` has begun."""
    closed: bool = client._connections._closed.is_set()
    return closed


def destinations(client: Any) -> int:
    """For how many of them, each a queue with options, an async client keeps anything."""
    return len(client._batcher._backlogs)


def hanging(receiver: Any) -> int:
    """How many handlers have timed out, and not come back."""
    return len(receiver._dispatcher.groups[0].executor._hung_batches)


def held(receiver: Any) -> list[Any]:
    """The claims whose answers have arrived at a running receiver."""
    return receiver._dispatcher._inflight.held_claims()


def is_stopping(receiver: Any) -> bool:
    """Whether a running receiver has stopped taking messages."""
    return receiver._dispatcher._claimer._sender.stopped
