"""Schedules access to the writer connection.

One *turn*: whoever holds it is alone on the connection. A thread that finds it free, with
nobody in the backlog, runs its own operation; that of an event loop only where there is nothing
to wait for, and no other came in the same round. All others line up; the writer thread serves
them in groups, or hands the turn over to one that wants the connection for itself. That thread starts
when it is first needed; in a process that only produces, callers simply wait for the turn instead.

A holder that an exception interrupts gives the turn back in any case; what it leaves on the
connection is ended by the next one, if it does not come to that itself (`Committer.settle`).
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Final, TypeVar

from mqlite.engine.steps import Operation
from mqlite.errors import MqliteError, Unavailable
from mqlite.runtime.interrupts import taken, undisturbed
from mqlite.runtime.threads import daemon
from mqlite.stores.futures import (
    AsyncTicket,
    Backlog,
    LoopsTasks,
    SyncTicket,
    Ticket,
    TransactionTurn,
    Turn,
    Waiter,
    WaitingTasks,
    hand_out,
    too_late,
)
from mqlite.stores.sqlite.loop_stalls import Stalls
from mqlite.stores.sqlite.write.committer import Committer, WouldWait, locked
from mqlite.stores.sqlite.write.group_commit import GroupCommitter

T = TypeVar("T")

_AT_ONCE: Final = (False,)
_GIVE_WAY_S: Final = 0.001
_POLLS_S: Final = (0.0001, 0.0003, 0.001, 0.003, 0.006)
_BRIEF_BYTES: Final = 64 * 1024


class Writer:
    """Runs operations for threads and tasks, one transaction at a time.

    Deadlines are on the monotonic clock; at its deadline a wait ends in Unavailable.
    """

    def __init__(
        self,
        committer: GroupCommitter,
        backlog: Backlog,
        logger: logging.Logger,
        *,
        quick: bool,
    ) -> None:
        """`quick` says that a commit does not wait for the disk, as a rule."""
        self._committer = committer
        self._backlog = backlog
        self._logger = logger
        self.quick = quick
        self._stalls = Stalls()
        self.lock = self._turn = threading.Lock()
        """Held by whoever has the turn."""
        self._tasks = LoopsTasks(backlog.drop, self._late)
        self.threadless = False
        """Whether threads wait for the turn, and share no commits."""
        self._next = threading.Lock()
        """Held by a thread that has waited long for the turn, and gets it next."""
        self._starting = threading.Lock()
        self._thread: threading.Thread | None = None

    def _join(self, ticket: Ticket) -> None:
        if self._thread is None:
            undisturbed(self.start)
        self._backlog.join(ticket)

    def start(self) -> None:
        """Start the writer's thread, unless it runs."""
        with self._starting:
            if self._thread is None:
                thread = daemon(self._serve, "mqlite-writer")
                thread.start()
                self._thread = thread

    def run(
        self,
        operation: Operation[T],
        deadline: float,
        abandoned: Callable[[T], object] | None = None,
    ) -> T:
        """The operation's result, committed; `abandoned` is called with one whose caller
        has gone. Raises what the operation raises."""
        if not (self._backlog.waiting or self._next.locked()):
            # As `taken` does it, without its call.
            (free,) = map(self._turn.acquire, _AT_ONCE)
            if free:
                try:
                    return self._committer.run_alone(operation, deadline)
                finally:
                    try:
                        self._committer.release_file()
                    finally:
                        self._turn.release()
        if self.threadless:
            turn = self.turn()
            try:
                self._wait_for_turn(turn, deadline)
                return self._committer.run_alone(operation, deadline)
            finally:
                turn.give_back()
        result: T = self._wait(SyncTicket(operation, deadline, abandoned))
        return result

    def _wait(self, ticket: SyncTicket) -> Any:
        return ticket.wait(self._join, self._backlog.drop, self._late)

    async def run_async(
        self,
        operation: Operation[T],
        deadline: float,
        abandoned: Callable[[T], object] | None,
    ) -> T:
        """`run` for a task: at once where nobody else wants the connection, else by the writer's
        thread."""
        ticket = AsyncTicket(operation, deadline, abandoned)
        self._enter(ticket)
        result: T = await self._tasks.wait(ticket)
        return result

    def run_at_once(self, operation: Operation[T]) -> T:
        """`run` on the thread of an event loop. Raises WouldWait, with nothing written, where that
        would hold the loop up."""
        if not self._can_run_at_once(operation):
            raise WouldWait
        began = monotonic()
        (free,) = map(self._turn.acquire, _AT_ONCE)
        if not free:
            raise WouldWait
        try:
            result = self._committer.run_at_once(operation)
        finally:
            self._turn.release()
        self._stalls.took(monotonic() - began)
        return result

    def submit(self, operation: Operation[Any], deadline: float, waiter: Waiter) -> None:
        """`run_async` for whoever is told without a task."""
        ticket = AsyncTicket(operation, deadline, waiter=waiter)
        self._enter(ticket)
        self._tasks.of(ticket.loop).watch(ticket)

    def _enter(self, ticket: AsyncTicket) -> None:
        assert ticket.operation is not None
        if not self._can_run_at_once(ticket.operation):
            self._join(ticket)
            return
        tasks = self._tasks.of(ticket.loop)
        if not tasks.round:
            ticket.loop.call_soon(self._end_round, tasks)
        tasks.round.append(ticket)

    def _end_round(self, tasks: WaitingTasks) -> None:
        """A single operation is run here and now. Several are better off together, in one
        transaction of the writer's thread."""
        tickets, tasks.round = tasks.round, []
        if len(tickets) == 1 and self._served_at_once(tickets[0]):
            return
        for ticket in tickets:
            if ticket.wanted:
                try:
                    self._join(ticket)
                except MqliteError as error:
                    ticket.error = error
                    ticket.settle()

    def _served_at_once(self, ticket: AsyncTicket) -> bool:
        """Whether that could be done without a wait."""
        assert ticket.operation is not None
        if ticket.wanted:
            try:
                ticket.result = self.run_at_once(ticket.operation)
            except WouldWait:
                return False
            except BaseException as error:
                ticket.error = error
            ticket.settle()
        return True

    def _can_run_at_once(self, operation: Operation[Any]) -> bool:
        return (
            operation.brief
            and operation.size <= _BRIEF_BYTES
            and not (self._backlog.waiting or self._turn.locked())
            and self.quick
            and not self._stalls.expected
        )

    def post(self, operation: Operation[Any], deadline: float) -> None:
        """Run an operation that admitted work left behind, for nobody who waits. Raises
        Closed."""
        if self._thread is None:
            undisturbed(self.start)
        self._backlog.follow_up(Ticket(operation, deadline))

    def exclusive(self, deadline: float) -> Exclusive:
        """The connection for the caller alone, in a `with` block."""
        return Exclusive(self, self._committer, self._turn, deadline)

    def turn(self) -> TransactionTurn:
        """One for a transaction, not held yet."""
        return TransactionTurn(self._turn, self._committer.release_file)

    def take(self, turn: Turn, deadline: float) -> None:
        """Wait for the turn. Interrupted, it may or may not be held."""
        if self.threadless:
            self._wait_for_turn(turn, deadline)
        elif self._backlog.waiting or not turn.take_at_once():
            self._wait(SyncTicket(None, deadline, turn=turn))

    def _wait_for_turn(self, turn: Turn, deadline: float) -> None:
        """Polls at first: to wake a waiter after every operation would halve the rate of busy threads."""
        for pause in _POLLS_S:
            if not self._next.locked() and turn.take_at_once():
                return
            time.sleep(pause)
        if not taken(self._next, max(deadline - monotonic(), 0)):
            raise self._late()
        try:
            if not turn.take_within(max(deadline - monotonic(), 0)):
                raise self._late()
        finally:
            self._next.release()

    async def take_async(self, turn: Turn, deadline: float) -> None:
        """`take` for a task; not held when it is cancelled."""
        ticket = AsyncTicket(None, deadline, turn=turn)
        self._join(ticket)
        await self._tasks.wait(ticket)

    @property
    def busy(self) -> bool:
        """Whether somebody has the turn."""
        return self._turn.locked()

    def finish(self, timeout: float) -> bool:
        """Let nobody join, serve who is in the backlog, and take the turn for good. False
        where somebody still has it after `timeout` seconds: call again."""
        self._backlog.close()
        deadline = monotonic() + timeout
        if self._thread is None:
            self._backlog.wait()  # which ends it, unless a thread is just being started
        if self._thread is not None:
            self._thread.join(timeout)
            if self._thread.is_alive():
                return False
        self.threadless = False
        # Behind those who wait for the turn.
        turn = Turn(self._turn)
        with suppress(Unavailable):
            self._wait_for_turn(turn, deadline)
        return turn.held

    def _late(self) -> Unavailable:
        return locked() if self._committer.contended else too_late()

    def _serve(self) -> None:
        while self._backlog.wait():
            self._turn.acquire()
            ticket = self._backlog.take_handover()
            if ticket is not None:
                assert ticket.turn is not None
                ticket.turn.held = True
                hand_out((ticket,))
                continue
            done: list[Ticket] = []
            try:
                self._serve_group(done)
            finally:
                self._turn.release()
            # Only now: who has its answer may ask for more, and is to find the connection free.
            hand_out(done)
            if self._backlog.waiting and self._committer.foreign.recent:
                time.sleep(_GIVE_WAY_S)

    def _serve_group(self, done: list[Ticket]) -> None:
        try:
            self._committer.run_group(self._backlog, done)
        except BaseException as error:
            self._logger.exception("unexpected error in the writer")
            with suppress(Exception):
                self._committer.settle()
            for ticket in done:
                ticket.error = error


class Exclusive:
    """The writer connection, for the `with` block that this is made for. Raises Unavailable
    where the turn does not come before `deadline`."""

    def __init__(
        self, writer: Writer, committer: Committer, lock: threading.Lock, deadline: float
    ) -> None:
        self._writer = writer
        self._committer = committer
        self._lock = lock
        self._deadline = deadline

    def __enter__(self) -> None:
        turn = Turn(self._lock)
        try:
            self._writer.take(turn, self._deadline)
            self._committer.settle()
            # From here on it is the block's, which the lock itself ends.
            turn.held = False
        except BaseException:
            if turn.held:  # not by a call, before which another exception could come
                turn.held = False
                self._lock.release()
            raise

    @property
    def __exit__(self) -> Callable[..., None]:
        """The lock's own: a function written in Python could be interrupted as it begins."""
        return self._lock.__exit__
