"""`mqlite.configure`: sets up an application's connections to share a database file with mqlite.

A transaction that has read cannot write once another connection has committed. But a transaction
that takes the write lock at its start blocks all writers, even while it only reads. So a configured
connection begins its transaction at the first write, and takes the lock then.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from typing import Any, Final

from mqlite.errors import InvalidArgument
from mqlite.stores.sqlite.caller_connections import (
    adapt_connection,
    get_connection_state,
    main_database_path,
    mark_engine_configured,
    submit_to_aiosqlite_thread,
)
from mqlite.stores.sqlite.transactions import django_setup, outbox
from mqlite.stores.sqlite.transactions.buffered_cursor import BufferedCursor, buffer_open_reads
from mqlite.stores.sqlite.transactions.statement_kinds import WRITE_STATEMENT_PATTERN, only_reads
from mqlite.stores.transactions.orm import class_packages_of, driver_connection_of

BUSY_TIMEOUT_MS: Final = 5000

_INCREMENTAL: Final = 2
"""The number that `PRAGMA auto_vacuum` returns for the mode INCREMENTAL."""


def configure(connection: Any) -> None:
    """See `mqlite.configure`."""
    packages = class_packages_of(connection)
    if "sqlalchemy" in packages and hasattr(connection, "dialect"):
        _configure_engine(getattr(connection, "sync_engine", connection).engine)
    elif "aiosqlite" in packages:
        # `submit_to_aiosqlite_thread` calls `_prepare` on aiosqlite's thread, with the underlying `sqlite3` connection.
        submit_to_aiosqlite_thread(connection, _prepare)
    elif "django" in packages:
        _prepare(adapt_connection(connection).connection)
        django_setup.install_lock_wrapper(connection, "first_write")
    else:
        _prepare(adapt_connection(connection).connection)


def configure_app_locking(
    connection: Any, lock: django_setup.AtomicLock, aliases: django_setup.AliasContext
) -> None:
    """Sets up a Django connection for mqlite's Django app. If the project has called `configure` on
    the connection, the locking mode of that call takes precedence over `lock`."""
    _prepare(adapt_connection(connection).connection)
    django_setup.install_lock_wrapper(connection, lock, aliases)


def _prepare(connection: Any) -> None:
    """Sets up a `sqlite3` connection: BEGIN IMMEDIATE before the first write, write-ahead logging
    without checkpoints of its own, and a busy timeout."""
    get_connection_state(connection).is_configured = True
    # With `autocommit=False` a transaction is always open, and `isolation_level` has no effect. So
    # switch to the legacy mode, but only if nothing was written, because the switch commits.
    if getattr(connection, "autocommit", None) is False and not connection.total_changes:
        connection.autocommit = True  # ends the transaction that `autocommit=False` keeps open
        connection.autocommit = -1  # sqlite3.LEGACY_TRANSACTION_CONTROL
    if connection.isolation_level is not None:
        connection.isolation_level = "IMMEDIATE"
    cursor = sqlite3.Cursor(connection)
    with suppress(sqlite3.OperationalError):  # fails during a transaction on any connection
        # mqlite needs auto-vacuum, which must be set before any connection creates a table.
        if cursor.execute("PRAGMA auto_vacuum").fetchall() != [(_INCREMENTAL,)]:
            # Setting it writes to the file even if the value is the same, hence the check.
            cursor.execute("PRAGMA auto_vacuum = INCREMENTAL")
        cursor.execute("PRAGMA journal_mode = WAL")
    cursor.execute("PRAGMA wal_autocheckpoint = 0")
    with suppress(InvalidArgument):  # a database in memory
        outbox.watch_wal_size(main_database_path(connection))
    cursor.execute("PRAGMA busy_timeout")
    if cursor.fetchone()[0] < BUSY_TIMEOUT_MS:
        cursor.execute(f"PRAGMA busy_timeout = {BUSY_TIMEOUT_MS}")


def _configure_engine(engine: Any) -> None:
    from sqlalchemy import event

    if engine.dialect.name != "sqlite":
        raise InvalidArgument(f"the engine is for {engine.dialect.name}, not for SQLite")
    mark_engine_configured(engine)
    for name, listener in (
        ("engine_connect", _connected),
        ("before_cursor_execute", _before_statement),
        ("after_cursor_execute", _after_statement),
    ):
        if not event.contains(engine, name, listener):
            event.listen(engine, name, listener)


def _connected(connection: Any) -> None:
    """Prepares a connection when it is checked out. The pool's "connect" event would miss
    connections that were created before the engine was configured."""
    if "mqlite" in connection.info:  # `info` lives as long as the driver's connection
        return
    driver = driver_connection_of(connection)
    try:
        if "aiosqlite" in class_packages_of(driver):
            connection.connection.dbapi_connection.run_async(
                lambda _: submit_to_aiosqlite_thread(driver, _prepare)
            )
        else:
            _prepare(adapt_connection(driver).connection)
    except BaseException:  # such as a canceled task; the caller cannot return it to the pool
        connection.close()
        raise
    connection.info["mqlite"] = "prepared"


def _before_statement(
    connection: Any, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
) -> None:
    """Before a SQLAlchemy statement that starts writing: fetches unread rows, checkpoints a large
    write-ahead log, and takes the write lock."""
    driver = driver_connection_of(connection)
    if driver.in_transaction:
        return
    # SQLAlchemy omits FOR UPDATE from SQLite's SQL, so look for it in the statement object.
    for_update = getattr(context.invoked_statement, "_for_update_arg", None) is not None
    if for_update or not only_reads(statement):
        if isinstance(driver, sqlite3.Connection):
            buffer_open_reads(driver)
            outbox.checkpoint_large_logs()
        else:  # an event loop must not wait for the disk
            outbox.checkpoint_large_logs(in_background=True)
    if driver.isolation_level is not None and (
        for_update or WRITE_STATEMENT_PATTERN.match(statement)
    ):
        connection.exec_driver_sql("BEGIN IMMEDIATE")


def _after_statement(
    connection: Any, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
) -> None:
    """Buffers a query's rows, because unread rows keep the connection on an old snapshot, from
    which it cannot write. Streamed results are buffered before the next write, and others
    immediately."""
    from sqlalchemy.engine.cursor import FullyBufferedCursorFetchStrategy

    driver = driver_connection_of(connection)
    if not (isinstance(driver, sqlite3.Connection) and cursor.description):
        return  # SQLAlchemy buffers the rows of aiosqlite itself
    if {"yield_per", "stream_results"} & context.execution_options.keys():
        context.cursor = BufferedCursor(cursor, driver)
    elif not driver.in_transaction:
        context.cursor_fetch_strategy = FullyBufferedCursorFetchStrategy(cursor)
