"""Checks and migrates the schema of a remote libSQL database."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from time import monotonic, sleep
from typing import Final

from mqlite.engine.migrations import (
    SCHEMA_VERSION,
    UNFINISHED,
    Migration,
    not_applied,
    unfinished_copy,
)
from mqlite.engine.steps import Row
from mqlite.errors import DatabaseLocked, SchemaMismatch
from mqlite.stores.libsql.clock import SERVER_TIME
from mqlite.stores.libsql.hrana import Query, Server, Stream
from mqlite.stores.libsql.location import LibsqlLocation
from mqlite.stores.sqlite.file import migration_ledger
from mqlite.stores.sqlite.file.preflight import GO_TABLES
from mqlite.types.activity import DEAD_AFTER_MS

_SELECT_TABLES: Final = Query("SELECT name FROM sqlite_master WHERE type = 'table'")
_WORKERS_MIGRATION: Final = 11
"""The migration that created the table of workers."""
_SHARING_MIGRATION: Final = 13
"""A version without this migration assumes that no other process uses the database."""
_SELECT_HEARTBEATS: Final = f"""
    SELECT worker_id, seen_at FROM mqlite_workers
     WHERE stopped = 0 AND abs(seen_at - {SERVER_TIME}) < ?
"""
HEARTBEAT_WAIT_S: Final = 7.0
"""Longer than the 5 seconds between two heartbeats of a worker."""
_POLL_S: Final = 0.25


def migrate(
    server: Server,
    location: LibsqlLocation,
    now: int,
    deadline: float,
    *,
    unfinished: bool = False,
) -> tuple[Migration, ...]:
    """Applies the missing migrations in one transaction, and returns them.

    `unfinished` accepts an unfinished copy, so that it can be resumed. Raises SchemaMismatch,
    DatabaseLocked, and the errors of `Stream.execute`.
    """

    def missing() -> tuple[Migration, ...]:
        return not_applied(check(server, location, deadline, unfinished=unfinished), location)

    todo = missing()
    if todo and todo[0].version <= _SHARING_MIGRATION:
        started = monotonic()
        running = _worker_is_running(server, todo[0].version - 1, deadline)
        deadline += monotonic() - started
        todo = missing() if running else todo  # the worker may be a new one that has just migrated
        if running and todo:
            raise DatabaseLocked(
                f"a worker of an older version of mqlite uses {location}, which must be upgraded: "
                "stop all of that version's processes first"
            )
    while todo:
        try:
            Stream(server).execute([*_steps(todo, now)], deadline, undo="ROLLBACK", last=True)
            break
        except sqlite3.Error:
            tried, todo = todo, missing()  # another process may have migrated meanwhile
            if todo == tried:
                raise
    return todo


def check(
    server: Server, location: LibsqlLocation, deadline: float, *, unfinished: bool = False
) -> list[Row]:
    """Returns the rows of the applied migrations, or none if the database has no queue. Raises
    SchemaMismatch if it must not be opened."""
    [found] = Stream(server).execute([_SELECT_TABLES], deadline, last=True)
    tables = {name for (name,) in found.rows()}
    if UNFINISHED in tables and not unfinished:
        raise unfinished_copy(location)
    if "mqlite_ledger" in tables:
        [found] = Stream(server).execute(
            [Query(migration_ledger.SELECT_APPLIED)], deadline, last=True
        )
        return found.rows()
    if tables >= GO_TABLES:
        raise SchemaMismatch(f"{location} belongs to the Go program mqlite: give another database")
    return []


def heartbeats(server: Server, applied: int, deadline: float) -> set[Row]:
    """Returns the latest heartbeat of each worker that may be alive. `applied` is the number of
    migrations that the database has."""
    if applied < _WORKERS_MIGRATION:
        return set()
    [found] = Stream(server).execute(
        [Query(_SELECT_HEARTBEATS, (DEAD_AFTER_MS,))], deadline, last=True
    )
    return {tuple(row) for row in found.rows()}


def _worker_is_running(server: Server, applied: int, deadline: float) -> bool:
    """Whether a worker is alive. This waits for a new heartbeat, because a broker that was just
    stopped leaves recent ones behind."""
    first = latest = heartbeats(server, applied, deadline)
    end = monotonic() + HEARTBEAT_WAIT_S
    while latest and latest <= first and monotonic() < end:
        sleep(_POLL_S)
        latest = heartbeats(server, applied, deadline + HEARTBEAT_WAIT_S)
    return not latest <= first


def _steps(todo: tuple[Migration, ...], now: int) -> Iterator[Query]:
    yield Query("BEGIN IMMEDIATE", rows=False)
    yield from _statements(migration_ledger.LEDGER_TABLES)
    for each in todo:
        # Record the migration first, so that the primary key keeps its script from running twice.
        row = (each.version, each.name, each.checksum, now)
        yield Query(migration_ledger.INSERT_APPLIED, row, rows=False)
        yield from _statements(each.script)
    yield Query(migration_ledger.INSERT_VERSION, (SCHEMA_VERSION,), rows=False)
    yield Query("COMMIT", rows=False)


def _statements(script: str) -> Iterator[Query]:
    statement = ""
    for line in script.splitlines(keepends=True):
        statement += line
        if sqlite3.complete_statement(statement):
            yield Query(statement.strip(), rows=False)
            statement = ""
