"""Lets the loops of `follow` on one handle share their requests, without a thread.

A `Feed` holds the latest broadcasts of all channels. A loop that has yielded all of them takes a
`Seat` and waits. One seat is the *reader*: its loop makes the next request, and passes the page to
the feed, which wakes the seats that the page concerns. The other seats sleep.

A loop has a seat only while its caller waits for an item. So a slow or abandoned loop holds nothing
that another loop needs. If it falls behind the feed, it reads from the database by itself.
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
"""A feed keeps between this much and about three times as much."""
_OVERHEAD_BYTES: Final = 400
"""Roughly the memory that a broadcast takes in addition to its value."""

JoinOutcome = Literal["served", "silent", "unknown", "reader", "sleeper"]
"""
- "served": the feed already has later broadcasts, which are now in `Seat.page`.
- "silent": the loop has missed nothing, and a read has confirmed that since its heartbeat fell due.
- "unknown": the feed does not have the loop's position, and is not about to reach it.
- "reader" and "sleeper": the loop has a seat, and must `leave` it.
"""

_feeds: Final[WeakValueDictionary[object, Feed]] = WeakValueDictionary()
"""A feed exists for as long as a loop refers to it."""


class Seat:
    """A loop's place in a feed, during one call for its next item."""

    def __init__(
        self, feed: Feed, channels: frozenset[str], wake_up: threading.Event | asyncio.Event
    ) -> None:
        self.feed = feed
        self.channels = channels
        self.wake_up = wake_up
        self.is_in_step = False
        """Whether the loop was at the feed's newest position when it joined, and not ahead."""
        self.is_due = False
        """Whether the loop's heartbeat was due when it joined. Any page then wakes the seat."""
        self.page: BroadcastPage | None = None
        """What the loop has gained since it joined. It may include values of other channels."""

    def give_up(self) -> None:
        """Leaves the feed for the rest of this call, and lets another loop read."""
        self.feed.leave(self)
        self.feed.pass_on_reading()


class Feed:
    """The broadcasts that a handle has lately read, and the loops that wait for more.

    Ctrl-C can end any of these methods halfway (`runtime/interrupts.py`). So `deliver` advances the
    position in its last steps, and a seat's owner may repeat `leave`.
    """

    def __init__(self) -> None:
        self.has_heartbeats = False
        """Whether a loop with a heartbeat has used the feed. Requests are then kept short."""
        self.is_request_long = False
        """Whether the reader's request may wait for too long to confirm a heartbeat."""
        self.is_failing = False
        """Whether the last request of any loop has failed. An outage is logged only once."""
        self.last_values_at = float("-inf")
        """When a page last brought values and reached the end of the log, in `monotonic` time."""
        self._lock = new_lock()
        self._recent: list[StoredBroadcast] = []
        """Consecutive rows of the log. The first one only provides its position."""
        self._bytes_since_trim = 0
        self._confirmed_at_ms = -1
        """When a page last reached the end of the log, on the monotonic clock."""
        self._reader: Seat | None = None
        self._seats: dict[Seat, None] = {}
        """All seats, in the order in which they joined."""
        self._seats_by_channel: dict[str | None, set[Seat]] = {}
        """The seats that a channel's value wakes. Every page wakes those under None."""

    @staticmethod
    def of(handle: object, event_loop: asyncio.AbstractEventLoop | None) -> Feed:
        """Returns the feed of a handle's threads, or of its tasks in one event loop. A forked child
        gets new feeds, because it lacks the threads that have seats in its parent's."""
        key = os.getpid(), id(handle), event_loop
        return _feeds.get(key) or _feeds.setdefault(key, Feed())

    @property
    def position(self) -> str:
        """The newest position that the feed has read."""
        return self._recent[-1].position

    def join(
        self, seat: Seat, position: str, *, is_newest: bool, heartbeat_at_ms: int, now_ms: int
    ) -> JoinOutcome:
        """Decides how a loop at `position` gets its next page. `is_newest` says that the loop has
        just found no later row in the database."""
        with self._lock:
            seat.page = None
            lead = _id_of(position) - _id_of(self.position) if self._recent else 0
            # An unused feed skips a long gap, because no loop is waiting for those broadcasts.
            if not self._recent or (lead > MAX_BROADCASTS_PER_PAGE and not self._seats):
                self._restart_at(position)
            later = self._find_later(position)
            if later:
                seat.page = BroadcastPage(position=self.position, events=later)
                return "served"
            seat.is_in_step = later is not None
            if not (seat.is_in_step or lead > 0 or is_newest):
                return "unknown"
            if seat.is_in_step and self._confirmed_at_ms >= heartbeat_at_ms:
                return "silent"
            seat.is_due = now_ms >= heartbeat_at_ms
            return self._add(seat)

    def has(self, position: str) -> bool:
        with self._lock:
            return self._find_later(position) is not None

    def deliver(self, page: BroadcastPage, now_ms: int) -> None:
        """Takes the page that follows `position`, and wakes the seats that it concerns."""
        with self._lock:
            channels = {None, *(event.channel for event in page.events)}
            concerned = (seat for each in channels for seat in self._seats_by_channel.get(each, ()))
            for seat in self._seats if page.reset else concerned:
                # A seat that already has a page finds the later ones in `_recent`.
                if seat.is_in_step and seat.page is None:
                    seat.page = page
                seat.wake_up.set()
            if page.reset:
                self._restart_at(page.position)
            else:
                self._append(page.events)
            if not page.has_more:
                self._confirmed_at_ms = now_ms
            if page.events and not page.has_more:
                self.last_values_at = monotonic()

    def leave(self, seat: Seat) -> None:
        """Removes the seat. If it has slept through other channels' values, it gets their end as
        an empty page."""
        with self._lock:
            if seat not in self._seats:
                return
            if seat.is_in_step and seat.page is None:
                seat.page = BroadcastPage(position=self.position)
            for channel in (None, *seat.channels):
                seats = self._seats_by_channel.get(channel, set())
                seats.discard(seat)
                if not seats:
                    self._seats_by_channel.pop(channel, None)
            if self._reader is seat:
                self._reader = None
            del self._seats[seat]

    def pass_on_reading(self) -> None:
        """Wakes a sleeper if there is no reader. A loop calls this when it will not join again
        immediately."""
        with self._lock:
            if self._reader is None and self._seats:
                # The latest seat usually has the latest heartbeat, and so stays the reader longest.
                next(reversed(self._seats)).wake_up.set()

    def _add(self, seat: Seat) -> Literal["reader", "sleeper"]:
        seat.wake_up.clear()
        self._seats[seat] = None
        if self._reader is None:
            self._reader = seat
            self.is_request_long = not self.has_heartbeats
        needs_any_page = seat.is_due or not seat.is_in_step
        for channel in [None] if needs_any_page else seat.channels:
            self._seats_by_channel.setdefault(channel, set()).add(seat)
        return "reader" if self._reader is seat else "sleeper"

    def _find_later(self, position: str) -> list[StoredBroadcast] | None:
        """Returns the broadcasts after a position, or None if the feed does not have it."""
        index = _id_of(position) - _id_of(self._recent[0].position)
        if 0 <= index < len(self._recent) and self._recent[index].position == position:
            return self._recent[index + 1 :]
        return None

    def _restart_at(self, position: str) -> None:
        self._confirmed_at_ms = -1
        self._recent = [StoredBroadcast(position, "", msgspec.Raw())]

    def _append(self, events: list[StoredBroadcast]) -> None:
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
