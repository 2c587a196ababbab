"""Finds the `sqlite3` connection inside the connection that an application passes to mqlite.

The application (the caller) may use `sqlite3`, aiosqlite, SQLAlchemy or Django. This module hides
the differences between them, and checks that the connection leads to mqlite's database file.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from mqlite.errors import InvalidArgument
from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.runtime.lazy_imports import asyncio
from mqlite.stores.sqlite.failures import refuse_replaced_driver
from mqlite.stores.transactions.orm import (
    UnwrappedConnection,
    class_packages_of,
    strip_tracing_proxies,
    unsupported_connection_error,
    unwrap_connection,
)

T = TypeVar("T")

DEFERRED_BEGIN_ADVICE: Final = {
    "sqlite3": (
        "begin it with `connection.execute('BEGIN IMMEDIATE')` before its first statement "
        "(with `autocommit=False`, which begins one implicitly, set `autocommit` to True "
        "first)"
    ),
    "SQLAlchemy": "call `mqlite.configure(engine)` once after creating the engine, and have "
    "nothing else emit BEGIN",
    "Django": "call `mqlite.configure(connection)` in a receiver of `connection_created`",
}
"""The advice that an error message gives, for each library, on how to avoid a deferred BEGIN.

A deferred BEGIN is SQLite's default, and takes no write lock. If the transaction reads first, and
another connection then commits, the transaction can no longer write.
"""
_SUPPORTED_CONNECTIONS_ADVICE: Final = (
    "use a connection of the standard library's sqlite3 or of aiosqlite, a sync or "
    "async SQLAlchemy Connection or Session over these, or Django's. Another SQLite "
    "library in the same process can break the file's locks"
)

# A SELECT from `pragma_database_list` would count as a read in the caller's transaction, and could
# make a later write fail as described above. The PRAGMA statement does not count as a read.
_LIST_DATABASES_SQL: Final = "PRAGMA database_list"


class CallerConnection:
    """The caller's `sqlite3` connection, together with the library that it came from."""

    def __init__(self, unwrapped: UnwrappedConnection) -> None:
        self.connection: sqlite3.Connection = unwrapped.driver_connection
        self.library = unwrapped.orm_name or "sqlite3"
        self.check_transaction_open = unwrapped.check_transaction_open
        """A function that raises TransactionClosed if the ORM's transaction has ended."""
        self.database_path = Path()
        """The path of the main database, or an empty path until the connection is validated."""
        self._orm_connection = unwrapped.orm_connection
        """None if the caller uses no ORM."""

    @property
    def is_autocommit(self) -> bool:
        """Whether the connection is in autocommit mode. In that mode the caller does not expect to
        commit, so a transaction that mqlite began would stay open."""
        if self.library == "Django":
            return bool(self._orm_connection.get_autocommit())
        return (
            self.connection.isolation_level is None
            or getattr(self.connection, "autocommit", None) is True
        )


class AsyncCallerConnection(NamedTuple):
    aiosqlite_connection: Any
    sync_connection: CallerConnection
    """The `sqlite3` connection that aiosqlite wraps. Use it only on aiosqlite's thread."""


def adapt_connection(connection: Any) -> CallerConnection:
    """Accepts a `sqlite3.Connection`, a SQLAlchemy `Connection` or `Session`, or a Django
    connection. Raises InvalidArgument for anything else."""
    refuse_replaced_driver()
    unwrapped = unwrap_connection(connection)
    is_sqlalchemy = unwrapped.orm_name == "SQLAlchemy"
    if is_sqlalchemy and "aiosqlite" in class_packages_of(unwrapped.driver_connection):
        # SQLAlchemy wraps an aiosqlite connection, which keeps the `sqlite3` connection in `_conn`.
        unwrapped = unwrapped._replace(
            driver_connection=strip_tracing_proxies(unwrapped.driver_connection._conn)
        )
    if not isinstance(unwrapped.driver_connection, sqlite3.Connection):
        raise unsupported_connection_error(
            unwrapped.driver_connection, _SUPPORTED_CONNECTIONS_ADVICE
        )
    # If `isolation_level` is set, `sqlite3` sends BEGIN before a write, but not before SAVEPOINT.
    # So SQLAlchemy may create a savepoint while SQLite has no transaction open.
    if is_sqlalchemy and unwrapped.driver_connection.isolation_level is not None:
        _prevent_commit_on_savepoint_release(unwrapped.orm_connection)
    return CallerConnection(unwrapped)


def _prevent_commit_on_savepoint_release(connection: Any) -> None:
    """Keeps a SQLAlchemy connection's transaction open when a savepoint ends.

    If no BEGIN was sent, SQLite treats the outermost savepoint (SQLAlchemy's `begin_nested`) as the
    whole transaction. Releasing that savepoint would commit before the caller intends to. So just
    before each RELEASE, a listener creates a second savepoint with the same name. The RELEASE ends
    only the second savepoint, and the original savepoint stays open until the caller commits.
    """
    from sqlalchemy import event

    if not event.contains(connection, "release_savepoint", _duplicate_savepoint):
        event.listen(connection, "release_savepoint", _duplicate_savepoint)


def _duplicate_savepoint(connection: Any, name: str, context: Any) -> None:
    connection.exec_driver_sql(f'SAVEPOINT "{name}"')


def check_async_connection_supported(connection: Any) -> None:
    """Raises InvalidArgument unless an async connection belongs to SQLAlchemy or aiosqlite."""
    is_sqlalchemy = hasattr(connection, "get_bind") or hasattr(connection, "run_sync")
    if not is_sqlalchemy and "aiosqlite" not in class_packages_of(connection):
        raise unsupported_connection_error(connection, _SUPPORTED_CONNECTIONS_ADVICE)


async def adapt_async_connection(connection: Any) -> AsyncCallerConnection:
    """Like `adapt_connection`, for aiosqlite or an async SQLAlchemy connection or session."""
    if "aiosqlite" in class_packages_of(connection):
        sqlite3_connection = strip_tracing_proxies(connection._conn)
        adapted = CallerConnection(UnwrappedConnection(sqlite3_connection))
        return AsyncCallerConnection(connection, adapted)
    if hasattr(connection, "get_bind"):  # a SQLAlchemy session
        connection = await connection.connection()
    adapted = await connection.run_sync(adapt_connection)
    pooled_connection = await connection.get_raw_connection()
    return AsyncCallerConnection(pooled_connection.driver_connection, adapted)


def submit_to_aiosqlite_thread(
    aiosqlite_connection: Any, work: Callable[[sqlite3.Connection], T]
) -> asyncio.Future[T]:
    """Queues a call of `work` on aiosqlite's thread, behind the connection's earlier calls.
    aiosqlite has no public API for this; SQLAlchemy uses the same private queue."""
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    sqlite3_connection = strip_tracing_proxies(aiosqlite_connection._conn)
    aiosqlite_connection._tx.put_nowait((future, partial(work, sqlite3_connection)))
    return future


def main_database_path(connection: sqlite3.Connection) -> Path:
    """Returns the path of the connection's main database. Raises InvalidArgument if it is in
    memory."""
    execute = sqlite3.Cursor(connection).execute
    rows = with_text_factory(connection, bytes, lambda: execute(_LIST_DATABASES_SQL).fetchall())
    file = next((file for _, name, file in rows if name == b"main"), b"")
    if not file:
        raise InvalidArgument("connection is to a memory database; a queue is joined on its file")
    return Path(os.fsdecode(file))


def with_text_factory(
    connection: sqlite3.Connection, factory: type[str] | type[bytes], work: Callable[[], T]
) -> T:
    """Calls `work` with the connection's `text_factory` temporarily set to `factory`."""
    original = connection.text_factory
    try:
        connection.text_factory = factory
        return work()
    finally:
        connection.text_factory = original


def verify_and_record_database_path(caller_connection: CallerConnection, path: Path) -> None:
    """Sets `caller_connection.database_path` to `path`. Raises InvalidArgument instead if the
    connection's main database is another file.

    The write-ahead logs must be the same file too. Two hard links lead to one database file, but
    SQLite would keep a separate log for each of them.
    """
    main_path = main_database_path(caller_connection.connection)
    try:
        is_same_database = main_path.samefile(path) and Path(f"{main_path}-wal").samefile(
            f"{path}-wal"
        )
    except OSError as error:
        reraise_if_interrupt(error)
        is_same_database = False
    if not is_same_database:
        raise InvalidArgument(
            f"connection's main database is {main_path}, the queue is in {path}: connect to that "
            "path; an attached database cannot be joined"
        )
    caller_connection.database_path = path
