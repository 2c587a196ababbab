"""Futures by which threads and tasks wait for a store's thread to run their database operation.

A *ticket* is such a future, together with its request. The thread or task that waits for it is its
*caller*, and its *outcome* is a result or an error. Tickets that have not started wait in the
*backlog*.

Callers enforce their own deadlines, so that a wait ends even if the store's thread is stuck. A
thread does that in `SyncTicket.wait`. The tasks of an event loop share one timer in `TicketDeadlineWatcher`.

A signal handler can raise an exception almost anywhere in a waiting thread; that is an *interrupt*.
The order of many statements here matters for that reason: see `runtime/interrupts.py`.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable
from time import monotonic
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

from mqlite.engine.steps import Operation
from mqlite.errors import Closed, Unavailable
from mqlite.runtime.interrupts import try_acquire
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock

_DEADLINE_CHECK_S: Final = 0.05
"""How often waiting tasks are checked for expired deadlines."""
MAX_PENDING: Final = 16_384
MAX_PENDING_BYTES: Final = 64 * 1024 * 1024
_SEND_SHARE: Final = 0.75
"""The share of the backlog that ordinary operations, such as sends, can fill. The rest is kept for
operations marked `settles`, which mainly renew leases or end the delivery of a message. Refusing
those would make finished work run again."""


class ResultSink(Protocol):
    """Receives an outcome on an event loop's thread. It is a future, or an object that acts like
    one."""

    def done(self) -> bool:
        """Whether the caller has stopped waiting."""

    def set_result(self, result: Any, /) -> None: ...

    def set_exception(self, error: BaseException, /) -> None: ...


RemoveTicket = Callable[["Ticket"], bool]
"""A function that removes a ticket from the backlog. It returns False if the ticket is no longer
there, normally because it has started."""


class LockHandle:
    """Records whether one caller holds a lock. Another thread can acquire it for that caller.

    The lock must be released exactly once, so no interrupt may come between changing the lock and
    changing `held`. CPython checks for interrupts after a direct call of `acquire`, so the methods
    call it by unpacking a `map`, which has no such check.
    """

    __slots__ = ("held", "lock")

    def __init__(self, lock: threading.Lock) -> None:
        self.held = False
        self.lock = lock

    def try_acquire(self) -> bool:
        """Acquires the lock if it is free. Returns whether it did."""
        (self.held,) = map(self.lock.acquire, (False,))
        return self.held

    def acquire_within(self, seconds: float) -> bool:
        """Waits up to `seconds` for the lock. Returns whether it was acquired."""
        (self.held,) = map(self.lock.acquire, (True,), (seconds,))
        return self.held

    def release_if_held(self) -> None:
        """Releases the lock if this handle holds it. It is used when the lock was acquired for a
        caller who has stopped waiting."""
        if self.held:
            self.held = False
            self.lock.release()


class TransactionLockHandle(LockHandle):
    """A transaction's handle on a lock.

    If the lock is held, `undo_and_release()` calls `undo` and releases the lock. An interrupt could stop a
    Python method before its first line, even in a `finally`. So `undo_and_release` is a C function: the
    `close` method of a generator that does this cleanup.
    """

    __slots__ = ("undo_and_release",)

    def __init__(self, lock: threading.Lock, undo: Callable[[], None] | None = None) -> None:
        super().__init__(lock)
        releaser = self._release_when_closed(undo)
        next(releaser)
        self.undo_and_release = releaser.close

    def _release_when_closed(self, undo: Callable[[], None] | None) -> Generator[None]:
        """A generator that pauses at its `yield`, and does the cleanup when it is closed."""
        try:
            yield
        finally:
            if self.held:
                try:
                    if undo is not None:
                        undo()
                finally:
                    self.held = False
                    self.lock.release()


class Ticket:
    """A request in the backlog.

    A ticket normally asks the store's thread to run an `operation`. A ticket with a `lock_handle`
    instead asks for the *writer lock*, which gives one thread the use of a SQLite store's writing
    connection.

    `deadline` is the monotonic time by which the ticket must have started. If the operation commits
    after its caller has stopped waiting, the callback `abandoned` receives the result, so that it
    can undo the work. That callback can run on any thread.
    """

    __slots__ = (
        "deadline",
        "error",
        "lock_handle",
        "may_use_reserve",
        "on_abandoned",
        "operation",
        "result",
        "size_bytes",
        "started",
    )

    def __init__(
        self,
        operation: Operation[Any] | None,
        deadline: float,
        abandoned: Callable[[Any], object] | None = None,
        lock_handle: LockHandle | None = None,
    ) -> None:
        self.operation = operation
        self.deadline = deadline
        # If the lock was granted to a caller that has stopped waiting, it must be released again.
        self.on_abandoned = (
            abandoned if lock_handle is None else lambda _: lock_handle.release_if_held()
        )
        self.lock_handle = lock_handle
        self.started = False
        self.size_bytes = 0 if operation is None else operation.estimated_bytes
        self.may_use_reserve = operation is None or operation.is_settlement
        """Whether the ticket can fill the backlog beyond `_SEND_SHARE`. A request for the writer
        lock always can."""
        self.result: Any = None
        self.error: BaseException | None = None
        self._prepare()

    def _prepare(self) -> None:
        """A hook for subclasses to initialize their own fields."""

    @property
    def is_wanted(self) -> bool:
        """Whether the operation should still run."""
        return True

    def finish(self, loops: dict[asyncio.AbstractEventLoop, list[AsyncTicket]]) -> None:
        """Delivers the outcome. This default does nothing, because no caller waits for a plain
        `Ticket`.

        An `AsyncTicket` only adds itself to `loops`, which collects tickets by event loop, so that
        `deliver_outcomes` can wake each loop once.
        """

    def report_abandoned(self) -> None:
        """Passes a committed result to `abandoned`, because the caller is gone. Idempotent."""
        abandoned, self.on_abandoned = self.on_abandoned, None
        if abandoned is not None and self.error is None:
            abandoned(self.result)


class SyncTicket(Ticket):
    """The ticket of a waiting thread, which a signal handler can interrupt at any point."""

    __slots__ = ("_caller_left", "_done")

    def _prepare(self) -> None:
        """Creates `_done`, a lock that stays locked until the ticket has its outcome."""
        self._caller_left = False
        self._done = new_lock()
        self._done.acquire()

    @property
    def is_wanted(self) -> bool:
        return not self._caller_left

    def finish(self, loops: dict[asyncio.AbstractEventLoop, list[AsyncTicket]]) -> None:
        if self._caller_left:
            self.report_abandoned()
        self._done.release()

    def wait(
        self,
        join: Callable[[Ticket], None],
        drop: RemoveTicket,
        on_timeout: Callable[[], Exception],
    ) -> Any:
        """Adds the ticket to the backlog with `join`, and waits for the result. Raises the
        operation's error, or `on_timeout()` if the operation has not started by the deadline."""
        error: BaseException | None
        try:
            join(self)
            if try_acquire(self._done, max(0.0, self.deadline - monotonic())):
                self._done.release()
                error = self.error
            else:
                error = on_timeout()
                if not drop(self):  # it has started, so wait for the real outcome
                    with self._done:
                        error = self.error
            if error is None:
                return self.result
        except BaseException:
            # Set this first. If the cleanup below is interrupted too, the store's thread sees the
            # flag and handles the result.
            self._caller_left = True
            # If the operation has started, wait for it, and pass its result to `abandoned`.
            if not drop(self) and self.started:
                with self._done:
                    self.report_abandoned()
            raise
        raise error


class AsyncTicket(Ticket):
    """The ticket of a caller on the running event loop. `waiter` defaults to a new future."""

    __slots__ = ("loop", "waiter", "watched")

    def __init__(
        self,
        operation: Operation[Any] | None,
        deadline: float,
        abandoned: Callable[[Any], object] | None = None,
        lock_handle: LockHandle | None = None,
        waiter: ResultSink | None = None,
    ) -> None:
        super().__init__(operation, deadline, abandoned, lock_handle)
        self.loop = asyncio.get_running_loop()
        self.waiter: Any = waiter or self.loop.create_future()
        self.watched: dict[AsyncTicket, None] = {}
        """The ordered set from which `deliver` removes this ticket. `TicketDeadlineWatcher.watch` replaces
        it with the set of tickets whose deadlines it checks."""

    @property
    def is_wanted(self) -> bool:
        return not self.waiter.done()

    def finish(self, loops: dict[asyncio.AbstractEventLoop, list[AsyncTicket]]) -> None:
        tickets = loops.get(self.loop)
        if tickets is None:
            loops[self.loop] = [self]
        else:
            tickets.append(self)

    def deliver(self) -> None:
        """Delivers the outcome to the waiter. Must run on the loop's thread."""
        self.watched.pop(self, None)
        if self.waiter.done():
            self.report_abandoned()
        elif self.error is not None:
            self.waiter.set_exception(self.error)
        else:
            self.waiter.set_result(self.result)


def deliver_outcomes(tickets: Iterable[Ticket]) -> None:
    """Delivers each ticket's outcome to its caller, waking each event loop only once."""
    loops: dict[asyncio.AbstractEventLoop, list[AsyncTicket]] = {}
    for ticket in tickets:
        ticket.finish(loops)
    for loop, waiting in loops.items():
        try:
            loop.call_soon_threadsafe(_deliver_all, waiting)
        except RuntimeError:  # the loop is closed, so its tasks are gone
            for ticket in waiting:
                ticket.report_abandoned()


def timeout_error() -> Unavailable:
    """Returns the error for a ticket that did not start before its deadline."""
    return Unavailable("timed out waiting for the writer lock", reason="overloaded", retry_after=1)


def _deliver_all(tickets: list[AsyncTicket]) -> None:
    for ticket in tickets:
        ticket.deliver()


class TicketDeadlineWatcher:
    """Enforces the deadlines of one event loop's tickets. Used only on that loop's thread."""

    def __init__(self, drop: RemoveTicket, on_timeout: Callable[[], Exception]) -> None:
        self._drop = drop
        self._on_timeout = on_timeout
        self._waiting: dict[AsyncTicket, None] = {}
        # The timer's handle is not stored, because it refers to the loop, and would keep a closed
        # loop from being freed.
        self._timer_is_set = False
        self.tickets_this_iteration: list[AsyncTicket] = []
        """The tickets that arrived in the current iteration of the loop. SQLite's writer collects
        them here, so that they can share a transaction."""

    def watch(self, ticket: AsyncTicket) -> None:
        """Fails the ticket with `on_timeout()` if it has not started by its deadline."""
        self._waiting[ticket] = None
        ticket.watched = self._waiting
        if not self._timer_is_set:
            ticket.loop.call_later(_DEADLINE_CHECK_S, self._expire_overdue, ticket.loop)
            self._timer_is_set = True

    async def wait(self, ticket: AsyncTicket) -> Any:
        """Waits for the ticket's result. Raises the operation's error, or `on_timeout()` at the
        deadline."""
        self.watch(ticket)
        future: asyncio.Future[Any] = ticket.waiter
        try:
            return await future
        except asyncio.CancelledError:
            self._waiting.pop(ticket, None)
            self._drop(ticket)
            if not future.cancelled() and future.exception() is None:
                # The task was canceled after its result was set, but before it could resume.
                ticket.report_abandoned()
            raise

    def _expire_overdue(self, loop: asyncio.AbstractEventLoop) -> None:
        """Fails the overdue tickets that have not started, and sets the timer again if any are
        still waiting."""
        try:
            now = monotonic()
            for ticket in [each for each in self._waiting if each.deadline <= now]:
                if ticket.is_wanted and self._drop(ticket):
                    ticket.error = self._on_timeout()
                    ticket.deliver()
        finally:
            self._timer_is_set = bool(self._waiting)
            if self._timer_is_set:
                loop.call_later(_DEADLINE_CHECK_S, self._expire_overdue, loop)


class DeadlineWatchersByLoop:
    """Keeps one `TicketDeadlineWatcher` for each event loop."""

    def __init__(self, drop: RemoveTicket, on_timeout: Callable[[], Exception]) -> None:
        self._drop = drop
        self._on_timeout = on_timeout
        self._loops: WeakKeyDictionary[asyncio.AbstractEventLoop, TicketDeadlineWatcher] = (
            WeakKeyDictionary()
        )
        self._lock_for_new_loops = new_lock()

    async def wait(self, ticket: AsyncTicket) -> Any:
        """See `TicketDeadlineWatcher.wait`."""
        return await self.for_loop(ticket.loop).wait(ticket)

    def for_loop(self, loop: asyncio.AbstractEventLoop) -> TicketDeadlineWatcher:
        """Returns the `TicketDeadlineWatcher` of this loop, creating it on first use."""
        tasks = self._loops.get(loop)
        if tasks is None:
            with self._lock_for_new_loops:
                tasks = self._loops[loop] = TicketDeadlineWatcher(self._drop, self._on_timeout)
        return tasks


class BacklogLimits:
    """Limits the number and the total size of waiting operations."""

    def __init__(self, max_pending: int = MAX_PENDING, max_bytes: int = MAX_PENDING_BYTES) -> None:
        self._limits_by_settles = {
            True: (max_pending, max_bytes),
            False: (int(max_pending * _SEND_SHARE), int(max_bytes * _SEND_SHARE)),
        }
        """The maximum number and total size, by `Ticket.may_use_reserve`."""

    def check(self, ticket: Ticket, waiting_count: int, waiting_bytes: int) -> None:
        """Raises Unavailable if the ticket does not fit into a backlog of this length and size."""
        max_count, max_bytes = self._limits_by_settles[ticket.may_use_reserve]
        # An empty backlog accepts any size, or an oversized operation could never run.
        if waiting_count >= max_count or (
            waiting_count and waiting_bytes + ticket.size_bytes > max_bytes
        ):
            raise Unavailable(
                f"{waiting_count} operations ({waiting_bytes} bytes) are already waiting for the database",
                reason="overloaded",
                retry_after=1,
            )


class Backlog:
    """The FIFO queue of tickets that wait for the store's thread. Thread-safe."""

    def __init__(self, max_pending: int = MAX_PENDING, max_bytes: int = MAX_PENDING_BYTES) -> None:
        self._admission = BacklogLimits(max_pending, max_bytes)
        self.wait_count = 0
        """The number of tickets that have waited and then started."""
        self.waited_s = 0.0
        """Their total waiting time."""
        self._tickets: OrderedDict[Ticket, float] = OrderedDict()
        """Each ticket, with the monotonic time at which it was added."""
        self.waiting = self._tickets.keys()
        """A live view of the tickets. Other code can test it for emptiness without taking the lock
        or calling a method."""
        self._bytes = 0
        self._closed = False
        self._drained = False
        """Whether the store's thread has found the backlog empty after `close`. That thread then
        ends, so no further ticket could run."""
        self._idle = False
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
            self._admission.check(ticket, len(self._tickets), self._bytes)
            self._append(ticket)

    def add_ignoring_limits(self, ticket: Ticket) -> None:
        """Appends a ticket that finishes work that was accepted earlier, such as undoing a receive.
        It is accepted even if the backlog is full or closing. Raises Closed once `_drained` is
        set."""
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
            self._bytes -= ticket.size_bytes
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
                self._idle = True
            self._wakeup.acquire()

    def first(self) -> Ticket | None:
        """Returns the next ticket without removing it."""
        with self._lock:
            return next(iter(self._tickets), None)

    def take_operation(self, capacity: int, only: Ticket | None = None) -> Ticket | None:
        """Removes and returns the first ticket, if it has an operation of at most `capacity` bytes.
        If `only` is given, the first ticket must also be that one. Otherwise returns None."""
        with self._lock:
            ticket = next(iter(self._tickets), None)
            if ticket is None or ticket.operation is None or ticket.size_bytes > capacity:
                return None
            if only is not None and ticket is not only:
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
            if self._idle:
                self._idle = False
                self._wakeup.release()

    def _append(self, ticket: Ticket) -> None:
        now = monotonic()
        # Make no call between adding the ticket and waking the store's thread: an interrupt there
        # would leave that thread asleep.
        self._tickets[ticket] = now
        self._bytes += ticket.size_bytes
        if self._idle:
            self._idle = False
            self._wakeup.release()

    def _remove_first(self, ticket: Ticket) -> None:
        _, added_at = self._tickets.popitem(last=False)
        self.wait_count += 1
        self.waited_s += monotonic() - added_at
        ticket.started = True
        self._bytes -= ticket.size_bytes
