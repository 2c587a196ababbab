"""Runs operations over one connection to PostgreSQL.

An operation yields *steps*, such as SQL statements, which the runner carries out, and *effects*,
such as wake-ups, which the store publishes after the commit.

Queues and topics are cached by name, so identifiers here call that cache `names`. The table
`mqlite_catalogue` holds a counter, the *catalogue version*, which every change to a queue or topic
increments. A cache is valid for only one such version.

The *fence* is a lock on that table. A writing transaction takes it in shared mode. An operation
that must run *alone*, such as deleting a queue, takes it exclusively, which excludes those writers.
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
    CatalogChanged,
    DeleteWithReceipts,
    Effect,
    ExecuteMany,
    FinalStatement,
    Insert,
    InsertSingleMessage,
    Operation,
    Row,
    Statement,
)
from mqlite.errors import MqliteError
from mqlite.stores.driver import Driver, unknown_deadline
from mqlite.stores.name_cache import CatalogCache
from mqlite.stores.postgres import (
    autocommit_send,
    columns,
    fence,
    scan_floors,
    settings,
    statements,
)
from mqlite.stores.postgres.columns import Columns
from mqlite.stores.postgres.failures import FenceBusy, classify_commit_errors
from mqlite.stores.postgres.locks import (
    NO_LOCKS,
    SET_TIMEOUT,
    KeyLocker,
    KeyLocks,
    open_transaction_error,
)
from mqlite.stores.postgres.name_cache import SharedNameCache, VersionedNameCache
from mqlite.stores.postgres.statements import (
    RenderedStatement,
    qualify_tables,
    render,
    render_insert,
)
from mqlite.stores.retries import NeedsExclusiveLock

T = TypeVar("T")

_Fetch = Callable[[str, Sequence[Any]], list[Row]]

_MAX_INSERT_ROWS: Final = 4096

SELECT_VERSION: Final = "SELECT version FROM mqlite_catalogue"
LOCK_VERSION: Final = f"{SELECT_VERSION} FOR NO KEY UPDATE"
SELECT_VERSION_AND_ISOLATION: Final = (
    f"SELECT version, {settings.IS_READ_COMMITTED_SQL} FROM mqlite_catalogue"
)
CHECK_VERSION: Final = (
    f"{SELECT_VERSION} WHERE version = $1 AND {fence.LOCK_SHARED_AS_CONDITION}"
    f" AND {settings.IS_READ_COMMITTED_SQL}"
)
"""Takes the shared fence, and returns a row if the catalogue version is `$1`. At an isolation level
above READ COMMITTED it never returns one, because the version that it reads there would be from
before its wait for the fence."""
INCREMENT_VERSION: Final = "UPDATE mqlite_catalogue SET version = version + 1 RETURNING version"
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
"""Sets the lock timeout to `$1`, and forces index scans for statements on jobs. Otherwise the
server would keep a full scan that it planned for a small table, even while one request adds
thousands of rows. JIT and parallel workers never pay off here, so they are turned off too."""
_DEADLOCK_RISK_TIMEOUT_MS: Final = 150
"""The timeout for a lock that may deadlock. It is much shorter than the time after which the server
checks for deadlocks, so the operation is retried sooner."""


class RestartOperation(Exception):
    """The operation must restart, usually because it relied on cached queues or topics that have
    since changed. Nothing was written."""


class NeedsTransaction(Exception):
    """The operation cannot run as a single statement. Nothing was written."""


class PostgresRunner(Driver):
    """Runs operations on a connection that is in autocommit mode.

    Normally the first statement opens a transaction, which the calling code must end. To save round
    trips, a statement that needs no transaction is sent on its own instead, and *autocommits*. An
    autocommitted insert checks the catalogue version itself.

    Autocommitted statements run at the session's default isolation level. If that turns out to be
    higher than READ COMMITTED, every later operation gets a transaction.
    """

    can_combine_writes = True

    def __init__(
        self,
        connection: psycopg.Connection[Row],
        clock: Clock,
        shared: SharedNameCache,
        schema: str,
        synchronous: str = "NORMAL",
        earliest: Callable[[str], int] = unknown_deadline,
        *,
        encoding: str,
        queue_floors: scan_floors.ScanFloorsByQueue | None = None,
    ) -> None:
        self.busy_s_since_plan_reset = 0.0
        """The time spent in operations since the connection's query plans were last discarded."""
        self.publish_autocommitted_effects: Callable[[Sequence[Effect]], object] = lambda effects: (
            None
        )
        """Publishes the effects of a statement that has autocommitted. It is called only if the
        operation goes on to open a transaction, whose failure would otherwise discard those
        effects."""
        self._connection = connection
        self._cursor = connection.cursor()
        self._shared_names = shared
        self._schema = schema
        self._encoding = encoding
        self._floors = scan_floors.ScanFloorsByQueue() if queue_floors is None else queue_floors
        self._locker = KeyLocker(self.execute)
        self._may_autocommit = True
        """Whether single statements are allowed to run outside a transaction."""
        self._version_check = (
            f"{CHECK_VERSION} AND {statements.ASYNC_COMMIT_CONDITION}"
            if synchronous == "OFF"
            else CHECK_VERSION
        )
        """The condition under which an autocommitted send writes. With `synchronous` OFF, it also
        tells the server not to wait for the disk."""
        self._flushes_leases = synchronous not in ("NORMAL", "OFF")
        """Whether even a commit that only leases messages must wait for the disk."""
        super().__init__(clock, shared, earliest)
        self._handlers[InsertSingleMessage] = self._append
        self.reset()

    def reset(
        self,
        operation: Operation[Any] | None = None,
        *,
        exclusive_fence: bool = False,
        lock_timeout_s: float = 0,
        locks: KeyLocks = NO_LOCKS,
        allow_autocommit_send: bool = False,
        lock_catalog_version: bool = False,
    ) -> None:
        """Resets the runner for one `operation`, or for an application's transaction if that is
        None. This sends nothing to the server: `begin_transaction` does.

        - `exclusive_fence` takes the fence exclusively.
        - `lock_timeout_s` is the lock timeout, or 0 for none.
        - `locks` are locks on keys, such as FIFO groups, to take first.
        - `allow_autocommit_send` lets a send try to do everything in one autocommitted statement.
        - `lock_catalog_version` locks the catalogue version from the start, so that other changes to queues
          and topics must wait.
        """
        self._locks_version = lock_catalog_version
        self.is_outside_transaction = allow_autocommit_send and self._may_autocommit
        self.effects.clear()
        # `_versioned_names` is the shared cache, whose `catalog_version` is the version that we rely on.
        # Lookups use `_names`, which is the same cache until this transaction changes a queue or
        # topic, and a private one afterward.
        self._names = self._versioned_names = self._shared_names.latest
        # `_used_cached_names`: the operation has looked up a queue or topic.
        # `_changes_names`: it has changed one.
        # `_contacted_server`: it has sent a statement.
        # `_got_empty_result`: an autocommitted statement found no rows, perhaps because the cache
        # is outdated, and no transaction has checked the catalogue version since.
        self._used_cached_names = self._changes_names = self._contacted_server = (
            self._got_empty_result
        ) = False
        # `_touched_jobs`: a writing operation has used the jobs table, and might hold row locks.
        # `_unpublished_commit`: an autocommitted write has effects that are not published yet.
        self._touched_jobs = self._unpublished_commit = False
        self.in_application_transaction = operation is None
        """Whether the transaction is an application's, which can hold many operations."""
        self._single_operation = operation is not None
        self._began_with_key_locks = any(locks)
        self._async_lease_commit = operation is not None and not self._flushes_leases
        """Whether a commit that only leases messages can skip waiting for the disk."""
        self._read_only = operation is not None and operation.read_only
        self.repeatable = operation is not None and operation.is_safe_to_retry
        self._no_wait = operation is not None and operation.fail_fast_if_locked
        """Whether the operation gives up soon if an open transaction holds a lock that it needs."""
        self._exclusive_fence = exclusive_fence
        self._wait_ms = math.ceil(lock_timeout_s * 1000)
        self._locker.reset(
            locks,
            self._wait_ms,
            in_app_transaction=self.in_application_transaction,
            no_wait=self._no_wait,
        )
        self._written_version = 0
        """The catalogue version that `increment_version_if_changed` has written, or 0 if it has written none."""

    def run(self, operation: Operation[T]) -> T:
        """See `Driver.run`. If the result or error rests only on cached queues and topics, this
        asks the server whether another process has changed them, and raises Outdated if so."""
        try:
            result = super().run(operation)
        except MqliteError:
            self._confirm_names()
            raise
        self._confirm_names()
        return result

    def _confirm_names(self) -> None:
        """Checks the catalogue version if the operation has used the cache, and has either sent no
        statement or got an empty result."""
        if self._used_cached_names and (self._got_empty_result or not self._contacted_server):
            self._check_version()

    def clear_private_cache(self) -> None:
        """Drops the transaction's private cache of queues and topics. Call it after a rollback to a
        savepoint, which may have undone changes that are cached there."""
        if self._changes_names:
            self._names = CatalogCache()

    def increment_version_if_changed(self) -> None:
        """Increments the catalogue version if the transaction has changed a queue or topic. Call it
        just before the commit.

        For a single operation, this raises Outdated if another transaction has incremented the
        version meanwhile, because the two might have created a queue or topic with the same name.
        """
        if self._changes_names:
            [(self._written_version,)] = self.execute(INCREMENT_VERSION)
            if (
                self._single_operation
                and self._written_version != self._versioned_names.catalog_version + 1
            ):
                raise RestartOperation

    def invalidate_cache_after_commit(self) -> None:
        """Invalidates the shared cache if the committed transaction changed a queue or topic."""
        if self._written_version:
            self._shared_names.advance_to(self._written_version)

    @property
    def has_changed_catalogue(self) -> bool:
        return self._changes_names

    @property
    def in_transaction(self) -> bool:
        return self._connection.pgconn.transaction_status != TransactionStatus.IDLE

    def begin_transaction(self) -> None:
        """Begins the transaction, and takes the fence unless the operation only reads. Raises
        Outdated if the operation has already used a cache that now proves to be outdated."""
        if self._unpublished_commit:  # these effects are committed, even if this transaction fails
            self._unpublished_commit = False
            self.publish_autocommitted_effects(self.take_effects())
        try:
            self._cursor.execute(self._begin_sql(), prepare=False)
        except LockNotAvailable as error:
            if self._exclusive_fence:
                raise FenceBusy("a transaction that writes to the queues is still open") from error
            raise
        while self._cursor.nextset():  # skip to the result of the last statement
            pass
        [(version,)] = self._cursor.fetchall()
        self._contacted_server, self._got_empty_result = True, False
        if version != self._versioned_names.catalog_version:
            if self._used_cached_names:
                self._shared_names.latest = VersionedNameCache(version)
                raise RestartOperation
            self._names = self._versioned_names = self._shared_names.advance_to(version)
        self._locker.take_initial_locks()

    def _begin_sql(self) -> str:
        """Returns the statements that begin a transaction. The last reads the catalogue's
        version."""
        commands = ["BEGIN ISOLATION LEVEL READ COMMITTED"]
        if self._exclusive_fence:
            fence_wait_ms = min(self._wait_ms, fence.EXCLUSIVE_WAIT_MS)
            commands += (
                f"SET LOCAL lock_timeout = {fence_wait_ms}",
                qualify_tables(self._schema, fence.LOCK_EXCLUSIVE),
            )
        if self._wait_ms:
            commands.append(f"SET LOCAL lock_timeout = {self._wait_ms}")
        if not (self._exclusive_fence or self._read_only):
            commands.append(qualify_tables(self._schema, fence.LOCK_SHARED))
        version = LOCK_VERSION if self._locks_version else SELECT_VERSION
        return "; ".join([*commands, qualify_tables(self._schema, version)])

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Row]:
        """Runs one of the store's own statements, which needs no translation."""
        return self._fetch(qualify_tables(self._schema, sql), parameters)

    def _fetch(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        if not self.in_transaction:
            self.begin_transaction()
        return self._query(sql, parameters)

    def _query(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        self._contacted_server = True
        cursor = self._cursor
        cursor.execute(sql, parameters)
        # Test `rownumber`, because `description` would build an object for each column.
        return cursor.fetchall() if cursor.rownumber is not None else []

    def _autocommit(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        """Runs a statement outside a transaction, so that it autocommits. A serialization failure
        shows that the session's isolation level is above READ COMMITTED, so this runner then stops
        autocommitting."""
        try:
            with classify_commit_errors(self._connection, repeatable=self.repeatable):
                return self._query(sql, parameters)
        except SerializationFailure:
            self._may_autocommit = False
            raise RestartOperation from None  # restarts the operation, now in a transaction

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

    def _changed(self, step: CatalogChanged) -> None:
        if not self._changes_names:
            self._changes_names = True
            self._names = CatalogCache()  # a private cache, since the change is not committed yet
        super()._changed(step)

    def _statement(self, step: Statement) -> list[Row]:
        rendered = render(self._schema, step.sql, self._async_lease_commit)
        if rendered.is_exclusive and not self._exclusive_fence:
            raise NeedsExclusiveLock
        if rendered.advisory_key is not None:
            self._locker.lock(rendered.advisory_key, [step.params])
        self._set_lock_timeout_for(rendered)
        try:
            return self._fetch_with_floors(step, rendered.sql, self._fetch)
        except LockNotAvailable as error:
            # A `no_wait` operation gives up. But if it has touched jobs, the cause might be a
            # deadlock, so it raises the driver's error, after which the store retries.
            if self._no_wait and not self._touched_jobs:
                raise open_transaction_error("message") from error
            raise

    def _statements(self, step: tuple[Statement, ...]) -> list[list[Row]]:
        """Runs the statements. Repetitions of one plain SELECT are combined into a single query."""
        sql = step[0].sql if step else None
        if sql is None or sql.lock_mode != "no_lock" or any(each.sql is not sql for each in step):
            return super()._statements(step)
        shape, parameters = Columns.from_rows([self._encodable(sql, each.params) for each in step])
        # Only parameters that differ between the statements are passed as arrays. Without any
        # array, there is nothing for the combined query to iterate over.
        if not any(is_array for _, is_array in shape):
            return super()._statements(step)
        rendered = render(self._schema, sql)
        self._set_lock_timeout_for(rendered)
        results: list[list[Row]] = [[] for _ in step]
        for row in self._fetch(columns.build_select_for_each_sql(rendered.sql, shape), parameters):
            # The first column is the number of the statement that the row answers, from 1.
            results[row[0] - 1].append(row[1:])
        return results

    def _fetch_with_floors(self, step: Statement, sql: str, fetch: _Fetch) -> list[Row]:
        """Runs a statement through `fetch`, and speeds it up if it scans for messages to claim.

        Finished messages can leave many dead entries at the front of a queue's index. A *probe*
        query detects that, and sets *floors*: the positions at which later scans start. `spans`
        holds the floors as query parameters, and is empty while none are needed.
        """
        parameters = self._encodable(step.sql, step.params)
        if step.sql not in scan_floors.QUEUE_ID_INDEX_BY_STATEMENT:
            return fetch(sql, parameters)
        queue_id = parameters[scan_floors.QUEUE_ID_INDEX_BY_STATEMENT[step.sql]]
        queue_floors = self._floors[queue_id]
        probe = partial(self._query, qualify_tables(self._schema, scan_floors.PROBE), (queue_id,))
        if probed := queue_floors.is_probe_due():
            queue_floors.probe(probe)
        while True:
            started, spans = monotonic(), queue_floors.scan_range_arrays
            bounded_sql = (
                scan_floors.rewrite_claim_with_floors(sql, len(parameters), self._schema)
                if spans
                else sql
            )
            rows = fetch(bounded_sql, (*parameters, *spans))
            # These two statements scan the same index, but return no claimed messages.
            if step.sql not in (SELECT_BATCH_BYTES, SELECT_OBSTACLES):
                queue_floors.record_claim(rows, monotonic() - started)
            # An empty result might have missed a message below a floor. So probe and scan again
            # if a probe is due, but probe at most once for each statement.
            if rows or probed or not (spans and queue_floors.is_probe_due(after_empty_claim=True)):
                return rows
            queue_floors.probe(probe)
            probed = True

    def _encodable(self, sql: Sql, parameters: Sequence[Any]) -> Sequence[Any]:
        if self._encoding == "UTF8":
            return parameters
        return settings.adapt_parameters_to_encoding(self._encoding, sql, parameters)

    def _set_lock_timeout_for(self, rendered: RenderedStatement) -> None:
        """Sets the lock timeout for a statement.

        A wait for a row might be a deadlock if the operation began with locks on keys, or has
        touched jobs, whose rows are locked in no fixed order. In those cases the timeout is short.
        It breaks the deadlock, and the store retries the operation.
        """
        is_first_on_jobs = (
            rendered.uses_jobs_table
            and self._single_operation
            and not (self._read_only or self._touched_jobs)
        )
        self._touched_jobs |= is_first_on_jobs
        timeout_ms = self._locker.timeout_ms
        if self._touched_jobs or self._began_with_key_locks:
            timeout_ms = min(self._wait_ms, _DEADLOCK_RISK_TIMEOUT_MS)
        if is_first_on_jobs:
            # This SQL sets the timeout too. Record that, so that `set_timeout` does not repeat it.
            self._locker.timeout_ms = timeout_ms
            self.execute(SET_TIMEOUT_AND_PLANNER, (str(timeout_ms),))
        self._locker.set_timeout(timeout_ms)

    def _last(self, step: FinalStatement) -> list[Row] | list[int]:
        """Runs the operation's final statement, and autocommits it if no transaction is open yet. A
        statement that may wait for a row lock gets a transaction, which sets a lock timeout."""
        last = step.step
        if self.in_transaction or not self._may_autocommit:
            return super()._last(step)
        if isinstance(last, Insert):
            if len(last.rows) > _MAX_INSERT_ROWS:
                return self._insert(last)
            ids = self._insert_rows(last, last.rows, autocommit=True)
            if not ids:  # the version check has failed, so nothing was inserted
                self._check_version()
                raise RestartOperation
            return ids
        rendered = render(self._schema, last.sql, self._async_lease_commit)
        if rendered.may_wait_for_row_lock or isinstance(last, ExecuteMany):
            return super()._last(step)
        rows = self._fetch_with_floors(last, rendered.sql, self._autocommit)
        # After an empty result, `run` checks the cache, and may restart the operation. A write that
        # has changed rows is committed and must not be restarted, so it clears the flag.
        self._got_empty_result = not rows or (
            self._got_empty_result and last.sql.lock_mode != "write"
        )
        self._unpublished_commit |= bool(rows) and last.sql.lock_mode == "write"
        return rows

    def _append(self, step: InsertSingleMessage) -> int:
        """Inserts one message in one autocommitted statement. Raises NeedsTransaction if that is
        not possible, as for a message in a FIFO group (`step.fifo_group`)."""
        queue = self._names.get_queue_by_id(step.row[0])
        if step.fifo_group is not None or queue is None or self.in_transaction:
            raise NeedsTransaction
        sql = qualify_tables(
            self._schema,
            autocommit_send.build_sql(
                self._version_check, separate_payload=step.has_separate_payload
            ),
        )
        parameters = autocommit_send.build_parameters(
            step, self._versioned_names.catalog_version, queue.name
        )
        for (seq,) in self._autocommit(sql, parameters):
            return int(seq)
        # Nothing was inserted. Either the cache is outdated, or this send needs a transaction.
        self._check_version()
        raise NeedsTransaction

    def _check_version(self) -> None:
        """Raises Outdated if the catalogue version has changed. The same query also finds out
        whether the session's isolation level allows autocommitted statements."""
        [(version, self._may_autocommit)] = self._query(
            qualify_tables(self._schema, SELECT_VERSION_AND_ISOLATION), ()
        )
        if version != self._versioned_names.catalog_version:
            self._shared_names.latest = VersionedNameCache(version)
            raise RestartOperation

    def _many(self, step: ExecuteMany) -> None:
        """Runs a statement once for each row of parameters. An INSERT is rewritten to write all
        rows in one statement."""
        if not step.rows:
            return
        rendered = render(self._schema, step.sql)
        if rendered.advisory_key is not None:
            self._locker.lock(rendered.advisory_key, step.rows)
        self._set_lock_timeout_for(rendered)
        insert_parts = columns.split_insert(step.sql.text)
        rows = [self._encodable(step.sql, row) for row in step.rows]
        if len(rows) == 1:
            self._fetch(rendered.sql, rows[0])
        elif insert_parts is None:
            if not self.in_transaction:
                self.begin_transaction()
            self._cursor.executemany(rendered.sql, rows)
        else:
            into, values, rest = insert_parts
            shape, parameters = Columns.from_rows(rows)
            self.execute(columns.build_insert_sql(into, values, shape) + rest, parameters)

    def _recorded(self, step: DeleteWithReceipts) -> int:
        """Deletes settled messages, and writes for each a *receipt*, by which a retry is
        recognized. The one statement autocommits if possible. Returns the number of deleted
        rows."""
        sql = render(self._schema, step.sql).sql
        parameters = self._encodable(step.sql, step.params)
        if self.in_transaction or not self._may_autocommit:
            [(deleted,)] = self._fetch(sql, parameters)
        else:
            [(deleted,)] = self._autocommit(statements.with_short_lock_timeout(sql), parameters)
            self._unpublished_commit |= bool(deleted)
        return int(deleted)

    def _insert(self, step: Insert) -> list[int]:
        ids: list[int] = []
        for start in range(0, len(step.rows), _MAX_INSERT_ROWS):
            ids += self._insert_rows(step, step.rows[start : start + _MAX_INSERT_ROWS])
        return ids

    def _insert_rows(
        self, step: Insert, rows: Sequence[Sequence[Any]], *, autocommit: bool = False
    ) -> list[int]:
        """Inserts the rows and returns their generated ids. With `autocommit` there is no
        transaction, so the statement checks the catalogue version itself. If that check fails, it
        inserts nothing, and the result is empty."""
        shape, parameters = Columns.from_rows(rows)
        version_check = self._version_check if autocommit else ""
        sql = render_insert(
            self._schema, step.into.text, step.values, shape, version_check, len(rows) == 1
        )
        if autocommit:
            return [
                id_
                for (id_,) in self._autocommit(
                    sql, [self._versioned_names.catalog_version, *parameters]
                )
            ]
        return [id_ for (id_,) in self._fetch(sql, parameters)]
