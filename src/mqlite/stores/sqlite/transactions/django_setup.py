"""Decides when the transactions of a Django connection take SQLite's write lock.

Django begins `atomic` with a deferred BEGIN. Such a transaction cannot write once another connection
has committed since its first read, and a worker commits all the time. There are two remedies:

- "first_query" takes the lock before the first statement. Transactions stay serializable.
- "first_write" delays BEGIN until the first write or `select_for_update`. Earlier reads block no
  writer, but are outside the transaction, as under READ COMMITTED.

A project's own `transaction_mode` turns both off.
"""

from __future__ import annotations

import sqlite3
from functools import cache, partial
from typing import Any, Final, Literal

from mqlite.runtime.safe_logging import get_logger
from mqlite.stores.sqlite.failures import is_busy
from mqlite.stores.sqlite.transactions import outbox
from mqlite.stores.sqlite.transactions.buffered_cursor import BufferedCursor, buffer_open_reads
from mqlite.stores.sqlite.transactions.joined import TAKE_WRITE_LOCK
from mqlite.stores.sqlite.transactions.statement_kinds import (
    CONTROLS_TRANSACTION,
    SETS_PRAGMA,
    WRITES,
    only_reads,
)
from mqlite.stores.transactions.orm import unproxied

AtomicLock = Literal["first_query", "first_write"]

_log: Final = get_logger("mqlite")


class _Locking:
    """An execute wrapper for one of Django's connection objects, which outlives reconnects."""

    def __init__(self) -> None:
        self.mode: AtomicLock = "first_query"
        self.explicit = False
        self.for_update = False
        """Whether the next statement was compiled from `select_for_update`."""
        self.changes_before = -1
        """The driver's `total_changes` before the current transaction."""
        self._lock_pending = False

    def mode_of(self, connection: Any) -> AtomicLock | None:
        return None if getattr(connection, "transaction_mode", None) else self.mode

    def __call__(self, execute: Any, sql: str, parameters: Any, many: bool, context: Any) -> Any:
        connection = context["connection"]
        for_update, self.for_update = self.for_update, False
        driver = unproxied(connection.connection)
        if driver is None or connection.needs_rollback:  # Django raises its own error
            return execute(sql, parameters, many, context)
        mode = self.mode_of(connection)
        with connection.wrap_database_errors:
            begun = driver.in_transaction
            if not begun:
                self._lock_pending, self.changes_before = True, driver.total_changes
                if for_update or not only_reads(sql):
                    buffer_open_reads(driver, except_for=context["cursor"].cursor)
                    outbox.bound_logs()
            elif mode == "first_query" and self._lock_pending:
                self._lock(driver, sql)
        # In a transaction some settings are refused, which Django relies upon.
        delayed = mode == "first_write" and not (begun or connection.autocommit)
        if delayed and (for_update or WRITES.match(sql) or SETS_PRAGMA.match(sql)):
            execute("BEGIN IMMEDIATE", None, False, context)
        return execute(sql, parameters, many, context)

    def _lock(self, driver: sqlite3.Connection, sql: str) -> None:
        """Without the lock, the transaction continues as Django's own does: it can read, and SQLite
        refuses a write that would follow a stale read."""
        if CONTROLS_TRANSACTION.match(sql):
            return
        try:
            sqlite3.Cursor(driver).execute(TAKE_WRITE_LOCK)
        except sqlite3.OperationalError as error:
            # The other errors mean that the connection is read-only, or the file has no queue yet.
            if is_busy(error):
                if WRITES.match(sql):
                    raise
                _log.warning(
                    "an atomic block did not get SQLite's write lock, and reads without it; "
                    "see 'On SQLite' in docs/django.md"
                )
        self._lock_pending = False


def install(connection: Any, mode: AtomicLock, *, explicit: bool) -> None:
    """May be called repeatedly. An `explicit` mode is replaced only by another explicit one."""
    locking = _locking_of(connection)
    if locking is None:
        locking = _Locking()
        # Not last: `execute_wrapper` removes its temporary wrapper by position.
        connection.execute_wrappers.insert(0, locking)
        connection.create_cursor = partial(_create_cursor, connection, connection.create_cursor)
    if explicit or not locking.explicit:
        locking.mode, locking.explicit = mode, explicit
    if locking.mode_of(connection) == "first_write":
        connection._start_transaction_under_autocommit = lambda: None
        connection.ops.compiler = partial(_compiler, connection.ops)
    else:
        vars(connection).pop("_start_transaction_under_autocommit", None)


def is_unwritten_transaction(connection: Any) -> bool:
    """Whether the connection has a transaction open that has changed no row."""
    locking, driver = _locking_of(connection), connection.connection
    return bool(
        locking and driver.in_transaction and driver.total_changes == locking.changes_before
    )


def _locking_of(connection: Any) -> _Locking | None:
    return next((each for each in connection.execute_wrappers if isinstance(each, _Locking)), None)


def _create_cursor(connection: Any, create: Any, name: str | None = None) -> BufferedCursor:
    return BufferedCursor(create(name), unproxied(connection.connection))


def _compiler(operations: Any, name: str) -> type:
    compiler: type = type(operations).compiler(operations, name)
    return _noting_for_update(compiler) if name == "SQLCompiler" else compiler


@cache
def _noting_for_update(compiler: type) -> type:
    """On SQLite, Django leaves no trace of `select_for_update` in the SQL."""

    class SQLCompiler(compiler):  # type: ignore[misc]  # Django has no types
        def as_sql(self, *args: Any, **kwargs: Any) -> Any:
            if self.query.select_for_update and (locking := _locking_of(self.connection)):
                locking.for_update = True
            return super().as_sql(*args, **kwargs)

    SQLCompiler.__qualname__ = compiler.__qualname__  # for its repr
    return SQLCompiler
