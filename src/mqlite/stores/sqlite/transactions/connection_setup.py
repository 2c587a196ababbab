"""Implements `mqlite.configure`, which lets an application's connections share a file with mqlite.

Suppose that a SQLite transaction reads, another connection commits, and the transaction then tries
to write. SQLite refuses the write, because the transaction has seen outdated data. To avoid this, a
configured connection runs its first reads outside any transaction. Just before its first write, the
connection begins the transaction and takes the database's write lock. Taking the lock any earlier
would block all writers while the connection only reads.

A configured connection also leaves checkpoints to mqlite.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from typing import Any, Final

from mqlite.errors import InvalidArgument
from mqlite.stores.sqlite.caller_connections import (
    adapt_connection,
    main_database_path,
    submit_to_aiosqlite_thread,
)
from mqlite.stores.sqlite.connection_state import get_connection_state, mark_engine_configured
from mqlite.stores.sqlite.transactions import django_setup, wal_limit
from mqlite.stores.sqlite.transactions.buffered_cursor import BufferedCursor, buffer_open_reads
from mqlite.stores.sqlite.transactions.django_write_lock import AliasContext, AtomicLock
from mqlite.stores.sqlite.transactions.statement_kinds import WRITE_STATEMENT_PATTERN, only_reads
from mqlite.stores.transactions.orm import class_packages_of, driver_connection_of

_MIN_BUSY_TIMEOUT_MS: Final = 5000
_AUTO_VACUUM_INCREMENTAL: Final = 2
_LEGACY_TRANSACTION_CONTROL: Final = -1
"""`sqlite3.LEGACY_TRANSACTION_CONTROL`, which Python 3.11 lacks."""


def configure(connection: Any) -> None:
    """Configures a SQLAlchemy engine or connection, or a connection of aiosqlite, Django or
    `sqlite3`."""
    packages = class_packages_of(connection)
    if "sqlalchemy" in packages and hasattr(connection, "dialect"):
        _configure_engine(getattr(connection, "sync_engine", connection).engine)
    elif "aiosqlite" in packages:
        submit_to_aiosqlite_thread(connection, _configure_sqlite3_connection)
    else:
        _configure_underlying_connection(connection)
        if "django" in packages:
            django_setup.install_lock_wrapper(connection, mode="first_write")


def configure_app_locking(
    django_connection: Any, lock_mode: AtomicLock, alias_context: AliasContext
) -> None:
    """Configures a Django connection. mqlite's Django app calls this function automatically.

    `lock_mode` says when a `transaction.atomic()` block takes the write lock. If the application
    has also called `configure` on this connection, that call's mode, "first_write", wins.
    `alias_context` lets the connection find the thread's other connections to the same file.
    """
    _configure_underlying_connection(django_connection)
    django_setup.install_lock_wrapper(django_connection, lock_mode, alias_context)


def _configure_underlying_connection(connection: Any) -> None:
    _configure_sqlite3_connection(adapt_connection(connection).connection)


def _configure_sqlite3_connection(connection: Any) -> None:
    get_connection_state(connection).is_configured = True
    _begin_transactions_at_first_write(connection)
    cursor = sqlite3.Cursor(connection)
    # SQLite may refuse the next two settings while any connection has a transaction open. Ignore
    # that, because mqlite tries them again when it opens the file.
    with suppress(sqlite3.OperationalError):
        # mqlite needs auto-vacuum, which must be set before the first table is created. Setting the
        # pragma always writes to the file, so skip the write if the value is already right.
        if cursor.execute("PRAGMA auto_vacuum").fetchall() != [(_AUTO_VACUUM_INCREMENTAL,)]:
            cursor.execute("PRAGMA auto_vacuum = INCREMENTAL")
        cursor.execute("PRAGMA journal_mode = WAL")
    # Leave checkpoints to mqlite. Some SQLite versions can lose data if one connection writes while
    # another connection runs a checkpoint.
    cursor.execute("PRAGMA wal_autocheckpoint = 0")
    with suppress(InvalidArgument):  # a database in memory has no path
        wal_limit.watch_wal_size(main_database_path(connection))
    cursor.execute("PRAGMA busy_timeout")
    if cursor.fetchone()[0] < _MIN_BUSY_TIMEOUT_MS:
        cursor.execute(f"PRAGMA busy_timeout = {_MIN_BUSY_TIMEOUT_MS}")


def _begin_transactions_at_first_write(connection: Any) -> None:
    """Sets `isolation_level`, so that `sqlite3` sends BEGIN IMMEDIATE before the first write."""
    # With `autocommit=False`, `sqlite3` ignores `isolation_level` and always keeps a transaction
    # open. So leave that mode. Leaving commits, which is safe only if nothing has been written.
    if getattr(connection, "autocommit", None) is False and not connection.total_changes:
        connection.autocommit = True  # ends the transaction that `autocommit=False` keeps open
        connection.autocommit = _LEGACY_TRANSACTION_CONTROL
    if connection.isolation_level is not None:  # with None, `sqlite3` begins no transactions
        connection.isolation_level = "IMMEDIATE"


def _configure_engine(engine: Any) -> None:
    from sqlalchemy import event

    if engine.dialect.name != "sqlite":
        raise InvalidArgument(f"the engine is for {engine.dialect.name}, not for SQLite")
    mark_engine_configured(engine)
    for name, listener in (
        ("engine_connect", _configure_on_checkout),
        ("before_cursor_execute", _prepare_for_write),
        ("after_cursor_execute", _buffer_query_rows),
    ):
        if not event.contains(engine, name, listener):
            event.listen(engine, name, listener)


def _configure_on_checkout(connection: Any) -> None:
    """Configures a SQLAlchemy connection when the application first takes it from the pool.

    A listener for the pool's "connect" event would not be enough, because the pool may have opened
    some connections before `configure` was called.
    """
    if "mqlite" in connection.info:  # this connection was configured on an earlier checkout
        return
    raw_connection = driver_connection_of(connection)
    try:
        if "aiosqlite" in class_packages_of(raw_connection):
            connection.connection.dbapi_connection.run_async(
                lambda _: submit_to_aiosqlite_thread(raw_connection, _configure_sqlite3_connection)
            )
        else:
            _configure_sqlite3_connection(adapt_connection(raw_connection).connection)
    except BaseException:  # including the cancellation of a task
        # The caller never gets the connection, so return it to the pool here.
        connection.close()
        raise
    connection.info["mqlite"] = "prepared"


def _prepare_for_write(
    connection: Any, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
) -> None:
    """Runs before each SQLAlchemy statement, and prepares for a transaction's first write.

    This function fetches any unread rows of earlier queries, because an unfinished query could make
    the write fail. It then runs a checkpoint if the WAL is large, and takes the write lock.
    """
    raw_connection = driver_connection_of(connection)
    if raw_connection.in_transaction:
        return
    # SQLAlchemy omits FOR UPDATE from SQLite's SQL, so look for it in the statement object.
    is_for_update = getattr(context.invoked_statement, "_for_update_arg", None) is not None
    may_write = is_for_update or not only_reads(statement)
    if may_write:
        if isinstance(raw_connection, sqlite3.Connection):
            buffer_open_reads(raw_connection)
            wal_limit.checkpoint_large_wals()
        else:  # aiosqlite, whose event loop must not wait for the disk
            wal_limit.checkpoint_large_wals(in_background=True)
    # Not every statement that may write gets a transaction. For example, VACUUM and some PRAGMA
    # statements do not work inside a transaction.
    needs_transaction = is_for_update or WRITE_STATEMENT_PATTERN.match(statement)
    if needs_transaction and raw_connection.isolation_level is not None:
        connection.exec_driver_sql("BEGIN IMMEDIATE")


def _buffer_query_rows(
    connection: Any, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
) -> None:
    """Runs after each SQLAlchemy statement, and arranges for a query's rows to be read into memory.

    While a query has unread rows, the connection sees an old snapshot of the database, and a write
    can fail. So outside a transaction, the rows are normally read immediately. If the application
    has asked to stream the rows, `BufferedCursor` reads the rest just before the next write.
    """
    from sqlalchemy.engine.cursor import FullyBufferedCursorFetchStrategy

    raw_connection = driver_connection_of(connection)
    if not (isinstance(raw_connection, sqlite3.Connection) and cursor.description):
        return  # the driver is aiosqlite, whose rows SQLAlchemy buffers, or there are no rows
    if {"yield_per", "stream_results"} & context.execution_options.keys():
        context.cursor = BufferedCursor(cursor, raw_connection)
    elif not raw_connection.in_transaction:
        context.cursor_fetch_strategy = FullyBufferedCursorFetchStrategy(cursor)
