"""Brings a PostgreSQL schema up to date: applies the missing migrations, and installs mqlite's
triggers and stored functions.

The table `mqlite_ledger` records which migrations have been applied. Several processes may open a
schema at the same time, so they take an advisory lock before they change the schema.

No other transaction may write while a migration runs. So the migrating process also takes the
*catalog lock*, in exclusive mode. Every writing transaction holds that lock in shared mode.
"""

from __future__ import annotations

from contextlib import suppress
from time import monotonic
from typing import Final

from psycopg.errors import (
    DeadlockDetected,
    InsufficientPrivilege,
    InvalidSchemaName,
    LockNotAvailable,
    UndefinedTable,
)

from mqlite.engine.migrations import (
    UNFINISHED_COPY_TABLE,
    Migration,
    load_migrations,
    pending_migrations,
    unfinished_copy_error,
)
from mqlite.errors import SchemaMismatch
from mqlite.stores.postgres import failures
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.location import PostgresLocation
from mqlite.stores.postgres.locking import catalog_lock
from mqlite.stores.postgres.schema import functions
from mqlite.stores.postgres.schema.triggers import TRIGGERS_BY_MIGRATION
from mqlite.stores.postgres.statements import qualify_tables
from mqlite.stores.postgres.translation import translate_schema
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S

_LOCK_MIGRATIONS: Final = "SELECT pg_advisory_xact_lock(hashtextextended('mqlite ' || $1, 0))"
_SELECT_SCHEMA: Final = "SELECT 1 FROM pg_namespace WHERE nspname = $1"
_CREATE_LEDGER_AND_CATALOG: Final = """
CREATE TABLE IF NOT EXISTS mqlite_ledger (
    version bigint PRIMARY KEY, name text NOT NULL, checksum text NOT NULL, applied_at bigint NOT NULL);
CREATE TABLE IF NOT EXISTS mqlite_catalogue (version bigint NOT NULL);
INSERT INTO mqlite_catalogue SELECT 1 WHERE NOT EXISTS (SELECT 1 FROM mqlite_catalogue);
"""
"""Creates the tables `mqlite_ledger` and `mqlite_catalogue`. The second table has a single row,
which counts the changes to queues and topics."""
_DISABLE_TIMEOUTS: Final = "SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = 0"
"""Turns the timeouts off, because a migration may take long. This process may also have to wait
while another process migrates."""

# An older release of mqlite may use the schema at the same time as this release. The older release
# locks differently, so it cannot safely delete a queue, or switch one to or from `strict_fifo`. The
# SQL below installs the *old version trigger*, which refuses those changes from an older release.
#
# The SQL also gives `mqlite_catalogue` a replica identity. That table has no primary key, so under
# logical replication the server would otherwise refuse to update the table.
#
# This SQL is not recorded as a migration, so that an older release can still open the schema.
_INSTALL_OLD_VERSION_TRIGGER: Final = f"""
SET LOCAL lock_timeout = {catalog_lock.EXCLUSIVE_WAIT_MS};
ALTER TABLE mqlite_catalogue REPLICA IDENTITY FULL;
{catalog_lock.CREATE_OLD_VERSION_TRIGGER}
"""

_TUNE_BUSY_TABLES: Final = "".join(
    f"ALTER TABLE {table} SET (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.01,"
    " autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_cost_delay = 0);"
    for table in ("mqlite_messages", "mqlite_payloads", "mqlite_receipts", "mqlite_slots")
)
"""Leaves space for updates in the tables that change most, and makes autovacuum visit them
often."""
_COUNT_OLD_VERSION_TRIGGERS: Final = """
    SELECT count(*) FROM pg_proc WHERE proname = 'mqlite_guard' AND pronamespace = to_regnamespace($1)
"""
_SELECT_APPLIED: Final = "SELECT version, name, checksum FROM mqlite_ledger ORDER BY version"
_INSERT_APPLIED: Final = "INSERT INTO mqlite_ledger VALUES ($1, $2, $3, $4)"
_SELECT_TABLES: Final = """
    SELECT tablename::text FROM pg_tables
     WHERE schemaname = $1 AND starts_with(tablename, 'mqlite_') ORDER BY 1
"""


def migrate(
    connection: Connection,
    location: PostgresLocation,
    now: int,
    *,
    allow_unfinished_copy: bool = False,
) -> tuple[Migration, ...]:
    """Applies the missing migrations in one transaction, and returns them.

    The database role needs the privilege to change the schema only if a migration is missing, or
    the trigger that restricts older releases.

    The command `mqlite copy` copies one database into another. If the command is interrupted, its
    target is incomplete, and this function refuses that target. Set `allow_unfinished_copy` to
    accept the target, so that the copy can be resumed.

    Raises SchemaMismatch, and psycopg's errors.
    """
    if not allow_unfinished_copy and UNFINISHED_COPY_TABLE in list_tables(connection, location):
        raise unfinished_copy_error(location)
    # Return early, without a lock, if the schema is up to date. The suppressed errors mean that the
    # schema or its ledger has yet to be created.
    tables_and_trigger_are_current = False
    with suppress(UndefinedTable, InvalidSchemaName):
        if not missing_migrations(connection, location):
            tables_and_trigger_are_current = _has_old_version_trigger(connection, location)
        if tables_and_trigger_are_current and functions.are_up_to_date(connection, location.schema):
            return ()

    def apply_in_transaction() -> tuple[Migration, ...]:
        try:
            with connection.transaction():
                return _apply_missing(connection, location, now)
        except (LockNotAvailable, DeadlockDetected) as error:
            raise failures.CatalogLockBusy(
                "an open transaction delays the schema's upgrade"
            ) from error
        except InsufficientPrivilege as error:
            if tables_and_trigger_are_current:
                # Only mqlite's stored function differs, probably because another release installed
                # it. mqlite can still use the schema, so do not fail.
                return ()
            raise SchemaMismatch(
                f"the schema of {location} is not up to date, and this role may not change it: run"
                f" `mqlite migrate` as its owner ({str(error).splitlines()[0]})"
            ) from error

    return failures.retry_while_catalog_lock_busy(
        apply_in_transaction, monotonic() + DEFAULT_LOCK_TIMEOUT_S
    )


def _has_old_version_trigger(connection: Connection, location: PostgresLocation) -> bool:
    """Whether the trigger that restricts older releases is installed; see
    `_INSTALL_OLD_VERSION_TRIGGER`."""
    [(count,)] = connection.execute(_COUNT_OLD_VERSION_TRIGGERS, (location.schema,)).fetchall()
    return bool(count)


def missing_migrations(connection: Connection, location: PostgresLocation) -> tuple[Migration, ...]:
    select = qualify_tables(location.schema, _SELECT_APPLIED)
    return pending_migrations(connection.execute(select).fetchall(), location)


def _apply_missing(
    connection: Connection, location: PostgresLocation, now: int
) -> tuple[Migration, ...]:
    connection.execute(_DISABLE_TIMEOUTS)
    connection.execute(_LOCK_MIGRATIONS, (location.schema,))
    if not connection.execute(_SELECT_SCHEMA, (location.schema,)).fetchall():
        connection.execute(f'CREATE SCHEMA "{location.schema}"')
    connection.execute(f'SET LOCAL search_path TO "{location.schema}"')
    connection.execute(_CREATE_LEDGER_AND_CATALOG)
    # Read the ledger again, because another process may have migrated while we waited for the lock.
    missing = missing_migrations(connection, location)
    if missing:
        # Take the catalog lock first. Other transactions lock the tables in any order, so without
        # the catalog lock the migration could deadlock with those transactions.
        connection.execute(
            f"SET LOCAL lock_timeout = {catalog_lock.EXCLUSIVE_WAIT_MS}; {catalog_lock.LOCK_EXCLUSIVE}"
        )
    for migration in missing:
        triggers = TRIGGERS_BY_MIGRATION.get(migration.name, "")
        connection.execute(translate_schema(migration.script) + triggers)
        row = (migration.version, migration.name, migration.checksum, now)
        connection.execute(_INSERT_APPLIED, row)
    if missing == load_migrations():  # the tables have just been created
        connection.execute(_TUNE_BUSY_TABLES)
    if not _has_old_version_trigger(connection, location):
        connection.execute(_INSTALL_OLD_VERSION_TRIGGER)
    functions.install(connection, location.schema)  # the stored function `mqlite_send`
    return missing


def list_tables(connection: Connection, location: PostgresLocation) -> list[str]:
    """Returns the names of mqlite's tables in the schema."""
    return [name for (name,) in connection.execute(_SELECT_TABLES, (location.schema,)).fetchall()]
