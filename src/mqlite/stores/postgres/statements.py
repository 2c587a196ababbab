"""Renders a statement of the engine for PostgreSQL, with the locks that it declares."""

from __future__ import annotations

import re
from functools import cache
from typing import Final, NamedTuple

from mqlite.engine.statements import LockKey, LockMode, Sql
from mqlite.engine.steps import key_column
from mqlite.stores.postgres import columns, locks, translation

UNFLUSHED: Final = "set_config('synchronous_commit', 'off', true) = 'off'"
"""An always true condition whose side effect is that the commit does not wait for the disk."""
_GROUP_LOCK_NAME: Final = "queue_id || E'\\n' || line"
"""SQL: the name of the lock for a message's FIFO group. The column `line` identifies that group."""
_TRY_LOCK_GROUP: Final = f"AND (line IS NULL OR {locks.try_engine_lock(_GROUP_LOCK_NAME)})"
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

    - `lock`: the keys, such as FIFO groups, to lock before it runs.
    - `alone`: no other transaction may write meanwhile.
    - `waits`: it may wait for a row lock.
    - `of_jobs`: it uses the jobs table.
    """

    sql: str
    lock: LockKey | None
    alone: bool
    waits: bool
    of_jobs: bool


def text(sql: Sql, *, single: bool = False) -> str:
    """Returns the translated statement, with its clause for locking rows.

    `single` means that the transaction holds only one operation. If the statement only leases
    messages, the commit then skips waiting for the disk: a lost lease only repeats a delivery.
    """
    # Strip trailing indentation, which would otherwise end up in the database's `mqlite_send`.
    translated = translation.statement(sql.postgres or sql.text).rstrip(" ")
    if sql.lines:
        # The statement locks each message's FIFO group, and skips the messages of locked groups.
        translated = translated.replace("ORDER BY", f"{_TRY_LOCK_GROUP} ORDER BY")
    if single and sql.lease:
        translated = translated.replace("RETURNING", f"AND {UNFLUSHED} RETURNING", 1)
    return translated + _ROW_LOCKS.get(sql.lock, "")


def with_short_lock_timeout(sql: str) -> str:
    """Adds an always true condition to the statement, which sets its lock timeout to 50 ms."""
    set_timeout = "(SELECT set_config('lock_timeout', '50', true)) = '50ms'"
    return sql.replace("WHERE", f"WHERE {set_timeout} AND", 1)


@cache
def qualified(schema: str, sql: str) -> str:
    """Qualifies the statement's tables with the schema, so that `search_path` does not matter."""
    return _TABLE_NAME.sub(rf'"{schema}".\1', sql)


@cache
def render(schema: str, sql: Sql, async_lease_commit: bool = False) -> RenderedStatement:
    """Applies `text` and `qualified`. `async_lease_commit` is passed as `single`."""
    rendered = qualified(schema, text(sql, single=async_lease_commit))
    return RenderedStatement(
        rendered,
        sql.key,
        alone=sql.lock == "exclusive",
        waits=not (sql.lock == "no_lock" or sql.own_row or "SKIP LOCKED" in rendered),
        of_jobs="mqlite_jobs" in rendered,
    )


@cache
def insert_of(
    schema: str,
    into: str,
    values: str,
    shape: tuple[tuple[str, bool], ...],
    version_check: str,
    single: bool,
) -> str:
    """Returns a `columns.insert` that yields its rows' keys. It inserts nothing if the query
    `version_check` finds no row. Here `single` means one row."""
    source = f"({version_check} LIMIT 1) AS same" if version_check else ""
    insert = columns.insert(into, values, shape, source, bool(version_check), single=single)
    return qualified(schema, f"{insert} RETURNING {key_column(into)}")
