"""Transactions that callers hold open on the writer connection, one after the other: they belong to
the context of their caller, not to its thread."""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from time import monotonic, perf_counter
from typing import Final, TypeVar

from mqlite.engine.steps import Operation, Plan
from mqlite.errors import MqliteError, TransactionClosed
from mqlite.observation.storage import StorageMeter
from mqlite.stores.holding import hold
from mqlite.stores.savepoints import Savepoints
from mqlite.stores.sqlite.committer import Committer, TransactionLost
from mqlite.stores.sqlite.failures import refuse, unavailable
from mqlite.stores.sqlite.writer import Writer
from mqlite.stores.store import HeldAsyncTransaction, Parameters
from mqlite.stores.tickets import TransactionTurn

T = TypeVar("T")

LONG_S: Final = 1.0


class SqliteTransaction:
    """A `HeldTransaction` on the writer connection; nobody else writes meanwhile.

    It has the writer's turn until its end. `give_back` ends that whatever else happens; it is one
    function in C (see `TransactionTurn`).
    """

    def __init__(
        self,
        committer: Committer,
        connection: sqlite3.Connection,
        deadline: float,
        meter: StorageMeter,
        logger: logging.Logger,
        turn: TransactionTurn,
    ) -> None:
        self.connection = connection
        self._cursors: list[sqlite3.Cursor] = []
        self._savepoints = Savepoints()
        self._started = monotonic()
        self._reported = False
        self._logger = logger
        self._asked = perf_counter()
        self._committer = committer
        self._meter = meter
        self._turn = turn
        self.give_back = turn.give_back
        try:
            committer.begin(deadline)
        except BaseException as error:
            self._roll_back(error)
            raise

    def belongs_to_context(self) -> None:
        hold(self)

    def execute(self, sql: str, parameters: Parameters = ()) -> sqlite3.Cursor:
        self.check()
        self._savepoints.see(sql)
        cursor = self.connection.execute(sql, parameters)
        if cursor.description is not None:
            self._cursors.append(cursor)
        return cursor

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> sqlite3.Cursor:
        self.check()
        return self.connection.executemany(sql, rows)

    def _close_cursors(self) -> None:
        """A statement that was not read to its end would outlive the commit, and keep the
        connection from seeing what others commit."""
        while self._cursors:
            self._cursors.pop().close()

    @property
    def held_s(self) -> float:
        """For how long it has been open, in seconds."""
        return monotonic() - self._started

    @property
    def is_long(self) -> bool:
        """Whether it has been open for longer than it should."""
        return self.open and self.held_s >= LONG_S

    def report_long(self) -> None:
        """Log, once, that it has been open for longer than it should."""
        if self.is_long and not self._reported:
            self._reported = True
            self._logger.warning(
                "a transaction has been open for %.1f s; nothing else can be written", self.held_s
            )

    @property
    def open(self) -> bool:
        return self._turn.held

    def run(self, operation: Operation[T]) -> T:
        self.check()
        return self._run(self._savepoints.guard(operation))

    def _run(self, operation: Operation[T]) -> T:
        try:
            return self._committer.run_member(operation)
        except TransactionLost as lost:
            cause = lost.__cause__
            assert cause is not None
            self._roll_back(cause)
            raise unavailable(cause) or cause from None
        except sqlite3.Error as error:
            refuse(error)
            raise

    def commit(self) -> None:
        self._close_cursors()
        self.check()
        if self._savepoints.seen:
            self._run(self._savepoints.tell())
        try:
            self._committer.commit()
            self.report_long()
        except BaseException as error:
            self._roll_back(error)
            raise
        self.give_back()
        self._meter.succeeded("transaction", self._asked)

    def rollback(self) -> None:
        try:
            self._close_cursors()
        finally:
            self._roll_back(MqliteError("the caller rolled it back"))

    def _roll_back(self, why: BaseException) -> None:
        if self.open:
            try:
                self._committer.settle()
                self.report_long()
            finally:
                self.give_back()
            self._meter.failed("transaction", "transaction", self._asked, why)

    def check(self) -> None:
        if not self.open:
            raise TransactionClosed("this transaction has been committed or rolled back")
        if not self.connection.in_transaction or self._committer.torn:
            self.rollback()
            raise TransactionClosed("an SQL statement or an error ended this transaction")


class Transactions:
    """Opens them. `current` is the newest, which may have ended."""

    def __init__(
        self,
        committer: Committer,
        connection: sqlite3.Connection,
        writer: Writer,
        meter: StorageMeter,
        logger: logging.Logger,
    ) -> None:
        self.current: SqliteTransaction | None = None
        self._committer = committer
        self._connection = connection
        self._writer = writer
        self._meter = meter
        self._logger = logger
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="mqlite-transaction")

    def begin(self, deadline: float) -> SqliteTransaction:
        """A transaction that belongs to the calling context. Raises Unavailable at the
        `deadline` (monotonic), InTransaction."""
        turn = self._writer.turn()
        try:
            self._writer.take(turn, deadline)
            transaction = self._begin(turn, deadline)
            transaction.belongs_to_context()
        except BaseException:
            try:
                if turn.held:
                    self._committer.settle()
            finally:
                turn.give_back()
            raise
        return transaction

    async def begin_async(self, deadline: float) -> HeldAsyncTransaction:
        """`begin` for a task."""
        turn = self._writer.turn()
        await self._writer.take_async(turn, deadline)
        transaction = await HeldAsyncTransaction.begun(
            self._executor, lambda: self._begin(turn, deadline)
        )
        transaction.transaction.belongs_to_context()
        return transaction

    def _begin(self, turn: TransactionTurn, deadline: float) -> SqliteTransaction:
        self.current = SqliteTransaction(
            self._committer,
            self._connection,
            deadline,
            self._meter,
            self._logger,
            turn,
        )
        return self.current

    def report_long(self) -> Plan[None]:
        """A pass: log a transaction that has been open for longer than it should."""
        if self.current is not None:
            self.current.report_long()
        yield from ()

    def shutdown(self) -> None:
        """Wait for what tasks have asked for; nothing is begun from here on."""
        self._executor.shutdown()
