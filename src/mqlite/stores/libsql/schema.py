"""Checks and migrates the schema of a remote libSQL database."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from time import monotonic, sleep
from typing import Final

from mqlite.engine.migrations import (
    SCHEMA_VERSION,
    UNFINISHED_COPY_TABLE,
    Migration,
    pending_migrations,
    unfinished_copy_error,
)
from mqlite.engine.steps import Row
from mqlite.errors import DatabaseLocked, SchemaMismatch
from mqlite.stores.libsql.clock import SERVER_TIME_MS_SQL
from mqlite.stores.libsql.hrana import HranaClient, Query, Stream
from mqlite.stores.libsql.location import LibsqlLocation
from mqlite.stores.sqlite.file import migration_ledger
from mqlite.stores.sqlite.file.preflight import GO_TABLES
from mqlite.types.activity import WORKER_DEAD_AFTER_MS

_SELECT_TABLES: Final = Query("SELECT name FROM sqlite_master WHERE type = 'table'")
_WORKERS_MIGRATION: Final = 11
"""The migration that created the table of workers."""
_SHARING_MIGRATION: Final = 13
"""The migration since which several processes may share a database. An older mqlite assumes that it
is the only user, so `migrate` refuses to apply this one while an older worker runs."""
_SELECT_HEARTBEATS: Final = f"""
    SELECT worker_id, seen_at FROM mqlite_workers
     WHERE stopped = 0 AND abs(seen_at - {SERVER_TIME_MS_SQL}) < ?
"""
"""Selects the workers whose last heartbeat is less than `?` milliseconds old."""
HEARTBEAT_WAIT_S: Final = 7.0
"""Longer than the 5 seconds between two heartbeats of a worker."""
_POLL_S: Final = 0.25


def migrate(
    server: HranaClient,
    location: LibsqlLocation,
    now: int,
    deadline: float,
    *,
    allow_unfinished_copy: bool = False,
) -> tuple[Migration, ...]:
    """Applies the missing migrations in one transaction, and returns them.

    `allow_unfinished_copy` accepts the target of an interrupted `mqlite copy`, so that the copy can be
    resumed. Raises SchemaMismatch, DatabaseLocked, and the errors of `Stream.execute`.
    """

    def find_missing() -> tuple[Migration, ...]:
        return pending_migrations(
            read_applied_migrations(
                server, location, deadline, allow_unfinished_copy=allow_unfinished_copy
            ),
            location,
        )

    pending = find_missing()
    if pending and pending[0].version <= _SHARING_MIGRATION:
        started = monotonic()
        worker_running = _worker_is_running(server, pending[0].version - 1, deadline)
        # The wait for a heartbeat does not count against the deadline.
        deadline += monotonic() - started
        # The worker may run the current version, and have migrated the database during the wait.
        pending = find_missing() if worker_running else pending
        if worker_running and pending:
            raise DatabaseLocked(
                f"a worker of an older version of mqlite uses {location}, which must be upgraded: "
                "stop all of that version's processes first"
            )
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
            attempted, pending = pending, find_missing()
            if pending == attempted:
                raise
    return pending


def read_applied_migrations(
    server: HranaClient,
    location: LibsqlLocation,
    deadline: float,
    *,
    allow_unfinished_copy: bool = False,
) -> list[Row]:
    """Returns a row for each applied migration, or an empty list if the database has no mqlite
    tables. Raises SchemaMismatch if it belongs to the Go program of the same name, or if it is an
    unfinished copy and `allow_unfinished_copy` is not set."""
    [result] = Stream(server).execute([_SELECT_TABLES], deadline, close_stream=True)
    tables = {name for (name,) in result.rows()}
    if UNFINISHED_COPY_TABLE in tables and not allow_unfinished_copy:
        raise unfinished_copy_error(location)
    if "mqlite_ledger" in tables:
        [result] = Stream(server).execute(
            [Query(migration_ledger.SELECT_APPLIED)], deadline, close_stream=True
        )
        return result.rows()
    if tables >= GO_TABLES:
        raise SchemaMismatch(f"{location} belongs to the Go program mqlite: give another database")
    return []


def read_recent_heartbeats(server: HranaClient, applied: int, deadline: float) -> set[Row]:
    """Returns the latest heartbeat of each worker that may be alive. `applied` is the number of
    migrations that the database has."""
    if applied < _WORKERS_MIGRATION:
        return set()
    [result] = Stream(server).execute(
        [Query(_SELECT_HEARTBEATS, (WORKER_DEAD_AFTER_MS,))], deadline, close_stream=True
    )
    return {tuple(row) for row in result.rows()}


def _worker_is_running(server: HranaClient, applied: int, deadline: float) -> bool:
    """Whether a worker is alive. A recent heartbeat does not prove that, because its process may
    have just stopped. So this waits for a new one."""
    initial = latest = read_recent_heartbeats(server, applied, deadline)
    give_up_at = monotonic() + HEARTBEAT_WAIT_S
    # Both are sets. While `latest` is a subset of `initial`, no new heartbeat has arrived.
    while latest and latest <= initial and monotonic() < give_up_at:
        sleep(_POLL_S)
        latest = read_recent_heartbeats(server, applied, deadline + HEARTBEAT_WAIT_S)
    return not latest <= initial


def _migration_queries(pending: tuple[Migration, ...], now: int) -> Iterator[Query]:
    yield Query("BEGIN IMMEDIATE", returns_rows=False)
    yield from _split_script(migration_ledger.CREATE_LEDGER_TABLES)
    for each in pending:
        # Record the migration first, so that the primary key keeps its script from running twice.
        row = (each.version, each.name, each.checksum, now)
        yield Query(migration_ledger.INSERT_APPLIED, row, returns_rows=False)
        yield from _split_script(each.script)
    yield Query(migration_ledger.INSERT_VERSION, (SCHEMA_VERSION,), returns_rows=False)
    yield Query("COMMIT", returns_rows=False)


def _split_script(script: str) -> Iterator[Query]:
    statement = ""
    for line in script.splitlines(keepends=True):
        statement += line
        if sqlite3.complete_statement(statement):
            yield Query(statement.strip(), returns_rows=False)
            statement = ""
