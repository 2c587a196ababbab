"""Applies the engine's migrations to a PostgreSQL schema, and vacuums its tables.

The table `mqlite_ledger` records the applied migrations. Version 0.2 of mqlite may keep running on
an upgraded schema, so some migrations also install triggers that refuse or correct what it does.
"""

from __future__ import annotations

from contextlib import suppress
from time import monotonic
from typing import Final

from psycopg.errors import (
    DeadlockDetected,
    Diagnostic,
    InsufficientPrivilege,
    InvalidSchemaName,
    LockNotAvailable,
    UndefinedTable,
)

from mqlite.engine import columns
from mqlite.engine.migrations import (
    UNFINISHED_COPY_TABLE,
    Migration,
    load_migrations,
    pending_migrations,
    unfinished_copy_error,
)
from mqlite.errors import SchemaMismatch
from mqlite.stores.postgres import failures, fence, functions
from mqlite.stores.postgres.connections import Connection, PostgresLocation, connect
from mqlite.stores.postgres.statements import qualify_tables
from mqlite.stores.postgres.translation import translate_schema
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S

_LOCK_MIGRATIONS: Final = "SELECT pg_advisory_xact_lock(hashtextextended('mqlite ' || $1, 0))"
_SELECT_SCHEMA: Final = "SELECT 1 FROM pg_namespace WHERE nspname = $1"
_LEDGER_TABLES: Final = """
CREATE TABLE IF NOT EXISTS mqlite_ledger (
    version bigint PRIMARY KEY, name text NOT NULL, checksum text NOT NULL, applied_at bigint NOT NULL);
CREATE TABLE IF NOT EXISTS mqlite_catalogue (version bigint NOT NULL);
INSERT INTO mqlite_catalogue SELECT 1 WHERE NOT EXISTS (SELECT 1 FROM mqlite_catalogue);
"""
"""Creates the ledger, and `mqlite_catalogue`, whose one row counts the changes to queues and
topics."""
_NO_TIMEOUTS: Final = "SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = 0"
"""No timeouts: a migration may take long, or wait for another process that is running it."""

# Installs the trigger `fence.CREATE_OLD_VERSION_TRIGGER`, which keeps the previous release from deleting a queue or
# changing its ordering mode. It also gives `mqlite_catalogue` a replica identity: the table has no
# primary key, so the server would refuse to update it under logical replication.
#
# Neither change is recorded as a migration, so that the previous release can still open the schema.
_INSTALL_GUARD: Final = f"""
SET LOCAL lock_timeout = {fence.EXCLUSIVE_WAIT_MS};
ALTER TABLE mqlite_catalogue REPLICA IDENTITY FULL;
{fence.CREATE_OLD_VERSION_TRIGGER}
"""

# Stops version 0.2 from claiming a *standby*: the message of a job that must first compete with
# jobs in other queues for a concurrency limit. That version would claim it like any active message,
# and exceed the limit.
_REFUSE_STANDBY: Final = """
CREATE FUNCTION mqlite_refuse_standby() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE 'a newer mqlite uses this schema: upgrade this program to claim jobs whose limit spans queues'
        USING ERRCODE = 'insufficient_privilege';
END $$;
CREATE TRIGGER standby AFTER UPDATE OF lock_token ON mqlite_messages FOR EACH ROW
    WHEN (NEW.standby = 1 AND NEW.state = 'locked') EXECUTE FUNCTION mqlite_refuse_standby();
"""

# When a job of a workflow (a *step*, with `step > 0`) fails, the jobs after it are canceled.
# Version 0.2 deletes their messages, and no retry could restore them. So this trigger saves a copy
# in `mqlite_finished`, where the queue id 0 marks such copies.
#
# The trigger fires when such a job ends, which is when its `forget_at` changes from 0. It
# recognizes version 0.2 by the text of the statement, which does not mention `former_key`.
_KEEP_CANCELED_STEPS: Final = f"""
CREATE FUNCTION mqlite_keep_step() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format('INSERT INTO %1$I.mqlite_finished (
                        seq, queue_id, outcome, finished_at, delivery_count, failure_count, enqueued_at,
                        visible_at, ttl_ms, {columns.SENDER_COLUMN_LIST})
                    SELECT seq, 0, $2, $3, 0, 0, enqueued_at, visible_at, ttl_ms, {columns.SENDER_COLUMN_LIST}
                      FROM %1$I.mqlite_messages WHERE seq = $1 ON CONFLICT DO NOTHING', TG_TABLE_SCHEMA)
        USING NEW.seq, NEW.phase, NEW.finished_at;
    EXECUTE format('UPDATE %I.mqlite_jobs SET former_key = $2 WHERE seq = $1', TG_TABLE_SCHEMA)
        USING NEW.seq, OLD.unique_key;
    RETURN NULL;
END $$;
CREATE TRIGGER keep_step AFTER UPDATE OF forget_at ON mqlite_jobs FOR EACH ROW
    WHEN (NEW.phase = 'canceled' AND OLD.forget_at = 0 AND NEW.step > 0 AND NEW.attempts = 0
          AND NEW.error LIKE 'it comes after job %, which has failed'
          AND strpos(current_query(), 'former_key') = 0)
    EXECUTE FUNCTION mqlite_keep_step();
"""

# Checks at commit time that the worker still holds its job's lease.
#
# A *checkpoint* is a saved result of a running job. When an application's transaction writes one,
# it sets `mqlite.lease` to the message's sequence number and lock token. The check is deferred, so
# that the open transaction need not lock the message. If the lease is gone, this same transaction
# might have ended the job, which is allowed. The second query detects that: it tests whether the
# writer of the job's row (`xmin`) is still in progress, and the only such rows that we can see are
# our own.
_CHECK_LEASE: Final = """
CREATE FUNCTION mqlite_check_lease() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    lease text := current_setting('mqlite.lease');
    held boolean;
BEGIN
    EXECUTE format('SELECT true FROM %I.mqlite_messages WHERE seq = $1 AND lock_token = $2 FOR KEY SHARE',
                   TG_TABLE_SCHEMA)
        INTO held USING split_part(lease, ' ', 1)::bigint, split_part(lease, ' ', 2);
    IF held IS NULL THEN
        EXECUTE format('SELECT age(xmin) <= 0 AND ''in progress'' = pg_xact_status(
                            (pg_current_xact_id()::text::bigint - least(age(xmin), 0))::text::xid8)
                          FROM %I.mqlite_jobs WHERE job_id = $1', TG_TABLE_SCHEMA)
            INTO held USING NEW.job_id;
    END IF;
    IF held IS NOT TRUE THEN
        RAISE 'the worker has lost its lease on job %, so its checkpoint cannot be committed', NEW.job_id
            USING ERRCODE = 'serialization_failure';
    END IF;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER lease AFTER INSERT OR UPDATE ON mqlite_checkpoints
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
    WHEN (NEW.kind <> 'signal' AND current_setting('mqlite.lease', true) <> '')
    EXECUTE FUNCTION mqlite_check_lease();
"""

# Compensates for version 0.2, which does not know that a job can save checkpoints, and be *parked*
# while it waits for its child jobs. These triggers:
#
# - record a *follow-up* (work for maintenance) when a job ends, which changes `forget_at` from 0.
#   If a parent waits for the job (`awaited > 0`) and was not woken (`awaited` is unchanged), the
#   follow-up wakes it. If the job was parked and is now canceled, it cancels the job's children;
# - delete a job's checkpoints together with the job;
# - refuse to replace the arguments of a job that has checkpoints, as debouncing would.
_PROTECT_RESUMABLE_JOBS: Final = """
CREATE FUNCTION mqlite_follow_up_waits() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format('INSERT INTO %I.mqlite_follow_ups (kind, queue_id, name, due_at) VALUES ($1, 0, $2, 0)',
                   TG_TABLE_SCHEMA) USING 'waits', NEW.job_id;
    RETURN NULL;
END $$;
CREATE TRIGGER waits AFTER UPDATE OF forget_at ON mqlite_jobs FOR EACH ROW
    WHEN (OLD.forget_at = 0 AND NEW.forget_at > 0 AND (
        (NEW.awaited > 0 AND NEW.awaited = OLD.awaited) OR (NEW.parked_in > 0 AND NEW.phase = 'canceled')))
    EXECUTE FUNCTION mqlite_follow_up_waits();

CREATE FUNCTION mqlite_delete_checkpoints() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format('DELETE FROM %I.mqlite_checkpoints WHERE job_id = ANY (ARRAY(SELECT job_id FROM gone))',
                   TG_TABLE_SCHEMA);
    RETURN NULL;
END $$;
CREATE TRIGGER checkpoints AFTER DELETE ON mqlite_jobs REFERENCING OLD TABLE AS gone
    FOR EACH STATEMENT EXECUTE FUNCTION mqlite_delete_checkpoints();

CREATE FUNCTION mqlite_refuse_debounce() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    started boolean;
BEGIN
    EXECUTE format('SELECT true FROM %I.mqlite_checkpoints WHERE job_id = $1 AND kind <> $2 LIMIT 1',
                   TG_TABLE_SCHEMA) INTO started USING NEW.job_id, 'signal';
    IF started THEN
        RAISE 'a newer mqlite uses this schema: upgrade this program to debounce a job that has steps'
            USING ERRCODE = 'insufficient_privilege';
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER debounce AFTER UPDATE OF body ON mqlite_messages FOR EACH ROW
    WHEN (NEW.job_id <> '') EXECUTE FUNCTION mqlite_refuse_debounce();
"""

_AFTER_MIGRATION: Final = {
    "follow_ups": _REFUSE_STANDBY,
    "job_repair": _KEEP_CANCELED_STEPS,
    "checkpoints": _CHECK_LEASE + _PROTECT_RESUMABLE_JOBS,
}
"""The triggers that only PostgreSQL needs, by the name of the migration that they follow."""
_TUNE_BUSY_TABLES: Final = "".join(
    f"ALTER TABLE {table} SET (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.01,"
    " autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_cost_delay = 0);"
    for table in ("mqlite_messages", "mqlite_payloads", "mqlite_receipts", "mqlite_slots")
)
"""Leaves space for updates in the tables that change most, and makes autovacuum visit them
often."""
_SELECT_GUARD: Final = """
    SELECT count(*) FROM pg_proc WHERE proname = 'mqlite_guard' AND pronamespace = to_regnamespace($1)
"""
_SELECT_APPLIED: Final = "SELECT version, name, checksum FROM mqlite_ledger ORDER BY version"
_INSERT_APPLIED: Final = "INSERT INTO mqlite_ledger VALUES ($1, $2, $3, $4)"
_SELECT_TABLES: Final = """
    SELECT tablename::text FROM pg_tables
     WHERE schemaname = $1 AND starts_with(tablename, 'mqlite_') ORDER BY 1
"""
_MANY_DEAD_ROWS: Final = 10_000
"""Fewer *dead rows* (deleted, but not yet vacuumed) than this have no noticeable cost."""

# Selects the oldest transaction or replication slot that holds back vacuum: its description, its
# age in seconds (NULL for a slot), and the number of dead rows. `missed` is its age in transaction
# ids. It is blamed only if more than `$1` dead rows remain although a vacuum has run since it
# began.
_SELECT_VACUUM_BLOCKER: Final = """
    SELECT who, extract(epoch FROM clock_timestamp() - began)::bigint, n_dead_tup
      FROM pg_stat_all_tables AS messages, (
        SELECT greatest(age(backend_xmin), age(backend_xid)) AS missed, xact_start AS began,
               format('process %s (user %s, %s)', pid, usename, application_name) AS who
          FROM pg_stat_activity
         WHERE (datname IS NULL OR datname = current_database())
           AND backend_type <> 'autovacuum worker' AND pid <> pg_backend_pid()
        UNION ALL
        SELECT age(transaction), prepared, format('the prepared transaction %s', gid)
          FROM pg_prepared_xacts WHERE database = current_database()
        UNION ALL
        SELECT greatest(age(xmin), age(catalog_xmin)), NULL, format('the replication slot %s', slot_name)
          FROM pg_replication_slots) AS open
     WHERE relid = 'mqlite_messages'::regclass AND n_dead_tup > $1 AND missed > 0
       AND greatest(last_vacuum, last_autovacuum) > coalesce(began, '-infinity')
     ORDER BY missed DESC LIMIT 1
"""


def migrate(
    connection: Connection,
    location: PostgresLocation,
    now: int,
    *,
    allow_unfinished_copy: bool = False,
) -> tuple[Migration, ...]:
    """Applies the missing migrations in one transaction, and returns them.

    If none is missing, the role needs no privilege to change the schema. With `allow_unfinished_copy`, the
    target of an interrupted `mqlite copy` is accepted, so that the copy can be resumed. Raises
    SchemaMismatch, and the driver's errors.
    """
    if not allow_unfinished_copy and UNFINISHED_COPY_TABLE in list_tables(connection, location):
        raise unfinished_copy_error(location)
    tables_are_current = False
    # These errors mean that the schema or its ledger has yet to be created.
    with suppress(UndefinedTable, InvalidSchemaName):
        tables_are_current = not _missing_migrations(connection, location) and _has_guard(
            connection, location
        )
        if tables_are_current and functions.are_up_to_date(connection, location.schema):
            return ()

    def apply() -> tuple[Migration, ...]:
        try:
            with connection.transaction():
                return _apply(connection, location, now)
        except (LockNotAvailable, DeadlockDetected) as error:
            raise failures.FenceBusy("an open transaction delays the schema's upgrade") from error
        except InsufficientPrivilege as error:
            if tables_are_current:
                return ()  # only the SQL functions differ, as they can between versions
            raise SchemaMismatch(
                f"the schema of {location} is not up to date, and this role may not change it: run"
                f" `mqlite migrate` as its owner ({str(error).splitlines()[0]})"
            ) from error

    return failures.retry_while_fence_busy(apply, monotonic() + DEFAULT_LOCK_TIMEOUT_S)


def _has_guard(connection: Connection, location: PostgresLocation) -> bool:
    """Whether `_INSTALL_GUARD` has been applied."""
    [(count,)] = connection.execute(_SELECT_GUARD, (location.schema,)).fetchall()
    return bool(count)


def _missing_migrations(
    connection: Connection, location: PostgresLocation
) -> tuple[Migration, ...]:
    select = qualify_tables(location.schema, _SELECT_APPLIED)
    return pending_migrations(connection.execute(select).fetchall(), location)


def _apply(connection: Connection, location: PostgresLocation, now: int) -> tuple[Migration, ...]:
    connection.execute(_NO_TIMEOUTS)
    connection.execute(_LOCK_MIGRATIONS, (location.schema,))
    if not connection.execute(_SELECT_SCHEMA, (location.schema,)).fetchall():
        connection.execute(f'CREATE SCHEMA "{location.schema}"')
    connection.execute(f'SET LOCAL search_path TO "{location.schema}"')
    connection.execute(_LEDGER_TABLES)
    # Read the ledger again, because another process may have migrated while we waited for the lock.
    missing = _missing_migrations(connection, location)
    if missing:
        # First exclude all writers, with the table lock `fence.LOCK_EXCLUSIVE`. They lock the tables in
        # any order, so the migration could otherwise deadlock with them.
        connection.execute(
            f"SET LOCAL lock_timeout = {fence.EXCLUSIVE_WAIT_MS}; {fence.LOCK_EXCLUSIVE}"
        )
    for migration in missing:
        # The function `schema` translates the script from SQLite's dialect.
        connection.execute(
            translate_schema(migration.script) + _AFTER_MIGRATION.get(migration.name, "")
        )
        row = (migration.version, migration.name, migration.checksum, now)
        connection.execute(_INSERT_APPLIED, row)
    if missing == load_migrations():  # a new schema
        connection.execute(_TUNE_BUSY_TABLES)
    if not _has_guard(connection, location):
        connection.execute(_INSTALL_GUARD)
    functions.install(connection, location.schema)
    return missing


def list_tables(connection: Connection, location: PostgresLocation) -> list[str]:
    """Returns the names of mqlite's tables in the schema."""
    return [name for (name,) in connection.execute(_SELECT_TABLES, (location.schema,)).fetchall()]


def vacuum(location: PostgresLocation, *, full: bool) -> None:
    """Vacuums and analyzes the tables. `full` blocks all access to them.

    The server skips a table that the role is not allowed to vacuum, and only sends a warning. This
    function turns such a warning into InsufficientPrivilege.
    """
    refusals: list[str] = []

    def on_notice(notice: Diagnostic) -> None:
        if notice.severity_nonlocalized == "WARNING":
            refusals.append(notice.message_primary or "")

    with connect(location) as connection:
        connection.add_notice_handler(on_notice)
        names = ", ".join(
            f'"{location.schema}".{name}' for name in list_tables(connection, location)
        )
        connection.execute(f"VACUUM ({'FULL, ' if full else ''}ANALYZE) {names}")
    if refusals:
        raise InsufficientPrivilege(refusals[0])


def vacuum_warnings(connection: Connection, location: PostgresLocation) -> list[str]:
    """Returns a warning if an old transaction keeps vacuum from removing many dead rows, which slow
    every claim. Without `pg_read_all_stats`, only our own role's transactions are visible."""
    blockers = connection.execute(
        qualify_tables(location.schema, _SELECT_VACUUM_BLOCKER), (_MANY_DEAD_ROWS,)
    ).fetchall()
    return [
        f"{blocker}{_describe_age(seconds)} keeps the server from removing {rows} rows of messages that are"
        " gone: claims become slower until it ends"
        for blocker, seconds, rows in blockers
    ]


def _describe_age(seconds: int | None) -> str:
    return "" if seconds is None else f", open for {seconds // 60} min {seconds % 60} s,"
