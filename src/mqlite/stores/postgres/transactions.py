"""Transactions that callers hold open, each on a connection of its own."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, NoReturn, TypeVar

import psycopg
from psycopg import errors
from psycopg.pq import TransactionStatus

from mqlite.engine.state import follow_up_runner
from mqlite.engine.steps import Effect, Operation
from mqlite.errors import MqliteError
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.failures import committing, lost_insert_race, reraise
from mqlite.stores.postgres.notifications.wakeups import has_follow_ups
from mqlite.stores.postgres.pool import ConnectionPool
from mqlite.stores.postgres.runner import PostgresRunner
from mqlite.stores.remote import RemoteStore
from mqlite.stores.store import WAIT_S
from mqlite.stores.transactions.lifecycle import BackendTransaction, Parameters

T = TypeVar("T")


class PostgresTransaction(BackendTransaction):
    """A caller's transaction. Other writers continue, and wait only for the rows that it has
    locked."""

    store: RemoteStore

    def __init__(
        self,
        store: RemoteStore,
        pool: ConnectionPool,
        connection: Connection,
        runner: PostgresRunner,
    ) -> None:
        super().__init__(store, store.recorder.storage)
        self.give_back = self._return_connection
        self._open = True
        self._pool = pool
        self._connection = connection
        self._runner = runner
        self._canceling = threading.Lock()
        """Keeps a cancellation from reaching the connection's next user."""
        runner.begin()
        runner.open()

    @property
    def open(self) -> bool:
        return self._open

    def _return_connection(self) -> None:
        if self._open:
            with self._canceling:
                self._open = False
            self._pool.putconn(self._connection)

    def cancel(self) -> None:
        with self._canceling, suppress(psycopg.Error):
            if self._open:
                self._connection.cancel_safe(timeout=WAIT_S)

    def _run(self, operation: Operation[T], *, is_retry: bool = False) -> T:
        mark = len(self._runner.effects)
        try:
            with self._connection.transaction():
                return self._runner.run(operation)
        except BaseException as error:
            del self._runner.effects[mark:]
            self._runner.forget_names()
            if lost_insert_race(error) and not is_retry:
                self._check()
                return self._run(operation, is_retry=True)
            reraise(error)

    def _execute(self, sql: str, parameters: Parameters) -> Any:
        if "rollback" in sql.lower():
            self._runner.forget_names()
        return psycopg.Cursor(self._connection).execute(sql, parameters)

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> Any:
        self._check()
        cursor = psycopg.Cursor(self._connection)
        cursor.executemany(sql, rows)
        return cursor

    def _commit(self, last: Operation[None] | None) -> Sequence[Effect]:
        if self._connection.info.transaction_status == TransactionStatus.INERROR:
            raise errors.InFailedSqlTransaction  # the server would roll back and report success
        if last is not None:
            self._runner.run(last)
        self._runner.finish()
        with committing(self._connection, repeatable=False):
            self._connection.commit()
        self._runner.committed()
        return self._runner.take_effects()

    def _commit_failed(self, error: BaseException) -> NoReturn:
        self.rollback()
        reraise(error)

    def _publish(self, effects: Sequence[Effect]) -> None:
        try:
            if has_follow_ups(effects):
                self._follow_up()
        finally:
            self.store.publish_effects(effects)

    def _follow_up(self) -> None:
        """Runs the work that the transaction postponed until after its commit, so that the caller
        sees all of its results. If this fails, a maintenance pass does the work."""
        with suppress(MqliteError):
            while self.store.run(follow_up_runner.run_due(waits=True)) >= follow_up_runner.CHUNK:
                pass

    def _rollback(self) -> None:
        self._runner.effects.clear()
        with suppress(psycopg.Error):  # a lost connection has ended the transaction too
            self._connection.rollback()

    def _ended_by(self) -> str | None:
        idle = self._connection.info.transaction_status == TransactionStatus.IDLE
        return "an SQL statement" if idle else None
