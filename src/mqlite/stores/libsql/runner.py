"""Drives an operation's steps on a libSQL server, in as few round trips as possible."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from itertools import chain
from typing import Any, Final, TypeVar

import msgspec

from mqlite.clock import Clock
from mqlite.engine.messages import receive, renew
from mqlite.engine.sizes import PORTION_BYTES, utf8_bytes
from mqlite.engine.state import lease_expiry
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    Holder,
    Insert,
    Last,
    Many,
    Operation,
    Recorded,
    Row,
    Statement,
    key_column,
)
from mqlite.errors import InvalidArgument, MessageTooLarge, MqliteError
from mqlite.stores.driver import Driver, unknown_deadline
from mqlite.stores.libsql import signals
from mqlite.stores.libsql.failures import LOST, ResponseLost, unknown
from mqlite.stores.libsql.hrana import Query, QueryResult, Server, Stream
from mqlite.stores.libsql.name_cache import LibsqlNames, TransactionNames
from mqlite.stores.libsql.text_lists import with_plain_lists

T = TypeVar("T")

_ROWS: Final = 500
"""The most rows in one INSERT, since a statement takes at most 32,766 parameters."""
_BEGIN: Final = Query("BEGIN IMMEDIATE", rows=False)
_READ: Final = Query("BEGIN", rows=False)
_COMMIT: Final = Query("COMMIT", rows=False)
_ROLLBACK: Final = "ROLLBACK"

_JOINED: Final = """
      FROM json_each(?) AS lease
     WHERE m.seq = json_extract(lease.value, '$[0]')
       AND m.lock_token = json_extract(lease.value, '$[1]')
"""
_CHOSEN: Final = """
     WHERE m.seq IN (
        SELECT held.seq FROM json_each(?) AS lease CROSS JOIN mqlite_messages AS held
            ON held.seq = json_extract(lease.value, '$[0]')
           AND held.lock_token = json_extract(lease.value, '$[1]'))
"""
_TURSO_VARIANTS: Final = {
    sql: sql.text.replace(_JOINED, _CHOSEN)
    for sql in (renew.RENEW_BATCH, lease_expiry.RELEASE_SEVERAL)
}
"""Rewritten statements. With the originals, Turso would scan all messages for each lease."""
_BUDGETED: Final = frozenset({receive.CLAIM, receive.MEASURE, receive.TAKE})
"""The claim statements, whose last two parameters limit the number and total size of the
messages."""
_ROW_BYTES: Final = 4_990_000
"""sqld limits a row to 5,000,000 bytes. The margin is for integer columns and the record's
header."""
_FIRST_PAGE: Final = 512
"""The page size in rows after a query's response first turns out to be too large."""
_TEXT_BYTES: Final = 1024 * 1024
"""The limit for a row's text as JSON, so that a message and its payload fit into one response."""


class LibsqlRunner(Driver):
    """Runs one operation, or a caller's whole transaction.

    Statements whose results are not needed are buffered, and sent with the next one whose result
    is. BEGIN is sent with the first batch, and COMMIT with the last. A read-only operation normally
    keeps no transaction open between requests.
    """

    def __init__(
        self,
        server: Server,
        clock: Clock,
        names: LibsqlNames,
        deadline: float,
        earliest: Callable[[str], int] = unknown_deadline,
        *,
        operation: Operation[Any] | None = None,
        holder: Callable[[], str] = str,
        cached: bool = True,
        row_limit: int = 0,
    ) -> None:
        """`row_limit` limits the messages claimed and the rows read at a time. It is set for a
        retry after a response or row was too large. Unless `cached` is set, queues and topics are
        read from the database, and OutdatedNames cannot occur."""
        self.claims = False
        """Whether the operation has tried to claim several messages."""
        self._row_limit = row_limit
        self._taken = 0
        self.largest_row_limit = 0
        """The largest row limit that a statement has used, among those that can use a smaller
        one."""
        self._reads = operation is not None and operation.reads
        self.names = TransactionNames(names, reads=self._reads, cached=cached)
        super().__init__(clock, self.names, earliest)
        self._handlers[Holder] = lambda _: holder()
        self.repeatable = operation is not None and operation.repeatable
        self._held = operation is None
        """Whether this is a caller's transaction, which stays open between operations."""
        self._sent = False
        self._recorded_effects = 0
        self._deadline = deadline
        self._stream = Stream(server)
        self._buffered: list[Query] = []

    def open(self) -> None:
        """Begin a transaction for a caller."""
        self._send([_BEGIN], [])

    def run_and_commit(self, operation: Operation[T]) -> T:
        """Runs and commits the operation. The cached names are checked even if it ran no statement,
        such as a claim from a paused queue. Raises OutdatedNames if they have changed."""
        try:
            result = self.run(operation)
        except MqliteError:
            self._check_names()
            raise
        self.finish()
        return result

    def _check_names(self) -> None:
        if self.names.unchecked and (self._reads or not self._sent):  # never after a commit
            self._send([], [], last=True)

    def has_ended(self) -> bool:
        """Whether the transaction has ended, since some errors roll back more than their statement.
        The test is a BEGIN, which fails inside a transaction."""
        try:
            self._stream.execute([_READ], self._deadline)
        except sqlite3.Error:
            return False
        except LOST:
            pass
        return True

    def until(self, deadline: float) -> None:
        """Sets the deadline for retrying requests that do not reach the server."""
        self._deadline = deadline

    def finish(self) -> None:
        """Commits any remaining work. Raises OutcomeUnknown if the response is lost."""
        if self._buffered or self._stream.open:
            self._flush([], commit=True)
        self._check_names()
        if late := signals.recording(self.effects[self._recorded_effects :]):
            # These signals came after the commit. If they are lost, waiters only wake at their
            # timeout.
            with suppress(sqlite3.Error, *LOST):
                self._stream.execute(late, self._deadline, last=True)
        self.names.committed()

    def abort(self) -> None:
        """Rolls back. If the request does not arrive, the server rolls back after its idle
        timeout."""
        self._buffered.clear()
        self.effects.clear()
        with suppress(*LOST):
            self._stream.close()

    def execute(self, queries: Sequence[Query]) -> list[QueryResult]:
        """Runs statements inside the transaction, after the buffered ones."""
        waiting = self._buffered
        try:
            return self._flush(queries)
        except (InvalidArgument, TypeError, ValueError):  # invalid values, so nothing was sent
            self._buffered = waiting
            raise

    def buffer(self, query: Query) -> None:
        """Buffers a statement that cannot fail, to be sent with the next request."""
        self._buffered.append(query)

    def buffer_or_flush(self, query: Query) -> None:
        """Like `buffer`, but if statements are already buffered, sends them all now, so that their
        errors are raised here."""
        if self._buffered:
            self._flush([query])
        else:
            self.buffer(query)

    def undo(self, begun: Query, *undoing: Query) -> None:
        """Drops the buffered statements from `begun` on. If `begun` was already sent, buffers the
        `undoing` statements instead."""
        if begun in self._buffered:
            del self._buffered[self._buffered.index(begun) :]
        else:
            self._buffered = [*undoing]

    def _flush(self, queries: Sequence[Query], *, commit: bool = False) -> list[QueryResult]:
        if not (queries or commit):
            return []
        before = self._buffered
        self._buffered = []
        if self._reads and not self._row_limit:
            if len(queries) == 1:
                return self._send([], queries, last=True)
            return self._send([_READ], [*queries, _COMMIT], undo=_ROLLBACK, last=True)[:-1]
        begin = [] if self._held or self._stream.open else [_READ if self._reads else _BEGIN]
        if not commit:
            return self._send(begin, [*before, *queries])[len(before) :]
        self._recorded_effects = len(self.effects)
        ending = [*self.names.before_commit(), *signals.recording(self.effects), _COMMIT]
        try:
            results = self._send(begin, [*before, *queries, *ending], undo=_ROLLBACK, last=True)
        except ResponseLost as error:
            raise unknown(error, repeatable=self.repeatable) from None
        return results[len(before) : -len(ending)]

    def _send(
        self,
        begin: Sequence[Query],
        queries: Sequence[Query],
        *,
        undo: str = "",
        last: bool = False,
    ) -> list[QueryResult]:
        """One round trip, in which the versions of names and schema are checked after `begin`.
        Returns the results of `queries`."""
        check = self.names.check(begins=bool(begin), commits=last)
        self._sent = True
        every = [*begin, *check, *queries]
        results = self._stream.execute(every, self._deadline, undo=undo, last=last)[len(begin) :]
        if check:
            self.names.checked(results.pop(0).rows()[0])
        return results

    def _query(self, step: Statement) -> Query:
        """Converts a step into a query whose response fits within the server's size limit."""
        if step.sql in _BUDGETED:
            *which, number, size = step.params
            if self._row_limit:
                number = min(number, self._row_limit - self._taken)
            self.claims, self.largest_row_limit = True, max(self.largest_row_limit, number)
            return Query(step.sql.text, (*which, number, min(size, PORTION_BYTES)))
        if _is_divisible(step.sql):
            self.largest_row_limit = max(self.largest_row_limit, self._row_limit or 2 * _FIRST_PAGE)
        return Query(*with_plain_lists(_TURSO_VARIANTS.get(step.sql, step.sql.text), step.params))

    def _statement(self, step: Statement) -> list[Row]:
        query = self._query(step)
        if self._row_limit and step.sql not in _BUDGETED and _is_divisible(step.sql):
            return self._in_pages(query)
        [result] = self._flush([query])
        rows = result.rows()
        if step.sql is receive.TAKE:  # the receive attempt records all taken messages in one row
            self._taken += len(rows)
        return rows

    def _in_pages(self, query: Query) -> list[Row]:
        """Fetches a statement's rows in pages. The transaction keeps the pages consistent."""
        rows: list[Row] = []
        if query.sql == receive.LOCK.text:
            *lease, listed = query.params
            seqs = msgspec.json.decode(listed)
            for at in range(0, len(seqs), self._row_limit):
                some = msgspec.json.encode(seqs[at : at + self._row_limit]).decode()
                rows += self._flush([Query(query.sql, (*lease, some))])[0].rows()
            return rows
        while True:
            sql = f"SELECT * FROM ({query.sql}) LIMIT {self._row_limit} OFFSET {len(rows)}"
            page = self._flush([Query(sql, query.params)])[0].rows()
            rows += page
            if len(page) < self._row_limit:
                return rows

    def _statements(self, step: tuple[Statement, ...]) -> list[list[Row]]:
        if self._row_limit:
            return super()._statements(step)
        return [result.rows() for result in self._flush([*map(self._query, step)])]

    def _many(self, step: Many) -> None:
        self._buffered += [
            Query(*with_plain_lists(step.sql.text, row), rows=False) for row in step.rows
        ]

    def _recorded(self, step: Recorded) -> int:
        both = [Query(sql.text, step.params, rows=False) for sql in (step.record, step.sql)]
        _, result = self._flush(both, commit=not (self._held or self._stream.open))
        return result.affected_row_count

    def _insert(self, step: Insert) -> list[int]:
        return _keys(self._flush(_inserts(step)))

    def _last(self, step: Last) -> list[Row] | list[int]:
        last = step.step
        if self._held or self._reads or isinstance(last, Many):
            return super()._last(step)
        if isinstance(last, Insert):
            return _keys(self._flush(_inserts(last), commit=True))
        [result] = self._flush([self._query(last)], commit=True)
        return result.rows()


def _is_divisible(sql: Sql) -> bool:
    """Whether the statement's result can be fetched in several smaller parts."""
    return sql is receive.LOCK or sql.text.lstrip().startswith("SELECT")


def _check_size(row: Sequence[Any]) -> None:
    """Raises MessageTooLarge for a row that the server would refuse, or could store but never
    return. Such a message would block the head of its queue forever."""
    texts = [each for each in row if isinstance(each, str)]
    size = sum(map(utf8_bytes, texts)) + sum(len(each) for each in row if isinstance(each, bytes))
    if size > _ROW_BYTES or len(msgspec.json.encode(texts)) > _TEXT_BYTES:
        raise MessageTooLarge(
            f"on libSQL the limit is {_ROW_BYTES} bytes for body and properties together, and "
            f"{_TEXT_BYTES} bytes of JSON each for the properties and for the other text fields "
            "of a message"
        )


def _inserts(step: Insert) -> list[Query]:
    for row in step.rows:
        _check_size(row)
    parts = [step.rows[at : at + _ROWS] for at in range(0, len(step.rows), _ROWS)]
    return [
        Query(_insert_of(step.into.text, step.values, len(rows)), [*chain.from_iterable(rows)])
        for rows in parts
    ]


def _keys(results: Sequence[QueryResult]) -> list[int]:
    """Returns the new keys in row order. Keys ascend, but RETURNING may list them in any order."""
    return sorted(key for result in results for (key,) in result.rows())


@cache
def _insert_of(into: str, values: str, rows: int) -> str:
    return f"{into}{', '.join([values] * rows)} RETURNING {key_column(into)}"
