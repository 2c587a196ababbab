"""Runs operations on a libSQL server, in as few round trips as possible.

An operation yields *steps*, such as SQL statements, which the runner carries out, and *effects*,
such as wake-ups, which the store publishes after the commit.

The server (sqld, or the hosted service Turso) limits the size of rows and responses. If an
operation exceeds such a limit, the store runs it again with a *row limit*. The runner then reads
query results in pages of that many rows, and limits each *claim*, the statement that takes ready
messages for a receiver, to that many messages.
"""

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
from mqlite.engine.sizes import MAX_READ_BATCH_BYTES, utf8_length
from mqlite.engine.state import lease_expiry
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    DeleteWithReceipts,
    ExecuteMany,
    FinalStatement,
    GetProcessMark,
    Insert,
    Operation,
    Row,
    Statement,
    key_column,
)
from mqlite.errors import InvalidArgument, MessageTooLarge, MqliteError
from mqlite.stores.driver import Driver, unknown_deadline
from mqlite.stores.libsql import signals
from mqlite.stores.libsql.failures import (
    TRANSACTION_LOST_ERRORS,
    ResponseLost,
    unknown_outcome_error,
)
from mqlite.stores.libsql.hrana import HranaClient, Query, QueryResult, Stream
from mqlite.stores.libsql.name_cache import LibsqlCatalogCache, TransactionCatalogCache
from mqlite.stores.libsql.text_lists import rewrite_list_parameters

T = TypeVar("T")

_MAX_INSERT_ROWS: Final = 500
"""The most rows in one INSERT, since a statement takes at most 32,766 parameters."""
_BEGIN_WRITE: Final = Query("BEGIN IMMEDIATE", returns_rows=False)
_BEGIN_READ: Final = Query("BEGIN", returns_rows=False)
_COMMIT: Final = Query("COMMIT", returns_rows=False)
_ROLLBACK: Final = "ROLLBACK"

_LEASES_BY_JOIN: Final = """
      FROM json_each(?) AS lease
     WHERE m.seq = json_extract(lease.value, '$[0]')
       AND m.lock_token = json_extract(lease.value, '$[1]')
"""
_LEASES_BY_SUBQUERY: Final = """
     WHERE m.seq IN (
        SELECT held.seq FROM json_each(?) AS lease CROSS JOIN mqlite_messages AS held
            ON held.seq = json_extract(lease.value, '$[0]')
           AND held.lock_token = json_extract(lease.value, '$[1]'))
"""
_TURSO_VARIANTS: Final = {
    sql: sql.text.replace(_LEASES_BY_JOIN, _LEASES_BY_SUBQUERY)
    for sql in (renew.RENEW_BATCH, lease_expiry.RELEASE_SEVERAL)
}
"""Replacement SQL for two statements, which matches leases with a subquery instead of a join. With
the join, Turso would scan all messages for each lease."""
_CLAIM_STATEMENTS: Final = frozenset(
    {receive.LEASE_BATCH, receive.SELECT_BATCH_BYTES, receive.DELETE_BATCH}
)
"""The claim statements, whose last two parameters limit the number and total size of the
messages."""
_MAX_ROW_BYTES: Final = 4_990_000
"""sqld limits a row to 5,000,000 bytes. The margin is for integer columns and the record's
header."""
_FIRST_PAGE_ROWS: Final = 512
"""The page size in rows after a query's response first turns out to be too large."""
_MAX_TEXT_BYTES: Final = 1024 * 1024
"""The limit for a row's text fields, as JSON. It lets the text of a message's row, that of its
separate payload row, and the body fit into one response."""


class LibsqlRunner(Driver):
    """Runs one operation, or all operations of a transaction that the application holds open.

    A statement whose result is not needed is buffered, and sent with the next request. BEGIN is
    sent with the first request, and COMMIT with the last. A read-only operation normally keeps no
    transaction open between requests. A *stream* is a session on the server.
    """

    def __init__(
        self,
        server: HranaClient,
        clock: Clock,
        names: LibsqlCatalogCache,
        deadline: float,
        earliest: Callable[[str], int] = unknown_deadline,
        *,
        operation: Operation[Any] | None = None,
        get_holder_mark: Callable[[], str] = str,
        use_catalog_cache: bool = True,
        row_limit: int = 0,
    ) -> None:
        """Without an `operation`, the runner serves a transaction that the application holds open.

        - `names` is the cache of queues and topics. If it turns out to be outdated, the runner
          raises OutdatedNames. With `cached=False` the runner reads from the database, so that
          cannot happen.
        - `get_holder_mark` returns the mark that identifies this store in its lease tokens.
        - `row_limit` limits the messages claimed and the rows read at a time; 0 means no limit.
        """
        self.has_attempted_batch_claim = False
        """Whether the operation has tried to claim several messages."""
        self._row_limit = row_limit
        self._messages_taken = 0
        """How many messages `receive.DELETE_BATCH`, the claim that deletes messages instead of leasing
        them, has returned so far. They count against the row limit."""
        self.max_rows_requested = 0
        """The most rows that a claim or a pageable query has requested at a time. If a response is
        too large, the store retries with half of this as the row limit."""
        self._read_only = operation is not None and operation.read_only
        self.names = TransactionCatalogCache(
            names, read_only=self._read_only, use_shared_cache=use_catalog_cache
        )
        super().__init__(clock, self.names, earliest)
        self._handlers[GetProcessMark] = lambda _: get_holder_mark()
        self.repeatable = operation is not None and operation.is_safe_to_retry
        self._is_app_transaction = operation is None
        self._has_sent = False
        self._effects_at_commit = 0
        """How many effects had been collected when COMMIT was sent. Effects that other processes
        must see, such as the end of a job, are *signals*, and are stored in the database. The
        commit stores the signals up to this index, and `finish` stores the rest."""
        self._deadline = deadline
        self._stream = Stream(server)
        self._buffered: list[Query] = []

    def begin_app_transaction(self) -> None:
        """Begins a transaction that the application will hold open."""
        self._send([_BEGIN_WRITE], [])

    def run_and_commit(self, operation: Operation[T]) -> T:
        """Runs and commits the operation. Raises OutdatedNames if it relied on an outdated cache.

        The cache is checked even if the operation ran no statement. For example, a claim ends at
        once if the cache says that its queue is paused, which might no longer be true.
        """
        try:
            result = self.run(operation)
        # An outdated cache might have caused the error. If so, raise OutdatedNames instead.
        except MqliteError:
            self._check_names()
            raise
        self.finish()
        return result

    def _check_names(self) -> None:
        """Asks the server to confirm the cache's version, if no request has done so yet.

        This is skipped once a writing operation has sent a request. That request might have
        committed, and OutdatedNames would make the store run the operation a second time.
        """
        if self.names.needs_version_check and (self._read_only or not self._has_sent):
            self._send([], [], last=True)

    def probe_transaction_ended(self) -> bool:
        """Whether the server has ended the transaction. Some errors roll back the whole
        transaction, and not only their statement. This tests it by sending BEGIN, which fails
        inside a transaction."""
        try:
            self._stream.execute([_BEGIN_READ], self._deadline)
        except sqlite3.Error:
            return False
        except TRANSACTION_LOST_ERRORS:
            pass
        return True

    def set_deadline(self, deadline: float) -> None:
        """Sets the deadline for retrying requests that do not reach the server."""
        self._deadline = deadline

    def finish(self) -> None:
        """Commits any remaining work. Raises OutcomeUnknown if the response is lost."""
        if self._buffered or self._stream.is_open:
            self._flush([], commit=True)
        self._check_names()
        if late_signals := signals.queries_to_record_signals(
            self.effects[self._effects_at_commit :]
        ):
            # The operation yielded these signals after COMMIT was sent. A failure to store them is
            # ignored, because it only makes their waiters sleep until their timeout.
            with suppress(sqlite3.Error, *TRANSACTION_LOST_ERRORS):
                self._stream.execute(late_signals, self._deadline, close_stream=True)
        self.names.on_commit()

    def abort(self) -> None:
        """Rolls back. If the request does not arrive, the server rolls back after its idle
        timeout."""
        self._buffered.clear()
        self.effects.clear()
        with suppress(*TRANSACTION_LOST_ERRORS):
            self._stream.close()

    def execute(self, queries: Sequence[Query]) -> list[QueryResult]:
        """Runs statements inside the transaction, after the buffered ones."""
        buffered = self._buffered
        try:
            return self._flush(queries)
        except (InvalidArgument, TypeError, ValueError):  # invalid values, so nothing was sent
            self._buffered = buffered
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

    def roll_back_to_savepoint(self, savepoint: Query, *rollback_queries: Query) -> None:
        """Undoes everything since the statement `savepoint`. If that is still buffered, it is
        dropped with all later statements. If it was already sent, `rollback_queries` are buffered
        instead."""
        if savepoint in self._buffered:
            del self._buffered[self._buffered.index(savepoint) :]
        else:
            self._buffered = [*rollback_queries]

    def _flush(self, queries: Sequence[Query], *, commit: bool = False) -> list[QueryResult]:
        """Sends the buffered statements and `queries` in one request, with BEGIN if needed, and
        with COMMIT if `commit` is set. Returns the results of `queries`."""
        if not (queries or commit):
            return []
        buffered = self._buffered
        self._buffered = []
        # A read ends its transaction in the same request, unless it must read in pages.
        if self._read_only and not self._row_limit:
            if len(queries) == 1:
                return self._send([], queries, last=True)
            return self._send([_BEGIN_READ], [*queries, _COMMIT], undo=_ROLLBACK, last=True)[:-1]
        begin = (
            []
            if self._is_app_transaction or self._stream.is_open
            else [_BEGIN_READ if self._read_only else _BEGIN_WRITE]
        )
        if not commit:
            return self._send(begin, [*buffered, *queries])[len(buffered) :]
        self._effects_at_commit = len(self.effects)
        commit_queries = [
            *self.names.queries_before_commit(),
            *signals.queries_to_record_signals(self.effects),
            _COMMIT,
        ]
        try:
            results = self._send(
                begin, [*buffered, *queries, *commit_queries], undo=_ROLLBACK, last=True
            )
        except ResponseLost as error:
            raise unknown_outcome_error(error, repeatable=self.repeatable) from None
        return results[len(buffered) : -len(commit_queries)]

    def _send(
        self,
        begin: Sequence[Query],
        queries: Sequence[Query],
        *,
        undo: str = "",
        last: bool = False,
    ) -> list[QueryResult]:
        """Sends `begin`, the check of the cache's and schema's versions, and `queries` in one round
        trip. Returns the results of `queries`. The server runs the SQL `undo` if a statement fails,
        and `last` closes the stream."""
        check = self.names.version_check_queries(begins=bool(begin), commits=last)
        self._has_sent = True
        batch = [*begin, *check, *queries]
        results = self._stream.execute(batch, self._deadline, on_error_sql=undo, close_stream=last)[
            len(begin) :
        ]
        if check:
            self.names.record_version_check(results.pop(0).rows()[0])
        return results

    def _to_query(self, step: Statement) -> Query:
        """Converts a step into a query whose response fits within the server's size limit."""
        if step.sql in _CLAIM_STATEMENTS:
            *other_params, max_messages, max_bytes = step.params
            if self._row_limit:
                max_messages = min(max_messages, self._row_limit - self._messages_taken)
            self.has_attempted_batch_claim, self.max_rows_requested = (
                True,
                max(self.max_rows_requested, max_messages),
            )
            return Query(
                step.sql.text, (*other_params, max_messages, min(max_bytes, MAX_READ_BATCH_BYTES))
            )
        if _can_be_paged(step.sql):
            # Without a row limit, record twice the first page size, since a retry halves it.
            self.max_rows_requested = max(
                self.max_rows_requested, self._row_limit or 2 * _FIRST_PAGE_ROWS
            )
        return Query(
            *rewrite_list_parameters(_TURSO_VARIANTS.get(step.sql, step.sql.text), step.params)
        )

    def _statement(self, step: Statement) -> list[Row]:
        query = self._to_query(step)
        if self._row_limit and step.sql not in _CLAIM_STATEMENTS and _can_be_paged(step.sql):
            return self._in_pages(query)
        [result] = self._flush([query])
        rows = result.rows()
        if step.sql is receive.DELETE_BATCH:
            # In case the receive is retried, the operation saves all deleted messages in one row.
            # That row's size is limited too, so the row limit applies to all TAKEs together.
            self._messages_taken += len(rows)
        return rows

    def _in_pages(self, query: Query) -> list[Row]:
        """Fetches a statement's rows in pages. The transaction keeps the pages consistent."""
        rows: list[Row] = []
        # `receive.LEASE_BY_SEQ` leases a list of messages. An UPDATE has no OFFSET, so split the list.
        if query.sql == receive.LEASE_BY_SEQ.text:
            *lease_params, seqs_json = query.params
            seqs = msgspec.json.decode(seqs_json)
            for start in range(0, len(seqs), self._row_limit):
                page_json = msgspec.json.encode(seqs[start : start + self._row_limit]).decode()
                rows += self._flush([Query(query.sql, (*lease_params, page_json))])[0].rows()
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
        return [result.rows() for result in self._flush([*map(self._to_query, step)])]

    def _many(self, step: ExecuteMany) -> None:
        self._buffered += [
            Query(*rewrite_list_parameters(step.sql.text, row), returns_rows=False)
            for row in step.rows
        ]

    def _recorded(self, step: DeleteWithReceipts) -> int:
        """Deletes settled messages, and writes for each a *receipt*, by which a retry is
        recognized. If this one request begins the transaction, it also commits, which saves a round
        trip."""
        queries = [
            Query(sql.text, step.params, returns_rows=False) for sql in (step.receipt_sql, step.sql)
        ]
        _, result = self._flush(
            queries, commit=not (self._is_app_transaction or self._stream.is_open)
        )
        return result.affected_row_count

    def _insert(self, step: Insert) -> list[int]:
        return _new_keys(self._flush(_insert_queries(step)))

    def _last(self, step: FinalStatement) -> list[Row] | list[int]:
        """Sends the operation's final statement together with COMMIT, where that is possible."""
        final_step = step.step
        if self._is_app_transaction or self._read_only or isinstance(final_step, ExecuteMany):
            return super()._last(step)
        if isinstance(final_step, Insert):
            return _new_keys(self._flush(_insert_queries(final_step), commit=True))
        [result] = self._flush([self._to_query(final_step)], commit=True)
        return result.rows()


def _can_be_paged(sql: Sql) -> bool:
    """Whether the statement's result can be fetched in several smaller parts."""
    return sql is receive.LEASE_BY_SEQ or sql.text.lstrip().startswith("SELECT")


def _check_size(row: Sequence[Any]) -> None:
    """Raises MessageTooLarge for a row that the server would refuse, or could store but never
    return. Such a message would block the head of its queue forever."""
    texts = [each for each in row if isinstance(each, str)]
    size = sum(map(utf8_length, texts)) + sum(len(each) for each in row if isinstance(each, bytes))
    if size > _MAX_ROW_BYTES or len(msgspec.json.encode(texts)) > _MAX_TEXT_BYTES:
        raise MessageTooLarge(
            f"on libSQL the limit is {_MAX_ROW_BYTES} bytes for body and properties together, and "
            f"{_MAX_TEXT_BYTES} bytes of JSON each for the properties and for the other text fields "
            "of a message"
        )


def _insert_queries(step: Insert) -> list[Query]:
    for row in step.rows:
        _check_size(row)
    parts = [
        step.rows[start : start + _MAX_INSERT_ROWS]
        for start in range(0, len(step.rows), _MAX_INSERT_ROWS)
    ]
    return [
        Query(_insert_sql(step.into.text, step.values, len(rows)), [*chain.from_iterable(rows)])
        for rows in parts
    ]


def _new_keys(results: Sequence[QueryResult]) -> list[int]:
    """Returns the primary keys of the inserted rows, in the order of insertion. RETURNING may list
    them in any order, but they are assigned in ascending order, so sorting restores it."""
    return sorted(key for result in results for (key,) in result.rows())


@cache
def _insert_sql(into: str, values: str, rows: int) -> str:
    return f"{into}{', '.join([values] * rows)} RETURNING {key_column(into)}"
