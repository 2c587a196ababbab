"""Brings a PostgreSQL schema up to date: applies the missing migrations, and installs mqlite's
triggers and stored functions.

Several processes may open a schema at the same time, so they take an advisory lock before they
change it. An addition's indexes on existing tables are built afterwards, by `indexes.py`.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import psycopg
from psycopg.errors import DeadlockDetected, InsufficientPrivilege, LockNotAvailable

from mqlite.engine.migrations import (
    CREATE_ADDITIONS_TABLE,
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
from mqlite.stores.postgres import settings
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.location import PostgresLocation
from mqlite.stores.postgres.locking import blockers, catalog_lock, exclusive_tries
from mqlite.stores.postgres.schema import (
    content_statistics,
    function_settings,
    functions,
    indexes,
    privileges,
)
from mqlite.stores.postgres.schema.triggers import TRIGGERS_BY_MIGRATION
from mqlite.stores.postgres.statements import qualify_tables
from mqlite.stores.postgres.translation import number_parameters, translate_schema

_log: Final = logging.getLogger("mqlite")

_LONG_LOCK_WAIT_MS: Final = 2_000
"""The timeout for a lock whose waiter blocks no writer. Autovacuum yields its locks after a second."""
_FURTHER_LOCK_WAIT_MS: Final = 250
"""The timeout for a lock while all writers are already waiting for the migration."""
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

# The SQL below installs the *old version trigger*; see `catalog_lock`. The previous release
# expects it too.
#
# The SQL also gives `mqlite_catalogue` a replica identity. That table has no primary key, so under
# logical replication the server would otherwise refuse to update the table.
#
# This SQL is not recorded as a migration, so that an older release can still open the schema.
_INSTALL_OLD_VERSION_TRIGGER: Final = f"""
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
_SELECT_OTHER_SCHEMAS: Final = """
    SELECT schemaname::text FROM pg_tables
     WHERE tablename = 'mqlite_ledger' AND schemaname <> $1 ORDER BY 1 LIMIT 20
"""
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
    warn: Callable[..., object] = _log.warning,
) -> tuple[Migration, ...] | None:
    """Applies the missing migrations in one transaction, and returns them. Returns None if the
    policy leaves them pending.

    The database role needs the privilege to change the schema only if a migration is missing, or
    the trigger that restricts older releases.

    Set `allow_unfinished_copy` to accept the incomplete target of an interrupted `mqlite copy`, so
    that the copy can be resumed.

    Raises SchemaMismatch, DatabaseLocked, and psycopg's errors.
    """
    ledger = read_schema_ledger(connection, location, allow_unfinished_copy=allow_unfinished_copy)
    try:
        should_migrate = migration_policy.should_migrate(ledger, location)
    except SchemaMismatch as error:
        hint = "" if ledger.applied else describe_other_schemas(connection, location)
        raise SchemaMismatch(f"{error}{hint}") from None
    # A newer version's functions stay, or the two versions would keep replacing each other's.
    if not should_migrate and (ledger.is_newer or not migration_policy.may_change_schema()):
        return None if ledger.pending else ()
    tables_and_trigger_are_current = not should_migrate and _has_old_version_trigger(
        connection, location
    )
    if tables_and_trigger_are_current and functions.are_up_to_date(connection, location.schema):
        return ()
    try:
        applied = _apply_with_retries(connection, location, now)
    except InsufficientPrivilege as error:
        if tables_and_trigger_are_current:
            # Only mqlite's stored function differs, probably because another release installed
            # it. mqlite can still use the schema, so do not fail.
            return ()
        if not ledger.applied:
            raise SchemaMismatch(
                f"{location} has no tables of mqlite, and this role may not create them: grant it"
                " CREATE on the schema (on the database, if the schema is missing), or run"
                f" `mqlite migrate` as its owner ({error.diag.message_primary})"
            ) from error
        raise SchemaMismatch(
            f"the schema of {location} is not up to date, and this role may not change it: run"
            f" `mqlite migrate` as its owner ({error.diag.message_primary})"
        ) from error
    except (
        psycopg.errors.DuplicateTable,
        psycopg.errors.DuplicateColumn,
        psycopg.errors.DuplicateFunction,
    ) as error:
        raise SchemaMismatch(
            f"the ledger of {location} is incomplete ({error.diag.message_primary}): restore the"
            " backup into an empty database"
        ) from error
    may_be_oversight = not (ledger.applied or location.is_schema_named)
    if may_be_oversight and (hint := describe_other_schemas(connection, location)):
        warn("created a new, empty queue in the schema public of %s%s", location, hint)
    return applied


def _apply_with_retries(
    connection: Connection, location: PostgresLocation, now: int
) -> tuple[Migration, ...]:
    # Most migrations only add tables, so they need not wait for an open transaction.
    apply = partial(_apply_missing, connection, location, now)
    with suppress(LockNotAvailable, DeadlockDetected), connection.transaction():
        return apply(1)
    return exclusive_tries.run_in_transaction(
        connection, location.schema, "the schema's upgrade", apply
    )


def _has_old_version_trigger(connection: Connection, location: PostgresLocation) -> bool:
    [(count,)] = connection.execute(_COUNT_OLD_VERSION_TRIGGERS, (location.schema,)).fetchall()
    return bool(count)


def read_schema_ledger(
    connection: Connection, location: PostgresLocation, *, allow_unfinished_copy: bool = False
) -> Ledger:
    """Raises SchemaMismatch if the schema must not be used, or if the role cannot read its ledger."""
    tables = list_tables(connection, location)
    if UNFINISHED_COPY_TABLE in tables and not allow_unfinished_copy:
        raise unfinished_copy_error(location)

    def query(sql: str) -> list[Row]:
        rows = connection.execute(qualify_tables(location.schema, sql)).fetchall()
        if not rows and (problems := privileges.find_row_security(connection, location.schema)):
            raise SchemaMismatch(f"{location}: {problems[0]}")
        return rows

    return read_ledger(query, tables, location)


def describe_other_schemas(connection: Connection, location: PostgresLocation) -> str:
    """Returns the end of a message, which names the other schemas that hold a queue."""
    rows = connection.execute(_SELECT_OTHER_SCHEMAS, (location.schema,)).fetchall()
    options = " or ".join(f"schema={name}" for (name,) in rows)
    return options and f"; another schema holds a queue: put {options} in the URL's query"


def _apply_missing(
    connection: Connection, location: PostgresLocation, now: int, wait_ms: int
) -> tuple[Migration, ...]:
    settings.disable_timeouts(connection, for_session=False)
    _wait_for_other_migrations(connection, location)
    if not connection.execute(_SELECT_SCHEMA, (location.schema,)).fetchall():
        connection.execute(f'CREATE SCHEMA "{location.schema}"')
    connection.execute(f'SET LOCAL search_path TO "{location.schema}"')
    # Read the ledger again, because another process may have migrated while we waited for the lock.
    ledger = read_schema_ledger(connection, location, allow_unfinished_copy=True)
    refuse_older_workers(lambda sql: connection.execute(sql).fetchall(), ledger, now, location)
    with privileges.inherited_by_new_objects(connection, location.schema):
        connection.execute(_CREATE_LEDGER_AND_CATALOG + translate_schema(CREATE_ADDITIONS_TABLE))
        _lock_out_writers(connection, ledger, wait_ms)
        _run_migrations(connection, location, ledger, now)
        if not ledger.applied:
            connection.execute(_TUNE_BUSY_TABLES)
            content_statistics.turn_off(connection, location.schema)
        if not _has_old_version_trigger(connection, location):
            connection.execute(_INSTALL_OLD_VERSION_TRIGGER)
        if not functions.are_up_to_date(connection, location.schema):
            functions.install(connection, location.schema)
    return ledger.pending


def _run_migrations(
    connection: Connection, location: PostgresLocation, ledger: Ledger, now: int
) -> None:
    earlier_settings = function_settings.read(connection, location.schema)
    for migration in ledger.pending:
        script = indexes.script_without_builds(migration) if ledger.applied else migration.script
        triggers = TRIGGERS_BY_MIGRATION.get(migration.name, "")
        connection.execute(translate_schema(script) + triggers)
        insert, row = migration.ledger_insert(now)
        connection.execute(number_parameters(insert), row)
    # Unlike `mqlite_send`, a trigger's function cannot stay as it was, because its migration needs it.
    for setting in function_settings.restore(connection, location.schema, earlier_settings):
        _log.warning(
            "the upgrade of %s has reset the setting %s: set it again with ALTER FUNCTION",
            location,
            setting,
        )


def _wait_for_other_migrations(connection: Connection, location: PostgresLocation) -> None:
    """Takes the advisory lock. A long wait is logged with the session that holds the lock."""
    connection.execute(f"SET LOCAL lock_timeout = {_LONG_LOCK_WAIT_MS}")
    has_warned = False
    while True:
        try:
            with connection.transaction():
                connection.execute(_LOCK_MIGRATIONS, (location.schema,))
            return
        except LockNotAvailable:
            if not has_warned:
                has_warned = True
                holder = blockers.of_advisory_lock(connection, f"mqlite {location.schema}")
                _log.warning("waiting for %s, which is migrating %s", holder, location)


def _lock_out_writers(connection: Connection, ledger: Ledger, wait_ms: int) -> None:
    """Takes the catalog lock if a pending migration locks an existing table, as a foreign key does.
    Other transactions lock the tables in any order, and could otherwise deadlock with it."""
    scripts = "".join(each.script for each in ledger.pending)
    referenced_tables = ledger.tables.intersection(re.findall(r"REFERENCES (\w+)", scripts))
    for table in sorted(referenced_tables):
        # This lock makes autovacuum leave the table, while writers can still use it.
        connection.execute(f"LOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE")
    connection.execute(f"SET LOCAL lock_timeout = {wait_ms}")
    if referenced_tables or ledger.lacks_base_migrations:
        connection.execute(catalog_lock.LOCK_EXCLUSIVE)
        connection.execute(f"SET LOCAL lock_timeout = {_FURTHER_LOCK_WAIT_MS}")


def list_tables(connection: Connection, location: PostgresLocation) -> list[str]:
    """Returns the names of mqlite's tables in the schema."""
    return [name for (name,) in connection.execute(_SELECT_TABLES, (location.schema,)).fetchall()]
