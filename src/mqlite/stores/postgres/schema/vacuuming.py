"""Vacuums mqlite's tables, and finds out what keeps vacuum from removing finished messages."""

from __future__ import annotations

from typing import Final

from psycopg.errors import Diagnostic, InsufficientPrivilege

from mqlite.runtime.quoting import join_first
from mqlite.stores.postgres import jit
from mqlite.stores.postgres.connections import Connection, connect_first
from mqlite.stores.postgres.location import PostgresLocation
from mqlite.stores.postgres.schema import content_statistics
from mqlite.stores.postgres.schema.migrating import list_tables
from mqlite.stores.postgres.statements import qualify_tables

_MANY_DEAD_ROWS: Final = 10_000
"""Fewer dead rows (deleted, but not yet vacuumed) than this have no noticeable cost."""

# Selects the oldest session, prepared transaction or replication slot that holds back vacuum. The
# result has its description, its age in seconds (NULL for a slot), and the number of dead rows.
#
# There is a result only if a vacuum has run since that blocker began, and more than `$1` dead rows
# still remain. The oldest blocker is the one with the highest `missed`: its age, counted in
# transaction ids.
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


def vacuum(location: PostgresLocation, *, full: bool) -> str:
    """Vacuums and analyzes the tables. `full` blocks all access to them, and clears the samples of
    their content. Returns a warning if any remain, or "".

    The server skips a table that the role is not allowed to vacuum, and only sends a warning. This
    function turns such a warning into InsufficientPrivilege.
    """
    refusals: list[str] = []

    def on_notice(notice: Diagnostic) -> None:
        if notice.severity_nonlocalized == "WARNING":
            refusals.append(notice.message_primary or "")

    with connect_first(location) as connection:
        kept = content_statistics.clear_and_turn_off(connection, location.schema) if full else {}
        connection.add_notice_handler(on_notice)
        names = ", ".join(
            f'"{location.schema}".{name}' for name in list_tables(connection, location)
        )
        connection.execute(f"VACUUM ({'FULL, ' if full else ''}ANALYZE) {names}")
    if refusals:
        raise InsufficientPrivilege(refusals[0])
    if not kept:
        return ""
    return (
        f"PostgreSQL's statistics keep samples of {join_first(kept)}; remove the cause, and repeat the"
        f" full vacuum: {join_first(dict.fromkeys(kept.values()))}"
    )


def vacuum_warnings(connection: Connection, location: PostgresLocation) -> list[str]:
    """Returns a warning if an old transaction keeps vacuum from removing many dead rows, which slow
    each receive. Without `pg_read_all_stats`, only our own role's transactions are visible."""
    blockers = jit.query(
        connection, qualify_tables(location.schema, _SELECT_VACUUM_BLOCKER), (_MANY_DEAD_ROWS,)
    )
    return [
        f"{blocker}{_describe_age(age_s)} keeps the server from removing {dead_row_count} rows of"
        " messages that are gone: claims become slower until it ends"
        for blocker, age_s, dead_row_count in blockers
    ]


def _describe_age(seconds: int | None) -> str:
    return "" if seconds is None else f", open for {seconds // 60} min {seconds % 60} s,"
