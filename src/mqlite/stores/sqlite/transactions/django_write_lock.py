"""Decides when the transactions of a Django connection take SQLite's write lock.

Django starts an `atomic` block with a plain BEGIN, which takes no lock. If the block reads and
another connection then commits, SQLite refuses the block's writes. This would happen often, because
mqlite's workers commit all the time. `WriteLockWrapper` prevents the failure. It has two modes:

- "first_query": take the write lock before the block's first statement, even if that is a read. No
  other connection can then commit until the block ends, so transactions stay serializable.
- "first_write": delay the BEGIN until the block's first write or `select_for_update`, and take the
  lock then. Earlier reads run outside the transaction. They block no writer, but they can see other
  connections' commits.

The mode "first_query" could make a thread wait for itself, if two *aliases* (entries of Django's
`DATABASES`) name the same file:

1. The thread reads in a transaction on alias A, and so takes the lock.
2. The thread writes on alias B, and waits for the lock. While it waits, it cannot end A's
   transaction.

So before B writes, B's wrapper makes A *give up* the lock: the wrapper ends A's transaction and
begins it again without the lock. This restart is possible only if A has not written.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from mqlite.runtime.safe_logging import get_logger
from mqlite.stores.sqlite.failures import is_busy
from mqlite.stores.sqlite.transactions import wal_limit
from mqlite.stores.sqlite.transactions.buffered_cursor import buffer_open_reads
from mqlite.stores.sqlite.transactions.joined import TAKE_WRITE_LOCK
from mqlite.stores.sqlite.transactions.statement_kinds import (
    BEGIN_WRITE_PATTERN,
    SET_PRAGMA_PATTERN,
    TRANSACTION_CONTROL_PATTERN,
    WRITE_STATEMENT_PATTERN,
    only_reads,
)
from mqlite.stores.transactions.orm import strip_tracing_proxies

AtomicLock = Literal["first_query", "first_write"]
"""When an `atomic` block takes the write lock. The module's docstring describes both modes."""

_log: Final = get_logger("mqlite")


class AliasContext(NamedTuple):
    """What a connection must know to share the write lock with the project's other aliases."""

    file: Path
    """This alias's database file."""
    is_queue_alias: bool
    """Whether mqlite's queues use this alias. Its transactions are then likely to write, so they
    take the lock away from other aliases at their first read, instead of at their first write."""
    list_thread_connections: Callable[[], Iterable[Any]]
    """Returns the current thread's Django connections."""


class WriteLockWrapper:
    """A Django execute wrapper, which Django calls for every statement of one connection. It stays
    in place when Django opens a new underlying `sqlite3` connection."""

    def __init__(self) -> None:
        self.mode: AtomicLock = "first_query"
        self.mode_is_explicit = False
        """Whether the project has chosen `mode` by calling `mqlite.configure`. If so, mqlite's
        Django app does not overwrite `mode`."""
        self.alias_context: AliasContext | None = None
        """Set by mqlite's Django app. Without it, this connection ignores other aliases."""
        self.next_is_for_update = False
        """Whether the next statement was compiled from `select_for_update`."""

        # The remaining attributes describe the current transaction.
        self.total_changes_at_begin = -1
        """SQLite's count of changed rows at BEGIN, or -1 if no BEGIN was seen yet."""
        self.took_lock = False
        """Whether the transaction has taken the write lock, in the mode "first_query"."""
        self._must_try_lock = False
        """Whether the transaction has yet to try to take the write lock, in the mode
        "first_query"."""
        self._can_give_up_lock = False
        """Whether the transaction can be restarted without the lock, because it has only read."""
        self._savepoints_to_replay: list[str] = []
        """The savepoint statements that such a restart must run again."""
        self._schema_version_at_begin: object = None
        """SQLite's schema version at BEGIN. A different version shows that the transaction has
        changed the schema, which `total_changes_at_begin` does not reveal."""

    def effective_mode(self, django_connection: Any) -> AtomicLock | None:
        """Returns `mode`, or None if the project has set Django's own `transaction_mode` option."""
        return None if getattr(django_connection, "transaction_mode", None) else self.mode

    def holds_lock(self, django_connection: Any) -> bool:
        """Whether the connection has an open transaction that holds the write lock."""
        raw_connection = django_connection.connection
        if not raw_connection.in_transaction:
            return False
        if django_mode := getattr(django_connection, "transaction_mode", None):
            begin_took_lock = django_mode != "DEFERRED"  # so it is IMMEDIATE or EXCLUSIVE
        else:
            begin_took_lock = self.mode == "first_write"  # this mode's delayed BEGIN is IMMEDIATE
        return begin_took_lock or self.took_lock or self.has_changed_rows(raw_connection)

    def has_changed_rows(self, raw_connection: sqlite3.Connection) -> bool:
        return raw_connection.total_changes != self.total_changes_at_begin

    def __call__(self, execute: Any, sql: str, parameters: Any, many: bool, context: Any) -> Any:
        """Runs one statement, after taking the write lock if the mode requires that now."""
        django_connection = context["connection"]
        is_for_update = self.next_is_for_update
        self.next_is_for_update = False
        raw_connection = strip_tracing_proxies(django_connection.connection)
        if raw_connection is None or django_connection.needs_rollback:
            return execute(sql, parameters, many, context)  # Django raises its own error
        mode = self.effective_mode(django_connection)

        with django_connection.wrap_database_errors:
            # This is SQLite's view. It is False inside an `atomic` block whose BEGIN is delayed.
            in_transaction = raw_connection.in_transaction
            if not in_transaction:
                self._reset_for_new_transaction(raw_connection, mode, sql)
                if is_for_update or not only_reads(sql):
                    _prepare_for_write(raw_connection, writing_cursor=context["cursor"].cursor)
                if many and isinstance(parameters, Iterator):
                    parameters = _iter_and_buffer_reads(parameters, raw_connection)

            # If the statement needs the lock, no other alias of this thread may keep holding it.
            if self.alias_context and not self.took_lock and (is_for_update or _needs_lock(sql)):
                self.make_other_aliases_give_up_lock()

            if mode == "first_query" and in_transaction:
                if self._must_try_lock:
                    self._try_take_lock(raw_connection, sql)
                # Keep track of whether and how the transaction could be restarted without the lock.
                if self._can_give_up_lock and not only_reads(sql):
                    if TRANSACTION_CONTROL_PATTERN.match(sql):  # such as SAVEPOINT or RELEASE
                        result = execute(sql, parameters, many, context)
                        self._savepoints_to_replay.append(sql)  # only if it has succeeded
                        return result
                    self._can_give_up_lock = False  # the statement may write

        if mode == "first_write" and not in_transaction:
            # If Django considers a transaction open although SQLite has none, its BEGIN is delayed.
            begin_is_delayed = not django_connection.autocommit
            if begin_is_delayed and (is_for_update or _must_follow_begin(sql)):
                execute("BEGIN IMMEDIATE", None, False, context)  # no parameters, and not `many`
        return execute(sql, parameters, many, context)

    def _reset_for_new_transaction(
        self, raw_connection: sqlite3.Connection, mode: AtomicLock | None, sql: str
    ) -> None:
        """Resets the attributes that describe the current transaction. This runs before every
        statement outside a transaction, because any such statement might begin a transaction."""
        self.total_changes_at_begin = raw_connection.total_changes
        self._must_try_lock = True
        self.took_lock = False
        self._can_give_up_lock = False
        if mode == "first_query" and self.alias_context and sql == "BEGIN":
            # Unlike BEGIN IMMEDIATE, a plain BEGIN asks for no lock, so the lock may be given up.
            self._schema_version_at_begin = _read_schema_version(raw_connection)
            self._savepoints_to_replay = []
            self._can_give_up_lock = True

    def _try_take_lock(self, raw_connection: sqlite3.Connection, sql: str) -> None:
        """Takes the write lock before `sql`, the transaction's first query, if possible."""
        if TRANSACTION_CONTROL_PATTERN.match(sql):
            return  # a statement such as SAVEPOINT needs no lock; try at the next statement
        # For a write, `__call__` has dealt with the other aliases. For a read, do that here.
        other_alias_keeps_lock = False
        if self.alias_context and not WRITE_STATEMENT_PATTERN.match(sql):
            if self.alias_context.is_queue_alias:
                self.make_other_aliases_give_up_lock()
            other_alias_keeps_lock = any(self._iter_other_lock_holders())
        # Waiting for another alias would be useless, because only this thread can release its lock.
        if not other_alias_keeps_lock:
            self._wait_for_lock(raw_connection, sql)
        self._must_try_lock = False

    def _wait_for_lock(self, raw_connection: sqlite3.Connection, sql: str) -> None:
        """Takes the write lock, and sets `took_lock`.

        If the lock is not available, the transaction behaves as it would without mqlite. A write
        fails with SQLite's "busy" error. A read goes ahead, but SQLite refuses a later write if
        another connection has committed in between.
        """
        try:
            sqlite3.Cursor(raw_connection).execute(TAKE_WRITE_LOCK)
            self.took_lock = True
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

    def make_other_aliases_give_up_lock(self) -> None:
        """Makes this thread's other connections give up the write lock, if they have only read."""
        for wrapper, raw_connection in self._iter_other_lock_holders():
            wrapper._give_up_lock_if_only_read(raw_connection)

    def _give_up_lock_if_only_read(self, raw_connection: sqlite3.Connection) -> None:
        # The application can bypass this wrapper by using the `sqlite3` connection directly. So
        # also check SQLite's own counters for signs of a write.
        rows_changed = self.has_changed_rows(raw_connection)
        schema_changed = _read_schema_version(raw_connection) != self._schema_version_at_begin
        if self._can_give_up_lock and not rows_changed and not schema_changed:
            _restart_without_lock(raw_connection, self._savepoints_to_replay)
            self.took_lock = False

    def _iter_other_lock_holders(self) -> Iterator[tuple[WriteLockWrapper, sqlite3.Connection]]:
        """Yields this thread's other connections that hold the write lock of the same file."""
        if self.alias_context is None:
            return
        for django_connection in self.alias_context.list_thread_connections():
            other = find_lock_wrapper(django_connection)
            raw_connection = strip_tracing_proxies(django_connection.connection)
            if other is None or other is self:
                continue
            if raw_connection is None or django_connection.closed_in_transaction:
                continue
            if other.alias_context is None or other.alias_context.file != self.alias_context.file:
                continue
            has_written = other.has_changed_rows(raw_connection)
            if raw_connection.in_transaction and (other.took_lock or has_written):
                yield other, raw_connection


def find_lock_wrapper(django_connection: Any) -> WriteLockWrapper | None:
    wrappers = django_connection.execute_wrappers
    return next((wrapper for wrapper in wrappers if isinstance(wrapper, WriteLockWrapper)), None)


def _needs_lock(sql: str) -> bool:
    """Whether the statement may write, or is a BEGIN that takes the write lock."""
    may_write = not (only_reads(sql) or TRANSACTION_CONTROL_PATTERN.match(sql))
    return may_write or bool(BEGIN_WRITE_PATTERN.match(sql))


def _must_follow_begin(sql: str) -> bool:
    """Whether a delayed BEGIN must be sent before this statement.

    This is true for a write, and for a statement that sets a PRAGMA. SQLite refuses to change some
    PRAGMAs inside a transaction, and Django relies on that refusal.
    """
    return bool(WRITE_STATEMENT_PATTERN.match(sql) or SET_PRAGMA_PATTERN.match(sql))


def _prepare_for_write(raw_connection: sqlite3.Connection, writing_cursor: object) -> None:
    """Runs before a statement outside a transaction, if that statement may write."""
    # A query with unread rows keeps the connection on its snapshot. SQLite refuses to write from an
    # outdated snapshot, so fetch the rows.
    buffer_open_reads(raw_connection, except_for=writing_cursor)
    # Keep the write-ahead log small. A checkpoint copies the log into the database file, so that
    # the coming write can reuse the log's space.
    wal_limit.checkpoint_large_wals()


def _iter_and_buffer_reads(
    parameter_rows: Iterator[Any], raw_connection: sqlite3.Connection
) -> Iterator[Any]:
    """Yields the parameter rows of `executemany`.

    The application may produce these rows by iterating over a query. That unfinished query could
    make the write fail, as `_prepare_for_write` explains. So before each row is written, this
    function fetches the remaining rows of every unfinished query into memory.
    """
    for row in parameter_rows:
        buffer_open_reads(raw_connection)
        yield row


def _restart_without_lock(raw_connection: sqlite3.Connection, savepoints: list[str]) -> None:
    """Ends a transaction that has not written, and begins a new transaction without the lock.

    The application has already read from the old transaction's snapshot. With a newer snapshot,
    SQLite would accept a write that is based on those outdated reads. So this function leaves a
    query unfinished during the restart, which keeps the connection on the old snapshot.
    """
    with closing(sqlite3.Cursor(raw_connection)) as unfinished_query:
        unfinished_query.execute("SELECT 1 FROM main.sqlite_master")
        for sql in ("COMMIT", "BEGIN", *savepoints):
            sqlite3.Cursor(raw_connection).execute(sql)


def _read_schema_version(raw_connection: sqlite3.Connection) -> object:
    return sqlite3.Cursor(raw_connection).execute("PRAGMA schema_version").fetchall()
