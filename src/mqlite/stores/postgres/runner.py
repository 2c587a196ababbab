"""Drives an operation's steps over one connection to PostgreSQL."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from functools import cache, partial
from time import monotonic
from typing import Any, Final, NamedTuple, TypeVar

import psycopg
from psycopg.errors import LockNotAvailable, SerializationFailure
from psycopg.pq import TransactionStatus

from mqlite.clock import Clock
from mqlite.engine.catalog import Queue, Topic
from mqlite.engine.messages.receive import MEASURE, SELECT_OBSTACLES
from mqlite.engine.statements import LockKey, Sql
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
    key_column,
)
from mqlite.errors import MqliteError, Unavailable
from mqlite.stores.driver import Driver, know_nothing
from mqlite.stores.name_cache import NameCache
from mqlite.stores.postgres import autocommit_send, columns, fence, floors, settings, statements
from mqlite.stores.postgres.columns import Columns
from mqlite.stores.postgres.failures import FenceBusy, committing
from mqlite.stores.postgres.locks import NO_LOCKS, TRY_ENGINE, KeyLocks
from mqlite.stores.postgres.name_cache import KnownNames, SharedNames
from mqlite.stores.remote import MustBeAlone

T = TypeVar("T")

_Ask = Callable[[str, Sequence[Any]], list[Row]]

_ROWS: Final = 4096
_TABLE: Final = re.compile(r"(?<![\w\".])(mqlite_\w+)")

SELECT_VERSION: Final = "SELECT version FROM mqlite_catalogue"
LOCK_VERSION: Final = f"{SELECT_VERSION} FOR NO KEY UPDATE"
SELECT_STATE: Final = f"SELECT version, {settings.READ_COMMITTED} FROM mqlite_catalogue"
SAME: Final = (
    f"{SELECT_VERSION} WHERE version = $1 AND {fence.SHARED_CONDITION}"
    f" AND {settings.READ_COMMITTED}"
)
"""At a higher isolation level the version would be the one from before the wait for the fence."""
NEXT_VERSION: Final = "UPDATE mqlite_catalogue SET version = version + 1 RETURNING version"
WAIT: Final = "SELECT set_config('lock_timeout', $1, true)"
WAIT_BY_INDEX: Final = f"{WAIT}, " + ", ".join(
    f"set_config('{setting}', '0', true)"
    for setting in (
        "enable_seqscan",
        "enable_hashjoin",
        "enable_mergejoin",
        "jit",
        "max_parallel_workers_per_gather",
    )
)
"""For jobs: a plan that was made for a small table is kept while one request adds thousands of rows.
And nothing here is worth compiling, or more processes, however costly it looks."""
_OUT_OF_ORDER_MS: Final = 150
"""A wait that may close a circle ends long before the server would look for a deadlock."""


class Text(NamedTuple):
    """A statement as PostgreSQL gets it."""

    sql: str
    lock: LockKey | None
    alone: bool
    waits: bool
    """Whether it may wait for somebody who holds a row."""
    of_jobs: bool


class Outdated(Exception):
    """Names have changed since the operation was told what they stand for; nothing was written."""


class NeedsTransaction(Exception):
    """The operation cannot be one statement after all; nothing was written."""


class LockedLate(Exception):
    """Somebody holds a lock that the operation came to need after it had taken others. To wait for it
    might be a deadlock: the operation has to begin again, and with all these."""

    def __init__(self, locks: KeyLocks) -> None:
        super().__init__()
        self.locks = locks


class PostgresRunner(Driver):
    """Runs operations on a connection, which commits by itself what is outside a transaction.

    One begins with the first statement, and its caller ends it. An operation whose only statement is
    its last needs none: a single round trip, in which the server also checks that names still
    stand for what the operation believes. Such a statement has the session's default isolation
    level; once that proves to be higher than READ COMMITTED, every operation gets a transaction.
    """

    combines = True

    def __init__(
        self,
        connection: psycopg.Connection[Row],
        clock: Clock,
        shared: SharedNames,
        schema: str,
        synchronous: str = "NORMAL",
        earliest: Callable[[str], int] = know_nothing,
        *,
        encoding: str,
        queue_floors: floors.QueueFloors | None = None,
    ) -> None:
        self.worked_s = 0.0
        """For how long operations have run on the connection since its plans were discarded."""
        self.publish: Callable[[Sequence[Effect]], object] = lambda effects: None
        """Gets the effects of a statement that has committed by itself, if a transaction follows."""
        self._connection = connection
        self._cursor = connection.cursor()
        self._shared = shared
        self._schema = schema
        self._encoding = encoding
        self._floors = floors.QueueFloors() if queue_floors is None else queue_floors
        self._autocommits = True
        self._same = f"{SAME} AND {statements.UNFLUSHED}" if synchronous == "OFF" else SAME
        self._flushes_leases = synchronous not in ("NORMAL", "OFF")
        super().__init__(clock, shared, earliest)
        self._answers[Append] = self._append
        self.begin()

    def begin(
        self,
        operation: Operation[Any] | None = None,
        *,
        alone: bool = False,
        wait_s: float = 0,
        locks: KeyLocks = NO_LOCKS,
        unlocked: bool = False,
        naming: bool = False,
    ) -> None:
        """Reset for a new transaction: that of one `operation`, or without one a caller's. `alone`
        takes the fence exclusively, `wait_s` is the lock timeout (0: none), and `locks` are
        the keys to lock first. `unlocked` answers the step of that name. `naming` makes other changes
        of names wait from the start."""
        self._naming = naming
        self.unlocked = unlocked and self._autocommits
        self.effects.clear()
        self._names = self._known = self._shared.latest
        self._relied = self._changes = self._heard = self._doubtful = False
        self._among_jobs = self._has_committed = False
        self.in_caller = operation is None
        self._single = operation is not None
        self._locks, self._began_locked = locks, any(locks)
        self._leases = operation is not None and not self._flushes_leases
        self._reads = operation is not None and operation.reads
        self.repeatable = operation is not None and operation.repeatable
        self._no_wait = operation is not None and operation.no_wait
        self._alone = alone
        self._wait_ms = self._timeout_ms = math.ceil(wait_s * 1000)
        self._catalogue = 0

    def run(self, operation: Operation[T]) -> T:
        """See `Driver.run`. What was decided by names alone is not believed before the server was asked
        whether they still stand for the same: another process may have changed them."""
        try:
            result = super().run(operation)
        except MqliteError:
            self._confirm_names()
            raise
        self._confirm_names()
        return result

    def _confirm_names(self) -> None:
        if self._relied and (self._doubtful or not self._heard):
            self._look_at_names()

    def forget_names(self) -> None:
        """A savepoint was rolled back, and with it what was changed in it."""
        if self._changes:
            self._names = NameCache()

    def finish(self) -> None:
        """Before the commit: let others know that names have changed. Raises Outdated where somebody
        else has changed any since the operation began, such as a name that it found free."""
        if self._changes:
            [(self._catalogue,)] = self.execute(NEXT_VERSION)
            if self._single and self._catalogue != self._known.catalogue + 1:
                raise Outdated

    def committed(self) -> None:
        """After the commit: nobody here is to believe what is not true any more."""
        if self._catalogue:
            self._shared.at(self._catalogue)

    @property
    def changes_names(self) -> bool:
        return self._changes

    @property
    def in_transaction(self) -> bool:
        """Whether there is something to commit."""
        return self._connection.pgconn.transaction_status != TransactionStatus.IDLE

    def open(self) -> None:
        """Begin the transaction. Nobody deletes what names stand for until it ends."""
        if self._has_committed:  # those effects hold, whatever becomes of this transaction
            self._has_committed = False
            self.publish(self.take_effects())
        try:
            self._cursor.execute(self._opening(), prepare=False)
        except LockNotAvailable as error:
            if self._alone:
                raise FenceBusy("a transaction that writes to the queues is still open") from error
            raise
        while self._cursor.nextset():
            pass
        [(catalogue,)] = self._cursor.fetchall()
        self._heard, self._doubtful = True, False
        if catalogue != self._known.catalogue:
            if self._relied:
                self._shared.latest = KnownNames(catalogue)
                raise Outdated
            self._names = self._known = self._shared.at(catalogue)
        if any(self._locks):
            self._take(self._locks)

    def _opening(self) -> str:
        """The statements that begin a transaction; the last reads the catalogue's version."""
        steps = ["BEGIN ISOLATION LEVEL READ COMMITTED"]
        if self._alone:
            briefly = min(self._wait_ms, fence.EXCLUSIVE_WAIT_MS)
            steps += f"SET LOCAL lock_timeout = {briefly}", qualified(self._schema, fence.EXCLUSIVE)
        if self._wait_ms:
            steps.append(f"SET LOCAL lock_timeout = {self._wait_ms}")
        if not (self._alone or self._reads):
            steps.append(qualified(self._schema, fence.SHARED))
        version = LOCK_VERSION if self._naming else SELECT_VERSION
        return "; ".join([*steps, qualified(self._schema, version)])

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Row]:
        """A statement of the store's own."""
        return self._fetch(qualified(self._schema, sql), parameters)

    def _lock(self, key: LockKey, rows: Sequence[Sequence[Any]]) -> None:
        """Lock the keys of a statement's parameters until the transaction ends. An operation that has
        engine locks waits for no further lock, and raises LockedLate instead."""
        names = (name for row in rows for name in key.names(row))
        wanted = KeyLocks.of(key.kind, names, in_caller=self.in_caller).minus(self._locks)
        if not any(wanted):
            return
        if not self._locks.engine:
            self._wait_at_most(self._wait_ms)
            self._take(wanted)
        elif not self._try_lock(wanted):
            raise LockedLate(self._locks.plus(wanted))
        if self._single:  # what a caller rolls back to a savepoint has lost them
            self._locks = self._locks.plus(wanted)

    def _take(self, wanted: KeyLocks) -> None:
        try:
            self.execute(*wanted.statement())
        except LockNotAvailable as error:
            if self._no_wait and wanted.rows:
                raise _held_open("key") from error
            raise

    def _try_lock(self, wanted: KeyLocks) -> bool:
        if not wanted.rows:
            return not self.execute(TRY_ENGINE, ([*wanted.engine],))
        timeout_ms = self._timeout_ms
        self._wait_at_most(1)  # an INSERT has no NOWAIT
        try:
            self.execute(*wanted.statement())
        except LockNotAvailable:
            return False
        self._wait_at_most(timeout_ms)
        return True

    def _fetch(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        if not self.in_transaction:
            self.open()
        return self._ask(sql, parameters)

    def _ask(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        self._heard = True
        cursor = self._cursor
        cursor.execute(sql, parameters)
        # `description` would build an object for each column.
        return cursor.fetchall() if cursor.rownumber is not None else []

    def _commit(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        """The only statement of its transaction."""
        try:
            with committing(self._connection, repeatable=self.repeatable):
                return self._ask(sql, parameters)
        except SerializationFailure:
            self._autocommits = False
            raise Outdated from None

    def _resolve(self, step: Any) -> Queue | Topic | None:
        if not isinstance(step.name, str):
            return None  # as on SQLite; here a number cannot even be compared with a name
        found = super()._resolve(step)
        self._relied = True
        return found

    def _queue_by_id(self, step: Any) -> Queue | None:
        found = super()._queue_by_id(step)
        self._relied = True
        return found

    def _changed(self, step: Changed) -> None:
        if not self._changes:
            self._changes = True
            self._names = NameCache()  # nobody else may know of it before the commit
        super()._changed(step)

    def _statement(self, step: Statement) -> list[Row]:
        text = text_of(self._schema, step.sql, self._leases)
        if text.alone and not self._alone:
            raise MustBeAlone
        if text.lock is not None:
            self._lock(text.lock, [step.params])
        self._prepare_for(text)
        try:
            return self._rows_of(step, text.sql, self._fetch)
        except LockNotAvailable as error:
            if self._no_wait and not self._among_jobs:
                raise _held_open("message") from error
            raise

    def _statements(self, step: tuple[Statement, ...]) -> list[list[Row]]:
        """One plain SELECT with several sets of parameters is a single statement here."""
        sql = step[0].sql if step else None
        if sql is None or sql.lock != "no_lock" or any(each.sql is not sql for each in step):
            return super()._statements(step)
        shape, parameters = Columns.of([self._encodable(sql, each.params) for each in step])
        if not any(is_array for _, is_array in shape):
            return super()._statements(step)
        text = text_of(self._schema, sql)
        self._prepare_for(text)
        found: list[list[Row]] = [[] for _ in step]
        for row in self._fetch(columns.for_each(text.sql, shape), parameters):
            found[row[0] - 1].append(row[1:])
        return found

    def _rows_of(self, step: Statement, sql: str, ask: _Ask) -> list[Row]:
        """Run a statement of the engine by `ask`; a claim starts at its queue's floors."""
        parameters = self._encodable(step.sql, step.params)
        if step.sql not in floors.QUEUE_PARAMETER:
            return ask(sql, parameters)
        queue_id = parameters[floors.QUEUE_PARAMETER[step.sql]]
        known = self._floors[queue_id]
        probe = partial(self._ask, qualified(self._schema, floors.PROBE), (queue_id,))
        if probed := known.is_due():
            known.probe(probe)
        while True:
            started, spans = monotonic(), known.spans
            text = floors.from_floors(sql, len(parameters), self._schema) if spans else sql
            rows = ask(text, (*parameters, *spans))
            if step.sql not in (MEASURE, SELECT_OBSTACLES):
                known.note(rows, monotonic() - started)
            if rows or probed or not (spans and known.is_due(empty=True)):
                return rows
            known.probe(probe)
            probed = True

    def _encodable(self, sql: Sql, parameters: Sequence[Any]) -> Sequence[Any]:
        if self._encoding == "UTF8":
            return parameters
        return settings.encodable(self._encoding, sql, parameters)

    def _prepare_for(self, text: Text) -> None:
        """Set the lock timeout for a statement. Rows of jobs have no global lock order, so an
        operation waits in full only for its first message and for a key. For other rows it waits
        briefly and is then retried, which breaks deadlocks early."""
        first = text.of_jobs and self._single and not (self._reads or self._among_jobs)
        self._among_jobs |= first
        ms = self._timeout_ms
        if self._among_jobs or self._began_locked:
            ms = min(self._wait_ms, _OUT_OF_ORDER_MS)
        if first:
            self._timeout_ms = ms
            self.execute(WAIT_BY_INDEX, (str(ms),))
        self._wait_at_most(ms)

    def _wait_at_most(self, ms: int) -> None:
        if ms != self._timeout_ms:
            self._timeout_ms = ms
            self.execute(WAIT, (str(ms),))

    def _last(self, step: Last) -> list[Row] | list[int]:
        last = step.step
        if self.in_transaction or not self._autocommits:
            return super()._last(step)
        if isinstance(last, Insert):
            if len(last.rows) > _ROWS:
                return self._insert(last)
            keys = self._insert_rows(last, last.rows, alone=True)
            if not keys:
                self._look_at_names()
                raise Outdated
            return keys
        text = text_of(self._schema, last.sql, self._leases)
        if text.waits or isinstance(last, Many):
            return super()._last(step)
        rows = self._rows_of(last, text.sql, self._commit)
        # Perhaps it has found nothing because the queue is not what it was.
        self._doubtful = not rows or (self._doubtful and last.sql.lock != "write")
        self._has_committed |= bool(rows) and last.sql.lock == "write"
        return rows

    def _append(self, step: Append) -> int:
        queue = self._names.known_queue(step.row[0])
        if step.line is not None or queue is None or self.in_transaction:
            raise NeedsTransaction
        sql = qualified(self._schema, autocommit_send.text(self._same, apart=step.apart))
        parameters = autocommit_send.parameters(step, self._known.catalogue, queue.name)
        for (seq,) in self._commit(sql, parameters):
            return int(seq)
        self._look_at_names()
        raise NeedsTransaction

    def _look_at_names(self) -> None:
        """Raises Outdated where they have changed."""
        [(catalogue, self._autocommits)] = self._ask(qualified(self._schema, SELECT_STATE), ())
        if catalogue != self._known.catalogue:
            self._shared.latest = KnownNames(catalogue)
            raise Outdated

    def _many(self, step: Many) -> None:
        if not step.rows:
            return
        text = text_of(self._schema, step.sql)
        if text.lock is not None:
            self._lock(text.lock, step.rows)
        self._prepare_for(text)
        parts = columns.parted(step.sql.text)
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
        sql = text_of(self._schema, step.sql).sql
        parameters = self._encodable(step.sql, step.params)
        if self.in_transaction or not self._autocommits:
            [(number,)] = self._fetch(sql, parameters)
        else:
            [(number,)] = self._commit(statements.briefly(sql), parameters)
            self._has_committed |= bool(number)
        return int(number)

    def _insert(self, step: Insert) -> list[int]:
        keys: list[int] = []
        for at in range(0, len(step.rows), _ROWS):
            keys += self._insert_rows(step, step.rows[at : at + _ROWS])
        return keys

    def _insert_rows(
        self, step: Insert, rows: Sequence[Sequence[Any]], *, alone: bool = False
    ) -> list[int]:
        """The keys; none where the operation is `alone`, and what it believes of names is outdated."""
        shape, parameters = Columns.of(rows)
        same = self._same if alone else ""
        sql = insert_of(self._schema, step.into.text, step.values, shape, same, len(rows) == 1)
        if alone:
            return [key for (key,) in self._commit(sql, [self._known.catalogue, *parameters])]
        return [key for (key,) in self._fetch(sql, parameters)]


def _held_open(what: str) -> Unavailable:
    return Unavailable(f"an open transaction holds the {what}", reason="open_transaction")


@cache
def qualified(schema: str, sql: str) -> str:
    """The statement with its tables in the schema: no setting of the session is relied on."""
    return _TABLE.sub(rf'"{schema}".\1', sql)


@cache
def text_of(schema: str, sql: Sql, single: bool = False) -> Text:
    """A statement of the engine as PostgreSQL gets it; see `statements.text`."""
    text = qualified(schema, statements.text(sql, single=single))
    return Text(
        text,
        sql.key,
        alone=sql.lock == "exclusive",
        waits=not (sql.lock == "no_lock" or sql.own_row or "SKIP LOCKED" in text),
        of_jobs="mqlite_jobs" in text,
    )


@cache
def insert_of(
    schema: str,
    into: str,
    values: str,
    shape: tuple[tuple[str, bool], ...],
    same: str,
    single: bool,
) -> str:
    """An INSERT that answers the keys of its rows; none where `same`, which is asked first, answers
    nothing."""
    source = f"({same} LIMIT 1) AS same" if same else ""
    text = columns.insert(into, values, shape, source, bool(same), single=single)
    return qualified(schema, f"{text} RETURNING {key_column(into)}")
