"""Tickets: the futures by which callers wait for a store's thread to run their database operation.

A caller puts its ticket into the store's backlog. The store's thread takes it from there, runs the
operation, and delivers the outcome, which is a result or an error. `SyncTicket` is for a waiting
thread, and `AsyncTicket` is for an event loop.

A signal handler can raise an exception almost anywhere in a waiting thread, so the order of the
statements in `SyncTicket` matters: see `runtime/interrupts.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from time import monotonic
from typing import Any, Protocol

from mqlite.engine.steps import Operation
from mqlite.runtime.interrupts import try_acquire
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock
from mqlite.stores.lock_handles import LockHandle


class ResultSink(Protocol):
    """Receives an outcome on an event loop's thread, as an `asyncio.Future` does."""

    def done(self) -> bool:
        """Whether the caller has stopped waiting."""

    def set_result(self, result: Any, /) -> None: ...

    def set_exception(self, error: BaseException, /) -> None: ...


_TicketsByLoop = dict["asyncio.AbstractEventLoop", list["AsyncTicket"]]
RemoveTicket = Callable[["Ticket"], bool]
"""A function that removes a ticket from the backlog. It returns False if the ticket is no longer
there, normally because it has started."""


class Ticket:
    """A request to the store's thread. Nothing waits for the outcome of a plain `Ticket`.

    A ticket has either an `operation` to run, or a `lock_handle`. With a `lock_handle`, it asks for
    the writer lock, which gives its caller the use of a SQLite store's writing connection.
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
        on_abandoned: Callable[[Any], object] | None = None,
        lock_handle: LockHandle | None = None,
    ) -> None:
        self.operation = operation
        self.deadline = deadline
        """The monotonic time by which the ticket must have started."""
        self.on_abandoned = (
            on_abandoned if lock_handle is None else lambda _: lock_handle.release_if_held()
        )
        """Receives the result, on any thread, if the request succeeds after its caller has stopped
        waiting. It can then undo the work. For a lock request, it releases the lock."""
        self.lock_handle = lock_handle
        self.started = False
        self.size_bytes = 0 if operation is None else operation.estimated_bytes
        self.may_use_reserve = operation is None or operation.is_settlement
        """Whether the ticket can use the last part of the backlog's capacity. That part is reserved
        for lock requests and settlements, such as completing a message."""
        self.result: Any = None
        self.error: BaseException | None = None
        self._init_subclass_fields()

    def _init_subclass_fields(self) -> None:
        """Called at the end of `__init__`."""

    @property
    def is_wanted(self) -> bool:
        """Whether the operation should still run."""
        return True

    def notify_caller(self, tickets_by_loop: _TicketsByLoop) -> None:
        """Tells the caller that the outcome is set.

        An `AsyncTicket` instead adds itself to `tickets_by_loop`, so that `deliver_outcomes` can
        wake each event loop once for all its tickets.
        """

    def report_abandoned(self) -> None:
        """Passes a committed result to `on_abandoned`, because the caller is gone. Idempotent."""
        callback, self.on_abandoned = self.on_abandoned, None
        if callback is not None and self.error is None:
            callback(self.result)


class SyncTicket(Ticket):
    """The ticket of a waiting thread, which a signal handler can interrupt at any point."""

    __slots__ = ("_caller_left", "_pending_lock")

    def _init_subclass_fields(self) -> None:
        self._caller_left = False
        self._pending_lock = new_lock()
        """Locked until the ticket has its outcome. The caller waits by acquiring it."""
        self._pending_lock.acquire()

    @property
    def is_wanted(self) -> bool:
        return not self._caller_left

    def notify_caller(self, tickets_by_loop: _TicketsByLoop) -> None:
        if self._caller_left:
            self.report_abandoned()
        self._pending_lock.release()

    def wait(
        self,
        enqueue: Callable[[Ticket], None],
        withdraw: RemoveTicket,
        on_timeout: Callable[[], Exception],
    ) -> Any:
        """Adds the ticket to the backlog with `enqueue`, and waits for the result.

        Raises the operation's error, or `on_timeout()` if the operation has not started by the
        deadline. The caller enforces that deadline itself, in case the store's thread is stuck.
        """
        error: BaseException | None
        try:
            enqueue(self)
            if try_acquire(self._pending_lock, max(0.0, self.deadline - monotonic())):
                self._pending_lock.release()
                error = self.error
            else:
                error = on_timeout()
                if not withdraw(self):  # it has started, so wait for the real outcome
                    with self._pending_lock:
                        error = self.error
            if error is None:
                return self.result
        except BaseException:
            # Set this first. If the cleanup below is interrupted too, the store's thread sees the
            # flag and handles the result.
            self._caller_left = True
            # If the operation has started, wait for it, and pass its result to `on_abandoned`.
            if not withdraw(self) and self.started:
                with self._pending_lock:
                    self.report_abandoned()
            raise
        raise error


class AsyncTicket(Ticket):
    """The ticket of a caller on the running event loop."""

    __slots__ = ("deadline_watch_set", "loop", "result_sink")

    def __init__(
        self,
        operation: Operation[Any] | None,
        deadline: float,
        on_abandoned: Callable[[Any], object] | None = None,
        lock_handle: LockHandle | None = None,
        result_sink: ResultSink | None = None,
    ) -> None:
        super().__init__(operation, deadline, on_abandoned, lock_handle)
        self.loop = asyncio.get_running_loop()
        self.result_sink: Any = result_sink or self.loop.create_future()
        """Receives the outcome."""
        self.deadline_watch_set: dict[AsyncTicket, None] = {}
        """The set of tickets whose deadlines are being checked. `TicketDeadlineWatcher.watch`
        assigns it, so that `deliver` can remove this ticket from it."""

    @property
    def is_wanted(self) -> bool:
        return not self.result_sink.done()

    def notify_caller(self, tickets_by_loop: _TicketsByLoop) -> None:
        tickets = tickets_by_loop.get(self.loop)
        if tickets is None:
            tickets_by_loop[self.loop] = [self]
        else:
            tickets.append(self)

    def deliver(self) -> None:
        """Delivers the outcome to the waiter. Must run on the loop's thread."""
        self.deadline_watch_set.pop(self, None)
        if self.result_sink.done():
            self.report_abandoned()
        elif self.error is not None:
            self.result_sink.set_exception(self.error)
        else:
            self.result_sink.set_result(self.result)


def deliver_outcomes(tickets: Iterable[Ticket]) -> None:
    """Delivers each ticket's outcome to its caller, waking each event loop only once."""
    tickets_by_loop: _TicketsByLoop = {}
    for ticket in tickets:
        ticket.notify_caller(tickets_by_loop)
    for loop, loop_tickets in tickets_by_loop.items():
        try:
            loop.call_soon_threadsafe(_deliver_all, loop_tickets)
        except RuntimeError:  # the loop is closed, so its tasks are gone
            for ticket in loop_tickets:
                ticket.report_abandoned()


def _deliver_all(tickets: list[AsyncTicket]) -> None:
    for ticket in tickets:
        ticket.deliver()
