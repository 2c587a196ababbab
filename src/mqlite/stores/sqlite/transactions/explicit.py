"""Implements `mq.transaction()` for SQLite: a transaction that the application holds open.

The store has only one connection for writing, which a lock protects. The transaction holds that
lock until it ends, so all other writes wait for it. `Writer` owns the lock, and `Committer` begins,
commits and rolls back.
"""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from time import perf_counter
from typing import Final, TypeVar

from mqlite.engine.effects import Effect
from mqlite.engine.operations import Operation, TransactionPlan
from mqlite.observation.storage import StorageMeter
from mqlite.stores.lock_handles import TransactionLockHandle
from mqlite.stores.sqlite.connection import set_ignore_check_constraints
from mqlite.stores.sqlite.failures import as_unavailable_error, raise_if_database_failure
from mqlite.stores.sqlite.write.committer import Committer
from mqlite.stores.sqlite.write.outcomes import TransactionLost
from mqlite.stores.sqlite.write.writer import Writer
from mqlite.stores.transactions.lifecycle import (
    BackendTransaction,
    HeldAsyncTransaction,
    Parameters,
)

T = TypeVar("T")

LONG_TRANSACTION_S: Final = 1.0
"""A transaction that is open for this long is reported, because it blocks all other writers."""


class SqliteTransaction(BackendTransaction):
    """A transaction on the store's writing connection. The caller has already acquired the
    connection's lock through `lock_handle`.

    The base class has most of the public methods. They call the private methods that are defined
    here.
    """

    def __init__(
        self, factory: SqliteTransactionFactory, lock_handle: TransactionLockHandle, deadline: float
    ) -> None:
        super().__init__(factory.store, factory.meter)
        self.connection = factory.connection
        # The base class calls this to release the lock. It is implemented in C, because Ctrl-C
        # could interrupt a Python function before the lock is released.
        self.release_resources = lock_handle.undo_and_release
        self._enable_check_constraints = factory.enable_check_constraints
        self._committer = factory.committer
        self._logger = factory.logger
        self._lock_handle = lock_handle
        self._app_cursors: list[sqlite3.Cursor] = []
        self._has_warned = False
        try:
            self._committer.begin(deadline)
        except BaseException as error:
            self._abort(error)
            raise

    @property
    def is_open(self) -> bool:
        return self._lock_handle.held

    @property
    def open_for_s(self) -> float:
        return perf_counter() - self._began_at

    @property
    def is_open_too_long(self) -> bool:
        return self.is_open and self.open_for_s >= LONG_TRANSACTION_S

    def warn_if_open_too_long(self) -> None:
        """Logs a warning, once, if the transaction has been open too long."""
        if self.is_open_too_long and not self._has_warned:
            self._has_warned = True
            self._logger.warning(
                "a transaction has been open for %.1f s; nothing else can be written",
                self.open_for_s,
            )

    def _run(self, operation: Operation[T]) -> T:
        try:
            return self._committer.run_in_open_transaction(operation)
        except TransactionLost as lost:
            # After this error the whole transaction must be rolled back, not only the operation.
            cause = lost.__cause__
            assert cause is not None
            self._abort(cause)
            raise (as_unavailable_error(cause) or cause) from None
        except sqlite3.Error as error:
            raise_if_database_failure(error)
            raise

    def _execute(self, sql: str, parameters: Parameters) -> sqlite3.Cursor:
        self._enable_check_constraints()
        cursor = self.connection.execute(sql, parameters)
        if cursor.description is not None:  # the statement returns rows
            self._app_cursors.append(cursor)
        return cursor

    def _executemany(self, sql: str, rows: Iterable[Parameters]) -> sqlite3.Cursor:
        self._enable_check_constraints()
        return self.connection.executemany(sql, rows)

    def _commit(self, collect_effects: Operation[None] | None) -> Sequence[Effect]:
        """Commits, and publishes the effects. Returns (), since none are left for the base class.

        Effects are normally kept in memory. If the application uses savepoints, they are kept in a
        table instead, so that a rollback to a savepoint discards them too. In that case the base
        class passes `collect_effects`, an operation that reads the effects back from the table.
        """
        self._close_cursors()
        if collect_effects is not None:
            self._run(collect_effects)
        self._committer.commit()
        self.warn_if_open_too_long()
        return ()

    def _rollback(self) -> None:
        try:
            self._close_cursors()
        finally:
            # This call normally rolls back. But an exception such as KeyboardInterrupt may have
            # arrived just after a successful COMMIT. The call then publishes the effects instead.
            self._committer.finish_interrupted_attempt()
        self.warn_if_open_too_long()

    def _close_cursors(self) -> None:
        """Closes the application's cursors. While a SELECT has unread rows, the connection keeps
        seeing the old state of the database, even after the transaction has ended."""
        while self._app_cursors:
            self._app_cursors.pop().close()

    def _external_end_cause(self) -> str | None:
        """Describes what has ended the transaction unexpectedly, or returns None."""
        # A transaction also counts as ended if an interrupt has left an operation half done.
        ended = not self.connection.in_transaction or self._committer.has_partial_operation
        return "an SQL statement or an error" if ended else None


class SqliteTransactionFactory:
    def __init__(
        self,
        store: object,
        committer: Committer,
        connection: sqlite3.Connection,
        writer: Writer,
        meter: StorageMeter,
        logger: logging.Logger,
    ) -> None:
        self.current: SqliteTransaction | None = None
        """The latest transaction, which may have ended."""
        self.store = store
        self.committer = committer
        self.connection = connection
        self._writer = writer
        self.meter = meter
        self.logger = logger
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="mqlite-transaction")
        self._check_constraints_enabled = False

    def enable_check_constraints(self) -> None:
        """Turns CHECK constraints on, because the application's SQL may rely on them.

        The store starts with them off, for speed. Once on, they stay on, because each change of
        this setting makes SQLite recompile all statements.
        """
        if not self._check_constraints_enabled:
            set_ignore_check_constraints(self.connection, ignore=False)
            self._check_constraints_enabled = True

    def begin(self, deadline: float) -> SqliteTransaction:
        """Opens a transaction that belongs to the calling thread or task. Raises InTransaction, or
        Unavailable at the `deadline` (monotonic)."""
        lock_handle = self._writer.new_lock_handle()
        try:
            self._writer.acquire_lock(lock_handle, deadline)
            transaction = self._begin(lock_handle, deadline)
            transaction.attach_to_context()
        except BaseException:
            try:
                if lock_handle.held:
                    self.committer.finish_interrupted_attempt()
            finally:
                lock_handle.undo_and_release()
            raise
        return transaction

    async def begin_async(self, deadline: float) -> HeldAsyncTransaction:
        lock_handle = self._writer.new_lock_handle()
        await self._writer.acquire_lock_async(lock_handle, deadline)
        async_wrapper = await HeldAsyncTransaction.begin(
            self._executor, lambda: self._begin(lock_handle, deadline)
        )
        async_wrapper.transaction.attach_to_context()
        return async_wrapper

    def _begin(self, lock_handle: TransactionLockHandle, deadline: float) -> SqliteTransaction:
        self.current = SqliteTransaction(self, lock_handle, deadline)
        return self.current

    def warn_if_open_too_long(self) -> TransactionPlan[None]:
        """A periodic maintenance task, which logs a transaction that has been open too long."""
        if self.current is not None:
            self.current.warn_if_open_too_long()
        yield from ()  # a maintenance task is a generator, but this one has no database work

    def shutdown(self) -> None:
        """Waits for the pending calls of async transactions, and refuses further ones."""
        self._executor.shutdown()
