"""Transactions that callers hold open, each on a connection of its own."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from contextlib import suppress
from time import perf_counter
from typing import TYPE_CHECKING, Any, TypeVar

import psycopg
from psycopg import errors
from psycopg.pq import TransactionStatus

from mqlite.engine.steps import Operation
from mqlite.errors import MqliteError, TransactionClosed
from mqlite.stores.holding import hold
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.failures import committing, overtaken, reraise
from mqlite.stores.postgres.runner import PostgresRunner
from mqlite.stores.savepoints import Savepoints
from mqlite.stores.store import WAIT_S, Parameters

if TYPE_CHECKING:
    from mqlite.stores.postgres.store import PostgresStore

T = TypeVar("T")


class PostgresTransaction:
    """A `ServerTransaction`. Others go on working; what it has locked they wait for."""

    def __init__(
        self, store: PostgresStore, connection: Connection, runner: PostgresRunner
    ) -> None:
        self.open = True
        self._store = store
        self._connection = connection
        self._runner = runner
        self._savepoints = Savepoints()
        self._asked = perf_counter()
        self._canceling = threading.Lock()
        """Keeps a cancellation from reaching the connection's next user."""
        runner.begin()
        runner.open()

    def give_back(self) -> None:
        if self.open:
            with self._canceling:
                self.open = False
            self._store.transactions.discard(self)
            self._store.pool_of_work.putconn(self._connection)

    def cancel(self) -> None:
        with self._canceling, suppress(psycopg.Error):
            if self.open:
                self._connection.cancel_safe(timeout=WAIT_S)

    def belongs_to_context(self) -> None:
        hold(self)

    def run(self, operation: Operation[T], *, again: bool = False) -> T:
        self._check()
        mark = len(self._runner.effects)
        try:
            with self._connection.transaction():
                return self._runner.run(self._savepoints.guard(operation))
        except BaseException as error:
            del self._runner.effects[mark:]
            self._runner.forget_names()
            if overtaken(error) and not again:
                return self.run(operation, again=True)
            reraise(error)

    def execute(self, sql: str, parameters: Parameters = ()) -> Any:
        self._check()
        self._savepoints.see(sql)
        if "rollback" in sql.lower():
            self._runner.forget_names()
        return psycopg.Cursor(self._connection).execute(sql, parameters)

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> Any:
        self._check()
        cursor = psycopg.Cursor(self._connection)
        cursor.executemany(sql, rows)
        return cursor

    def commit(self) -> None:
        self._check()
        try:
            if self._status == TransactionStatus.INERROR:
                # The server would roll back, and call that a commit.
                raise errors.InFailedSqlTransaction
            if self._savepoints.seen:
                self._runner.run(self._savepoints.tell())
            self._runner.finish()
            with committing(self._connection, repeatable=False):
                self._connection.commit()
        except BaseException as error:
            self.rollback()
            reraise(error)
        self._runner.committed()
        effects = self._runner.take_effects()
        self.give_back()
        self._store.recorder.storage.succeeded("transaction", self._asked)
        self._store.tell(effects)

    def rollback(self) -> None:
        if self.open:
            self._runner.effects.clear()
            try:
                with suppress(psycopg.Error):  # where the connection is lost, so is the transaction
                    self._connection.rollback()
            finally:
                self.give_back()
            why = MqliteError("the caller rolled it back")
            self._store.recorder.storage.failed("transaction", "transaction", self._asked, why)

    def _check(self) -> None:
        if not self.open:
            raise TransactionClosed("this transaction has been committed or rolled back")
        if self._status == TransactionStatus.IDLE:
            self.rollback()
            raise TransactionClosed("an SQL statement ended this transaction")

    @property
    def _status(self) -> TransactionStatus:
        return self._connection.info.transaction_status
