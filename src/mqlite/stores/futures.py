"""Futures (*tickets*) by which threads and tasks wait for a store's thread to run their operation.

Each waiter watches its own deadline: a thread in `SyncTicket.wait`, the tasks of an event loop by
one timer of their `WaitingTasks`. So a wait ends even while the store's thread is stuck.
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
from mqlite.runtime.interrupts import taken
from mqlite.runtime.lazy_imports import asyncio

_LOOK_S: Final = 0.05
"""How often waiting tasks are looked at for those whose time is over."""
MAX_PENDING: Final = 16_384
MAX_PENDING_BYTES: Final = 64 * 1024 * 1024
_SEND_SHARE: Final = 0.75
"""What sends may fill. The rest is kept for settles and renewals: refused, they would
turn work that is done into work that is done twice."""


class Waiter(Protocol):
    """Who waits on an event loop for an answer, and is told on its thread: a future, or whoever
    needs no task for that."""

    def done(self) -> bool:
        """Whether nobody waits any more."""

    def set_result(self, answer: Any, /) -> None: ...

    def set_exception(self, error: BaseException, /) -> None: ...


Drop = Callable[["Ticket"], bool]
"""Takes a ticket out of the backlog; False where it has already started."""


class Turn:
    """The writer connection in the hands of one holder, as `held` says. That changes together
    with the lock, with no call in between, so it is given back once, by whoever."""

    __slots__ = ("held", "lock")

    def __init__(self, lock: threading.Lock) -> None:
        self.held = False
        self.lock = lock

    def take_at_once(self) -> bool:
        """Whether it was free."""
        (self.held,) = map(self.lock.acquire, (False,))
        return self.held

    def take_within(self, seconds: float) -> bool:
        """Whether it came free in time."""
        (self.held,) = map(self.lock.acquire, (True,), (seconds,))
        return self.held

    def take_back(self) -> None:
        """For the thread that has handed it over to somebody who is gone."""
        if self.held:
            self.held = False
            self.lock.release()


class TransactionTurn(Turn):
    """`give_back` ends it for good, after `undo`. It is one function in C: as the first call of a `finally` it
    is made whatever else interrupts."""

    __slots__ = ("give_back",)

    def __init__(self, lock: threading.Lock, undo: Callable[[], None] | None = None) -> None:
        super().__init__(lock)
        ending = self._ending(undo)
        next(ending)
        self.give_back = ending.close

    def _ending(self, undo: Callable[[], None] | None) -> Generator[None]:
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
    """A caller in the backlog: with an operation for the writer thread to run, or without
    one, wanting the `turn` for itself. `deadline` is on the monotonic clock. `abandoned` is
    called, on any thread, with a committed result that nobody waits for any longer."""

    __slots__ = (
        "abandoned",
        "deadline",
        "error",
        "operation",
        "result",
        "settles",
        "size",
        "started",
        "turn",
    )

    def __init__(
        self,
        operation: Operation[Any] | None,
        deadline: float,
        abandoned: Callable[[Any], object] | None = None,
        turn: Turn | None = None,
    ) -> None:
        self.operation = operation
        self.deadline = deadline
        self.abandoned = abandoned if turn is None else lambda _: turn.take_back()
        self.turn = turn
        self.started = False
        self.size = 0 if operation is None else operation.size
        self.settles = operation is None or operation.settles
        self.result: Any = None
        self.error: BaseException | None = None
        self._prepare()

    def _prepare(self) -> None:
        """What the one who waits needs beside."""

    @property
    def wanted(self) -> bool:
        """Whether it is still of use to run the operation."""
        return True

    def finish(self, loops: dict[asyncio.AbstractEventLoop, list[AsyncTicket]]) -> None:
        """The outcome is known. Nobody waits for a plain ticket's."""

    def forsaken(self) -> None:
        """The caller is gone: pass a committed result to `abandoned`. Idempotent."""
        abandoned, self.abandoned = self.abandoned, None
        if abandoned is not None and self.error is None:
            abandoned(self.result)


class SyncTicket(Ticket):
    """A waiting thread. An exception may come out of a signal handler wherever it is."""

    __slots__ = ("_done", "_left")

    def _prepare(self) -> None:
        self._left = False
        self._done = threading.Lock()
        self._done.acquire()

    @property
    def wanted(self) -> bool:
        return not self._left

    def finish(self, loops: dict[asyncio.AbstractEventLoop, list[AsyncTicket]]) -> None:
        if self._left:
            self.forsaken()
        self._done.release()

    def wait(
        self, join: Callable[[Ticket], None], drop: Drop, late: Callable[[], Exception]
    ) -> Any:
        """Join the backlog and wait for the result. Raises the operation's error, and `late()` at the
        deadline."""
        error: BaseException | None
        try:
            join(self)
            if taken(self._done, max(0.0, self.deadline - monotonic())):
                self._done.release()
                error = self.error
            else:
                error = late()
                if not drop(self):
                    with self._done:
                        error = self.error
            if error is None:
                return self.result
        except BaseException:
            # Said before anything else: this may be interrupted, too, and then the writer's
            # thread finds it.
            self._left = True
            if not drop(self) and self.started:
                with self._done:
                    self.forsaken()
            raise
        raise error


class AsyncTicket(Ticket):
    """Somebody who waits on the running event loop: by default a task, by a future."""

    __slots__ = ("loop", "waiter", "watched")

    def __init__(
        self,
        operation: Operation[Any] | None,
        deadline: float,
        abandoned: Callable[[Any], object] | None = None,
        turn: Turn | None = None,
        waiter: Waiter | None = None,
    ) -> None:
        super().__init__(operation, deadline, abandoned, turn)
        self.loop = asyncio.get_running_loop()
        self.waiter: Any = waiter or self.loop.create_future()
        self.watched: dict[AsyncTicket, None] = {}
        """The tickets of its `WaitingTasks`, from which it removes itself when it is settled."""

    @property
    def wanted(self) -> bool:
        return not self.waiter.done()

    def finish(self, loops: dict[asyncio.AbstractEventLoop, list[AsyncTicket]]) -> None:
        tickets = loops.get(self.loop)
        if tickets is None:
            loops[self.loop] = [self]
        else:
            tickets.append(self)

    def settle(self) -> None:
        """Tell who waits; on the loop's thread."""
        self.watched.pop(self, None)
        if self.waiter.done():
            self.forsaken()
        elif self.error is not None:
            self.waiter.set_exception(self.error)
        else:
            self.waiter.set_result(self.result)


def hand_out(tickets: Iterable[Ticket]) -> None:
    """Tell every caller its outcome, waking each event loop once."""
    loops: dict[asyncio.AbstractEventLoop, list[AsyncTicket]] = {}
    for ticket in tickets:
        ticket.finish(loops)
    for loop, waiting in loops.items():
        try:
            loop.call_soon_threadsafe(_settle, waiting)
        except RuntimeError:  # the loop is closed, and its tasks with it
            for forsaken in waiting:
                forsaken.forsaken()


def too_late() -> Unavailable:
    """What a caller is told at its deadline."""
    return Unavailable("timed out waiting for the writer lock", reason="overloaded", retry_after=1)


def _settle(tickets: list[AsyncTicket]) -> None:
    for ticket in tickets:
        ticket.settle()


class WaitingTasks:
    """The waiting tasks of one event loop; used on its thread only."""

    def __init__(self, drop: Drop, late: Callable[[], Exception]) -> None:
        self._drop = drop
        self._late = late
        self._waiting: dict[AsyncTicket, None] = {}
        self._ticking = False  # the timer's handle would keep an ended loop alive
        self.round: list[AsyncTicket] = []
        """Those that have come in the present round of the loop."""

    def watch(self, ticket: AsyncTicket) -> None:
        """See to its deadline, at which it is told `late()`, until it is settled."""
        self._waiting[ticket] = None
        ticket.watched = self._waiting
        if not self._ticking:
            ticket.loop.call_later(_LOOK_S, self._tick, ticket.loop)
            self._ticking = True

    async def wait(self, ticket: AsyncTicket) -> Any:
        """The result of a task's ticket. Raises the operation's error, and `late()` at the
        deadline."""
        self.watch(ticket)
        future: asyncio.Future[Any] = ticket.waiter
        try:
            return await future
        except asyncio.CancelledError:
            self._waiting.pop(ticket, None)
            self._drop(ticket)
            if not future.cancelled() and future.exception() is None:
                # It was given its result, and cancelled before it could take it.
                ticket.forsaken()
            raise

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            now = monotonic()
            for ticket in [each for each in self._waiting if each.deadline <= now]:
                if ticket.wanted and self._drop(ticket):
                    ticket.error = self._late()
                    ticket.settle()
        finally:
            self._ticking = bool(self._waiting)
            if self._ticking:
                loop.call_later(_LOOK_S, self._tick, loop)


class LoopsTasks:
    """The waiting tasks of every event loop."""

    def __init__(self, drop: Drop, late: Callable[[], Exception]) -> None:
        self._drop = drop
        self._late = late
        self._loops: WeakKeyDictionary[asyncio.AbstractEventLoop, WaitingTasks] = (
            WeakKeyDictionary()
        )
        self._adding = threading.Lock()

    async def wait(self, ticket: AsyncTicket) -> Any:
        """See `WaitingTasks.wait`."""
        return await self.of(ticket.loop).wait(ticket)

    def of(self, loop: asyncio.AbstractEventLoop) -> WaitingTasks:
        """Those of one loop."""
        tasks = self._loops.get(loop)
        if tasks is None:
            with self._adding:
                tasks = self._loops[loop] = WaitingTasks(self._drop, self._late)
        return tasks


class Admission:
    """How much may wait."""

    def __init__(self, max_pending: int = MAX_PENDING, max_bytes: int = MAX_PENDING_BYTES) -> None:
        self._limits = {
            True: (max_pending, max_bytes),
            False: (int(max_pending * _SEND_SHARE), int(max_bytes * _SEND_SHARE)),
        }

    def check(self, ticket: Ticket, waiting: int, size: int) -> None:
        """Raises Unavailable where so many tickets that wait, of this size together, leave no room
        for another."""
        most, most_bytes = self._limits[ticket.settles]
        # Whatever its size, an operation may wait alone: it could never be admitted.
        if waiting >= most or (waiting and size + ticket.size > most_bytes):
            raise Unavailable(
                f"{waiting} operations ({size} bytes) are already waiting for the database",
                reason="overloaded",
                retry_after=1,
            )


class Backlog:
    """Who waits for the writer, first come first served. Thread-safe."""

    def __init__(self, max_pending: int = MAX_PENDING, max_bytes: int = MAX_PENDING_BYTES) -> None:
        self._admission = Admission(max_pending, max_bytes)
        self.waits = 0
        """How many have waited, and come to their turn."""
        self.waited_s = 0.0
        """For how long, all of them together."""
        self._tickets: OrderedDict[Ticket, float] = OrderedDict()
        self.waiting = self._tickets.keys()
        """A live view, which is tested for emptiness without a call."""
        self._bytes = 0
        self._closed = False
        self._ended = False
        self._idle = False
        self._lock = threading.Lock()
        self._bell = threading.Lock()
        """Taken, but for the moment in which it wakes the idle writer."""
        self._bell.acquire()

    def join(self, ticket: Ticket) -> None:
        """Raises Closed, and Unavailable where the backlog is full."""
        with self._lock:
            if self._closed:
                raise Closed
            self._admission.check(ticket, len(self._tickets), self._bytes)
            self._append(ticket)

    def follow_up(self, ticket: Ticket) -> None:
        """Join with work that admitted work left behind: no bound, also while closing.
        Raises Closed once the backlog has ended."""
        with self._lock:
            if self._ended:
                raise Closed
            self._append(ticket)

    def drop(self, ticket: Ticket) -> bool:
        """Leave the backlog; False where the ticket has already started."""
        with self._lock:
            if ticket not in self._tickets:
                return False
            del self._tickets[ticket]
            self._bytes -= ticket.size
            return True

    def wait(self) -> bool:
        """Until somebody waits; False when nobody ever will. For the writer's thread."""
        while True:
            with self._lock:
                if self._tickets:
                    return True
                if self._closed:
                    self._ended = True
                    return False
                self._idle = True
            self._bell.acquire()

    def first(self) -> Ticket | None:
        """The next ticket, which stays in the backlog."""
        with self._lock:
            return next(iter(self._tickets), None)

    def take(self, room: int, only: Ticket | None = None) -> Ticket | None:
        """The next operation, if it weighs no more than `room` bytes, and is the `only` one wanted."""
        with self._lock:
            ticket = next(iter(self._tickets), None)
            if ticket is None or ticket.operation is None or ticket.size > room:
                return None
            if only is not None and ticket is not only:
                return None
            self._remove_first(ticket)
            return ticket

    def take_handover(self) -> Ticket | None:
        """The next in the backlog, if it wants the writer for itself."""
        with self._lock:
            ticket = next(iter(self._tickets), None)
            if ticket is None or ticket.operation is not None:
                return None
            self._remove_first(ticket)
            return ticket

    def close(self) -> None:
        """Let nobody join; who is in the backlog stays."""
        with self._lock:
            self._closed = True
            if self._idle:
                self._idle = False
                self._bell.release()

    def _append(self, ticket: Ticket) -> None:
        now = monotonic()
        # From here on there is no call that could be interrupted, until the writer is woken.
        self._tickets[ticket] = now
        self._bytes += ticket.size
        if self._idle:
            self._idle = False
            self._bell.release()

    def _remove_first(self, ticket: Ticket) -> None:
        _, since = self._tickets.popitem(last=False)
        self.waits += 1
        self.waited_s += monotonic() - since
        ticket.started = True
        self._bytes -= ticket.size
