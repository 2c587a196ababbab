"""Decides when the transactions of a Django connection take SQLite's write lock.

Django begins `atomic` with a deferred BEGIN. Such a transaction cannot write once another connection
has committed since its first read, and a worker commits all the time. There are two remedies:

- "first_query" takes the lock before the first statement. Transactions stay serializable.
- "first_write" delays BEGIN until the first write or `select_for_update`. Earlier reads block no
  writer, but are outside the transaction, as under READ COMMITTED.

If the project sets Django's `transaction_mode` option, neither remedy is used.

One thread can have transactions on two database aliases for the same file, and would then wait
for a lock that it holds itself. So a transaction that has only read gives up the lock when the
other one needs it.

In this file, `connection` is Django's connection object, and `driver` is its `sqlite3` connection.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from mqlite.runtime.safe_logging import get_logger
from mqlite.stores.sqlite.failures import is_busy
from mqlite.stores.sqlite.transactions import outbox
from mqlite.stores.sqlite.transactions.buffered_cursor import BufferedCursor, buffer_open_reads
from mqlite.stores.sqlite.transactions.joined import TAKE_WRITE_LOCK
from mqlite.stores.sqlite.transactions.statement_kinds import (
    BEGINS_WRITE,
    CONTROLS_TRANSACTION,
    SETS_PRAGMA,
    WRITE_STATEMENT_PATTERN,
    only_reads,
)
from mqlite.stores.transactions.orm import strip_tracing_proxies

AtomicLock = Literal["first_query", "first_write"]

_log: Final = get_logger("mqlite")


class AliasContext(NamedTuple):
    """How a connection relates to the project's other database aliases."""

    file: Path
    is_queue_alias: bool
    """Whether mqlite's queues use this alias. If two transactions have only read, the one on this
    alias gets the lock, because it is more likely to write."""
    list_thread_connections: Callable[[], Iterable[Any]]
    """Returns the current thread's connections."""


class _Locking:
    """An execute wrapper that decides when a connection takes the write lock. It belongs to
    Django's connection object, so it stays in place when Django reconnects."""

    def __init__(self) -> None:
        self.mode: AtomicLock = "first_query"
        self.explicit = False
        """Whether `mqlite.configure` has set `mode`, so that the Django app must not change it."""
        self.for_update = False
        """Whether the next statement was compiled from `select_for_update`."""
        self.changes_before = -1
        """The driver's `total_changes` before the current transaction."""
        self.aliases: AliasContext | None = None
        # For the mode "first_query": whether the current transaction has yet to try to take the
        # write lock, and whether `_lock` has taken it.
        self._lock_pending = self._has_lock = False
        self._schema_before: object = None
        """The schema version before the current transaction. It reveals schema changes, which
        `total_changes` does not count."""
        self._savepoints: list[str] | None = None
        """The savepoint statements that the transaction has run, as long as it has only read. None
        means that the transaction cannot give up its lock, for example because it has written."""

    def mode_of(self, connection: Any) -> AtomicLock | None:
        """Returns the mode that applies, or None if the project has set `transaction_mode`."""
        return None if getattr(connection, "transaction_mode", None) else self.mode

    def __call__(self, execute: Any, sql: str, parameters: Any, many: bool, context: Any) -> Any:
        """Runs one statement, after taking the write lock if the mode requires that now."""
        connection = context["connection"]
        for_update, self.for_update = self.for_update, False
        driver = strip_tracing_proxies(connection.connection)
        if driver is None or connection.needs_rollback:  # Django raises its own error
            return execute(sql, parameters, many, context)
        mode = self.mode_of(connection)
        with connection.wrap_database_errors:
            has_begun = driver.in_transaction
            # This statement might start a transaction, so reset the state.
            if not has_begun:
                self._lock_pending, self.changes_before = True, driver.total_changes
                self._has_lock, self._savepoints = False, None
                if mode == "first_query" and self.aliases and sql == "BEGIN":
                    self._savepoints, self._schema_before = [], _schema_version(driver)
                # Before a write, fetch all unread rows, because an open read keeps an old snapshot,
                # which cannot write. Also checkpoint now, so that this write resets the log.
                if for_update or not only_reads(sql):
                    buffer_open_reads(driver, except_for=context["cursor"].cursor)
                    outbox.checkpoint_large_logs()
                if many and isinstance(parameters, Iterator):
                    parameters = _buffering_reads(parameters, driver)
            # This statement needs the write lock, which another alias of this thread might hold.
            if self.aliases and not self._has_lock and (for_update or _takes_lock(sql)):
                self.reclaim_lock()
            if has_begun and mode == "first_query":
                if self._lock_pending:
                    self._lock(driver, sql)
                # Until the first write, record savepoints. `_release_lock` replays them if it has
                # to restart the transaction.
                if self._savepoints is not None and not only_reads(sql):
                    if not CONTROLS_TRANSACTION.match(sql):
                        self._savepoints = None
                    else:
                        result = execute(sql, parameters, many, context)
                        self._savepoints.append(sql)
                        return result
        # In the mode "first_write", send the delayed BEGIN before the first write. Also send it
        # before setting a PRAGMA: Django relies on SQLite refusing some of those in a transaction.
        begin_is_delayed = mode == "first_write" and not (has_begun or connection.autocommit)
        if begin_is_delayed and (
            for_update or WRITE_STATEMENT_PATTERN.match(sql) or SETS_PRAGMA.match(sql)
        ):
            execute("BEGIN IMMEDIATE", None, False, context)
        return execute(sql, parameters, many, context)

    def _lock(self, driver: sqlite3.Connection, sql: str) -> None:
        """Takes the write lock before the transaction's first statement, if possible.

        Without the lock, the transaction continues as Django's own does: it can read, and SQLite
        refuses a write that would follow a stale read.
        """
        if CONTROLS_TRANSACTION.match(sql):
            return
        # Another alias of this thread cannot release the lock while this thread waits. So if one
        # keeps the lock, read without it.
        if self.aliases and not WRITE_STATEMENT_PATTERN.match(sql):
            if self.aliases.is_queue_alias:
                self.reclaim_lock()
            if any(self._other_lock_holders()):
                self._lock_pending = False
                return
        try:
            sqlite3.Cursor(driver).execute(TAKE_WRITE_LOCK)
            self._has_lock = True
        except sqlite3.OperationalError as error:
            # Errors other than "busy" are ignored. They mean that the connection is read-only, or
            # that the file does not have mqlite's tables yet.
            if is_busy(error):
                if WRITE_STATEMENT_PATTERN.match(sql):
                    raise
                _log.warning(
                    "an atomic block did not get SQLite's write lock, and reads without it; "
                    "see 'On SQLite' in docs/django.md"
                )
        self._lock_pending = False

    def _other_lock_holders(self) -> Iterator[tuple[_Locking, Any]]:
        """Yields the wrapper and driver of each other connection of this thread that has the
        lock."""
        if self.aliases is None:
            return
        for other in self.aliases.list_thread_connections():
            locking, driver = _locking_of(other), strip_tracing_proxies(other.connection)
            if locking is None or locking is self or driver is None or other.closed_in_transaction:
                continue
            if locking.aliases is None or locking.aliases.file != self.aliases.file:
                continue
            changed = driver.total_changes != locking.changes_before
            if driver.in_transaction and (locking._has_lock or changed):
                yield locking, driver

    def reclaim_lock(self) -> None:
        """Makes this thread's other connections give up the write lock, if they have only read."""
        for locking, driver in self._other_lock_holders():
            # These two values also reveal writes that bypassed Django and used the driver directly.
            unchanged = (driver.total_changes, _schema_version(driver)) == (
                locking.changes_before,
                locking._schema_before,
            )
            if locking._savepoints is not None and unchanged:
                _release_lock(driver, locking._savepoints)
                locking._has_lock = False


def _schema_version(driver: sqlite3.Connection) -> object:
    return sqlite3.Cursor(driver).execute("PRAGMA schema_version").fetchall()


def _takes_lock(sql: str) -> bool:
    return not (only_reads(sql) or CONTROLS_TRANSACTION.match(sql)) or bool(BEGINS_WRITE.match(sql))


def _release_lock(driver: sqlite3.Connection, savepoints: list[str]) -> None:
    """Gives up the write lock of a transaction that has not written. It commits, begins a deferred
    transaction, and recreates the savepoints.

    A query is left unfinished meanwhile, which keeps the connection on the same snapshot. So SQLite
    still refuses a later write if another connection has committed since the earlier reads.
    """
    with closing(sqlite3.Cursor(driver)) as unfinished:
        unfinished.execute("SELECT 1 FROM main.sqlite_master")
        for sql in ("COMMIT", "BEGIN", *savepoints):
            sqlite3.Cursor(driver).execute(sql)


def _buffering_reads(rows: Iterator[Any], driver: sqlite3.Connection) -> Iterator[Any]:
    """Yields the parameters of `executemany`. If they come from a query, this fetches all of that
    query's rows, so that its open read cannot make the write fail."""
    for row in rows:
        buffer_open_reads(driver)
        yield row


def install_lock_wrapper(
    connection: Any, mode: AtomicLock, aliases: AliasContext | None = None
) -> None:
    """Installs or updates the connection's execute wrapper. Only the Django app passes `aliases`,
    and its mode does not override that of an explicit `mqlite.configure`."""
    explicit = aliases is None
    locking = _locking_of(connection)
    if locking is None:
        locking = _Locking()
        # Not at the end: Django's `execute_wrapper` context manager pops the last one on exit.
        connection.execute_wrappers.insert(0, locking)
        connection.create_cursor = partial(_create_cursor, connection, connection.create_cursor)
    locking.aliases = aliases or locking.aliases
    if explicit or not locking.explicit:
        locking.mode, locking.explicit = mode, explicit
    if locking.mode_of(connection) == "first_write":
        # Suppress Django's own BEGIN. The wrapper sends one before the first write.
        connection._start_transaction_under_autocommit = lambda: None
        connection.ops.compiler = partial(_compiler, connection.ops)
    else:
        vars(connection).pop("_start_transaction_under_autocommit", None)


def current_lock_settings(
    connection: Any, aliases: AliasContext
) -> tuple[AtomicLock, AliasContext]:
    """Returns the arguments for an `install_lock_wrapper` that keeps the Django app's settings: the connection's
    current mode, and its current aliases or else `aliases`."""
    locking = _locking_of(connection) or _Locking()
    return locking.mode, locking.aliases or aliases


def holds_write_lock(connection: Any) -> bool:
    """Whether the connection's open transaction has the write lock."""
    locking, driver = _locking_of(connection), connection.connection
    if locking is None or not driver.in_transaction:
        return False
    project_mode = getattr(connection, "transaction_mode", None)
    locks_at_begin = project_mode != "DEFERRED" if project_mode else locking.mode == "first_write"
    return locks_at_begin or locking._has_lock or driver.total_changes != locking.changes_before


def has_transaction_without_writes(connection: Any) -> bool:
    """Whether the connection has a transaction open that has changed no row."""
    locking, driver = _locking_of(connection), connection.connection
    return bool(
        locking and driver.in_transaction and driver.total_changes == locking.changes_before
    )


def release_locks_of_other_aliases(connection: Any) -> None:
    """Makes this thread's other aliases give up the lock. Call it before a write that bypasses
    Django's cursors."""
    if locking := _locking_of(connection):
        locking.reclaim_lock()


def _locking_of(connection: Any) -> _Locking | None:
    return next((each for each in connection.execute_wrappers if isinstance(each, _Locking)), None)


def _create_cursor(connection: Any, create: Any, name: str | None = None) -> BufferedCursor:
    return BufferedCursor(create(name), strip_tracing_proxies(connection.connection))


def _compiler(operations: Any, name: str) -> type:
    compiler: type = type(operations).compiler(operations, name)
    return _noting_for_update(compiler) if name == "SQLCompiler" else compiler


@cache
def _noting_for_update(compiler: type) -> type:
    """Returns a compiler class that records `select_for_update`, which Django omits from SQLite's
    SQL."""

    class SQLCompiler(compiler):  # type: ignore[misc]  # Django has no types
        def as_sql(self, *args: Any, **kwargs: Any) -> Any:
            if self.query.select_for_update and (locking := _locking_of(self.connection)):
                locking.for_update = True
            return super().as_sql(*args, **kwargs)

    SQLCompiler.__qualname__ = compiler.__qualname__  # for its repr
    return SQLCompiler
