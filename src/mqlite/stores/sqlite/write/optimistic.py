"""Runs an operation without a transaction, so that it need not hold SQLite's write lock.

This is tried first for *optimistic* operations: those that often write nothing, or only one row.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from itertools import chain
from typing import Any, Final, NoReturn

from mqlite.clock import Clock
from mqlite.engine import catalog
from mqlite.engine.steps import (
    Effect,
    FinalStatement,
    Insert,
    InsertSingleMessage,
    MessagesReady,
    Row,
    Statement,
)
from mqlite.stores.sqlite.name_cache import SqliteNameCache
from mqlite.stores.sqlite.runner import MAX_INSERT_ROWS, SqliteRunner
from mqlite.stores.sqlite.write import autocommit_send

_QUEUE_LOOKUPS: Final = frozenset(
    (
        catalog.SELECT_QUEUE,
        catalog.SELECT_QUEUE_BY_ID,
        catalog.SELECT_TOPIC,
        catalog.SELECT_SUBSCRIPTIONS_OF,
    )
)
"""The only reads that a send may do without the lock, because its INSERT verifies their results."""


class NeedsWriteLock(Exception):
    """The operation must run in a transaction. Nothing was written."""


class StaleCatalogCache(Exception):
    """Queues or topics have changed since they were cached. Nothing was written."""


class UnlockedRunner(SqliteRunner):
    """Runs an operation that only reads, or that writes with a single statement.

    Such a statement autocommits, so operations yield their effects before it. The effects are then
    complete even if an interrupt arrives right after the commit.
    """

    def __init__(
        self,
        cursor: sqlite3.Cursor,
        clock: Clock,
        names: SqliteNameCache,
        earliest: Callable[[str], int],
        effects: list[Effect],
    ) -> None:
        super().__init__(cursor, clock, names, earliest, effects)
        self.is_outside_transaction = True
        self.may_run_any_query = True
        """Whether the operation may run any query. It is false exactly for sends, which may run
        only `_QUEUE_LOOKUPS`, because other data could change between their read and their
        write."""
        self.before_write = _raise_needs_lock
        self._handlers[InsertSingleMessage] = self._append
        self._file_names = names
        self._has_trigger = False

    def _announce_write(self) -> NoReturn:
        raise NeedsWriteLock

    def _statement(self, step: Statement) -> list[Row]:
        if not self.may_run_any_query and step.sql not in _QUEUE_LOOKUPS:
            raise NeedsWriteLock
        return super()._statement(step)

    def _last(self, step: FinalStatement) -> Any:
        """Runs a send's final INSERT, and returns the new row ids. Raises NeedsLock for any other
        write.

        The INSERT writes nothing if queues or topics have changed since they were cached, which it
        detects by the version in `SqliteNameCache.catalog_version`. In that case this raises StaleNames.
        """
        insert = step.step
        if (
            not isinstance(insert, Insert)
            or self.may_run_any_query
            or len(insert.rows) > MAX_INSERT_ROWS
        ):
            raise NeedsWriteLock
        number = len(insert.rows)
        sql = autocommit_send.insert_if_catalog_current(insert.into.text, insert.values, number)
        values = insert.rows[0] if number == 1 else chain.from_iterable(insert.rows)
        if not self.execute(sql, (*values, self._file_names.catalog_version)).rowcount:
            raise StaleCatalogCache
        last = self._cursor.lastrowid or 0
        return [last] if number == 1 else [*range(last - number + 1, last + 1)]

    def _append(self, step: InsertSingleMessage) -> int:
        """Writes a message with its payload and job in one statement, through a temporary
        trigger."""
        if not self._has_trigger:
            for sql in autocommit_send.CREATE_APPEND_OBJECTS:
                self.execute(sql)
            self._has_trigger = True
        # `line` is the message's FIFO group. None and bools are slow to bind, so both are passed as
        # integers. The SQL turns a `line` of 0 back into NULL.
        line = 0 if step.fifo_group is None else step.fifo_group
        job = (step.job_id, step.job_subject, step.job_retain_ms, step.job_call_id)
        extra_values = (int(step.has_separate_payload), line, *job)
        changes = self._connection.total_changes
        try:
            self.execute(
                autocommit_send.APPEND, (*step.row, *extra_values, self._file_names.catalog_version)
            )
        except sqlite3.IntegrityError:  # a job with this id already exists
            raise NeedsWriteLock from None
        # The trigger writes nothing if queues or topics have changed since they were cached.
        if self._connection.total_changes == changes:
            raise StaleCatalogCache
        [(seq, is_first_in_group)] = self.execute(autocommit_send.SELECT_APPENDED).fetchall()
        if not is_first_in_group:  # the message cannot be received yet, so wake no receiver
            self.effects[:] = [each for each in self.effects if not isinstance(each, MessagesReady)]
        return int(seq)


def _raise_needs_lock() -> NoReturn:
    raise NeedsWriteLock
