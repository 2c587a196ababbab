"""Our tables in a remote database."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import Final

from mqlite.engine.migrations import (
    SCHEMA_VERSION,
    UNFINISHED,
    Migration,
    not_applied,
    unfinished_copy,
)
from mqlite.engine.steps import Row
from mqlite.errors import SchemaMismatch
from mqlite.stores.libsql.hrana import Query, Server, Stream
from mqlite.stores.libsql.location import LibsqlLocation
from mqlite.stores.sqlite.file import migration_ledger
from mqlite.stores.sqlite.file.preflight import GO_TABLES

_SELECT_TABLES: Final = Query("SELECT name FROM sqlite_master WHERE type = 'table'")


def migrate(
    server: Server,
    location: LibsqlLocation,
    now: int,
    deadline: float,
    *,
    unfinished: bool = False,
) -> tuple[Migration, ...]:
    """Apply what is missing, all of it in one transaction; answers which. An `unfinished` copy may be
    opened to end it. Raises SchemaMismatch, and what `Stream.ask` raises."""

    def missing() -> tuple[Migration, ...]:
        return not_applied(check(server, location, deadline, unfinished=unfinished), location)

    todo = missing()
    while todo:
        try:
            Stream(server).ask([*_steps(todo, now)], deadline, undo="ROLLBACK", last=True)
            break
        except sqlite3.Error:
            tried, todo = todo, missing()  # another process may have migrated meanwhile
            if todo == tried:
                raise
    return todo


def check(
    server: Server, location: LibsqlLocation, deadline: float, *, unfinished: bool = False
) -> list[Row]:
    """The ledger of a database, which is empty for one without a queue. Raises SchemaMismatch for one
    that must not be opened."""
    [found] = Stream(server).ask([_SELECT_TABLES], deadline, last=True)
    tables = {name for (name,) in found.rows()}
    if UNFINISHED in tables and not unfinished:
        raise unfinished_copy(location)
    if "mqlite_ledger" in tables:
        [found] = Stream(server).ask([Query(migration_ledger.SELECT_APPLIED)], deadline, last=True)
        return found.rows()
    if tables >= GO_TABLES:
        raise SchemaMismatch(f"{location} belongs to the Go program mqlite: give another database")
    return []


def _steps(todo: tuple[Migration, ...], now: int) -> Iterator[Query]:
    yield Query("BEGIN IMMEDIATE", rows=False)
    yield from _statements(migration_ledger.BOOKS)
    for each in todo:
        # The ledger comes first: its key keeps a script from running twice.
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
