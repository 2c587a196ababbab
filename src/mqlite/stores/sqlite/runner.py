"""Drives an operation's steps over one connection to SQLite."""

from __future__ import annotations

import os
import sqlite3
import sys
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import chain
from typing import Any, Final

from mqlite.clock import Clock
from mqlite.engine.steps import (
    MAX_ROWS_PER_INSERT,
    CatalogChanged,
    Effect,
    ExecuteAndCount,
    ExecuteMany,
    FinalStatement,
    Insert,
    Row,
    Statement,
)
from mqlite.stores.driver import Driver, unknown_deadline
from mqlite.stores.name_cache import Names
from mqlite.stores.sqlite.name_cache import SET_VERSION, SqliteNameCache

MAX_INSERT_ROWS: Final = MAX_ROWS_PER_INSERT
"""The most rows in one INSERT.

Each statement releases the GIL, and must wait for it again if another thread is busy. One INSERT of
32 rows is also a third cheaper than 32 single ones. A batch of HTTP sends has at most 64 rows, so
it needs one statement and no savepoint, which would cost 3% of the broker's throughput.
"""
_NUMBERS_ARE_NAMES: Final = (3, 12) <= sys.version_info < (3, 12, 4)
"""Whether this Python takes `?1` for a named parameter, and warns when its value comes in a
sequence (CPython gh-117995). Ubuntu 24.04's Python does. Values are then passed in a dict."""


class SqliteRunner(Driver):
    """Runs operations on a cursor whose rows are plain tuples."""

    def __init__(
        self,
        cursor: sqlite3.Cursor,
        clock: Clock,
        names: Names,
        earliest: Callable[[str], int] = unknown_deadline,
        effects: list[Effect] | None = None,
    ) -> None:
        self.before_write: Callable[[], None] | None = None
        """Called once before the operation's first write, for example to open a savepoint. It is
        skipped if that write is a single, final statement, which is atomic by itself."""
        self.wrote_without_savepoint = False
        """Whether the operation has written without calling `before_write`, so that no savepoint
        can undo the write."""
        self.execute = cursor.execute
        """Executes SQL on the runner's only cursor. Reusing that cursor also resets any statement
        that an interrupt left unfinished on it."""
        self._execute: Callable[[str, Sequence[Any]], sqlite3.Cursor] = (
            partial(_execute_by_name, cursor) if _NUMBERS_ARE_NAMES else cursor.execute
        )
        self._executemany = cursor.executemany
        self._fetchall = cursor.fetchall
        self._cursor = cursor
        self._connection = cursor.connection
        super().__init__(clock, names, earliest, effects)

    def _statement(self, step: Statement) -> list[Row]:
        if self.before_write is not None and not _only_reads(step.sql.text):
            self._announce_write()
        self._execute(step.sql.text, step.params)
        return self._fetchall()

    def _counted(self, step: ExecuteAndCount) -> int:
        if self.before_write is not None:
            self._announce_write()
        return self._execute(step.sql.text, step.params).rowcount

    def _last(self, step: FinalStatement) -> Any:
        """Runs the operation's final step. If that is its only write, `before_write` is skipped."""
        last = step.step
        handler = self._handlers[last.__class__]
        if self.before_write is None or not _is_one_write(last):
            return handler(last)
        hook, self.before_write = self.before_write, None
        self.wrote_without_savepoint = True
        changes = self._connection.total_changes
        rows = handler(last)
        # If the statement changed no row, other steps may follow, and need the hook again.
        self.wrote_without_savepoint = self._connection.total_changes != changes
        if not self.wrote_without_savepoint:
            self.before_write = hook
        return rows

    def _many(self, step: ExecuteMany) -> None:
        if self.before_write is not None:
            self._announce_write()
        self._executemany(step.sql.text, step.rows)

    def _changed(self, step: CatalogChanged) -> None:
        """Handles a change to queues or topics. It also stores a new random *catalog version* in
        the database, which makes other processes drop their cached queues and topics."""
        super()._changed(step)
        version = os.urandom(7).hex()
        self._statement(Statement(SET_VERSION, (version,)))
        if isinstance(self._names, SqliteNameCache) and self._names.catalog_version is not None:
            self._names.catalog_version = version

    def _announce_write(self) -> None:
        """Calls `before_write`, and clears it so that it runs only once."""
        hook, self.before_write = self.before_write, None
        if hook is not None:
            hook()

    def _insert(self, step: Insert) -> list[int]:
        """Inserts the rows, and returns their row ids."""
        if self.before_write is not None and step.rows:
            self._announce_write()
        if len(step.rows) == 1:
            self._execute(_insert_sql(step.into.text, step.values, 1), step.rows[0])
            return [self._cursor.lastrowid or 0]
        row_ids: list[int] = []
        for at in range(0, len(step.rows), MAX_INSERT_ROWS):
            rows = step.rows[at : at + MAX_INSERT_ROWS]
            sql = _insert_sql(step.into.text, step.values, len(rows))
            self._execute(sql, [*chain.from_iterable(rows)])
            # The ids are consecutive, because no other connection can write during the statement.
            last = self._cursor.lastrowid or 0
            row_ids.extend(range(last - len(rows) + 1, last + 1))
        return row_ids


def _execute_by_name(cursor: sqlite3.Cursor, sql: str, params: Sequence[Any]) -> sqlite3.Cursor:
    if "?1" in sql:
        return cursor.execute(sql, {str(number): value for number, value in enumerate(params, 1)})
    return cursor.execute(sql, params)


def _is_one_write(step: Statement | ExecuteMany | Insert) -> bool:
    """Whether the step is a single SQL statement, so that a failure leaves nothing behind."""
    return isinstance(step, Statement) or len(step.rows) <= (
        MAX_INSERT_ROWS if isinstance(step, Insert) else 1
    )


@cache
def _only_reads(sql: str) -> bool:
    return sql.lstrip().startswith(("SELECT", "PRAGMA"))


@cache
def _insert_sql(into: str, values: str, rows: int) -> str:
    return into + ", ".join([values] * rows)
