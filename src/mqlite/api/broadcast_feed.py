"""Lets the broadcast iterators of one handle share their requests, without a background thread.

A `Feed` caches the latest broadcasts of all channels. An iterator of `follow` uses it like this:

1. The iterator calls `Feed.join` with its position. If the cache has later broadcasts, it gets them
   immediately. Otherwise it becomes one of the feed's *waiters*.
2. One waiter is the *reader*. It requests the next page of all channels, in its own thread or task.
   The other waiters sleep.
3. The reader passes the page to `Feed.deliver`, which caches it and wakes the waiters whose
   channels are in it.
4. The reader and the woken waiters call `Feed.leave`. One that has got nothing for its channels
   starts again at step 1. One that returns an item calls `FeedWaiter.unregister`, which wakes
   another waiter if the feed needs a new reader.

An iterator is a waiter only while its caller waits for an item. So a slow or abandoned iterator
delays no other. If it falls behind the cache, it reads from the database with requests of its own.
"""

from __future__ import annotations

import os
import threading
from time import monotonic
from typing import Final, Literal
from weakref import WeakValueDictionary

import msgspec

from mqlite.positions import parse_position
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock
from mqlite.types.broadcasts import (
    BROADCAST_PAGE_BYTES,
    MAX_BROADCASTS_PER_PAGE,
    BroadcastPage,
    StoredBroadcast,
)

_KEPT_BYTES: Final = BROADCAST_PAGE_BYTES
"""The size to which a feed trims its cache. Between two trims, the cache can about triple."""
_OVERHEAD_BYTES: Final = 400
"""Roughly the memory that a broadcast takes in addition to its value."""

JoinOutcome = Literal["served", "heartbeat", "read_alone", "read", "sleep"]
"""What an iterator must do after `Feed.join`:

- "served": take the later broadcasts, which the feed has put into `FeedWaiter.page`.
- "heartbeat": return a heartbeat. Since it fell due, a read has confirmed that nothing is new.
- "read_alone": make a request of its own, because its position is older than the feed's cache.
- "read": request the next page for all waiters, and then call `leave`.
- "sleep": wait for `FeedWaiter.wake_up`, and then call `leave`.
"""

_feeds: Final[WeakValueDictionary[object, Feed]] = WeakValueDictionary()
"""A feed exists for as long as an iterator refers to it."""


class FeedWaiter:
    """Represents an iterator in a feed, during one call for its next item."""

    def __init__(
        self, feed: Feed, channels: frozenset[str], wake_up: threading.Event | asyncio.Event
    ) -> None:
        self.feed = feed
        self.channels = channels
        self.wake_up = wake_up
        self.is_caught_up = False
        """Whether the iterator was at the feed's newest position when it joined, and not ahead."""
        self.is_heartbeat_due = False
        """Whether the heartbeat was due when the iterator joined. Any page then wakes it."""
        self.page: BroadcastPage | None = None
        """The page that follows the iterator's position, once the feed has one for it. The page may
        include values of other channels."""

    def unregister(self) -> None:
        """Leaves the feed for the rest of this call, and lets another iterator read."""
        self.feed.leave(self)
        self.feed.pass_on_reading()


class Feed:
    """The broadcasts that a handle has recently read, and the iterators that wait for more.

    Ctrl-C can end any of these methods halfway (`runtime/interrupts.py`). So `deliver` wakes the
    waiters before it advances the position, and `leave` is safe to repeat.
    """

    def __init__(self) -> None:
        self.has_heartbeats = False
        """Whether an iterator with a heartbeat has used the feed. Requests are then kept short."""
        self.is_request_long = False
        """Whether the reader's request may wait for too long to confirm a heartbeat."""
        self.is_failing = False
        """Whether the last request of any iterator has failed. An outage is logged only once."""
        self.last_values_at = float("-inf")
        """When a page last brought values and reached the end of the log, in `monotonic` time."""
        self._lock = new_lock()
        self._recent: list[StoredBroadcast] = []
        """The cache: consecutive rows of the broadcast log. The first one only marks the position
        at which the cache begins, and is never returned."""
        self._bytes_since_trim = 0
        self._confirmed_at_ms = -1
        """When a page last reached the end of the log, in `clock.elapsed()` time. A caught-up
        iterator has missed nothing until then."""
        self._reader: FeedWaiter | None = None
        self._waiters: dict[FeedWaiter, None] = {}
        """All waiters, in the order in which they joined."""
        self._waiters_by_channel: dict[str | None, set[FeedWaiter]] = {}
        """For each channel, the waiters that its values wake. Every page wakes those under None."""

    @staticmethod
    def of(handle: object, event_loop: asyncio.AbstractEventLoop | None) -> Feed:
        """Returns the feed of a handle's threads, or of its tasks in one event loop. A forked child
        gets new feeds, because it lacks the threads that have waiters in its parent's."""
        key = os.getpid(), id(handle), event_loop
        return _feeds.get(key) or _feeds.setdefault(key, Feed())

    @property
    def position(self) -> str:
        """The newest position that the feed has read."""
        return self._recent[-1].position

    def join(
        self,
        waiter: FeedWaiter,
        position: str,
        *,
        is_newest: bool,
        heartbeat_at_ms: int,
        now_ms: int,
    ) -> JoinOutcome:
        """Decides how an iterator at `position` gets its next page, and adds the waiter if it must
        read for the feed or sleep.

        - `is_newest` says that the iterator's own request has just found no later row. It then
          waits in the feed, even if the cache lacks its position.
        - `heartbeat_at_ms` is when its heartbeat falls due, on the same clock as `now_ms`.
        """
        with self._lock:
            waiter.page = None
            rows_ahead = _id_of(position) - _id_of(self.position) if self._recent else 0
            # An unused feed skips a long gap, because no iterator is waiting for those broadcasts.
            if not self._recent or (rows_ahead > MAX_BROADCASTS_PER_PAGE and not self._waiters):
                self._restart_at(position)
            later = self._find_later(position)
            if later:
                waiter.page = BroadcastPage(position=self.position, events=later)
                return "served"
            waiter.is_caught_up = later is not None
            # An iterator that is ahead of the feed waits until the reader has reached its position.
            if not (waiter.is_caught_up or rows_ahead > 0 or is_newest):
                return "read_alone"
            if waiter.is_caught_up and self._confirmed_at_ms >= heartbeat_at_ms:
                return "heartbeat"
            waiter.is_heartbeat_due = now_ms >= heartbeat_at_ms
            return self._add(waiter)

    def has(self, position: str) -> bool:
        """Whether the cache has this position, and so all later broadcasts up to the feed's."""
        with self._lock:
            return self._find_later(position) is not None

    def deliver(self, page: BroadcastPage, now_ms: int) -> None:
        """Caches the page that follows `position`, and wakes the waiters of its channels. A page
        that reports a reset empties the cache, and wakes all waiters."""
        with self._lock:
            channels = {None, *(event.channel for event in page.events)}
            concerned = (
                waiter for each in channels for waiter in self._waiters_by_channel.get(each, ())
            )
            for waiter in self._waiters if page.reset else concerned:
                # A waiter that already has a page finds the later ones in `_recent`.
                if waiter.is_caught_up and waiter.page is None:
                    waiter.page = page
                waiter.wake_up.set()
            if page.reset:
                self._restart_at(page.position)
            else:
                self._append(page.events)
            if not page.has_more:
                self._confirmed_at_ms = now_ms
            if page.events and not page.has_more:
                self.last_values_at = monotonic()

    def leave(self, waiter: FeedWaiter) -> None:
        """Removes the waiter. A caught-up waiter without a page gets an empty one with the feed's
        position, so that its iterator skips the values of other channels that arrived meanwhile."""
        with self._lock:
            if waiter not in self._waiters:
                return
            if waiter.is_caught_up and waiter.page is None:
                waiter.page = BroadcastPage(position=self.position)
            for channel in (None, *waiter.channels):
                waiters = self._waiters_by_channel.get(channel, set())
                waiters.discard(waiter)
                if not waiters:
                    self._waiters_by_channel.pop(channel, None)
            if self._reader is waiter:
                self._reader = None
            del self._waiters[waiter]

    def pass_on_reading(self) -> None:
        """If the feed has no reader, wakes a waiter, which then joins again and becomes the reader.
        An iterator calls this when it will not join again immediately."""
        with self._lock:
            if self._reader is None and self._waiters:
                # The latest waiter usually has the latest heartbeat, so it reads for longest.
                next(reversed(self._waiters)).wake_up.set()

    def _add(self, waiter: FeedWaiter) -> Literal["read", "sleep"]:
        """Adds a waiter, which becomes the reader if the feed has none."""
        waiter.wake_up.clear()
        self._waiters[waiter] = None
        if self._reader is None:
            self._reader = waiter
            self.is_request_long = not self.has_heartbeats
        # A page of any channel can confirm a heartbeat, or bring the feed to the waiter's position.
        needs_any_page = waiter.is_heartbeat_due or not waiter.is_caught_up
        for channel in [None] if needs_any_page else waiter.channels:
            self._waiters_by_channel.setdefault(channel, set()).add(waiter)
        return "read" if self._reader is waiter else "sleep"

    def _find_later(self, position: str) -> list[StoredBroadcast] | None:
        """Returns the broadcasts after a position, or None if the feed does not have it."""
        # The ids are consecutive. After a restore, the same id can belong to another position.
        index = _id_of(position) - _id_of(self._recent[0].position)
        if 0 <= index < len(self._recent) and self._recent[index].position == position:
            return self._recent[index + 1 :]
        return None

    def _restart_at(self, position: str) -> None:
        """Empties the cache, so that the reader continues after `position`."""
        self._confirmed_at_ms = -1
        self._recent = [StoredBroadcast(position, "", msgspec.Raw())]

    def _append(self, events: list[StoredBroadcast]) -> None:
        """Adds broadcasts to the cache, and drops the oldest ones if it has grown enough."""
        self._recent += events
        self._bytes_since_trim += sum(map(_size_of, events))
        if self._bytes_since_trim < _KEPT_BYTES:
            return
        start, kept_bytes = len(self._recent) - 1, 0
        while start > 0 and kept_bytes < _KEPT_BYTES:
            kept_bytes += _size_of(self._recent[start])
            start -= 1
        del self._recent[:start]
        self._bytes_since_trim = 0


def _id_of(position: str) -> int:
    return parse_position(position)[0]


def _size_of(event: StoredBroadcast) -> int:
    return len(event.value) + _OVERHEAD_BYTES
