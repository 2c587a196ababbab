"""Names the sessions that other work waits for. A description never includes a session's
query, which may contain secrets."""

from __future__ import annotations

from typing import Final

from mqlite.stores.postgres import jit
from mqlite.stores.postgres.connections import Connection

# Without `pg_read_all_stats`, the state and start of another role's transaction are NULL.
_SELECT_SESSIONS: Final = """
    SELECT format('process %s (%s)', pid, concat_ws(', ', 'user ' || usename, nullif(application_name, ''),
                  state, 'since ' || to_char(xact_start, 'YYYY-MM-DD HH24:MI:SS TZ')))
      FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND pid IN ({})
     ORDER BY pid = ANY (ARRAY(SELECT unnest(pg_blocking_pids(waiter.pid)) FROM pg_stat_activity AS waiter
                                WHERE wait_event_type = 'Lock')) DESC, xact_start NULLS FIRST
"""
"""Describes sessions, beginning with those for which another is waiting."""
_MAX_SESSIONS: Final = 10
_LOCKS_IN_DATABASE: Final = """
    pg_locks WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())"""
_LOCKS_ON_TABLES: Final = f"""{_LOCKS_IN_DATABASE} AND relation IN (
    SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace($1) AND starts_with(relname, 'mqlite_'))"""
SELECT_INDEX_BUILDERS: Final = f"""
    SELECT pid FROM {_LOCKS_ON_TABLES} AND pid IN (SELECT pid FROM pg_stat_progress_create_index)"""
"""Selects the sessions that are building an index on one of mqlite's tables in the schema `$1`."""

LONG_HOLD_S = 10.0
_LOCKS_OF_WRITERS: Final = f"""{_LOCKS_IN_DATABASE} AND granted
    AND mode NOT IN ('AccessShareLock', 'ShareUpdateExclusiveLock')
    AND coalesce(relation, classid) IN (
        SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace($1) AND starts_with(relname, 'mqlite_'))"""
"""The locks that can block the queue, unlike those of a reader, a vacuum or an index build. An
advisory lock of mqlite has a table's id as its class."""
# If the start of another role's transaction is hidden, a session that has to wait for it shows that
# it is not a short one.
_SELECT_LONG_HOLDERS: Final = f"""
    SELECT pid FROM pg_stat_activity
     WHERE pid IN (SELECT pid FROM {_LOCKS_OF_WRITERS}) AND (
           coalesce(xact_start, state_change) < clock_timestamp() - make_interval(secs => {{seconds}})
        OR state_change IS NULL AND pid IN (
           SELECT unnest(pg_blocking_pids(waiter.pid)) FROM pg_stat_activity AS waiter
            WHERE wait_event_type = 'Lock' AND query_start < clock_timestamp() - interval '1 s'))"""
_SELECT_PREPARED_HOLDERS: Final = f"""
    SELECT gid FROM pg_prepared_xacts JOIN pg_locks ON transactionid = transaction AND granted
     WHERE prepared < clock_timestamp() - make_interval(secs => $2)
       AND virtualtransaction IN (SELECT virtualtransaction FROM {_LOCKS_OF_WRITERS})
     ORDER BY prepared LIMIT 3"""
_SELECT_WRITER_AGES: Final = f"""
    SELECT concat(pid, ' ', virtualtransaction), coalesce(extract(epoch FROM clock_timestamp() - (
               SELECT xact_start FROM pg_stat_activity AS a WHERE a.pid = pg_locks.pid)), 0)::float8
      FROM {_LOCKS_IN_DATABASE} AND granted AND mode IN ('RowShareLock', 'RowExclusiveLock')
       AND relation = to_regclass(quote_ident($1) || '.mqlite_catalogue')"""


def find_warnings(connection: Connection, schema: str) -> list[str]:
    """Names the oldest transactions that have held locks on the queue for long."""
    problem = "the queue can be blocked by the long-held locks of"
    warnings = [
        f"{problem} the prepared transaction {gid!r}: commit it, or roll it back"
        for (gid,) in jit.query(connection, _SELECT_PREPARED_HOLDERS, (schema, LONG_HOLD_S))
    ]
    if sessions := _describe(connection, _SELECT_LONG_HOLDERS.format(seconds=LONG_HOLD_S), schema):
        warnings.append(
            f"{problem} {sessions}: if its client is gone, end it with pg_terminate_backend"
        )
    return warnings


def writer_ages(connection: Connection, schema: str) -> dict[str, float]:
    """Returns the age in seconds of each transaction that holds the catalog lock, or 0 if unknown."""
    return dict(jit.query(connection, _SELECT_WRITER_AGES, (schema,)))


def of_tables(connection: Connection, schema: str) -> str:
    """Describes the oldest sessions that hold locks on mqlite's tables, preferring writers."""
    holders = f"SELECT pid FROM {_LOCKS_ON_TABLES} AND granted"
    return (
        _describe(connection, f"{holders} AND mode <> 'AccessShareLock'", schema)
        or _describe(connection, holders, schema)
        or "a prepared transaction, or one that has just ended"
    )


def of_advisory_lock(connection: Connection, name: str) -> str:
    holders = f"""SELECT pid FROM {_LOCKS_IN_DATABASE} AND locktype = 'advisory' AND granted
        AND (classid::bigint << 32 | objid::bigint) = hashtextextended($1, 0)"""
    return _describe(connection, holders, name) or "another session"


def of_index_build(connection: Connection, schema: str) -> str:
    """Describes the sessions that a concurrent build waits for, or returns ""."""
    blocking = f"""SELECT unnest(pg_blocking_pids(pid)) FROM {_LOCKS_ON_TABLES}
        AND mode = 'ShareUpdateExclusiveLock'"""
    return _describe(connection, blocking, schema)


def _describe(connection: Connection, select_pids: str, parameter: str) -> str:
    rows = jit.query(connection, _SELECT_SESSIONS.format(select_pids), (parameter,))
    described = ", ".join(description for (description,) in rows[:_MAX_SESSIONS])
    omitted = len(rows) - _MAX_SESSIONS
    return f"{described} and {omitted} more" if omitted > 0 else described
