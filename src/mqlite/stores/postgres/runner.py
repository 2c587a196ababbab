"""Drives an operation's steps over one connection to PostgreSQL.

"Names" are the cached queues and topics. They are valid for one version of the *catalogue*, a
counter that every change to them increments. The *fence* (`fence.py`) is a table lock that writers
share. An operation that runs *alone*, such as deleting a queue, takes it exclusively.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic
from typing import Any, Final, TypeVar

import psycopg
from psycopg.errors import LockNotAvailable, SerializationFailure
from psycopg.pq import TransactionStatus

from mqlite.clock import Clock
from mqlite.engine.catalog import Queue, Topic
from mqlite.engine.messages.receive import SELECT_BATCH_BYTES, SELECT_OBSTACLES
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    Append,
    Changed,
    Effect,
    Insert,
    Last,
    Many,
    Operation,
    Recorded,
    Row,
    Statement,
)
from mqlite.errors import MqliteError
from mqlite.stores.driver import Driver, unknown_deadline
from mqlite.stores.name_cache import NameCache
from mqlite.stores.postgres import autocommit_send, columns, fence, floors, settings, statements
from mqlite.stores.postgres.columns import Columns
from mqlite.stores.postgres.failures import FenceBusy, committing
from mqlite.stores.postgres.locks import (
    NO_LOCKS,
    SET_TIMEOUT,
    KeyLocker,
    KeyLocks,
    open_transaction_error,
)
from mqlite.stores.postgres.name_cache import KnownNames, SharedNames
from mqlite.stores.postgres.statements import RenderedStatement, insert_of, qualified, render
from mqlite.stores.remote import NeedsExclusiveLock

T = TypeVar("T")

_Fetch = Callable[[str, Sequence[Any]], list[Row]]

_MAX_INSERT_ROWS: Final = 4096

SELECT_VERSION: Final = "SELECT version FROM mqlite_catalogue"
LOCK_VERSION: Final = f"{SELECT_VERSION} FOR NO KEY UPDATE"
SELECT_STATE: Final = f"SELECT version, {settings.READ_COMMITTED} FROM mqlite_catalogue"
CHECK_VERSION: Final = (
    f"{SELECT_VERSION} WHERE version = $1 AND {fence.SHARED_CONDITION}"
    f" AND {settings.READ_COMMITTED}"
)
"""Takes the shared fence, and returns a row if the catalogue's version is `$1`. It needs READ
COMMITTED: a higher level would read the version from before the wait for the fence."""
NEXT_VERSION: Final = "UPDATE mqlite_catalogue SET version = version + 1 RETURNING version"
SET_TIMEOUT_AND_PLANNER: Final = f"{SET_TIMEOUT}, " + ", ".join(
    f"set_config('{setting}', '0', true)"
    for setting in (
        "enable_seqscan",
        "enable_hashjoin",
        "enable_mergejoin",
        "jit",
        "max_parallel_workers_per_gather",
    )
)
"""Sets the lock timeout to `$1`, and forces index scans for statements on jobs. Otherwise a plan
for a small table would be kept while one request adds thousands of rows. JIT and parallel workers
never pay off here."""
_UNORDERED_LOCK_MS: Final = 150
"""The timeout for a lock that may deadlock. It ends long before the server's deadlock check."""


class Outdated(Exception):
    """The operation relied on cached names that have since changed. Nothing was written."""


class NeedsTransaction(Exception):
    """The operation cannot run as a single statement. Nothing was written."""


class PostgresRunner(Driver):
    """Runs operations on an autocommit connection.

    The first statement opens a transaction, which the caller ends. An operation with only one
    statement needs none, and takes a single round trip that also validates the cached names. Such a
    statement runs at the session's default isolation level. If that turns out to be higher than
    READ COMMITTED, every later operation gets a transaction.
    """

    can_combine_writes = True

    def __init__(
        self,
        connection: psycopg.Connection[Row],
        clock: Clock,
        shared: SharedNames,
        schema: str,
        synchronous: str = "NORMAL",
        earliest: Callable[[str], int] = unknown_deadline,
        *,
        encoding: str,
        queue_floors: floors.QueueFloors | None = None,
    ) -> None:
        self.worked_s = 0.0
        """The time spent in operations since the connection's query plans were last discarded."""
        self.publish: Callable[[Sequence[Effect]], object] = lambda effects: None
        """Publishes the effects of an autocommitted statement, if a transaction follows it."""
        self._connection = connection
        self._cursor = connection.cursor()
        self._shared_names = shared
        self._schema = schema
        self._encoding = encoding
        self._floors = floors.QueueFloors() if queue_floors is None else queue_floors
        self._locker = KeyLocker(self.execute)
        self._may_autocommit = True
        """Whether single statements may run outside a transaction."""
        self._version_check = (
            f"{CHECK_VERSION} AND {statements.UNFLUSHED}" if synchronous == "OFF" else CHECK_VERSION
        )
        self._flushes_leases = synchronous not in ("NORMAL", "OFF")
        super().__init__(clock, shared, earliest)
        self._handlers[Append] = self._append
        self.begin()

    def begin(
        self,
        operation: Operation[Any] | None = None,
        *,
        alone: bool = False,
        wait_s: float = 0,
        locks: KeyLocks = NO_LOCKS,
        unlocked: bool = False,
        lock_version: bool = False,
    ) -> None:
        """Resets the runner for one `operation`, or for a caller's transaction if there is none.

        - `alone` takes the fence exclusively.
        - `wait_s` is the lock timeout, or 0 for none.
        - `locks` are key locks to take first.
        - `unlocked` lets a send try to do everything in one autocommitted statement.
        - `lock_version` locks the catalogue's version from the start, so other changes must wait.
        """
        self._locks_version = lock_version
        self.unlocked = unlocked and self._may_autocommit
        self.effects.clear()
        self._names = self._versioned_names = self._shared_names.latest
        self._used_cached_names = self._changes_names = self._contacted_server = (
            self._names_unverified
        ) = False
        self._touched_jobs = self._has_committed = False
        self.in_caller = operation is None
        self._single_operation = operation is not None
        """Whether the transaction holds one operation, and is not a caller's."""
        self._began_locked = any(locks)
        self._async_lease_commit = operation is not None and not self._flushes_leases
        """Whether a commit that only leases messages may skip waiting for the disk."""
        self._read_only = operation is not None and operation.reads
        self.repeatable = operation is not None and operation.repeatable
        self._no_wait = operation is not None and operation.no_wait
        self._exclusive_fence = alone
        self._wait_ms = math.ceil(wait_s * 1000)
        self._locker.reset(locks, self._wait_ms, in_caller=self.in_caller, no_wait=self._no_wait)
        self._new_catalogue = 0

    def run(self, operation: Operation[T]) -> T:
        """See `Driver.run`. If the outcome rests on cached names alone, this first checks with the
        server that no other process has changed them."""
        try:
            result = super().run(operation)
        except MqliteError:
            self._confirm_names()
            raise
        self._confirm_names()
        return result

    def _confirm_names(self) -> None:
        if self._used_cached_names and (self._names_unverified or not self._contacted_server):
            self._check_catalogue()

    def forget_names(self) -> None:
        """Discards the transaction's changes of names, after a rollback to a savepoint."""
        if self._changes_names:
            self._names = NameCache()

    def finish(self) -> None:
        """Increments the catalogue's version before the commit, if names were changed. Raises
        Outdated if another transaction has changed any meanwhile, and may have taken a new name."""
        if self._changes_names:
            [(self._new_catalogue,)] = self.execute(NEXT_VERSION)
            if (
                self._single_operation
                and self._new_catalogue != self._versioned_names.catalogue + 1
            ):
                raise Outdated

    def committed(self) -> None:
        """Invalidates the shared name cache after a commit that changed names."""
        if self._new_catalogue:
            self._shared_names.advance_to(self._new_catalogue)

    @property
    def changes_names(self) -> bool:
        return self._changes_names

    @property
    def in_transaction(self) -> bool:
        """Whether there is something to commit."""
        return self._connection.pgconn.transaction_status != TransactionStatus.IDLE

    def open(self) -> None:
        """Begins the transaction. The fence keeps queues from being deleted until it ends."""
        if self._has_committed:  # these effects are committed, even if this transaction fails
            self._has_committed = False
            self.publish(self.take_effects())
        try:
            self._cursor.execute(self._begin_sql(), prepare=False)
        except LockNotAvailable as error:
            if self._exclusive_fence:
                raise FenceBusy("a transaction that writes to the queues is still open") from error
            raise
        while self._cursor.nextset():  # skip to the result of the last statement
            pass
        [(catalogue,)] = self._cursor.fetchall()
        self._contacted_server, self._names_unverified = True, False
        if catalogue != self._versioned_names.catalogue:
            if self._used_cached_names:
                self._shared_names.latest = KnownNames(catalogue)
                raise Outdated
            self._names = self._versioned_names = self._shared_names.advance_to(catalogue)
        self._locker.take_initial()

    def _begin_sql(self) -> str:
        """Returns the statements that begin a transaction. The last reads the catalogue's
        version."""
        commands = ["BEGIN ISOLATION LEVEL READ COMMITTED"]
        if self._exclusive_fence:
            fence_wait_ms = min(self._wait_ms, fence.EXCLUSIVE_WAIT_MS)
            commands += (
                f"SET LOCAL lock_timeout = {fence_wait_ms}",
                qualified(self._schema, fence.EXCLUSIVE),
            )
        if self._wait_ms:
            commands.append(f"SET LOCAL lock_timeout = {self._wait_ms}")
        if not (self._exclusive_fence or self._read_only):
            commands.append(qualified(self._schema, fence.SHARED))
        version = LOCK_VERSION if self._locks_version else SELECT_VERSION
        return "; ".join([*commands, qualified(self._schema, version)])

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Row]:
        """Runs one of the store's own statements, which needs no translation."""
        return self._fetch(qualified(self._schema, sql), parameters)

    def _fetch(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        if not self.in_transaction:
            self.open()
        return self._query(sql, parameters)

    def _query(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        self._contacted_server = True
        cursor = self._cursor
        cursor.execute(sql, parameters)
        # Test `rownumber`, because `description` would build an object for each column.
        return cursor.fetchall() if cursor.rownumber is not None else []

    def _autocommit(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        """Runs a statement outside a transaction, so that it autocommits."""
        try:
            with committing(self._connection, repeatable=self.repeatable):
                return self._query(sql, parameters)
        except SerializationFailure:
            self._may_autocommit = False
            raise Outdated from None  # restarts the operation, now in a transaction

    def _resolve(self, step: Any) -> Queue | Topic | None:
        if not isinstance(step.name, str):
            return None  # as on SQLite; PostgreSQL would fail to compare a number with a name
        found = super()._resolve(step)
        self._used_cached_names = True
        return found

    def _queue_by_id(self, step: Any) -> Queue | None:
        found = super()._queue_by_id(step)
        self._used_cached_names = True
        return found

    def _changed(self, step: Changed) -> None:
        if not self._changes_names:
            self._changes_names = True
            self._names = NameCache()  # a private cache, since the change is not committed yet
        super()._changed(step)

    def _statement(self, step: Statement) -> list[Row]:
        text = render(self._schema, step.sql, self._async_lease_commit)
        if text.alone and not self._exclusive_fence:
            raise NeedsExclusiveLock
        if text.lock is not None:
            self._locker.lock(text.lock, [step.params])
        self._set_lock_timeout_for(text)
        try:
            return self._rows_of(step, text.sql, self._fetch)
        except LockNotAvailable as error:
            if self._no_wait and not self._touched_jobs:
                raise open_transaction_error("message") from error
            raise

    def _statements(self, step: tuple[Statement, ...]) -> list[list[Row]]:
        """Runs the statements. Repetitions of one plain SELECT are combined into a single query."""
        sql = step[0].sql if step else None
        if sql is None or sql.lock != "no_lock" or any(each.sql is not sql for each in step):
            return super()._statements(step)
        shape, parameters = Columns.of([self._encodable(sql, each.params) for each in step])
        if not any(is_array for _, is_array in shape):
            return super()._statements(step)
        text = render(self._schema, sql)
        self._set_lock_timeout_for(text)
        results: list[list[Row]] = [[] for _ in step]
        for row in self._fetch(columns.for_each(text.sql, shape), parameters):
            results[row[0] - 1].append(row[1:])
        return results

    def _rows_of(self, step: Statement, sql: str, fetch: _Fetch) -> list[Row]:
        """Runs an engine statement through `fetch`. A claim skips dead index entries: see
        `floors.py`."""
        parameters = self._encodable(step.sql, step.params)
        if step.sql not in floors.QUEUE_PARAMETER:
            return fetch(sql, parameters)
        queue_id = parameters[floors.QUEUE_PARAMETER[step.sql]]
        queue_floors = self._floors[queue_id]
        probe = partial(self._query, qualified(self._schema, floors.PROBE), (queue_id,))
        if probed := queue_floors.is_due():
            queue_floors.probe(probe)
        while True:
            started, spans = monotonic(), queue_floors.spans
            text = floors.from_floors(sql, len(parameters), self._schema) if spans else sql
            rows = fetch(text, (*parameters, *spans))
            if step.sql not in (SELECT_BATCH_BYTES, SELECT_OBSTACLES):
                queue_floors.note(rows, monotonic() - started)
            if rows or probed or not (spans and queue_floors.is_due(empty=True)):
                return rows
            queue_floors.probe(probe)
            probed = True

    def _encodable(self, sql: Sql, parameters: Sequence[Any]) -> Sequence[Any]:
        if self._encoding == "UTF8":
            return parameters
        return settings.encodable(self._encoding, sql, parameters)

    def _set_lock_timeout_for(self, text: RenderedStatement) -> None:
        """Sets the lock timeout for a statement.

        Rows of jobs are locked in no fixed order, so a wait for one may be a deadlock. An operation
        therefore waits only briefly once it has touched jobs, or if it began with key locks. The
        store then retries it.
        """
        is_first_on_jobs = (
            text.of_jobs and self._single_operation and not (self._read_only or self._touched_jobs)
        )
        self._touched_jobs |= is_first_on_jobs
        ms = self._locker.timeout_ms
        if self._touched_jobs or self._began_locked:
            ms = min(self._wait_ms, _UNORDERED_LOCK_MS)
        if is_first_on_jobs:
            self._locker.timeout_ms = ms
            self.execute(SET_TIMEOUT_AND_PLANNER, (str(ms),))
        self._locker.set_timeout(ms)

    def _last(self, step: Last) -> list[Row] | list[int]:
        """Runs the operation's final statement. If it is also the first, and needs no lock timeout,
        it autocommits."""
        last = step.step
        if self.in_transaction or not self._may_autocommit:
            return super()._last(step)
        if isinstance(last, Insert):
            if len(last.rows) > _MAX_INSERT_ROWS:
                return self._insert(last)
            keys = self._insert_rows(last, last.rows, autocommit=True)
            if not keys:
                self._check_catalogue()
                raise Outdated
            return keys
        text = render(self._schema, last.sql, self._async_lease_commit)
        if text.waits or isinstance(last, Many):
            return super()._last(step)
        rows = self._rows_of(last, text.sql, self._autocommit)
        # An empty result may mean that the cached queue is outdated, so `run` must check.
        self._names_unverified = not rows or (self._names_unverified and last.sql.lock != "write")
        self._has_committed |= bool(rows) and last.sql.lock == "write"
        return rows

    def _append(self, step: Append) -> int:
        """Sends one message in one autocommitted statement. Raises NeedsTransaction if that is not
        possible, as for a message in a FIFO group (`step.line`)."""
        queue = self._names.known_queue(step.row[0])
        if step.line is not None or queue is None or self.in_transaction:
            raise NeedsTransaction
        sql = qualified(self._schema, autocommit_send.text(self._version_check, apart=step.apart))
        parameters = autocommit_send.parameters(step, self._versioned_names.catalogue, queue.name)
        for (seq,) in self._autocommit(sql, parameters):
            return int(seq)
        self._check_catalogue()
        raise NeedsTransaction

    def _check_catalogue(self) -> None:
        """Reads the catalogue's version. Raises Outdated if it has changed."""
        [(catalogue, self._may_autocommit)] = self._query(qualified(self._schema, SELECT_STATE), ())
        if catalogue != self._versioned_names.catalogue:
            self._shared_names.latest = KnownNames(catalogue)
            raise Outdated

    def _many(self, step: Many) -> None:
        if not step.rows:
            return
        text = render(self._schema, step.sql)
        if text.lock is not None:
            self._locker.lock(text.lock, step.rows)
        self._set_lock_timeout_for(text)
        parts = columns.split_insert(step.sql.text)
        rows = [self._encodable(step.sql, row) for row in step.rows]
        if len(rows) == 1:
            self._fetch(text.sql, rows[0])
        elif parts is None:
            if not self.in_transaction:
                self.open()
            self._cursor.executemany(text.sql, rows)
        else:
            into, values, rest = parts
            shape, parameters = Columns.of(rows)
            self.execute(columns.insert(into, values, shape) + rest, parameters)

    def _recorded(self, step: Recorded) -> int:
        sql = render(self._schema, step.sql).sql
        parameters = self._encodable(step.sql, step.params)
        if self.in_transaction or not self._may_autocommit:
            [(number,)] = self._fetch(sql, parameters)
        else:
            [(number,)] = self._autocommit(statements.with_short_lock_timeout(sql), parameters)
            self._has_committed |= bool(number)
        return int(number)

    def _insert(self, step: Insert) -> list[int]:
        keys: list[int] = []
        for start in range(0, len(step.rows), _MAX_INSERT_ROWS):
            keys += self._insert_rows(step, step.rows[start : start + _MAX_INSERT_ROWS])
        return keys

    def _insert_rows(
        self, step: Insert, rows: Sequence[Sequence[Any]], *, autocommit: bool = False
    ) -> list[int]:
        """Inserts the rows and returns their keys. With `autocommit` there is no transaction, and
        no keys are returned if the cached names are outdated."""
        shape, parameters = Columns.of(rows)
        version_check = self._version_check if autocommit else ""
        sql = insert_of(
            self._schema, step.into.text, step.values, shape, version_check, len(rows) == 1
        )
        if autocommit:
            return [
                key
                for (key,) in self._autocommit(sql, [self._versioned_names.catalogue, *parameters])
            ]
        return [key for (key,) in self._fetch(sql, parameters)]
