"""`mq.transaction()`: commits an application's SQL together with its sends and settlements, on
mqlite's own database connection.

The store provides the database transaction itself (`HeldTransaction`). `Transaction` and
`AsyncTransaction` wrap it for users.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Generator, Iterable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, TypeVar

from mqlite.api.operations import AsyncTransactionOperations, TransactionOperations
from mqlite.clock import Clock
from mqlite.embedded.dispatch import operation_for_transaction
from mqlite.embedded.sending import SendOperationBuilder
from mqlite.requests.base import Request
from mqlite.runtime import forks
from mqlite.runtime.context_managers import InterruptSafeContextManager
from mqlite.stores.name_cache import NameCache
from mqlite.stores.store import Store
from mqlite.stores.transactions.lifecycle import (
    HeldAsyncTransaction,
    HeldTransaction,
    Parameters,
    check_same_process,
)

if TYPE_CHECKING:
    import sqlite3

T = TypeVar("T")


class Transaction(TransactionOperations):
    """An open transaction. On SQLite and libSQL nothing else can write until it ends, so keep it
    short.

    After its end every call raises TransactionClosed.
    """

    def __init__(
        self,
        store_transaction: HeldTransaction,
        clock: Clock,
        send_builder: SendOperationBuilder,
        name_cache: NameCache,
    ) -> None:
        self.clock = clock
        self._store_transaction = store_transaction
        self._send_builder = send_builder
        self._name_cache = name_cache
        self._owner_pid = forks.last_seen_pid

    def _transaction_in_this_process(self) -> HeldTransaction:
        """Returns the store's transaction. Raises WrongProcess in a forked child."""
        check_same_process(self._owner_pid)
        return self._store_transaction

    def do(self, request: Request[T], /) -> T:
        """Run a request in the transaction and return its result. A settlement checks its lease
        immediately. The sequence numbers that a send returns are valid only after the commit."""
        return self._transaction_in_this_process().run(
            operation_for_transaction(request, self._send_builder, self._name_cache)
        )

    def execute(self, sql: str, parameters: Parameters = ()) -> sqlite3.Cursor:
        """Run the caller's SQL; the cursor is valid until the transaction ends. On PostgreSQL it is
        psycopg's, with `%s` parameters. Raises the errors of sqlite3 or psycopg, and
        InvalidArgument for a statement that would end the transaction."""
        cursor: sqlite3.Cursor = self._transaction_in_this_process().execute(sql, parameters)
        return cursor

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> sqlite3.Cursor:
        """Run the caller's SQL for each row of parameters. Raises what `execute` does."""
        cursor: sqlite3.Cursor = self._transaction_in_this_process().executemany(sql, rows)
        return cursor


class AsyncTransaction(AsyncTransactionOperations):
    """`Transaction` for async callers; the event loop does not wait for the database."""

    def __init__(
        self, store_transaction: HeldAsyncTransaction, sync_transaction: Transaction
    ) -> None:
        self.clock = sync_transaction.clock
        self._store_transaction = store_transaction
        self._sync_transaction = sync_transaction

    async def do(self, request: Request[T], /) -> T:
        """See `Transaction.do`."""
        return await self._store_transaction.call(self._sync_transaction.do, request)

    async def execute(self, sql: str, parameters: Parameters = ()) -> list[Any]:
        """Run the caller's SQL and return its rows. Raises what `Transaction.execute` does."""

        def fetch_rows() -> list[Any]:
            cursor = self._sync_transaction.execute(sql, parameters)
            return [] if cursor.description is None else cursor.fetchall()

        return await self._store_transaction.call(fetch_rows)

    async def executemany(self, sql: str, rows: Iterable[Parameters]) -> None:
        """Run the caller's SQL for each row of parameters. Raises what `execute` does."""
        await self._store_transaction.call(self._sync_transaction.executemany, sql, rows)


class TransactionContextManager(InterruptSafeContextManager[Transaction]):
    """A context manager that commits at the end of the block. An exception rolls everything back
    and propagates."""

    def __init__(self, store: Store, send_builder: SendOperationBuilder) -> None:
        self._store = store
        self._send_builder = send_builder

    def _enter_and_exit(self) -> Generator[Transaction]:
        """Implements the `with` statement. The base class runs this generator as `contextmanager`
        would, except that Ctrl-C cannot skip the cleanup."""
        store_transaction = self._store.begin()
        owner_pid = forks.last_seen_pid
        try:
            yield Transaction(
                store_transaction, self._store.clock, self._send_builder, self._store.name_cache
            )
            check_same_process(owner_pid)
            store_transaction.commit()
        finally:
            # A forked child must not touch its parent's transaction.
            if forks.last_seen_pid == owner_pid:
                try:
                    store_transaction.rollback()  # This does nothing after a commit.
                finally:
                    store_transaction.release_resources()


@asynccontextmanager
async def transaction_async(
    store: Store, send_builder: SendOperationBuilder
) -> AsyncGenerator[AsyncTransaction]:
    """The async counterpart of `TransactionContextManager`."""
    store_transaction = await store.begin_async()
    try:
        sync_transaction = Transaction(
            store_transaction.transaction, store.clock, send_builder, store.name_cache
        )
        yield AsyncTransaction(store_transaction, sync_transaction)
        await store_transaction.commit()
    finally:
        await store_transaction.rollback()
