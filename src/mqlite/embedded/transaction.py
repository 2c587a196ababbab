"""Transactions that commit an application's SQL together with its sends and settlements, on
mqlite's own database connection.

The classes here wrap a `HeldTransaction`, the store's object for a transaction that holds a
connection until it ends. `Transaction` and `AsyncTransaction` inherit methods such as `send` and
`complete`, which build a request and pass it to `do`.
"""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncGenerator, Generator, Iterable
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from mqlite.api.operations import AsyncTransactionOperations, TransactionOperations
from mqlite.clock import Clock
from mqlite.embedded.dispatch import operation_for_transaction
from mqlite.embedded.sending import SendOperationBuilder
from mqlite.requests.base import Request
from mqlite.runtime import forks
from mqlite.runtime.interrupts import InterruptSafeContextManager
from mqlite.stores.name_cache import Names
from mqlite.stores.store import Store
from mqlite.stores.transactions.lifecycle import (
    HeldAsyncTransaction,
    HeldTransaction,
    Parameters,
    check_same_process,
)

T = TypeVar("T")


class Transaction(TransactionOperations):
    """An open transaction. On SQLite and libSQL nothing else can write until it ends, so keep it
    short.

    After its end every call raises TransactionClosed.
    """

    def __init__(
        self, held: HeldTransaction, clock: Clock, sender: SendOperationBuilder, names: Names
    ) -> None:
        self.clock = clock
        self._held = held
        self._sender = sender
        self._names = names  # The store's cache of queues and topics.
        self._pid = forks.last_seen_pid

    def _checked_transaction(self) -> HeldTransaction:
        """Returns the store's transaction. Raises WrongProcess in a forked child."""
        check_same_process(self._pid)
        return self._held

    def do(self, request: Request[T], /) -> T:
        """Run a request in the transaction and return its result. A settlement checks its lease
        immediately. The sequence numbers that a send returns are valid only after the commit."""
        return self._checked_transaction().run(
            operation_for_transaction(request, self._sender, self._names)
        )

    def execute(self, sql: str, parameters: Parameters = ()) -> sqlite3.Cursor:
        """Run the caller's SQL; the cursor is valid until the transaction ends. On PostgreSQL it is
        psycopg's, with `%s` parameters. Raises the errors of sqlite3 or psycopg, and
        InvalidArgument for a statement that would end the transaction."""
        cursor: sqlite3.Cursor = self._checked_transaction().execute(sql, parameters)
        return cursor

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> sqlite3.Cursor:
        """Run the caller's SQL for each row of parameters. Raises what `execute` does."""
        cursor: sqlite3.Cursor = self._checked_transaction().executemany(sql, rows)
        return cursor


class AsyncTransaction(AsyncTransactionOperations):
    """`Transaction` for async callers; the event loop does not wait for the database."""

    def __init__(self, held: HeldAsyncTransaction, transaction: Transaction) -> None:
        self.clock = transaction.clock
        self._held = held
        self._sync = transaction

    async def do(self, request: Request[T], /) -> T:
        """See `Transaction.do`."""
        return await self._held.call(self._sync.do, request)

    async def execute(self, sql: str, parameters: Parameters = ()) -> list[Any]:
        """Run the caller's SQL and return its rows. Raises what `Transaction.execute` does."""

        def rows() -> list[Any]:
            cursor = self._sync.execute(sql, parameters)
            return [] if cursor.description is None else cursor.fetchall()

        return await self._held.call(rows)

    async def executemany(self, sql: str, rows: Iterable[Parameters]) -> None:
        """Run the caller's SQL for each row of parameters. Raises what `execute` does."""
        await self._held.call(self._sync.executemany, sql, rows)


class transaction(InterruptSafeContextManager[Transaction]):
    """A context manager that commits at the end of the block. An exception rolls everything back
    and propagates."""

    def __init__(self, store: Store, sender: SendOperationBuilder) -> None:
        self._store = store
        self._sender = sender

    def _block(self) -> Generator[Transaction]:
        """Implements the `with` statement, as a `contextmanager` would, but is safe to
        interrupt."""
        held = self._store.begin()
        owner_pid = forks.last_seen_pid
        try:
            yield Transaction(held, self._store.clock, self._sender, self._store.name_cache)
            check_same_process(owner_pid)
            held.commit()
        finally:
            if (
                forks.last_seen_pid == owner_pid
            ):  # A forked child must not touch its parent's transaction.
                try:
                    held.rollback()  # This does nothing after a commit.
                finally:
                    held.release_resources()  # Release the connection.


@asynccontextmanager
async def transaction_async(
    store: Store, sender: SendOperationBuilder
) -> AsyncGenerator[AsyncTransaction]:
    """The async version of `transaction`."""
    held = await store.begin_async()
    try:
        inner = Transaction(held.transaction, store.clock, sender, store.name_cache)
        yield AsyncTransaction(held, inner)
        await held.commit()
    finally:
        await held.rollback()
