"""Renders a statement of the engine for PostgreSQL, with the locks that it declares."""

from __future__ import annotations

import re
from functools import cache
from typing import Final, NamedTuple

from mqlite.engine.statements import LockKeySpec, LockMode, Sql
from mqlite.engine.steps import key_column
from mqlite.stores.postgres import columns, locks, translation

ASYNC_COMMIT_CONDITION: Final = "set_config('synchronous_commit', 'off', true) = 'off'"
"""An always true condition whose side effect is that the commit does not wait for the disk."""
_GROUP_LOCK_NAME: Final = "queue_id || E'\\n' || line"
"""SQL: the name of the lock for a message's FIFO group. The column `line` identifies that group."""
_TRY_LOCK_GROUP: Final = f"AND (line IS NULL OR {locks.try_engine_lock_sql(_GROUP_LOCK_NAME)})"
"""SQL: tries to lock the message's FIFO group, and is false if that lock is taken."""
_ROW_LOCKS: Final[dict[LockMode, str]] = {
    "for_update": " FOR UPDATE",
    "skip_locked": " FOR UPDATE SKIP LOCKED",
    "try_update": " FOR NO KEY UPDATE SKIP LOCKED",
    "keep": " FOR KEY SHARE",
}
_TABLE_NAME: Final = re.compile(r"(?<![\w\".])(mqlite_\w+)")


class RenderedStatement(NamedTuple):
    """A statement translated for PostgreSQL.

    - `advisory_key`: the keys, such as FIFO groups, to lock before it runs.
    - `is_exclusive`: no other transaction may write meanwhile.
    - `may_wait_for_row_lock`: it may wait for a row lock.
    - `uses_jobs_table`: it uses the jobs table.
    """

    sql: str
    advisory_key: LockKeySpec | None
    is_exclusive: bool
    may_wait_for_row_lock: bool
    uses_jobs_table: bool


def translate_with_locks(sql: Sql, *, async_lease_commit: bool = False) -> str:
    """Returns the translated statement, with its clause for locking rows.

    `single` means that the transaction holds only one operation. If the statement only leases
    messages, the commit then skips waiting for the disk: a lost lease only repeats a delivery.
    """
    # Strip trailing indentation, which would otherwise end up in the database's `mqlite_send`.
    translated = translation.translate_statement(sql.postgres or sql.text).rstrip(" ")
    if sql.lock_fifo_groups:
        # The statement locks each message's FIFO group, and skips the messages of locked groups.
        translated = translated.replace("ORDER BY", f"{_TRY_LOCK_GROUP} ORDER BY")
    if async_lease_commit and sql.only_changes_leases:
        translated = translated.replace("RETURNING", f"AND {ASYNC_COMMIT_CONDITION} RETURNING", 1)
    return translated + _ROW_LOCKS.get(sql.lock_mode, "")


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
    """Applies `translate_with_locks` and `qualify_tables`. `async_lease_commit` is passed as `single`."""
    rendered = qualify_tables(
        schema, translate_with_locks(sql, async_lease_commit=async_lease_commit)
    )
    return RenderedStatement(
        rendered,
        sql.advisory_key,
        is_exclusive=sql.lock_mode == "exclusive",
        may_wait_for_row_lock=not (
            sql.lock_mode == "no_lock" or sql.never_locked_by_app or "SKIP LOCKED" in rendered
        ),
        uses_jobs_table="mqlite_jobs" in rendered,
    )


@cache
def render_insert(
    schema: str,
    into: str,
    values: str,
    shape: tuple[tuple[str, bool], ...],
    version_check: str,
    single_row: bool,
) -> str:
    """Returns a `columns.build_insert_sql` that yields its rows' keys. It inserts nothing if the query
    `version_check` finds no row. Here `single` means one row."""
    source = f"({version_check} LIMIT 1) AS same" if version_check else ""
    insert = columns.build_insert_sql(
        into, values, shape, source, bool(version_check), is_single_row=single_row
    )
    return qualify_tables(schema, f"{insert} RETURNING {key_column(into)}")
