"""Applies migrations to a database file, and records them in its ledger, the table `mqlite_ledger`.

A migration's `version` is its number, counted from 1. `SCHEMA_VERSION` is unrelated to that number.
It is a fixed text in the table `mqlite_meta`, and mqlite refuses a file that has a different one.
"""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Mapping
from functools import cache
from typing import Final

from mqlite.clock import Clock
from mqlite.engine.migrations import (
    SCHEMA_VERSION,
    Migration,
    load_migrations,
    sha256_hex,
    warn_if_upgraded,
)
from mqlite.errors import DatabaseLocked
from mqlite.stores.sqlite.connection import retry_while_busy
from mqlite.stores.sqlite.failures import raise_if_database_failure

CREATE_LEDGER_TABLES: Final = """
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
SELECT_APPLIED: Final = "SELECT version, name, checksum FROM mqlite_ledger ORDER BY version"
INSERT_APPLIED: Final = (
    "INSERT INTO mqlite_ledger (version, name, checksum, applied_at) VALUES (?, ?, ?, ?)"
)
INSERT_VERSION: Final = (
    "INSERT INTO mqlite_meta (key, value) VALUES ('schema_version', ?) "
    "ON CONFLICT (key) DO UPDATE SET value = excluded.value"
)
SELECT_DIGEST: Final = "SELECT value FROM mqlite_meta WHERE key = 'schema_digest'"
_INSERT_DIGEST: Final = "INSERT OR REPLACE INTO mqlite_meta VALUES ('schema_digest', ?)"
_SELECT_SCHEMA: Final = "SELECT name, sql FROM sqlite_master WHERE name LIKE 'mqlite\\_%' ESCAPE '\\' AND sql IS NOT NULL"


def upgrade_on_open(
    connection: sqlite3.Connection,
    location: object,
    clock: Clock,
    is_only_process: bool,
    logger: logging.Logger,
) -> tuple[Migration, ...]:
    """Applies and returns the migrations that a file lacks. Logs a warning if that upgrades an
    existing database. `location` names the file in messages.

    Raises Unavailable, or DatabaseLocked if migrations are missing while another process has the
    file open.
    """
    try:
        if not is_only_process and retry_while_busy(lambda: _find_missing_migrations(connection)):
            raise DatabaseLocked(
                f"an older version of mqlite has {location} open, and it must be upgraded: stop "
                "all of that version's processes first"
            )
        applied = retry_while_busy(lambda: apply_missing_migrations(connection, clock.now()))
    except sqlite3.Error as error:
        raise_if_database_failure(error, str(location))
        raise
    warn_if_upgraded(applied, location, logger)
    return applied


def _find_missing_migrations(connection: sqlite3.Connection) -> tuple[Migration, ...]:
    if "mqlite_ledger" not in read_schema(connection):
        return load_migrations()
    applied_count = len(connection.execute(SELECT_APPLIED).fetchall())
    return load_migrations()[applied_count:]


def apply_missing_migrations(connection: sqlite3.Connection, now: int) -> tuple[Migration, ...]:
    """Applies the missing migrations and returns them. They share one transaction, so that after a
    failure the earlier version can still open the file. Raises sqlite3.Error."""
    missing = _find_missing_migrations(connection)
    if not missing:
        return ()
    try:
        # `executescript` commits any open transaction first, so the BEGIN must be in the script.
        connection.executescript(
            f"BEGIN IMMEDIATE; {CREATE_LEDGER_TABLES} {_build_migration_script(missing)}"
        )
        connection.executemany(
            INSERT_APPLIED, [(each.version, each.name, each.checksum, now) for each in missing]
        )
        connection.execute(INSERT_VERSION, (SCHEMA_VERSION,))
        digest = schema_digest(read_schema(connection), len(load_migrations()))
        connection.execute(_INSERT_DIGEST, (digest,))
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
    return missing


def _build_migration_script(missing: tuple[Migration, ...]) -> str:
    """Returns the SQL that applies these migrations.

    For a new database, the SQL creates the final tables directly, which is about three times as
    fast. That matters to test suites that create a database for each test. To learn the final
    definitions, each process runs the migrations once in memory.
    """
    if missing[0].version == 1:
        # Leave out the ledger's own tables, which the caller creates.
        ledger_tables = _schema_after(migrations=())
        return "".join(
            f"{sql};" for name, sql in _schema_after(missing).items() if name not in ledger_tables
        )
    return "\n".join(each.script for each in missing)


def read_schema(connection: sqlite3.Connection) -> dict[str, str]:
    """Returns the SQL definitions of mqlite's tables and indexes, by name."""
    return dict(connection.execute(_SELECT_SCHEMA))


def schema_digest(schema: Mapping[str, str], migration_count: int) -> str:
    """Returns a digest of a result of `read_schema` and the number of applied migrations.

    Each upgrade stores this digest. While it still matches, opening the file can skip the slow
    comparison with `expected_schema`.
    """
    return sha256_hex(repr((migration_count, sorted(schema.items()))))


def expected_schema(migration_count: int) -> dict[str, str]:
    """Returns what `read_schema` should find after this many migrations."""
    return _schema_after(load_migrations()[:migration_count])


@cache
def _schema_after(migrations: tuple[Migration, ...]) -> dict[str, str]:
    """Returns the definitions of the ledger's own tables and of what these migrations create, by
    running them in memory."""
    connection = sqlite3.Connection(":memory:", isolation_level=None)
    try:
        connection.executescript(CREATE_LEDGER_TABLES)
        for migration in migrations:
            connection.executescript(migration.script)
        return read_schema(connection)
    finally:
        connection.close()
