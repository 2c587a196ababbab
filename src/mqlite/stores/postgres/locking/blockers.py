"""Names the sessions that a change of the schema waits for. A description never includes a session's
query, which may contain secrets."""

from __future__ import annotations

from typing import Final

from mqlite.stores.postgres.connections import Connection

# Without `pg_read_all_stats`, the state and start of another role's transaction are NULL.
_SELECT_SESSIONS: Final = """
    SELECT format('process %s (%s)', pid, concat_ws(', ', 'user ' || usename, nullif(application_name, ''),
                  state, 'since ' || to_char(xact_start, 'YYYY-MM-DD HH24:MI:SS TZ')))
      FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND pid IN ({})
     ORDER BY xact_start NULLS FIRST LIMIT 3
"""
_LOCKS_IN_DATABASE: Final = """
    pg_locks WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())"""
_LOCKS_ON_TABLES: Final = f"""{_LOCKS_IN_DATABASE} AND relation IN (
    SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace($1) AND starts_with(relname, 'mqlite_'))"""
SELECT_INDEX_BUILDERS: Final = f"""
    SELECT pid FROM {_LOCKS_ON_TABLES} AND pid IN (SELECT pid FROM pg_stat_progress_create_index)"""
"""Selects the sessions that are building an index on one of mqlite's tables in the schema `$1`."""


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
    rows = connection.execute(_SELECT_SESSIONS.format(select_pids), (parameter,)).fetchall()
    return ", ".join(description for (description,) in rows)
