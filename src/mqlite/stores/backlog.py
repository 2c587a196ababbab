"""The bounded queue in which requests wait for a store's thread.

The SQLite store uses `Backlog`. The stores on a server have their own queues, and use only
`BacklogLimits`.
"""

from __future__ import annotations

from collections import OrderedDict
from time import monotonic
from typing import Final

from mqlite.errors import Closed, Unavailable
from mqlite.runtime.locks import new_lock
from mqlite.stores.tickets import QueueProgress, Ticket

MAX_PENDING: Final = 16_384
MAX_PENDING_BYTES: Final = 64 * 1024 * 1024
_ORDINARY_SHARE: Final = 0.75
"""The share of the backlog that ordinary operations, such as sends, can fill. The rest is
reserved for urgent tickets, which mainly complete messages or extend the time for processing them.
Refusing those would cause the messages to be processed again."""


class BacklogLimits:
    def __init__(self, max_pending: int = MAX_PENDING, max_bytes: int = MAX_PENDING_BYTES) -> None:
        self.are_enforced = True
        self._full_limits = (max_pending, max_bytes)
        self._ordinary_limits = (
            int(max_pending * _ORDINARY_SHARE),
            int(max_bytes * _ORDINARY_SHARE),
        )

    def check(self, ticket: Ticket, waiting_count: int, waiting_bytes: int) -> None:
        """Raises Unavailable if the ticket does not fit into a backlog of this length and size."""
        max_count, max_bytes = self._full_limits if ticket.is_urgent else self._ordinary_limits
        # An empty backlog accepts any size, or an oversized operation could never run.
        exceeds_max_bytes = waiting_count > 0 and waiting_bytes + ticket.size_bytes > max_bytes
        if self.are_enforced and (waiting_count >= max_count or exceeds_max_bytes):
            raise Unavailable(
                f"{waiting_count} operations ({waiting_bytes} bytes) are already waiting for the database",
                reason="overloaded",
                retry_after=1,
            )


class Backlog:
    """The FIFO queue of tickets that wait for the store's thread. Thread-safe."""

    def __init__(self, limits: BacklogLimits) -> None:
        self._limits = limits
        self.progress = QueueProgress()
        self.wait_count = 0
        """The number of tickets that have waited and then started."""
        self.waited_s = 0.0
        """Their total waiting time."""
        self._tickets: OrderedDict[Ticket, float] = OrderedDict()
        """Each ticket, with the monotonic time at which it was added."""
        self.waiting = self._tickets.keys()
        """A live view of the tickets. Other code can test it for emptiness without taking the lock
        or calling a method."""
        self._total_bytes = 0
        self._closed = False
        self._drained = False
        """Whether the store's thread has found the backlog empty after `close`. That thread then
        ends, so no further ticket could run."""
        self._thread_is_asleep = False
        """Whether the store's thread is blocked on `_wakeup`."""
        self._lock = new_lock()
        self._wakeup = new_lock()
        """Used as a semaphore: releasing it wakes the store's thread."""
        self._wakeup.acquire()

    def add(self, ticket: Ticket) -> None:
        """Appends the ticket. Raises Closed, or Unavailable if the backlog is full."""
        with self._lock:
            if self._closed:
                raise Closed
            self._limits.check(ticket, len(self._tickets), self._total_bytes)
            self._append(ticket)

    def add_ignoring_limits(self, ticket: Ticket) -> None:
        """Appends a ticket that finishes earlier work, such as undoing a receive, even if the
        backlog is full or closed. Raises Closed only if the store's thread is ending."""
        with self._lock:
            if self._drained:
                raise Closed
            self._append(ticket)

    def try_remove(self, ticket: Ticket) -> bool:
        """Removes the ticket. Returns False if it is not in the backlog, normally because it has
        started."""
        with self._lock:
            if ticket not in self._tickets:
                return False
            del self._tickets[ticket]
            self._total_bytes -= ticket.size_bytes
            return True

    def wait_for_tickets(self) -> bool:
        """Blocks the store's thread until there is a ticket. Returns False if closed and empty."""
        while True:
            with self._lock:
                if self._tickets:
                    return True
                if self._closed:
                    self._drained = True
                    return False
                self._thread_is_asleep = True
            self._wakeup.acquire()

    def first(self) -> Ticket | None:
        with self._lock:
            return next(iter(self._tickets), None)

    def take_operation(self, max_size_bytes: int, expected: Ticket | None = None) -> Ticket | None:
        """Removes and returns the first ticket, if it has an operation of at most `max_size_bytes`.
        If `expected` is given, the first ticket must also be that one. Otherwise returns None."""
        with self._lock:
            ticket = next(iter(self._tickets), None)
            if ticket is None or ticket.operation is None or ticket.size_bytes > max_size_bytes:
                return None
            if expected is not None and ticket is not expected:
                return None
            self._remove_first(ticket)
            return ticket

    def take_lock_request(self) -> Ticket | None:
        """Removes and returns the first ticket if it asks for the writer lock; otherwise None."""
        with self._lock:
            ticket = next(iter(self._tickets), None)
            if ticket is None or ticket.operation is not None:
                return None
            self._remove_first(ticket)
            return ticket

    def close(self) -> None:
        """Refuses new tickets. Those already queued remain."""
        with self._lock:
            self._closed = True
            if self._thread_is_asleep:
                self._thread_is_asleep = False
                self._wakeup.release()

    def _append(self, ticket: Ticket) -> None:
        ticket.follow(self.progress)
        now = monotonic()
        # Call no function between adding the ticket and `release`. Python can run a signal handler
        # at any call, and if the handler raised, the store's thread would stay asleep.
        self._tickets[ticket] = now
        self._total_bytes += ticket.size_bytes
        if self._thread_is_asleep:
            self._thread_is_asleep = False
            self._wakeup.release()

    def _remove_first(self, ticket: Ticket) -> None:
        _, added_at = self._tickets.popitem(last=False)
        self.wait_count += 1
        self.waited_s += monotonic() - added_at
        ticket.started = True
        self._total_bytes -= ticket.size_bytes
