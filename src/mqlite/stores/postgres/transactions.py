"""The transaction that an application opens with `mq.transaction()`.

The transaction keeps one pooled connection until it ends. Both queue operations and the
application's own SQL run on that connection.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NoReturn, TypeVar

import psycopg
from psycopg import errors
from psycopg.pq import TransactionStatus
from psycopg.sql import Composable

from mqlite.engine.effects import Effect
from mqlite.engine.operations import Operation
from mqlite.engine.state import follow_up_runner
from mqlite.errors import MqliteError
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.runtime.locks import new_lock
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.failures import (
    is_lost_insert_race,
    raise_translated,
    translate,
)
from mqlite.stores.postgres.notifications.channels import has_follow_ups
from mqlite.stores.postgres.pool import ConnectionPool
from mqlite.stores.postgres.runner import PostgresRunner
from mqlite.stores.postgres.sql_splitting import split_statements
from mqlite.stores.remote import RemoteStore
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S
from mqlite.stores.transactions.lifecycle import BackendTransaction, Parameters

T = TypeVar("T")

_TRANSACTION_WORD: Final = lazy_regex(
    r"(?i)\b(?:BEGIN|COMMIT|END|ROLLBACK|ABORT|PREPARE|SAVEPOINT)\b"
)
"""SQL without these words need not be split into statements, which is slow."""


class PostgresTransaction(BackendTransaction):
    """A transaction that the application holds open. Other writers continue meanwhile, and wait
    only for the rows that this transaction has locked."""

    store: RemoteStore

    def __init__(
        self,
        store: RemoteStore,
        pool: ConnectionPool,
        connection: Connection,
        runner: PostgresRunner,
    ) -> None:
        super().__init__(store, store.meters.storage)
        self.release_resources = self._return_connection  # the base class calls this at the end
        self._open = True
        self._pool = pool
        self._connection = connection
        self._runner = runner
        """Runs queue operations on the connection, and collects their effects. The runner has a
        private cache of queues and topics, because other transactions must not see this
        transaction's uncommitted changes."""
        self._cancel_lock = new_lock()
        """Keeps the connection from returning to the pool during `cancel`, which could otherwise
        cancel a statement of the connection's next user."""
        runner.reset()
        runner.begin_transaction()
        connection.is_patient = True

    @property
    def is_open(self) -> bool:
        return self._open

    def _return_connection(self) -> None:
        if self._open:
            with self._cancel_lock:
                self._open = False
            self._pool.putconn(self._connection)

    def cancel(self) -> None:
        with self._cancel_lock, suppress(psycopg.Error):
            if self._open:
                self._connection.cancel_safe(timeout=DEFAULT_LOCK_TIMEOUT_S)

    def _run(self, operation: Operation[T], *, is_retry: bool = False) -> T:
        """Runs an operation in a savepoint. If it violates a unique index because another
        transaction has just inserted the same value, it is retried once."""
        earlier_effect_count = len(self._runner.effects)
        try:
            with self._connection.transaction():  # nested, so psycopg uses a savepoint
                return self._runner.run(operation)
        except BaseException as error:
            # The savepoint was rolled back, so forget the operation's effects and cached changes.
            del self._runner.effects[earlier_effect_count:]
            self._runner.catalog.clear_private_cache()
            if is_lost_insert_race(error) and not is_retry:
                self._check_open()
                return self._run(operation, is_retry=True)
            raise_translated(error)

    def _inspect(self, sql: str | bytes | Composable) -> None:
        if not isinstance(sql, str):
            sql = sql.decode() if isinstance(sql, bytes) else sql.as_string(self._connection)
        if not _TRANSACTION_WORD.search(sql):
            return
        escapes = self._connection.info.parameter_status("standard_conforming_strings") == "off"
        for statement in split_statements(sql, backslash_escapes=escapes):
            super()._inspect(statement)
            # A rollback to a savepoint may undo changes to queues or topics that the runner has
            # cached.
            if statement.startswith("ROLLBACK"):
                self._runner.catalog.clear_private_cache()

    def _execute(self, sql: str, parameters: Parameters) -> Any:
        """Runs a statement of the application."""
        return psycopg.Cursor(self._connection).execute(sql, parameters)

    def _executemany(self, sql: str, rows: Iterable[Parameters]) -> Any:
        cursor = psycopg.Cursor(self._connection)
        cursor.executemany(sql, rows)
        return cursor

    def _commit(self, collect_effects: Operation[None] | None) -> Sequence[Effect]:
        """Commits, and returns the effects to publish.

        Some effects may be stored in the database instead of in memory. The operation
        `collect_effects`, if given, reads those effects back before the commit.
        """
        if self._connection.info.transaction_status == TransactionStatus.INERROR:
            # An earlier statement has failed, so a COMMIT would roll back without raising an error.
            raise errors.InFailedSqlTransaction
        try:
            if collect_effects is not None:
                self._runner.run(collect_effects)
            # Other processes cache queues and topics too. If this transaction has changed any, bump
            # a version number in the database, so that those processes drop their stale copies.
            self._runner.catalog.increment_version_if_changed()
        except psycopg.Error as error:
            raise_translated(error)
        self._runner.commit()
        self._runner.catalog.invalidate_cache_after_commit()
        return self._runner.take_effects()

    def _commit_failed(self, error: BaseException) -> NoReturn:
        self.rollback()
        if isinstance(error, psycopg.Error) and (translation := translate(error)):
            raise translation from error
        raise error  # COMMIT also reports the application's deferred constraints and triggers.

    def _publish(self, effects: Sequence[Effect]) -> None:
        try:
            if has_follow_ups(effects):
                self._run_follow_ups()
        finally:
            self.store.publish_effects(effects)

    def _run_follow_ups(self) -> None:
        """Runs the follow-ups now, so that the application sees their results as soon as its commit
        returns. If they fail here, mqlite runs them later in the background."""
        with suppress(MqliteError):
            while True:
                run_count = self.store.run(follow_up_runner.run_due(wait_for_lock=True))
                if run_count < follow_up_runner.MAX_FOLLOW_UPS_PER_TRANSACTION:
                    return

    def _rollback(self) -> None:
        self._runner.effects.clear()
        with suppress(psycopg.Error):  # a lost connection has ended the transaction too
            self._connection.rollback()

    def _external_end_cause(self) -> str | None:
        """Returns what has ended the transaction behind mqlite's back, or None if the transaction
        is still open. For example, the application may have executed COMMIT as an SQL statement."""
        idle = self._connection.info.transaction_status == TransactionStatus.IDLE
        return "an SQL statement" if idle else None
