"""Applies migrations to a database file, and records them in its ledger.

A migration's `version` is its number, counted from 1. `SCHEMA_VERSION` is unrelated to that number.
It is a fixed text in the table `mqlite_meta`, and mqlite refuses a file that has a different one.
"""

from __future__ import annotations

import logging
import sqlite3
import time
from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import Any, Final

from mqlite.clock import Clock
from mqlite.engine.migrations import (
    CREATE_ADDITIONS_TABLE,
    LAST_BASE_MIGRATION,
    SCHEMA_VERSION,
    Ledger,
    Migration,
    read_ledger,
    refuse_older_workers,
    sha256_hex,
    warn_if_upgraded,
)
from mqlite.errors import DatabaseLocked
from mqlite.stores import migration_policy
from mqlite.stores.sqlite.connection import retry_while_busy
from mqlite.stores.sqlite.failures import raise_if_database_failure
from mqlite.stores.sqlite.location import SqliteLocation

_CREATE_BASE_LEDGER: Final = """
CREATE TABLE IF NOT EXISTS mqlite_ledger (
    version    INTEGER PRIMARY KEY,
    name       TEXT    NOT NULL,
    checksum   TEXT    NOT NULL,
    applied_at INTEGER NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS mqlite_meta (
    key   TEXT PRIMARY KEY,
    value TEXT NOT NULL
) STRICT, WITHOUT ROWID;
"""
CREATE_LEDGER_TABLES: Final = _CREATE_BASE_LEDGER + CREATE_ADDITIONS_TABLE
INSERT_VERSION: Final = (
    "INSERT INTO mqlite_meta (key, value) VALUES ('schema_version', ?) "
    "ON CONFLICT (key) DO UPDATE SET value = excluded.value"
)
SELECT_DIGEST: Final = "SELECT value FROM mqlite_meta WHERE key = 'schema_digest'"
_INSERT_DIGEST: Final = (
    "INSERT OR REPLACE INTO mqlite_meta (key, value) VALUES ('schema_digest', ?)"
)
_SELECT_SCHEMA: Final = "SELECT name, sql FROM sqlite_master WHERE name LIKE 'mqlite\\_%' ESCAPE '\\' AND sql IS NOT NULL"
_PAUSE_FOR_WRITERS_S: Final = 0.5
"""Long enough for a writer that polls for the lock to get it."""
_SHARED_FILE_WAIT_S: Final = 30.0
"""How long an upgrade waits for the write lock. Another new process may hold it to build an index."""


def upgrade_on_open(
    connection: sqlite3.Connection,
    location: SqliteLocation,
    clock: Clock,
    is_only_process: bool,
    logger: logging.Logger,
) -> tuple[Migration, ...] | None:
    """Applies and returns the migrations that a file lacks, or returns None if the policy leaves
    them pending. Logs a warning if it upgrades an existing database.

    Raises Unavailable, SchemaMismatch, or DatabaseLocked if too old a version uses the file.
    """
    try:
        ledger = retry_while_busy(lambda: read_file_ledger(connection, location))
        if location.path and not migration_policy.should_migrate(ledger, location, is_file=True):
            return None if ledger.pending else ()
        if ledger.lacks_base_migrations and not is_only_process:
            raise DatabaseLocked(
                f"an older version of mqlite has {location} open, and it must be upgraded: stop "
                "all of that version's processes first"
            )
        if not is_only_process:  # Otherwise any heartbeat is that of a process which has ended.
            query = partial(_query, connection)
            retry_while_busy(lambda: refuse_older_workers(query, ledger, clock.now(), location))
        if ledger.lacks_base_migrations:
            applied = retry_while_busy(lambda: apply_missing_migrations(connection, clock.now()))
        else:
            applied = _apply_additions(connection, clock)
    except sqlite3.Error as error:
        raise_if_database_failure(error, str(location))
        raise
    warn_if_upgraded(applied, location, logger)
    return applied


def _apply_additions(connection: sqlite3.Connection, clock: Clock) -> tuple[Migration, ...]:
    """Commits each addition separately, so that other writers wait for only one at a time."""
    applied: tuple[Migration, ...] = ()
    while True:
        started = time.monotonic()
        addition = retry_while_busy(
            lambda: apply_missing_migrations(connection, clock.now(), limit=1), _SHARED_FILE_WAIT_S
        )
        if not addition:
            return applied
        applied += addition
        time.sleep(min(time.monotonic() - started, _PAUSE_FOR_WRITERS_S))


def read_file_ledger(connection: sqlite3.Connection, name: object = "the database") -> Ledger:
    """Raises SchemaMismatch, sqlite3.Error."""
    return read_ledger(partial(_query, connection), read_schema(connection), name)


def _query(connection: sqlite3.Connection, sql: str) -> list[Any]:
    return connection.execute(sql).fetchall()


def apply_missing_migrations(
    connection: sqlite3.Connection, now: int, limit: int | None = None
) -> tuple[Migration, ...]:
    """Applies the missing migrations and returns them. They share one transaction, so that after a
    failure the earlier version can still open the file. Raises sqlite3.Error."""
    try:
        connection.execute("BEGIN IMMEDIATE")
        # Read the ledger under the write lock, because another process may have migrated first.
        missing = read_file_ledger(connection).pending[:limit]
        if missing:
            apply_in_transaction(connection.cursor(), missing, now)
            digest = schema_digest(read_schema(connection), missing[-1].version)
            connection.execute(_INSERT_DIGEST, (digest,))
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
    return missing


def apply_in_transaction(cursor: sqlite3.Cursor, missing: tuple[Migration, ...], now: int) -> None:
    """Applies and records the migrations in the open transaction."""
    # `executescript` would commit the transaction, so run one statement at a time.
    for statement in _migration_statements(missing):
        cursor.execute(statement).fetchall()
    for migration in missing:
        cursor.execute(*migration.ledger_insert(now))
    cursor.execute(INSERT_VERSION, (SCHEMA_VERSION,))


def _migration_statements(missing: tuple[Migration, ...]) -> Iterator[str]:
    """Yields the SQL that applies these migrations.

    For a new database, the SQL creates the final tables directly, which is about three times as
    fast. That matters to test suites that create a database for each test. To learn the final
    definitions, each process runs the migrations once in memory.
    """
    yield from split_script(CREATE_LEDGER_TABLES)
    if missing[0].version == 1:
        ledger_tables = schema_after(migrations=())
        yield from (sql for name, sql in schema_after(missing).items() if name not in ledger_tables)
    else:
        for migration in missing:
            yield from split_script(migration.script)


def split_script(script: str) -> Iterator[str]:
    statement = ""
    for line in script.splitlines(keepends=True):
        statement += line
        if sqlite3.complete_statement(statement):
            yield statement.strip()
            statement = ""


def read_schema(connection: sqlite3.Connection) -> dict[str, str]:
    """Returns the SQL definitions of mqlite's tables and indexes, by name."""
    return dict(connection.execute(_SELECT_SCHEMA))


def schema_digest(schema: Mapping[str, str], last_migration: int) -> str:
    """Returns a digest of a result of `read_schema` and the last applied migration.

    Each upgrade stores this digest. While it still matches, opening the file can skip the slow
    comparison with `schema_after`. Additions do not count, so that every version from 0.3.0 on
    computes the same digest.
    """
    return sha256_hex(repr((min(last_migration, LAST_BASE_MIGRATION), sorted(schema.items()))))


@cache
def schema_after(migrations: tuple[Migration, ...]) -> dict[str, str]:
    """Returns what `read_schema` must at least find after these migrations, by running them in
    memory."""
    connection = sqlite3.Connection(":memory:", isolation_level=None)
    try:
        connection.executescript(_CREATE_BASE_LEDGER)
        for migration in migrations:
            connection.executescript(migration.script)
        return read_schema(connection)
    finally:
        connection.close()
