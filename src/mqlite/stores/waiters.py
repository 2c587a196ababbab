"""Receivers that wait for messages, in order of waiting.

A receiver takes its place *before* it claims: what becomes ready between an empty claim
and the wait finds it there. A woken receiver that finds nothing waits on in the same
place; one that leaves with a wake-up it did not use passes it on. Where nobody is left to wake,
whoever waits in other processes is told.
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

_POLL_MS: Final = 50


class Waiters:
    """Who waits on which queue. Safe to share between threads and event loops."""

    def __init__(self, clock: Clock) -> None:
        self.closed = False
        self.elsewhere: Callable[[int], None] | None = None
        """Told of a queue with more messages than receivers that could be woken here."""
        self.on_wait: Callable[[int], None] | None = None
        """Told of a queue each time a receiver begins to wait on it."""
        self.poll: Callable[[], None] | None = None
        """Set where no thread may listen for other processes: who waits calls this every 50 ms."""
        self._clock = clock
        self._lock = threading.Lock()
        self._tickets = count()
        self._sleeping: dict[int, list[_Place]] = {}
        self._watching: dict[int, set[_Place]] = {}
        """Those who claim nothing: each is woken every time, and uses up no wake-up."""

    def join(self, queue_id: int) -> Place:
        """A place for a thread at the end of the queue's line. Raises Closed."""
        place = Place(self, self._clock, queue_id)
        self.enter(place)
        return place

    def join_async(self, queue_id: int) -> AsyncPlace:
        """A place for a task of the running event loop. Raises Closed."""
        place = AsyncPlace(self, self._clock, queue_id)
        self.enter(place)
        return place

    def waiting(self, queue_id: int) -> int:
        """How many receivers of the queue have not been woken."""
        return len(self._sleeping.get(queue_id, ())) + len(self._watching.get(queue_id, ()))

    def queues(self) -> list[int]:
        """Where anybody waits."""
        return [*{*self._sleeping.copy(), *self._watching.copy()}]

    def ready(self, queue_id: int, messages: int) -> None:
        """Wake as many as there are messages, first come first served."""
        woken = 0
        if queue_id in self._sleeping or queue_id in self._watching:
            with self._lock:
                woken = self._wake(queue_id, messages)
        if woken < messages and self.elsewhere is not None:
            self.elsewhere(queue_id)

    def look(self, queue_id: int) -> None:
        """Wake one, who may find a message: another process says so."""
        with self._lock:
            self._wake(queue_id, 1)

    def wake_all(self, queue_id: int) -> None:
        """Wake everybody who waits on the queue: it is deleted, or paused. Or on the channel of a
        `Signal`."""
        with self._lock:
            self._wake(queue_id, None)

    def wake(self) -> None:
        """Wake everybody, to look again."""
        with self._lock:
            for queue_id in self.queues():
                self._wake(queue_id, None)

    def close(self) -> None:
        """Wake everybody; nobody can wait from here on."""
        with self._lock:
            self.closed = True
        self.wake()

    def enter(self, place: _Place) -> None:
        """Put a new place at the end of its line. Raises Closed."""
        with self._lock:
            if self.closed:
                raise Closed
            place.ticket = next(self._tickets)
            self._insert(place)

    def watch(self, place: _Place, channels: Collection[int]) -> None:
        """Wake a new place at every event of these queues and signals, until it leaves. Raises Closed."""
        with self._lock:
            if self.closed:
                raise Closed
            place.channels = channels
            for channel in channels:
                self._watching.setdefault(channel, set()).add(place)
                if self.on_wait is not None:
                    self.on_wait(channel)

    def again(self, place: _Place) -> None:
        """Back to sleep, in the place it had."""
        with self._lock:
            if place.channels:
                place.woken = self.closed
            elif place.woken and not self.closed:
                self._remove(place)
                self._insert(place)
                place.woken, place.was_woken = False, True

    def leave(self, place: _Place, *, failed: bool = False) -> None:
        """A wake-up that was not used is passed on. So is the last one of a receiver that has
        `failed` or was cancelled: its claim may not have run. Nothing where it has left."""
        with self._lock:
            for channel in place.channels:
                watching = self._watching.get(channel, set())
                watching.discard(place)
                if not watching:
                    self._watching.pop(channel, None)
            if place.channels:
                return
            self._remove(place)
            unused = place.woken or (failed and place.was_woken)
            place.woken = place.was_woken = False
        if unused:
            self.ready(place.queue_id, 1)

    def _insert(self, place: _Place) -> None:
        line = self._sleeping.get(place.queue_id)
        if line is None:
            self._sleeping[place.queue_id] = [place]
        else:
            insort(line, place, key=_ticket)
        if self.on_wait is not None:
            self.on_wait(place.queue_id)

    def _remove(self, place: _Place) -> None:
        """From the line, if it is there. An interrupted sender can leave it there, woken."""
        line = self._sleeping.get(place.queue_id, [])
        at = bisect_left(line, place.ticket, key=_ticket)
        if line[at : at + 1] == [place]:
            del line[at]
            if not line:
                del self._sleeping[place.queue_id]

    def _wake(self, queue_id: int, number: int | None) -> int:
        """The first so many of the queue, or all; answers how many."""
        line = self._sleeping.get(queue_id, [])
        loops: dict[asyncio.AbstractEventLoop, list[_Place]] = {}
        for place in (*line[:number], *self._watching.get(queue_id, ())):
            place.woken = True
            if place.loop is None:
                place.event.set()
            else:
                loops.setdefault(place.loop, []).append(place)
        for loop, sleepers in loops.items():
            with suppress(RuntimeError):  # a closed loop has nobody left to wake
                loop.call_soon_threadsafe(_set_all, sleepers)
        # Only now: interrupted before, a second call finds them here and wakes them again.
        before = len(line)
        if line:
            del line[:number]
            if not line:
                del self._sleeping[queue_id]
        return before - len(line)


class _Place:
    """One receiver's place. `woken` is the fact, under the lock; the event only pokes."""

    event: threading.Event | asyncio.Event
    loop: asyncio.AbstractEventLoop | None
    channels: Collection[int] = ()

    def __init__(self, waiters: Waiters, clock: Clock, queue_id: int) -> None:
        self.queue_id = queue_id
        self.ticket = 0
        self.woken = self.was_woken = False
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
        self._waiters.leave(self, failed=kind is not None)

    def _resume(self) -> None:
        """What comes next is a claim: what becomes ready during it must count as new."""
        self.event.clear()
        self._waiters.again(self)
        if self._waiters.closed:
            raise Closed


class Place(_Place):
    """A thread's place; leave it by the context manager."""

    event: threading.Event
    loop = None

    def __init__(self, waiters: Waiters, clock: Clock, queue_id: int) -> None:
        self.event = InterruptibleEvent()
        super().__init__(waiters, clock, queue_id)

    def wait(self, until: int) -> None:
        """Return when there may be something to claim or at `until` (epoch ms). Raises
        Closed."""
        if (poll := self._waiters.poll) is not None:
            poll()
            until = min(until, self._clock.now() + _POLL_MS)
        if not self.woken:
            self._clock.wait(until, self.event)
        self._resume()


class AsyncPlace(_Place):
    """A task's place; leave it by the context manager."""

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


def _ticket(place: _Place) -> int:
    return place.ticket


def _set_all(places: list[_Place]) -> None:
    for place in places:
        place.event.set()
