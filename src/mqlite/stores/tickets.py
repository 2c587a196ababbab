"""Tickets: the futures with which callers wait for their database operations.

A thread waits with a `SyncTicket`, and a coroutine waits with an `AsyncTicket`. If no caller waits
for the outcome, a plain `Ticket` is enough.

A caller can stop waiting, because of Ctrl-C or because its task is canceled. If the operation
succeeds anyway, its result is *abandoned*, and may have to be undone. For example, messages that
were received for that caller must go back to their queue.

A ticket's timeout is meant for a database that is stuck. It therefore starts again whenever the
store finishes a ticket of the same queue, so that a burst of calls can take as long as it needs.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol

from mqlite.engine.operations import Operation
from mqlite.errors import OutcomeUnknown, Unavailable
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
"""A function that removes a ticket from the backlog. It returns False if the ticket is not there,
normally because the store's thread has already taken the ticket."""


_MIN_RESTARTED_TIMEOUT_S: Final = 0.5
"""A shorter timeout does not start again, because its caller has something better to do than wait."""


class QueueProgress:
    """When a queue of tickets last advanced, in monotonic seconds."""

    __slots__ = ("advanced_at",)

    def __init__(self) -> None:
        self.advanced_at = -inf

    def record(self, finished: Iterable[Ticket]) -> None:
        """Records progress if the database has served any of these tickets."""
        for ticket in finished:
            if not isinstance(ticket.error or ticket.result, Unavailable | OutcomeUnknown):
                self.advanced_at = monotonic()
                return


_NOT_QUEUED: Final = QueueProgress()


class LockTries(NamedTuple):
    """When a ticket first met a held lock on a server, and when it last did, in monotonic seconds."""

    began_at: float
    tried_at: float
    timeout_error: Unavailable
    """The error that the ticket gets at its deadline."""


class Ticket:
    """A request to the store's thread. There are two kinds of request:

    - A ticket with an `operation` asks the store to run that operation.
    - A ticket with a `lock_handle` is a *lock request*. Its caller wants to use a SQLite store's
      connection directly, and asks the store to acquire the lock that guards the connection.
    """

    __slots__ = (
        "_deadline",
        "_progress",
        "_timeout_s",
        "error",
        "is_urgent",
        "lock_handle",
        "lock_tries",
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
        self._deadline = deadline
        self._timeout_s = deadline - monotonic()
        self._progress = _NOT_QUEUED
        self.on_abandoned = (
            on_abandoned if lock_handle is None else lambda _: lock_handle.release_if_held()
        )
        """Called with an abandoned result, on any thread, to undo the work. For a lock request, it
        releases the lock."""
        self.lock_handle = lock_handle
        self.lock_tries: LockTries | None = None
        self.started = False
        self.size_bytes = 0 if operation is None else operation.estimated_bytes
        self.is_urgent = operation is None or operation.is_settlement
        """True for a lock request, and for an operation such as completing a message. The store
        reserves part of its capacity for urgent tickets."""
        self.result: Any = None
        self.error: BaseException | None = None
        self._init_subclass_fields()

    def _init_subclass_fields(self) -> None:
        """Lets a subclass set its own fields without overriding `__init__`."""

    @property
    def merge_key(self) -> Hashable:
        spec = self.operation.merge_spec if self.operation else None
        return spec.key if spec else None

    @property
    def deadline(self) -> float:
        """The monotonic time by which the ticket must have started. It can move to a later time."""
        if self._timeout_s < _MIN_RESTARTED_TIMEOUT_S:
            return self._deadline
        return max(self._deadline, self._progress.advanced_at + self._timeout_s)

    def follow(self, progress: QueueProgress) -> None:
        """Makes the deadline move with the progress of the queue that the ticket enters."""
        if self._progress is not _NOT_QUEUED:
            self._deadline = self.deadline
        self._progress = progress

    @property
    def is_wanted(self) -> bool:
        """False once the caller has stopped waiting. A plain `Ticket` is always wanted."""
        return True

    def notify_caller(self, tickets_by_loop: _TicketsByLoop) -> None:
        """Wakes the caller, after `result` or `error` has been set.

        An `AsyncTicket` instead adds itself to `tickets_by_loop`, so that `deliver_outcomes` can
        wake each event loop once for all its tickets.
        """

    def report_abandoned(self) -> None:
        """Passes the result to `on_abandoned` if the request succeeded. Call this when the caller
        has stopped waiting. A second call does nothing."""
        callback, self.on_abandoned = self.on_abandoned, None
        if callback is not None and self.error is None:
            callback(self.result)


class SyncTicket(Ticket):
    """The ticket of a waiting thread.

    After an interrupt, `wait` withdraws the ticket, or reports its result as abandoned.
    """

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
        """Adds the ticket to the backlog with `enqueue`, and waits for the result. Raises the
        operation's error if the operation fails.

        If the operation has not started by the deadline, this method removes the ticket with
        `withdraw`, and raises `on_timeout()`. The waiting thread checks the deadline itself,
        because the store's thread might be stuck.
        """
        error: BaseException | None
        try:
            enqueue(self)
            while (remaining_s := self.deadline - monotonic()) > 0:
                if try_acquire(self._pending_lock, remaining_s):
                    self._pending_lock.release()
                    error = self.error
                    break
            else:
                error = self.lock_tries.timeout_error if self.lock_tries else on_timeout()
                if not withdraw(self):  # the operation has started, so wait for its outcome
                    with self._pending_lock:
                        error = self.error
            if error is None:
                return self.result
        except BaseException:
            # Either a signal handler has raised, or `enqueue` has refused the ticket. Set the flag
            # first: if a second signal stops the lines below, `notify_caller` sees the flag, and
            # reports the abandoned result instead.
            self._caller_left = True
            # `withdraw` also fails for a ticket that was never enqueued. Such a ticket gets no
            # outcome, so wait only if the operation has started.
            if not withdraw(self) and self.started:
                with self._pending_lock:
                    self.report_abandoned()
            raise
        raise error  # outside the `try`, because an ordinary failure needs no cleanup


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
        self.deadline_watch_set: dict[AsyncTicket, None] = {}
        """All tickets that this event loop checks for timeouts, as dict keys. `deliver` removes
        this ticket from them. The dict is a placeholder until `TicketDeadlineWatcher` sets it."""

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
        """Passes the outcome to `result_sink`. Must run on the loop's thread."""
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


def fail_after_internal_error(tickets: Iterable[Ticket]) -> None:
    """Wakes the callers of started tickets, some of which may have been woken already."""
    for ticket in tickets:
        if ticket.error is None:
            ticket.error = OutcomeUnknown("mqlite failed while it ran this operation; see the log")
        with suppress(RuntimeError):  # The ticket's lock has been released before.
            deliver_outcomes([ticket])


def _deliver_all(tickets: list[AsyncTicket]) -> None:
    for ticket in tickets:
        ticket.deliver()


def merge_operations(tickets: Sequence[Ticket]) -> Operation[Any]:
    """Returns one operation for tickets with the same `merge_key`."""
    specs = [
        each.operation.merge_spec
        for each in tickets
        if each.operation and each.operation.merge_spec
    ]
    return specs[0].build_operation([spec.item for spec in specs])


def store_merged_results(tickets: Sequence[Ticket], results: Sequence[Any]) -> None:
    for ticket, result in zip(tickets, results, strict=True):
        if isinstance(result, BaseException):
            ticket.error = result
        else:
            ticket.result = result
