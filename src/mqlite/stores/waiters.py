"""Tracks and wakes the threads and tasks that wait for something to happen in a store.

Such a thread or task is a *waiter*. It waits on a *channel*, which is an integer. A queue's channel
is the queue's id. Other channels stand for other events, such as the end of a job. There are two
kinds of waiter:

- A receiver waits to *claim* a message from one queue, that is, to lock it for processing. Each new
  message wakes one receiver, in FIFO order.
- A watcher claims nothing, so every event on its channels wakes it.

A receiver registers, and then alternates between trying to claim and calling `wait`. It unregisters
when it has a message or gives up.
"""

from __future__ import annotations

import threading
from bisect import bisect_left, insort
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import count
from types import TracebackType
from typing import Final, Self

from mqlite.clock import Clock
from mqlite.errors import Closed
from mqlite.runtime.interrupts import InterruptibleEvent
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock

_POLL_MS: Final = 50
"""How often a waiting thread calls `Waiters.poll_other_processes`, if that is set."""


class Waiters:
    """The receivers and watchers of one store. Safe to share between threads and event loops.

    A message can arrive after a receiver has found the queue empty, but before the receiver sleeps.
    To be woken by that message too, a receiver registers before it tries to claim.
    """

    def __init__(self, clock: Clock) -> None:
        self.closed = False
        self.notify_other_processes: Callable[[int], None] | None = None
        """Called with a queue's id if this process has too few receivers for the new messages."""
        self.on_wait: Callable[[int], None] | None = None
        """Called with a channel each time a receiver or watcher begins to wait on it."""
        self.poll_other_processes: Callable[[], None] | None = None
        """Runs the store's overdue maintenance, which on SQLite includes checking for other
        processes' commits. It is set only while the store has no background thread to do that."""
        self._clock = clock
        self._lock = new_lock()
        self._positions = count()
        """Numbers the receivers in the order in which they register."""
        self._sleeping: dict[int, list[_BaseWaiter]] = {}
        """The receivers that have not been woken, by queue, sorted by position."""
        self._watchers: dict[int, set[_BaseWaiter]] = {}
        """The watchers, by channel."""

    def register_thread(self, queue_id: int) -> ThreadWaiter:
        """Creates and adds a receiver for the calling thread. Raises Closed."""
        waiter = ThreadWaiter(self, self._clock, queue_id)
        self.add_receiver(waiter)
        return waiter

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

    def wake_for_new_messages(self, queue_id: int, message_count: int) -> None:
        """Wakes one receiver for each new message, the longest-waiting first. Notifies other
        processes if there are too few receivers."""
        woken_count = 0
        if queue_id in self._sleeping or queue_id in self._watchers:
            with self._lock:
                woken_count = self._wake_locked(queue_id, message_count)
        if woken_count < message_count and self.notify_other_processes is not None:
            self.notify_other_processes(queue_id)

    def wake_one_receiver(self, queue_id: int) -> None:
        """Wakes one receiver, because another process may have added a message."""
        with self._lock:
            self._wake_locked(queue_id, max_receivers=1)

    def wake_channel(self, channel: int) -> None:
        """Wakes all waiters on the channel, for example because its queue was deleted."""
        with self._lock:
            self._wake_locked(channel, max_receivers=None)

    def wake_all_channels(self) -> None:
        """Wakes all waiters, so that they check again."""
        with self._lock:
            for channel in self.active_channels():
                self._wake_locked(channel, max_receivers=None)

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
            if waiter.watched_channels:
                # A watcher stays registered, so only its flag is reset. After `close` the flag
                # stays set, so that the watcher does not sleep again.
                waiter.woken = self.closed
            elif waiter.woken and not self.closed:
                self._remove_sleeping(waiter)
                self._insert_sleeping(waiter)
                waiter.woken = False
                waiter.used_wakeup = True

    def unregister(self, waiter: _BaseWaiter, *, failed: bool = False) -> None:
        """Removes the waiter. It is safe to call this more than once.

        A new message wakes only one receiver. If that receiver leaves without trying to claim, the
        message would go unnoticed, so this method wakes the next receiver.

        `failed` means that the receiver raised an error or was canceled. Its last claim may not
        have finished, so the next receiver is woken in that case too.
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
            must_pass_on_wakeup = waiter.woken or (failed and waiter.used_wakeup)
            waiter.woken = waiter.used_wakeup = False
        if must_pass_on_wakeup:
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
        """Removes the receiver from `_sleeping`, if it is there. Even a woken receiver can be
        there, if an exception such as KeyboardInterrupt has ended `_wake_locked` early."""
        receivers = self._sleeping.get(waiter.queue_id, [])
        index = bisect_left(receivers, waiter.position, key=_position_of)
        if receivers[index : index + 1] == [waiter]:  # a slice, as `index` can be past the end
            del receivers[index]
            if not receivers:
                del self._sleeping[waiter.queue_id]

    def _wake_locked(self, channel: int, max_receivers: int | None) -> int:
        """Wakes the channel's watchers and its first `max_receivers` receivers, or all for None.
        Returns how many receivers it woke. The caller holds the lock."""
        receivers = self._sleeping.get(channel, [])
        tasks_by_loop: dict[asyncio.AbstractEventLoop, list[_BaseWaiter]] = {}
        for waiter in (*receivers[:max_receivers], *self._watchers.get(channel, ())):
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
    """The event that ends the waiter's sleep. Other code can set the event without setting
    `woken`."""
    loop: asyncio.AbstractEventLoop | None
    """The event loop of a waiting task, or None for a thread."""
    watched_channels: Collection[int] = ()
    """The channels of a watcher. It is empty for a receiver."""

    def __init__(self, waiters: Waiters, clock: Clock, queue_id: int) -> None:
        self.queue_id = queue_id
        """The queue of a receiver. A watcher does not use it."""
        self.position = 0
        """The waiter's rank in the FIFO order, which `Waiters.add_receiver` assigns."""
        self.woken = False
        """Whether the waiter has a wake-up that it has not yet acted on."""
        self.used_wakeup = False
        """Whether the receiver has ever resumed from a wake-up to try a claim. If the receiver then
        fails, `Waiters.unregister` wakes another one in its place."""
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
        """Re-registers the waiter before its next claim, so that a message that arrives during that
        claim wakes it again."""
        self.event.clear()
        self._waiters.rearm(self)
        if self._waiters.closed:
            raise Closed


class ThreadWaiter(_BaseWaiter):
    """A waiting thread."""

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
    """A waiting asyncio task."""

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
