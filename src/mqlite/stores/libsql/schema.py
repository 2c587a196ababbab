"""Checks and migrates the schema of a remote libSQL database.

Several processes may try to migrate at once, and a worker of an older mqlite may still be using the
database. Deadlines are in seconds on the monotonic clock.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from functools import partial
from typing import Final

from mqlite.engine.migrations import (
    SCHEMA_VERSION,
    UNFINISHED_COPY_TABLE,
    Ledger,
    Migration,
    read_ledger,
    refuse_older_workers,
    unfinished_copy_error,
)
from mqlite.engine.steps import Row
from mqlite.errors import SchemaMismatch
from mqlite.stores import migration_policy
from mqlite.stores.libsql.hrana import HranaClient, Query, Stream
from mqlite.stores.libsql.location import LibsqlLocation
from mqlite.stores.sqlite.file import migration_ledger
from mqlite.stores.sqlite.file.preflight import GO_TABLES, SELECT_GO_SCHEMA_VERSION

_SELECT_TABLES: Final = "SELECT name FROM sqlite_master WHERE type = 'table'"
_SELECT_META_COLUMNS: Final = Query("SELECT name FROM pragma_table_info('meta')")


def migrate(
    server: HranaClient,
    location: LibsqlLocation,
    now: int,
    deadline: float,
    *,
    allow_unfinished_copy: bool = False,
) -> tuple[Migration, ...] | None:
    """Applies the pending migrations in one transaction, and returns them. Returns None if the
    policy leaves them pending.

    A database that an interrupted `mqlite copy` has only partly filled is normally refused.
    `allow_unfinished_copy` accepts it, so that the copy can be resumed. Raises SchemaMismatch,
    DatabaseLocked, and the errors of `Stream.execute`.
    """

    def read() -> Ledger:
        return read_server_ledger(
            server, location, deadline, allow_unfinished_copy=allow_unfinished_copy
        )

    ledger = read()
    pending = ledger.pending
    if not migration_policy.should_migrate(ledger, location):
        return None if pending else ()

    refuse_older_workers(partial(query_rows, server, deadline), ledger, now, location)
    while pending:
        try:
            Stream(server).execute(
                [*_migration_queries(pending, now)],
                deadline,
                on_error_sql="ROLLBACK",
                close_stream=True,
            )
            break
        except sqlite3.Error:
            # Another process may have applied some of the migrations first. If so, try the rest.
            attempted = pending
            pending = read().pending
            if pending == attempted:
                raise
    return pending


def read_server_ledger(
    server: HranaClient,
    location: LibsqlLocation,
    deadline: float,
    *,
    allow_unfinished_copy: bool = False,
) -> Ledger:
    """Reads the ledger. Also raises SchemaMismatch if the database belongs to the Go implementation
    of mqlite, or if it is an unfinished copy and `allow_unfinished_copy` is not set."""
    query = partial(query_rows, server, deadline)
    tables = {name for (name,) in query(_SELECT_TABLES)}
    if UNFINISHED_COPY_TABLE in tables and not allow_unfinished_copy:
        raise unfinished_copy_error(location)
    ledger = read_ledger(query, tables, location)
    if not ledger.applied and tables >= GO_TABLES and _has_go_schema_version(server, deadline):
        raise SchemaMismatch(f"{location} belongs to the Go program mqlite: give another database")
    return ledger


def _has_go_schema_version(server: HranaClient, deadline: float) -> bool:
    """Whether the table `meta` records a schema version as the Go program does. If not, the tables
    are an application's that happen to have the same names."""
    [columns] = Stream(server).execute([_SELECT_META_COLUMNS], deadline, close_stream=True)
    if not {"key", "value"} <= {name for (name,) in columns.rows()}:
        return False
    select_version = Query(SELECT_GO_SCHEMA_VERSION)
    [versions] = Stream(server).execute([select_version], deadline, close_stream=True)
    return bool(versions.rows())


def query_rows(server: HranaClient, deadline: float, sql: str) -> list[Row]:
    [result] = Stream(server).execute([Query(sql)], deadline, close_stream=True)
    return result.rows()


def _migration_queries(pending: tuple[Migration, ...], now: int) -> Iterator[Query]:
    yield Query("BEGIN IMMEDIATE", returns_rows=False)
    yield from _split_script(migration_ledger.CREATE_LEDGER_TABLES)
    for each in pending:
        # Insert the migration's row before running its script. If another process has already
        # applied the migration, the insert fails on the primary key, and the script does not run
        # again.
        yield Query(*each.ledger_insert(now), returns_rows=False)
        yield from _split_script(each.script)
    yield Query(migration_ledger.INSERT_VERSION, (SCHEMA_VERSION,), returns_rows=False)
    yield Query("COMMIT", returns_rows=False)


def _split_script(script: str) -> Iterator[Query]:
    return (Query(sql, returns_rows=False) for sql in migration_ledger.split_script(script))
