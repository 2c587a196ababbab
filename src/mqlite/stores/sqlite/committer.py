"""Transactions on the writer connection. Only the holder of the writer's turn is here."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Final, TypeVar

from mqlite.clock import Clock
from mqlite.engine.steps import Operation
from mqlite.errors import LockLost, Unavailable
from mqlite.stores.effects import Publisher
from mqlite.stores.names import NameCache
from mqlite.stores.sqlite.connection import SLICE_S
from mqlite.stores.sqlite.failures import is_busy, is_full, refuse, unavailable
from mqlite.stores.sqlite.foreign import ForeignCommits
from mqlite.stores.sqlite.presence import Presence
from mqlite.stores.sqlite.reserve import Reserve
from mqlite.stores.sqlite.runner import SqliteRunner
from mqlite.stores.tickets import Backlog, Ticket

T = TypeVar("T")
A = TypeVar("A")

GROUP_OPERATIONS: Final = 256
GROUP_BYTES: Final = 8 * 1024 * 1024
GROUP_S: Final = 0.02
RETRY_S: Final = 0.0005
PROGRESS_OPERATIONS: Final = 64
PROGRESS_BYTES: Final = 64 * 1024
"""So much of an operation counts as another."""

_ANY_SIZE: Final = 2**63
_ATTEMPTS_TO_TELL: Final = 5


class _Unwanted(Exception):
    """Nobody waits for the transaction any more."""


class WouldWait(Exception):
    """The operation cannot be run at once. Nothing is written."""


class TransactionLost(Exception):
    """An error ended the whole transaction, not only the operation that met it."""


class Committer:
    """Begins, runs, commits and publishes."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        runner: SqliteRunner,
        names: NameCache,
        publisher: Publisher,
        foreign: ForeignCommits,
        presence: Presence,
        reserve: Reserve,
        clock: Clock,
    ) -> None:
        self.contended = False
        """Whether another connection keeps the writer from beginning, or did at the last attempt."""
        self.torn = False
        """Whether the open transaction may hold a part of an operation: one was interrupted, and
        again while it was undone."""
        self.written = 0
        """How many commits have changed something: one of the maintenance mostly has not."""
        self.copied = 0
        """How many of them were in the file when the log was copied to its end. The next one begins
        it anew, and waits for the disk as no other does under `synchronous=NORMAL`."""
        self.flushing = False
        """Whether somebody has the log written to the disk: a commit might wait for that."""
        self._changes = 0
        self.on_retry: Callable[[], None] = lambda: None
        """Called when something that could not be done at once is tried again."""
        self.on_progress: Callable[[], None] = lambda: None
        """Called now and then, about every `PROGRESS_OPERATIONS` committed operations."""
        self.make_room: Callable[[int], bool] = lambda _: False
        """Called where the disk is full, with the size of the operation that found it so;
        whether it is worth trying again."""
        self._progress = 0
        self._connection = connection
        self._execute = runner.execute
        self._runner = runner
        self._names = names
        self._names_version = names.version
        self._publisher = publisher
        self._foreign = foreign
        self._presence = presence
        self._reserve = reserve
        self._clock = clock
        self._guarded = False
        self._open = False
        """Whether a transaction has begun that is neither rolled back nor published."""
        self._committing = False
        """Whether it was committed, unless the connection is still in it."""
        self._untold = 0
        """How often in a row it could not be told what is committed."""

    def run_alone(self, operation: Operation[T], deadline: float) -> T:
        """The operation in a transaction of its own."""
        if operation.size:
            if self._reserve.is_short(operation.size):
                self.make_room(operation.size)
            self._reserve.admit(operation.size)
        try:
            if monotonic() < self._foreign.near_until or not self._begun():
                self.begin(deadline)
            result = self._runner.run(operation)
            self._commit(1 + operation.size // PROGRESS_BYTES)
            self.publish()
        except BaseException as error:
            self.settle()
            if (translated := unavailable(error)) is not None:
                if translated.reason == "disk_full" and self.make_room(operation.size):
                    return self.run_alone(operation, deadline)
                raise translated from error
            raise
        return self.checked(result)

    def run_at_once(self, operation: Operation[T]) -> T:
        """`run_alone` without a wait for anybody. Raises WouldWait, with nothing written, where
        there would be one."""
        if self.written == self.copied or self.flushing:
            raise WouldWait
        if operation.size:
            if self._reserve.is_short(operation.size):
                raise WouldWait
            self._reserve.admit(operation.size)
        try:
            if not self._begun():
                raise WouldWait
            result = self._runner.run(operation)
            self._commit(1 + operation.size // PROGRESS_BYTES)
            self.publish()
        except BaseException as error:
            self.settle()
            if unavailable(error) is not None:
                # There is more to try than to answer this, which takes its time.
                raise WouldWait from error
            raise
        return self.checked(result)

    def run_group(self, backlog: Backlog, done: list[Ticket]) -> None:
        """What is in the backlog, in one transaction; `done` holds the tickets that started,
        each with its outcome."""
        try:
            self._begin(_wanted, backlog, look=True)
        except _Unwanted:
            return
        except sqlite3.Error as error:
            self._refuse(backlog, done, error)
            return
        try:
            self._run_members(backlog, done)
            self._commit(sum(1 + ticket.size // PROGRESS_BYTES for ticket in done))
        except (sqlite3.Error, TransactionLost):
            self.rollback()
            for ticket in done:
                self._again(ticket)
        else:
            self.publish()
            for ticket in done:
                if ticket.error is None:
                    try:
                        ticket.result = self.checked(ticket.result)
                    except LockLost as lost:
                        ticket.error = lost

    def begin(self, deadline: float, *, look: bool = False) -> None:
        """Open a transaction that may write; with `look`, take over what other connections
        have to tell. Raises Unavailable at the deadline."""
        try:
            self._begin(self._in_time, deadline, look=look or self._foreign.near)
        except BaseException as error:
            self.settle()
            if isinstance(error, sqlite3.Error):
                refuse(error)
            raise

    def run_member(self, operation: Operation[T]) -> T:
        """The operation inside the open transaction; it fails alone. Several writes are made
        in a savepoint, a single one undoes itself. Raises TransactionLost where the
        transaction did not survive it."""
        if operation.size:
            self._reserve.admit(operation.size)
        runner = self._runner
        mark = len(runner.effects)
        version = self._names.version
        self._guarded = False
        self.torn = True
        runner.before_write = self._guard
        runner.wrote_only_once = False
        try:
            result = runner.run(operation)
        except BaseException as error:
            if not self._connection.in_transaction or runner.wrote_only_once:
                raise TransactionLost from error
            if self._guarded:
                self._execute("ROLLBACK TO member")
                self._execute("RELEASE member")
            del runner.effects[mark:]
            if self._names.version != version:
                self._names.clear()
            self.torn = False
            raise
        finally:
            runner.before_write = None
        self.torn = False
        if self._guarded:
            self._execute("RELEASE member")
        return result

    def _guard(self) -> None:
        self._execute("SAVEPOINT member")
        self._guarded = True

    def commit(self) -> None:
        """Commit and publish. Raises Unavailable, rolled back."""
        try:
            self._commit()
            self.publish()
        except BaseException as error:
            self.settle()
            if isinstance(error, sqlite3.Error):
                if is_full(error):
                    self.make_room(0)  # for the next attempt: this one cannot be repeated here
                refuse(error)
            raise

    def settle(self) -> None:
        """End what an exception has interrupted, here or in the hands of an earlier holder of
        the turn: what is committed is told, and the rest has never been."""
        if self._committing and not self._connection.in_transaction:
            try:
                self.publish()
            except Exception:
                self._untold += 1
                if self._untold > _ATTEMPTS_TO_TELL:  # it would fail for every holder to come
                    self._runner.effects.clear()
                    self._open = self._committing = False
                raise
        elif self._open:
            self.rollback()

    def rollback(self) -> None:
        """End the open transaction, if any, as if it had never been."""
        # First: nobody else can write to the file before. A failing ROLLBACK has nothing to add
        # to the error that led to it.
        with suppress(sqlite3.Error):
            self._connection.rollback()
        self._runner.effects.clear()
        if self._names.version != self._names_version:
            self._names.clear()
        self._foreign.rolled_back()
        self._open = self._committing = self.torn = False

    def publish(self) -> None:
        """Tell what is committed."""
        if self._foreign.collected:
            self._foreign.committed()
        effects = self._runner.effects
        if effects:
            self._publisher.publish(effects)
            effects.clear()
        self._open = self._committing = False
        self._untold = 0

    def checked(self, result: T) -> T:
        """What still holds of a result after its commit."""
        recheck = getattr(result, "recheck", None)
        return result if recheck is None else recheck(self._clock.now())

    def _begin(self, go_on: Callable[[A], None], about: A, *, look: bool) -> None:
        """`go_on(about)` is called after every slice in which the lock did not come free, and
        raises to give up."""
        if not self._begun():
            self._keep_trying(go_on, about)
        if look:
            try:
                self._foreign.collect(self._runner.effects, self._names)
            except BaseException:
                self.rollback()
                raise

    def _begun(self) -> bool:
        """Whether a transaction could be opened; if not, it is to be tried again, or given up."""
        if self._open:
            self.settle()
        self._names_version = self._names.version
        self._open = True
        if self._presence.lost:
            self._presence.check()
        try:
            self._execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError as error:
            if not is_busy(error):
                raise
            self._open = False
            return False
        self.contended = False
        return True

    def _keep_trying(self, go_on: Callable[[A], None], about: A) -> None:
        slice_end = monotonic() + SLICE_S
        while True:
            # SQLite's own busy handler backs off, and starves beside a busy writer.
            time.sleep(RETRY_S)
            self.on_retry()
            if self._begun():
                return
            if monotonic() >= slice_end:
                slice_end = monotonic() + SLICE_S
                self.contended = True
                go_on(about)

    def _in_time(self, deadline: float) -> None:
        if monotonic() >= deadline:
            raise locked()

    def _commit(self, operations: int = 1) -> None:
        if self._presence.lost:
            self._presence.check()
        self._committing = True
        try:
            self._execute("COMMIT")
        except sqlite3.Error:
            self._committing = False
            raise
        changes = self._connection.total_changes
        if changes != self._changes or self._foreign.collected:
            self._changes = changes
            self.written += 1
        self._progress += operations
        if self._progress >= PROGRESS_OPERATIONS:
            self._progress = 0
            self.on_progress()

    def _run_members(self, backlog: Backlog, done: list[Ticket]) -> None:
        until = monotonic() + GROUP_S
        room = GROUP_BYTES
        while len(done) < GROUP_OPERATIONS:
            ticket = backlog.take(room if done else _ANY_SIZE)
            if ticket is None:
                return
            done.append(ticket)
            room -= ticket.size
            self._run_ticket(ticket, self.run_member)
            if monotonic() >= until:
                return

    def _run_ticket(self, ticket: Ticket, run: Callable[[Operation[Any]], Any]) -> None:
        if self._open and ticket.size and self._reserve.is_short(ticket.size):
            raise TransactionLost  # alone it may find room
        # A plain ticket undoes a receive, and has no caller who could try again.
        if ticket.deadline <= monotonic() and type(ticket) is not Ticket:
            ticket.error = Unavailable(
                "the operation's time was over before it started", reason="overloaded"
            )
            return
        assert ticket.operation is not None
        try:
            ticket.result = run(ticket.operation)
        except TransactionLost:
            raise
        except BaseException as error:
            if isinstance(error, sqlite3.Error) and is_full(error) and not ticket.size:
                raise TransactionLost from error  # alone it may be given room
            ticket.error = unavailable(error) or error

    def _again(self, ticket: Ticket) -> None:
        ticket.error = None
        self.on_retry()
        self._run_ticket(ticket, partial(self.run_alone, deadline=ticket.deadline))

    def _refuse(self, backlog: Backlog, done: list[Ticket], error: sqlite3.Error) -> None:
        while len(done) < GROUP_OPERATIONS and (ticket := backlog.take(_ANY_SIZE)) is not None:
            ticket.error = unavailable(error) or error
            done.append(ticket)


def _wanted(backlog: Backlog) -> None:
    if not backlog.waiting:
        raise _Unwanted


def locked() -> Unavailable:
    """For a caller whose time is over while another connection writes: it may be its own."""
    return Unavailable(
        "another connection holds the database file; if it is yours, with a transaction still open, "
        "do this inside it, by mq.join(connection), or end it first",
        reason="database_locked",
        retry_after=1,
    )
