"""Tracks and wakes the threads and tasks that wait for something to happen in a store.

There are two kinds of waiter:

- A receiver waits to claim a message from one queue. Each new message wakes one receiver, in FIFO
  order.
- A watcher claims nothing, so every event on its channels wakes it.

A receiver works like this:

    with waiters.register_task(queue_id) as waiter:
        while not await try_to_claim():
            await waiter.wait(deadline)

It registers before it tries to claim, and counts as *sleeping* from then on. So if a message
arrives between an empty claim and `wait`, the receiver is still woken, and `wait` returns
immediately. Before `wait` returns, it lists the receiver as sleeping again, for the next claim.
"""

from __future__ import annotations

import threading
from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from itertools import count
from types import TracebackType
from typing import Final, NamedTuple, Self

from mqlite.clock import Clock
from mqlite.errors import Closed
from mqlite.runtime.interrupts import InterruptibleEvent
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock

_POLL_MS: Final = 50
"""How often a waiting thread calls `Waiters.poll_other_processes`, if that is set."""


class Unchanged(NamedTuple):
    """What a watcher waits to change. A store can check this for all watchers in one statement,
    instead of waking each of them in case a notification was lost."""

    unfinished_job_id: str = ""
    newest_event: tuple[int, int] | None = None
    """The sequence number of a root job, and the id above which it has no event."""
    value_versions: Mapping[str, int] = {}
    """The versions that the watcher knows, or 0, by the stored form of their keys."""


class Waiters:
    """The receivers and watchers of one store. Safe to share between threads and event loops."""

    def __init__(self, clock: Clock) -> None:
        self.closed = False
        self.notify_other_processes: Callable[[int], None] | None = None
        """Called with a queue's id if this process has too few receivers for the new messages."""
        self.on_wait: Callable[[int], None] | None = None
        """Called with a channel each time a receiver or watcher begins to wait on it."""
        self.poll_other_processes: Callable[[], None] | None = None
        """Set only while the store has no background thread. Waiting threads then call it to do
        that thread's work, which on SQLite includes checking for other processes' commits."""
        self._clock = clock
        self._lock = new_lock()
        self._positions = count()
        """Numbers the receivers in the order in which they register."""
        self._sleeping: dict[int, list[_BaseWaiter]] = {}
        """The sleeping receivers by queue id, sorted by position. Waking a receiver removes it."""
        self._watchers: dict[int, set[_BaseWaiter]] = {}

    def register_task(self, queue_id: int) -> TaskWaiter:
        """Creates and adds a receiver for a task of the running event loop. Raises Closed."""
        waiter = TaskWaiter(self, self._clock, queue_id)
        self.add_receiver(waiter)
        return waiter

    def count_waiters(self, channel: int) -> int:
        """Returns the number of the channel's sleeping receivers and watchers."""
        return len(self._sleeping.get(channel, ())) + len(self._watchers.get(channel, ()))

    def active_channels(self) -> list[int]:
        """Returns the channels that have waiters."""
        return [*{*self._sleeping.copy(), *self._watchers.copy()}]

    def expectations(self) -> list[tuple[int, Unchanged | None]]:
        """Returns each waiter's `unchanged`, with one of its channels."""
        with self._lock:
            lists = (*self._sleeping.items(), *self._watchers.items())
            channel_by_waiter = {each: channel for channel, waiters in lists for each in waiters}
        return [(channel, waiter.unchanged) for waiter, channel in channel_by_waiter.items()]

    def wake_for_new_messages(self, queue_id: int, message_count: int) -> None:
        """Wakes one receiver for each new message, the longest-waiting first. Notifies other
        processes if there are too few receivers."""
        woken_count = 0
        if queue_id in self._sleeping or queue_id in self._watchers:
            with self._lock:
                woken_count = self._wake_under_lock(queue_id, message_count)
        if woken_count < message_count and self.notify_other_processes is not None:
            self.notify_other_processes(queue_id)

    def wake_one_receiver(self, queue_id: int, *, all_processes_know: bool = False) -> None:
        """Wakes one receiver, because another process may have added a message. With
        `all_processes_know`, an unused wake-up is passed on only within this process."""
        with self._lock:
            self._wake_under_lock(queue_id, 1, all_processes_know=all_processes_know)

    def wake_channel(self, channel: int) -> None:
        """Wakes all waiters on the channel, for example because its queue was deleted."""
        with self._lock:
            self._wake_under_lock(channel, max_receivers=None)

    def wake_all_channels(self) -> None:
        """Wakes all waiters, so that they check again."""
        with self._lock:
            for channel in self.active_channels():
                self._wake_under_lock(channel, max_receivers=None)

    def close(self) -> None:
        """Wakes all waiters, and refuses new ones."""
        with self._lock:
            self.closed = True
        self.wake_all_channels()

    def add_receiver(self, waiter: _BaseWaiter) -> None:
        """Adds a receiver behind the others of its queue. Raises Closed."""
        with self._lock:
            if self.closed:
                raise Closed
            waiter.position = next(self._positions)
            self._insert_sleeping(waiter)

    def add_watcher(self, waiter: _BaseWaiter, channels: Collection[int]) -> None:
        """Adds a watcher, which is woken by every event on these channels. Raises Closed."""
        with self._lock:
            if self.closed:
                raise Closed
            waiter.watched_channels = channels
            for channel in channels:
                self._watchers.setdefault(channel, set()).add(waiter)
                if self.on_wait is not None:
                    self.on_wait(channel)

    def rearm(self, waiter: _BaseWaiter) -> None:
        """Lets a woken waiter be woken again. A receiver keeps its place in the FIFO order."""
        with self._lock:
            # After `close`, `woken` stays set, so that the waiter cannot sleep again.
            if waiter.watched_channels:  # a watcher, which stays listed when it is woken
                waiter.woken = self.closed
            elif waiter.woken and not self.closed:
                # Avoid a duplicate: Ctrl-C during the wake-up can leave the receiver listed.
                self._remove_sleeping(waiter)
                self._insert_sleeping(waiter)
                waiter.woken = False
                waiter.has_resumed_from_wakeup = True

    def unregister(self, waiter: _BaseWaiter, *, failed: bool = False) -> None:
        """Removes the waiter. It is safe to call this more than once.

        A new message wakes only one receiver, and would go unnoticed if that receiver left without
        claiming it. So this method passes the wake-up on to the next receiver in two cases:

        - The receiver was woken, but has not returned from `wait` since.
        - The receiver has resumed from a wake-up, but then `failed`: it raised an error or was
          canceled, perhaps before its claim had finished.
        """
        with self._lock:
            for channel in waiter.watched_channels:
                watchers = self._watchers.get(channel, set())
                watchers.discard(waiter)
                if not watchers:
                    self._watchers.pop(channel, None)
            if waiter.watched_channels:  # a watcher has no wake-up to pass on
                return
            self._remove_sleeping(waiter)
            must_pass_on_wakeup = waiter.woken or (failed and waiter.has_resumed_from_wakeup)
            waiter.woken = waiter.has_resumed_from_wakeup = False
        if must_pass_on_wakeup and waiter.all_processes_know:
            self.wake_one_receiver(waiter.queue_id, all_processes_know=True)
        elif must_pass_on_wakeup:
            self.wake_for_new_messages(waiter.queue_id, message_count=1)

    def _insert_sleeping(self, waiter: _BaseWaiter) -> None:
        receivers = self._sleeping.get(waiter.queue_id)
        if receivers is None:
            self._sleeping[waiter.queue_id] = [waiter]
        else:
            insort(receivers, waiter, key=_position_of)
        if self.on_wait is not None:
            self.on_wait(waiter.queue_id)

    def _remove_sleeping(self, waiter: _BaseWaiter) -> None:
        receivers = self._sleeping.get(waiter.queue_id, [])
        index = bisect_left(receivers, waiter.position, key=_position_of)
        if receivers[index : index + 1] == [waiter]:  # a slice, as `index` can be past the end
            del receivers[index]
            if not receivers:
                del self._sleeping[waiter.queue_id]

    def _wake_under_lock(
        self, channel: int, max_receivers: int | None, *, all_processes_know: bool = False
    ) -> int:
        """Wakes the channel's watchers and its first `max_receivers` receivers, or all for None.
        Returns how many receivers it woke. The caller holds the lock."""
        receivers = self._sleeping.get(channel, [])
        tasks_by_loop: dict[asyncio.AbstractEventLoop, list[_BaseWaiter]] = {}
        for waiter in (*receivers[:max_receivers], *self._watchers.get(channel, ())):
            waiter.all_processes_know = all_processes_know
            waiter.woken = True
            if waiter.loop is None:
                waiter.event.set()
            else:
                tasks_by_loop.setdefault(waiter.loop, []).append(waiter)
        for loop, tasks in tasks_by_loop.items():
            with suppress(RuntimeError):  # a closed loop has no tasks left to wake
                loop.call_soon_threadsafe(_set_events, tasks)
        # Remove the receivers only now. If KeyboardInterrupt is raised before this point, they are
        # still listed, so the next call wakes them.
        count_before = len(receivers)
        if receivers:
            del receivers[:max_receivers]
            if not receivers:
                del self._sleeping[channel]
        return count_before - len(receivers)


class _BaseWaiter:
    """A receiver or a watcher. As a context manager, it unregisters itself on exit."""

    event: threading.Event | asyncio.Event
    """Setting this ends the sleep. `Waiters` also sets `woken`, but code that only wants to stop
    the wait sets the event alone."""
    loop: asyncio.AbstractEventLoop | None
    """The event loop of a waiting task, or None for a thread."""
    watched_channels: Collection[int] = ()
    """The channels of a watcher. It is empty for a receiver."""
    unchanged: Unchanged | None = None
    """What a watcher waits to change, if that can be said."""
    all_processes_know = False
    """Whether the other processes have also learned of the cause of the last wake-up."""

    def __init__(self, waiters: Waiters, clock: Clock, queue_id: int) -> None:
        self.queue_id = queue_id
        """The queue of a receiver. A watcher does not use it."""
        self.position = 0
        """The waiter's rank in the FIFO order, which `Waiters.add_receiver` assigns."""
        self.woken = False
        """True from a wake-up until `wait` returns."""
        self.has_resumed_from_wakeup = False
        """Whether `wait` has ever returned after a wake-up. See `Waiters.unregister`."""
        self._waiters = waiters
        self._clock = clock

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._waiters.unregister(self, failed=error_type is not None)

    def _resume(self) -> None:
        """Ends a `wait`, and makes the waiter ready for the next wake-up. Raises Closed."""
        self.event.clear()
        self._waiters.rearm(self)
        if self._waiters.closed:
            raise Closed


class ThreadWaiter(_BaseWaiter):
    event: threading.Event
    loop = None

    def __init__(self, waiters: Waiters, clock: Clock, queue_id: int) -> None:
        self.event = InterruptibleEvent()
        super().__init__(waiters, clock, queue_id)

    def wait(self, until: int) -> None:
        """Sleeps until woken, or at most until `until` (epoch milliseconds). Raises Closed."""
        poll = self._waiters.poll_other_processes
        if poll is not None:
            poll()
            until = min(until, self._clock.now() + _POLL_MS)
        if not self.woken:
            self._clock.wait(until, self.event)
        self._resume()


class TaskWaiter(_BaseWaiter):
    event: asyncio.Event

    def __init__(self, waiters: Waiters, clock: Clock, queue_id: int) -> None:
        self.event = asyncio.Event()
        self.loop = asyncio.get_running_loop()
        super().__init__(waiters, clock, queue_id)

    async def wait(self, until: int) -> None:
        """Sleeps until woken, or at most until `until` (epoch milliseconds). Raises Closed."""
        if not self.woken:
            await self._clock.wait_async(until, self.event)
        self._resume()


def _position_of(waiter: _BaseWaiter) -> int:
    return waiter.position


def _set_events(waiters: list[_BaseWaiter]) -> None:
    for waiter in waiters:
        waiter.event.set()
