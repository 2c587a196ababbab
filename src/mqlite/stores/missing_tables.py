"""Runs operations on a database that may lack the tables of the latest additions.

Commands that only read, the console and an application's own transaction never migrate, so they can
meet the schema of version 0.3.0. That version does not fill the newer tables, so the engine already
works if they are empty. This module makes a missing table look like an empty one.

Each operation checks for itself, because another process may migrate at any time.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from mqlite.engine import markers
from mqlite.engine.migrations import load_migrations
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    ExecuteAndCount,
    ExecuteMany,
    FinalStatement,
    Insert,
    InsertSingleMessage,
    OperationSteps,
    Statement,
    Step,
)
from mqlite.errors import SchemaMismatch
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.stores.copied_tables import POSTGRES_TYPES, migrated_tables

T = TypeVar("T")

_OPTIONAL_TABLES: Final[tuple[str, ...]] = (
    "mqlite_job_properties",
    "mqlite_job_notes",
    "mqlite_task_snoozes",
    "mqlite_first_due",
    "mqlite_used_rates",
    "mqlite_event_steps",
)
"""The tables whose rows only accompany something that an earlier version can also store. If one is
missing, its rows are dropped, as that version would do. Any other insert is refused."""
_WRITE_TARGET: Final = lazy_regex(r"\s*(INSERT INTO|UPDATE|DELETE FROM) (\w+)")
_LEADING_WITH: Final = lazy_regex(r"\s*WITH (RECURSIVE )?")


@cache
def added_tables() -> tuple[str, ...]:
    return tuple(table for each in load_migrations() if each.is_addition for table in each.tables)


def treat_as_empty(steps: OperationSteps[T]) -> OperationSteps[T]:
    """Passes an operation's steps on, and adapts those that use a missing table."""
    exists: dict[str, bool] = {}
    result = None
    while True:
        try:
            step = steps.send(result)
        except StopIteration as stop:
            value: T = stop.value
            return value
        tables = _added_tables_of_step(step)
        for table in tables.difference(exists):
            exists[table] = bool((yield Statement(select_table(table))))
        if missing := frozenset(table for table in tables if not exists[table]):
            result = yield from _run_without(step, missing)
        else:
            result = yield step


def _added_tables_of_step(step: Step) -> frozenset[str]:
    if isinstance(step, Statement | ExecuteMany | ExecuteAndCount):
        return _added_tables_of(step.sql)
    if isinstance(step, InsertSingleMessage) and step.job_properties:
        return frozenset({"mqlite_job_properties"})
    if isinstance(step, Insert):
        return _added_tables_of(step.into)
    if isinstance(step, FinalStatement):
        return _added_tables_of_step(step.step)
    if type(step) is tuple:
        return frozenset().union(*map(_added_tables_of_step, step))
    return frozenset()


@cache
def _added_tables_of(sql: Sql) -> frozenset[str]:
    return frozenset(re.findall(r"mqlite_\w+", sql.text)).intersection(added_tables())


@cache
def select_table(table: str) -> Sql:
    """Returns a query that has a row if the table exists."""
    return Sql.no_lock(
        f"SELECT 1 FROM sqlite_master WHERE name = '{table}'",
        postgres=f"SELECT 1 WHERE to_regclass('{table}') IS NOT NULL",
    )


def _run_without(step: Any, missing: frozenset[str]) -> OperationSteps[Any]:
    if isinstance(step, tuple):
        results = []
        for statement in step:
            rows = yield from _run_without(statement, missing)
            results.append(rows)
        return results
    if isinstance(step, InsertSingleMessage):  # The job is stored as an unindexed one.
        return (
            yield replace(
                step, job_properties="", job_call_id=markers.plain_call_id(step.job_call_id)
            )
        )
    if isinstance(step, FinalStatement):
        step = step.step
    write = _WRITE_TARGET.match((step.into if isinstance(step, Insert) else step.sql).text)
    if write is None or write[2] not in missing:
        return (yield replace(step, sql=_with_empty_tables(step.sql, missing)))
    if write[1] == "INSERT INTO" and write[2] not in _OPTIONAL_TABLES:
        raise SchemaMismatch(
            f"the database has the schema of an earlier version, which lacks the table {write[2]}:"
            " run `mqlite migrate`"
        )
    return 0 if isinstance(step, ExecuteAndCount) else []


@cache
def _with_empty_tables(sql: Sql, missing: frozenset[str]) -> Sql:
    """Returns the statement with an empty common table expression for each missing table."""
    definitions = []
    for table in migrated_tables():
        if table.name in missing:
            # SQLite accepts any type name, and PostgreSQL needs the right one.
            columns = ", ".join(
                f"CAST(NULL AS {POSTGRES_TYPES[type_]}) AS {name}"
                for name, type_ in table.columns.items()
            )
            definitions.append(f"empty_{table.name} AS (SELECT {columns} LIMIT 0)")

    def rewrite(text: str) -> str:
        text = re.sub(rf"\b({'|'.join(missing)})\b", r"empty_\1", text)
        if start := _LEADING_WITH.match(text):
            return f"{start[0]}{', '.join(definitions)}, {text[start.end() :]}"
        return f"WITH {', '.join(definitions)} {text}"

    return replace(sql, text=rewrite(sql.text), postgres=sql.postgres and rewrite(sql.postgres))
