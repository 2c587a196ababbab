"""`mqlite.configure`: sets up callers' connections to share a file with a queue.

A transaction that has read cannot write any more once somebody else has; one that takes the lock for
writing as it begins holds up everybody while it only reads. So it begins with its first write, and
takes the lock then.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import suppress
from typing import Any, Final

from mqlite.errors import InvalidArgument
from mqlite.stores.sqlite.caller_connections import (
    main_file,
    post,
    recognise,
    remember,
    remember_engine,
)
from mqlite.stores.sqlite.transactions import outbox
from mqlite.stores.transactions.orm import driver_of, packages_of

BUSY_TIMEOUT_MS: Final = 5000

_INCREMENTAL: Final = 2
_BEGIN: Final = "BEGIN IMMEDIATE"
_WRITES: Final = re.compile(
    r"(?:\s|--[^\n]*\n|/\*.*?\*/)*"
    r"(?:INSERT|REPLACE|UPDATE|DELETE|CREATE|ALTER|DROP|SAVEPOINT"
    r"|WITH\b.*\b(?:INSERT|UPDATE|DELETE|REPLACE\s+INTO))\b",
    re.IGNORECASE | re.DOTALL,
)
"""What belongs into a transaction. A savepoint does, since most are there to write in."""
_SETS: Final = re.compile(r"\s*PRAGMA\b.*=", re.IGNORECASE | re.DOTALL)


def configure(connection: Any) -> None:
    """See `mqlite.configure`."""
    packages = packages_of(connection)
    if "sqlalchemy" in packages and hasattr(connection, "dialect"):
        _configure_engine(getattr(connection, "sync_engine", connection).engine)
    elif "aiosqlite" in packages:
        post(connection, _prepare)
    elif "django" in packages:
        _prepare(recognise(connection).connection)
        _configure_django(connection)
    else:
        _prepare(recognise(connection).connection)


def _prepare(connection: Any) -> None:
    remember(connection).prepared = True
    if getattr(connection, "autocommit", None) is False and not connection.total_changes:
        connection.autocommit = True  # which ends the transaction that is always open
        connection.autocommit = -1  # sqlite3.LEGACY_TRANSACTION_CONTROL
    if connection.isolation_level is not None:
        connection.isolation_level = "IMMEDIATE"
    cursor = sqlite3.Cursor(connection)
    with suppress(sqlite3.OperationalError):  # in a transaction, or beside one of somebody else
        # As the queue wants the file, whoever is first to make a table in it.
        if cursor.execute("PRAGMA auto_vacuum").fetchall() != [(_INCREMENTAL,)]:
            cursor.execute("PRAGMA auto_vacuum = INCREMENTAL")  # a write, even if nothing changes
        cursor.execute("PRAGMA journal_mode = WAL")
    cursor.execute("PRAGMA wal_autocheckpoint = 0")
    with suppress(InvalidArgument):  # a database in memory
        outbox.attend_to(main_file(connection))
    cursor.execute("PRAGMA busy_timeout")
    if cursor.fetchone()[0] < BUSY_TIMEOUT_MS:
        cursor.execute(f"PRAGMA busy_timeout = {BUSY_TIMEOUT_MS}")


def _configure_engine(engine: Any) -> None:
    from sqlalchemy import event

    if engine.dialect.name != "sqlite":
        raise InvalidArgument(f"the engine is for {engine.dialect.name}, not for SQLite")
    remember_engine(engine)
    for name, listener in (
        ("engine_connect", _connected),
        ("before_cursor_execute", _before_statement),
        ("after_cursor_execute", _after_statement),
    ):
        if not event.contains(engine, name, listener):
            event.listen(engine, name, listener)


def _connected(connection: Any) -> None:
    """Not when the pool makes one: it may have some from before the engine was configured."""
    if "mqlite" in connection.info:  # of the driver's connection, as long as it lives
        return
    driver = driver_of(connection)
    try:
        if "aiosqlite" in packages_of(driver):
            connection.connection.dbapi_connection.run_async(lambda _: post(driver, _prepare))
        else:
            _prepare(recognise(driver).connection)
    except BaseException:  # a cancelled task, say: nobody else would give it back to the pool
        connection.close()
        raise
    connection.info["mqlite"] = "prepared"


def _before_statement(
    connection: Any, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
) -> None:
    outbox.bound_logs()
    driver = driver_of(connection)
    if driver.in_transaction or driver.isolation_level is None:
        return
    locks = getattr(context.invoked_statement, "_for_update_arg", None)
    if locks is not None or _WRITES.match(statement):
        connection.exec_driver_sql(_BEGIN)


def _after_statement(
    connection: Any, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
) -> None:
    """While rows are left to be read, the connection sees the file as it was, and cannot write once
    somebody else has. So all are read at once, unless they are asked for in parts."""
    from sqlalchemy.engine.cursor import FullyBufferedCursorFetchStrategy

    driver = driver_of(connection)
    in_parts = {"yield_per", "stream_results"} & context.execution_options.keys()
    if (
        isinstance(driver, sqlite3.Connection)  # aiosqlite's rows are read at once as they are
        and cursor.description
        and not driver.in_transaction
        and not in_parts
    ):
        context.cursor_fetch_strategy = FullyBufferedCursorFetchStrategy(cursor)


def _configure_django(connection: Any) -> None:
    if _django in connection.execute_wrappers:
        return
    if not getattr(connection, "transaction_mode", None):
        connection._start_transaction_under_autocommit = lambda: None
    # Not the last: whoever else adds one for a while removes that by its place.
    connection.execute_wrappers.insert(0, _django)


def _django(execute: Any, sql: str, parameters: Any, many: bool, context: Any) -> Any:
    connection = context["connection"]
    outbox.bound_logs()
    waits = not (connection.autocommit or connection.connection.in_transaction)
    waits = waits and not getattr(connection, "transaction_mode", None)
    # In a transaction some settings are refused, which Django relies upon.
    if waits and (_WRITES.match(sql) or _SETS.match(sql)):
        execute(_BEGIN, None, False, context)
    return execute(sql, parameters, many, context)
