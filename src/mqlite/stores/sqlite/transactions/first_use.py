"""Joins a transaction on a file that this process has not opened, and that may have no queue yet."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from typing import Any

from mqlite.clock import Clock
from mqlite.engine.migrations import SCHEMA_VERSION, load_migrations
from mqlite.errors import InvalidArgument, SchemaMismatch
from mqlite.stores.sqlite.caller_connections import (
    CallerConnection,
    main_database_path,
    verify_and_record_database_path,
)
from mqlite.stores.sqlite.failures import raise_if_database_failure
from mqlite.stores.sqlite.file import migration_ledger
from mqlite.stores.sqlite.location import parse_location
from mqlite.stores.sqlite.transactions import joined


def join(
    connection: Any, clock: Clock, database: str | os.PathLike[str], open_file: Callable[[], object]
) -> joined.SqliteJoinedTransaction | joined.AsyncSqliteJoinedTransaction:
    """Joins the caller's transaction, creating the queue's tables if they are missing.

    If the transaction has not begun yet, `open_file` creates them. Otherwise `open_file` could wait
    for the caller's own write lock, so they are created inside the transaction. Raises the same
    errors as `joined.join`.
    """
    path = parse_location(database).path
    if path is None:
        raise InvalidArgument("a queue in memory cannot be joined; use mq.transaction()")

    def validate(caller: CallerConnection) -> None:
        if not (path.exists() and main_database_path(caller.connection).samefile(path)):
            verify_and_record_database_path(
                caller, path=path
            )  # raises the error for a different file
        if not caller.connection.in_transaction:
            open_file()
        elif not _has_tables(caller.connection):
            _create_tables(caller.connection, clock.now())
        joined.check_schema(caller)
        if caller.connection.in_transaction and not _is_current(caller.connection):
            raise SchemaMismatch(
                f"{path} must be upgraded, which cannot be done inside a transaction; call"
                " app.prepare() at startup, or start a worker first"
            )

    return joined.join(connection, clock, validate)


def _create_tables(connection: sqlite3.Connection, now: int) -> None:
    """Create all tables inside the connection's open transaction. Raises Unavailable."""
    cursor, statement = sqlite3.Cursor(connection), ""
    cursor.execute("SAVEPOINT mqlite_create")
    try:
        # `executescript` would commit the caller's transaction, so run one statement at a time.
        for piece in "\n".join(
            [migration_ledger.CREATE_LEDGER_TABLES, *(each.script for each in load_migrations())]
        ).split(";"):
            if sqlite3.complete_statement(statement := f"{statement}{piece};"):
                cursor.execute(statement).fetchall()
                statement = ""
        applied = [(each.version, each.name, each.checksum, now) for each in load_migrations()]
        cursor.executemany(migration_ledger.INSERT_APPLIED, applied)
        cursor.execute(migration_ledger.INSERT_VERSION, (SCHEMA_VERSION,))
    except BaseException as error:
        if connection.in_transaction:
            cursor.execute("ROLLBACK TO mqlite_create")
        if isinstance(error, sqlite3.Error):
            raise_if_database_failure(error)
        raise
    finally:
        if connection.in_transaction:
            cursor.execute("RELEASE mqlite_create")


def _is_current(connection: sqlite3.Connection) -> bool:
    applied = sqlite3.Cursor(connection).execute("SELECT count(*) FROM main.mqlite_ledger")
    return bool(applied.fetchone()[0] >= len(load_migrations()))


def _has_tables(connection: sqlite3.Connection) -> bool:
    """Whether the queue's tables exist. This only compiles a statement, because a read would start
    a snapshot from which the transaction might be unable to write."""
    try:
        sqlite3.Cursor(connection).execute("EXPLAIN SELECT 1 FROM main.mqlite_ledger").fetchall()
    except sqlite3.OperationalError as error:
        return "no such table" not in str(error)
    return True
