"""Turns a statement of the engine into the text that is sent to PostgreSQL.

The *engine* is the queue logic that all databases share. It writes its SQL in SQLite's dialect, and
declares which locks each statement needs. This module translates the SQL, adds the locking clauses,
and puts the schema's name before each table name.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Final, NamedTuple

from mqlite.engine.statements import LockKeySpec, LockMode, Sql
from mqlite.engine.steps import key_column
from mqlite.stores.postgres import columns, translation
from mqlite.stores.postgres.locking import key_locks

ASYNC_COMMIT_CONDITION: Final = "set_config('synchronous_commit', 'off', true) = 'off'"
"""An always true condition whose side effect is that the commit does not wait for the disk."""
_GROUP_LOCK_KEY: Final = "queue_id || E'\\n' || line"
"""SQL for the name of the lock on a message's FIFO group (messages that are delivered in order).
The column `line` holds the group's name, or NULL if the message is in no group."""
_TRY_LOCK_GROUP: Final = f"AND (line IS NULL OR {key_locks.try_engine_lock_sql(_GROUP_LOCK_KEY)})"
"""SQL: tries to lock the message's FIFO group, and is false if that lock is taken."""
_ROW_LOCK_CLAUSES: Final[dict[LockMode, str]] = {
    "for_update": " FOR UPDATE",
    "skip_locked": " FOR UPDATE SKIP LOCKED",
    "try_update": " FOR NO KEY UPDATE SKIP LOCKED",  # for rows that are updated, but not deleted
    "keep": " FOR KEY SHARE",  # only protects the rows from deletion
}
_TABLE_NAME: Final = re.compile(r"(?<![\w\".])(mqlite_\w+)")


class RenderedStatement(NamedTuple):
    """A statement's final text, and what the store must know about its locks to run it."""

    sql: str
    advisory_key: LockKeySpec | None
    """Describes the advisory locks (locks on names, such as a FIFO group's) that the store must
    take before it runs the statement. None if there are no such locks."""
    is_exclusive: bool
    """Whether all other writing transactions must be locked out."""
    may_wait_for_row_lock: bool
    """Whether the statement might have to wait for a row that an application's own transaction has
    locked. Such a transaction can stay open for a long time."""
    uses_jobs_table: bool


def translate_with_locks(sql: Sql, *, async_lease_commit: bool = False) -> str:
    """Returns the translated statement, with its clause for locking rows.

    With `async_lease_commit`, a statement that only changes leases makes its transaction commit
    without waiting for the disk. That is safe, because if a crash loses a lease, the message is
    simply delivered again.
    """
    # Some translations become part of a stored function's source, so strip trailing spaces.
    translated = translation.translate_statement(sql.postgres or sql.text).rstrip(" ")
    if sql.lock_fifo_groups:
        # The statement locks each message's FIFO group, and skips the messages of locked groups.
        translated = translated.replace("ORDER BY", f"{_TRY_LOCK_GROUP} ORDER BY")
    if async_lease_commit and sql.only_changes_leases:
        translated = translated.replace("RETURNING", f"AND {ASYNC_COMMIT_CONDITION} RETURNING", 1)
    return translated + _ROW_LOCK_CLAUSES.get(sql.lock_mode, "")


def with_short_lock_timeout(sql: str) -> str:
    """Adds an always true condition to the statement, which sets its lock timeout to 50 ms."""
    set_timeout = "(SELECT set_config('lock_timeout', '50', true)) = '50ms'"
    return sql.replace("WHERE", f"WHERE {set_timeout} AND", 1)


@cache
def qualify_tables(schema: str, sql: str) -> str:
    """Qualifies the statement's tables with the schema, so that `search_path` does not matter."""
    return _TABLE_NAME.sub(rf'"{schema}".\1', sql)


@cache
def render(schema: str, sql: Sql, async_lease_commit: bool = False) -> RenderedStatement:
    """Returns the engine's statement as it runs in this schema."""
    translated = translate_with_locks(sql, async_lease_commit=async_lease_commit)
    text = qualify_tables(schema, translated)
    never_waits = sql.lock_mode == "no_lock" or sql.never_locked_by_app or "SKIP LOCKED" in text
    return RenderedStatement(
        sql=text,
        advisory_key=sql.advisory_key,
        is_exclusive=sql.lock_mode == "exclusive",
        may_wait_for_row_lock=not never_waits,
        uses_jobs_table="mqlite_jobs" in text,
    )


@cache
def render_insert(
    schema: str,
    insert_prefix: str,
    row_template: str,
    column_types: columns.ColumnTypes,
    *,
    guard_query: str,
    is_single_row: bool,
) -> str:
    """Returns an INSERT that takes the new rows as `columns.Columns`, and returns their keys.

    `guard_query` makes the INSERT conditional: if that query finds no row, nothing is inserted. The
    query must have exactly one parameter, `$1`. Pass "" for an unconditional INSERT.
    """
    insert = columns.build_insert_sql(
        insert_prefix,
        row_template,
        column_types,
        guard_subquery=f"({guard_query} LIMIT 1) AS same" if guard_query else "",
        guard_parameter_count=1 if guard_query else 0,
        is_single_row=is_single_row,
    )
    return qualify_tables(schema, f"{insert} RETURNING {key_column(insert_prefix)}")
