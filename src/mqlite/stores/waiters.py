"""Keeps the receivers that wait for messages, in FIFO order for each queue.

A receiver registers (gets a `ThreadWaiter` or `TaskWaiter`) before it tries to claim a message, so
a message that arrives between an empty claim and the wait still wakes it. A woken receiver that
finds nothing keeps its position. A receiver that leaves with an unused wake-up passes it on to the
next. If this process has no receiver left to wake, other processes are notified.

Waiting is not limited to queues. A waiter waits on a *channel*, which is either a queue's id or the
number of another event (a `WakeWaiters`), such as a job's end. Parameters named `queue_id` accept both.

There are two kinds of waiter. A *receiver* claims messages, so each message wakes only one
receiver. A *watcher* claims nothing, so every event on its channels wakes it.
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


class Waiters:
    """The waiting receivers of each queue. Safe to share between threads and event loops."""

    def __init__(self, clock: Clock) -> None:
        self.closed = False
        self.notify_other_processes: Callable[[int], None] | None = None
        """Called with a queue's id when it has more new messages than sleeping receivers here."""
        self.on_wait: Callable[[int], None] | None = None
        """Called with a channel each time a receiver or watcher begins to wait on it."""
        self.poll_other_processes: Callable[[], None] | None = None
        """A function that checks for other processes' work. It is set if no background thread can
        do that; a waiting thread then calls it every `_POLL_MS`."""
        self._clock = clock
        self._lock = new_lock()
        self._positions = count()
        """Numbers the receivers in the order in which they register."""
        self._sleeping: dict[int, list[_Registration]] = {}
        """The receivers that have not been woken, by queue, sorted by position."""
        self._watchers: dict[int, set[_Registration]] = {}
        """The watchers, by channel."""

    def register_thread(self, queue_id: int) -> ThreadWaiter:
        """Registers a thread as the queue's last waiter. Raises Closed."""
        waiter = ThreadWaiter(self, self._clock, queue_id)
        self.add_receiver(waiter)
        return waiter

    def register_task(self, queue_id: int) -> TaskWaiter:
        """Registers a task of the running event loop as the queue's last waiter. Raises Closed."""
        waiter = TaskWaiter(self, self._clock, queue_id)
        self.add_receiver(waiter)
        return waiter

    def count_waiters(self, queue_id: int) -> int:
        """Returns the number of the queue's sleeping receivers plus the number of its watchers."""
        return len(self._sleeping.get(queue_id, ())) + len(self._watchers.get(queue_id, ()))

    def active_channels(self) -> list[int]:
        """Returns the channels that have waiters."""
        return [*{*self._sleeping.copy(), *self._watchers.copy()}]

    def wake_for_new_messages(self, queue_id: int, messages: int) -> None:
        """Wakes one receiver for each of this many new messages, the longest-waiting first.
        Notifies other processes if there are too few receivers."""
        woken = 0
        if queue_id in self._sleeping or queue_id in self._watchers:
            with self._lock:
                woken = self._wake(queue_id, messages)
        if woken < messages and self.notify_other_processes is not None:
            self.notify_other_processes(queue_id)

    def wake_one_receiver(self, queue_id: int) -> None:
        """Wakes one receiver, because another process may have added a message."""
        with self._lock:
            self._wake(queue_id, 1)

    def wake_channel(self, queue_id: int) -> None:
        """Wakes all waiters of a deleted or paused queue, or of the channel of a `WakeWaiters`."""
        with self._lock:
            self._wake(queue_id, None)

    def wake_all_channels(self) -> None:
        """Wakes all waiters, so that they check again."""
        with self._lock:
            for queue_id in self.active_channels():
                self._wake(queue_id, None)

    def close(self) -> None:
        """Wakes all waiters, and refuses new ones."""
        with self._lock:
            self.closed = True
        self.wake_all_channels()

    def add_receiver(self, waiter: _Registration) -> None:
        """Adds a new waiter behind the others of its queue. Raises Closed."""
        with self._lock:
            if self.closed:
                raise Closed
            waiter.position = next(self._positions)
            self._insert(waiter)

    def add_watcher(self, waiter: _Registration, channels: Collection[int]) -> None:
        """Adds a watcher, which is woken by every event on these channels. Raises Closed."""
        with self._lock:
            if self.closed:
                raise Closed
            waiter.channels = channels
            for channel in channels:
                self._watchers.setdefault(channel, set()).add(waiter)
                if self.on_wait is not None:
                    self.on_wait(channel)

    def rearm(self, waiter: _Registration) -> None:
        """Returns a woken waiter to its original position."""
        with self._lock:
            if waiter.channels:
                # A watcher stays registered, so only its flag is reset. After `close` the flag
                # stays set, so that the watcher does not sleep again.
                waiter.woken = self.closed
            elif waiter.woken and not self.closed:
                self._remove(waiter)
                self._insert(waiter)
                waiter.woken, waiter.used_wakeup = False, True

    def unregister(self, waiter: _Registration, *, failed: bool = False) -> None:
        """Removes the waiter, and passes a wake-up that it did not use to the next receiver.
        Idempotent.

        `failed` means that the receiver raised an error or was canceled. It might then not have
        claimed the message for which it was last woken, so that wake-up is passed on too.
        """
        with self._lock:
            for channel in waiter.channels:
                watchers = self._watchers.get(channel, set())
                watchers.discard(waiter)
                if not watchers:
                    self._watchers.pop(channel, None)
            if waiter.channels:
                return
            self._remove(waiter)
            has_unused_wakeup = waiter.woken or (failed and waiter.used_wakeup)
            waiter.woken = waiter.used_wakeup = False
        if has_unused_wakeup:
            self.wake_for_new_messages(waiter.queue_id, 1)

    def _insert(self, waiter: _Registration) -> None:
        waiting = self._sleeping.get(waiter.queue_id)
        if waiting is None:
            self._sleeping[waiter.queue_id] = [waiter]
        else:
            insort(waiting, waiter, key=_position_of)
        if self.on_wait is not None:
            self.on_wait(waiter.queue_id)

    def _remove(self, waiter: _Registration) -> None:
        """Removes the waiter from `_sleeping`, if it is there. Even a woken waiter can be there, if
        an exception such as KeyboardInterrupt has ended `_wake` early."""
        waiting = self._sleeping.get(waiter.queue_id, [])
        index = bisect_left(waiting, waiter.position, key=_position_of)
        if waiting[index : index + 1] == [waiter]:
            del waiting[index]
            if not waiting:
                del self._sleeping[waiter.queue_id]

    def _wake(self, queue_id: int, number: int | None) -> int:
        """Wakes the first `number` receivers of the queue, or all of them for None, and also its
        watchers. Returns how many receivers it woke."""
        waiting = self._sleeping.get(queue_id, [])
        loops: dict[asyncio.AbstractEventLoop, list[_Registration]] = {}
        for waiter in (*waiting[:number], *self._watchers.get(queue_id, ())):
            waiter.woken = True
            if waiter.loop is None:
                waiter.event.set()
            else:
                loops.setdefault(waiter.loop, []).append(waiter)
        for loop, sleepers in loops.items():
            with suppress(RuntimeError):  # a closed loop has no tasks left to wake
                loop.call_soon_threadsafe(_set_all, sleepers)
        # Remove the receivers only now. If KeyboardInterrupt is raised before this point, they are
        # still listed, so the next call wakes them.
        count_before = len(waiting)
        if waiting:
            del waiting[:number]
            if not waiting:
                del self._sleeping[queue_id]
        return count_before - len(waiting)


class _Registration:
    """One waiter's registration. The waiter sleeps on `event`. Only `woken` says whether it has a
    pending wake-up, because `event` may also be set for other reasons."""

    event: threading.Event | asyncio.Event
    loop: asyncio.AbstractEventLoop | None
    """The event loop of a waiting task, or None for a thread."""
    channels: Collection[int] = ()
    """The channels of a watcher. It is empty for a receiver."""

    def __init__(self, waiters: Waiters, clock: Clock, queue_id: int) -> None:
        self.queue_id = queue_id
        self.position = 0
        """The waiter's rank in the FIFO order, which `Waiters.add_receiver` assigns."""
        self.woken = self.used_wakeup = False
        """`used_wakeup` is set when a woken receiver resumes, just before it tries to claim."""
        self._waiters = waiters
        self._clock = clock

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._waiters.unregister(self, failed=kind is not None)

    def _resume(self) -> None:
        """Re-registers the waiter before its next claim, so that a message that arrives during that
        claim wakes it again."""
        self.event.clear()
        self._waiters.rearm(self)
        if self._waiters.closed:
            raise Closed


class ThreadWaiter(_Registration):
    """A thread's registration. Use it as a context manager, which removes it."""

    event: threading.Event
    loop = None

    def __init__(self, waiters: Waiters, clock: Clock, queue_id: int) -> None:
        self.event = InterruptibleEvent()
        super().__init__(waiters, clock, queue_id)

    def wait(self, until: int) -> None:
        """Return when there may be something to claim or at `until` (epoch ms). Raises
        Closed."""
        if (poll := self._waiters.poll_other_processes) is not None:
            poll()
            until = min(until, self._clock.now() + _POLL_MS)
        if not self.woken:
            self._clock.wait(until, self.event)
        self._resume()


class TaskWaiter(_Registration):
    """A task's registration. Use it as a context manager, which removes it."""

    event: asyncio.Event

    def __init__(self, waiters: Waiters, clock: Clock, queue_id: int) -> None:
        self.event = asyncio.Event()
        self.loop = asyncio.get_running_loop()
        super().__init__(waiters, clock, queue_id)

    async def wait(self, until: int) -> None:
        """Return when there may be something to claim or at `until` (epoch ms). Raises
        Closed."""
        if not self.woken:
            await self._clock.wait_async(until, self.event)
        self._resume()


def _position_of(waiter: _Registration) -> int:
    return waiter.position


def _set_all(waiters: list[_Registration]) -> None:
    for waiter in waiters:
        waiter.event.set()
