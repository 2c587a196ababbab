"""Prepares the engine's SQL statements for PostgreSQL.

The engine writes each statement as an `Sql` object, which has the text in SQLite's dialect and
declares the locks that the statement needs. This module translates the text, adds the locking
clauses, and puts the schema's name before each table.

There are two kinds of lock. A *row lock* comes from a clause such as `FOR UPDATE`. An *advisory
lock* is a lock on a name that mqlite chooses, such as the name of a FIFO group.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, Final, NamedTuple

from mqlite.engine.operations import ExecuteMany, key_column
from mqlite.engine.statements import LockKeySpec, LockMode, Sql, split_insert
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.stores.postgres import columns, translation
from mqlite.stores.postgres.locking import key_locks

_GROUP_LOCK_KEY: Final = "queue_id || E'\\n' || fifo_group"
"""An SQL expression for the name of the advisory lock on a message's FIFO group."""
_TRY_LOCK_GROUP: Final = (
    f"AND (fifo_group IS NULL OR {key_locks.try_coarse_lock_sql(_GROUP_LOCK_KEY)})"
)
"""An SQL condition that tries to lock the message's FIFO group. The condition is false if another
transaction holds that lock."""
_ROW_LOCK_CLAUSES: Final[dict[LockMode, str]] = {
    "for_update": " FOR UPDATE",
    "skip_locked": " FOR UPDATE SKIP LOCKED",
    "try_update": " FOR NO KEY UPDATE SKIP LOCKED",  # for rows that are updated, but not deleted
    "keep": " FOR KEY SHARE",  # only protects the rows from deletion
}
_TABLE_NAME: Final = lazy_regex(r"(?<![\w\".])(mqlite_\w+)")


class RenderedStatement(NamedTuple):
    """A statement's final text, and what the caller must know to run the statement."""

    sql: str
    advisory_key: LockKeySpec | None
    """The advisory locks that the caller must take before it runs the statement, or None."""
    is_exclusive: bool
    """Whether all other writing transactions must be locked out."""
    may_wait_for_row_lock: bool
    """Whether the statement might have to wait for a row that an application's own transaction has
    locked. Such a transaction can stay open for a long time."""
    uses_jobs_table: bool
    only_reads: bool
    """Whether it neither changes nor locks rows."""


def translate_with_locks(sql: Sql) -> str:
    """Returns the statement in PostgreSQL's dialect, with its locking clauses."""
    # Strip trailing spaces, because the text may be stored in the database as part of a function.
    translated = translation.translate_statement(sql.postgres or sql.text).rstrip(" ")
    if sql.lock_fifo_groups:
        # The statement locks each message's FIFO group, and skips the messages of locked groups.
        translated = translated.replace("ORDER BY", f"{_TRY_LOCK_GROUP} ORDER BY")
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
def render(schema: str, sql: Sql) -> RenderedStatement:
    """Returns the statement, ready to run on the tables in `schema`."""
    text = qualify_tables(schema, translate_with_locks(sql))
    # `never_locked_by_app` means that no application's transaction locks this statement's rows.
    never_waits = sql.lock_mode == "no_lock" or sql.never_locked_by_app or "SKIP LOCKED" in text
    return RenderedStatement(
        sql=text,
        advisory_key=sql.advisory_key,
        is_exclusive=sql.lock_mode == "exclusive",
        may_wait_for_row_lock=not never_waits,
        uses_jobs_table="mqlite_jobs" in text,
        only_reads=not sql.writes and sql.lock_mode not in _ROW_LOCK_CLAUSES,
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
    """Returns an INSERT statement for one or more rows, which returns the keys of the new rows.

    `insert_prefix` looks like "INSERT INTO t (a, b) VALUES", and `row_template` looks like
    "(?, ?)". The resulting statement takes one parameter for each `?`. A parameter can be an array
    that has the value for every row.

    `guard_query` is a SELECT that makes the INSERT conditional: if the SELECT finds no row, nothing
    is inserted. The SELECT must take one parameter, `$1`, which comes before the parameters for the
    columns. Pass "" for an unconditional INSERT.
    """
    insert = columns.build_insert_sql(
        insert_prefix,
        row_template,
        column_types,
        # PostgreSQL requires a name for the subquery, here `same`.
        guard_subquery=f"({guard_query} LIMIT 1) AS same" if guard_query else "",
        preceding_parameter_count=1 if guard_query else 0,
        is_single_row=is_single_row,
    )
    return qualify_tables(schema, f"{insert} RETURNING {key_column(insert_prefix)}")


def add_inserts(
    schema: str, sql: str, parameters: list[Any], inserts: Sequence[ExecuteMany]
) -> str:
    """Returns an INSERT that also runs `inserts`, and appends their values to `parameters`."""
    tables = []
    for number, write in enumerate(inserts):
        parts = split_insert(write.sql.text)
        types, values = columns.Columns.from_rows(write.rows)
        insert = columns.build_insert_sql(
            parts.before_values,
            parts.placeholders,
            types,
            preceding_parameter_count=len(parameters),
            is_single_row=len(write.rows) == 1,
        )
        tables.append(f"insert_{number} AS ({qualify_tables(schema, insert)})")
        parameters += values
    return f"WITH {', '.join(tables)} {sql}" if tables else sql
