"""Drives an operation's steps over a stream of a libSQL server, in as few round trips as they allow."""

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
from mqlite.stores.driver import Driver, know_nothing
from mqlite.stores.libsql import signals
from mqlite.stores.libsql.failures import LOST, Unheard, unknown
from mqlite.stores.libsql.hrana import Query, QueryResult, Server, Stream
from mqlite.stores.libsql.name_cache import LibsqlNames, TransactionNames
from mqlite.stores.libsql.text_lists import with_plain_lists

T = TypeVar("T")

_ROWS: Final = 500
"""In one INSERT: a statement takes 32,766 parameters."""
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
_OWN: Final = {
    sql: sql.text.replace(_JOINED, _CHOSEN)
    for sql in (renew.RENEW_BATCH, lease_expiry.RELEASE_SEVERAL)
}
"""Turso would look through all messages for each lease."""
_BUDGETED: Final = frozenset({receive.CLAIM, receive.MEASURE, receive.TAKE})
"""Their last parameters are how many messages, and how many bytes, may be answered."""
_ROW_BYTES: Final = 4_990_000
"""sqld limits a row to 5,000,000 bytes. The rest is for its numbers, and the record's header."""
_FIRST_PAGE: Final = 512
"""Rows in one response, when a query has first turned out to have too many."""
_TEXT_BYTES: Final = 1024 * 1024
"""Of a row, as JSON. Those of a message and of its payload fit into one answer, with the body."""


class LibsqlRunner(Driver):
    """Runs one operation, or all of a caller's transaction.

    Steps whose answer nobody needs go with the next that has one. The transaction begins in the
    same batch as the first, and is committed in that of the last. What only reads needs none.
    """

    def __init__(
        self,
        server: Server,
        clock: Clock,
        names: LibsqlNames,
        deadline: float,
        earliest: Callable[[str], int] = know_nothing,
        *,
        operation: Operation[Any] | None = None,
        holder: Callable[[], str] = str,
        cached: bool = True,
        most: int = 0,
    ) -> None:
        """`most` is given after a response or a row was too large. The operation then claims no
        more messages than that, and reads no more rows at a time. Without `cached` it reads names
        from the database, and cannot raise OutdatedNames."""
        self.claims = False
        """Whether it has tried to claim several messages."""
        self._most = most
        self._taken = 0
        self.most_rows = 0
        """The most rows that a statement has asked for, of those that can ask for fewer."""
        self._reads = operation is not None and operation.reads
        self.names = TransactionNames(names, reads=self._reads, cached=cached)
        super().__init__(clock, self.names, earliest)
        self._answers[Holder] = lambda _: holder()
        self.repeatable = operation is not None and operation.repeatable
        self._held = operation is None
        self._sent = False
        self._recorded_effects = 0
        self._deadline = deadline
        self._stream = Stream(server)
        self._waiting: list[Query] = []

    def open(self) -> None:
        """Begin a transaction for a caller."""
        self._send([_BEGIN], [])

    def run_and_commit(self, operation: Operation[T]) -> T:
        """Raises OutdatedNames also where the operation has ended without a statement, as a claim
        from a paused queue does."""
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
        """Whether nothing is open any more after an error: some roll back more than their statement."""
        try:
            self._stream.ask([_READ], self._deadline)
        except sqlite3.Error:
            return False
        except LOST:
            pass
        return True

    def until(self, deadline: float) -> None:
        """For so long what cannot reach the server is sent again from here on."""
        self._deadline = deadline

    def finish(self) -> None:
        """Commit what is not committed yet. Raises OutcomeUnknown where the answer is lost."""
        if self._waiting or self._stream.open:
            self._ask([], commit=True)
        self._check_names()
        if late := signals.recording(self.effects[self._recorded_effects :]):
            # They followed the last statement. Without them, callers wait until their poll ends.
            with suppress(sqlite3.Error, *LOST):
                self._stream.ask(late, self._deadline, last=True)
        self.names.committed()

    def abort(self) -> None:
        """Roll back what is open. Where the server does not hear it, it does so by itself."""
        self._waiting.clear()
        self.effects.clear()
        with suppress(*LOST):
            self._stream.close()

    def ask(self, asked: Sequence[Query]) -> list[QueryResult]:
        """Run statements inside the transaction, and what waits before them."""
        waiting = self._waiting
        try:
            return self._ask(asked)
        except (InvalidArgument, TypeError, ValueError):  # of the caller's values: nothing was sent
            self._waiting = waiting
            raise

    def later(self, asked: Query) -> None:
        """Run a statement that cannot fail with the next."""
        self._waiting.append(asked)

    def settle(self, asked: Query) -> None:
        """Like `later`, but if statements are waiting, send all now, so that their errors are
        raised here."""
        if self._waiting:
            self._ask([asked])
        else:
            self.later(asked)

    def undo(self, begun: Query, *undoing: Query) -> None:
        """Forget what waits since `begun`; where that was run already, undo it with the next."""
        if begun in self._waiting:
            del self._waiting[self._waiting.index(begun) :]
        else:
            self._waiting = [*undoing]

    def _ask(self, asked: Sequence[Query], *, commit: bool = False) -> list[QueryResult]:
        if not (asked or commit):
            return []
        before = self._waiting
        self._waiting = []
        if self._reads and not self._most:
            if len(asked) == 1:
                return self._send([], asked, last=True)
            return self._send([_READ], [*asked, _COMMIT], undo=_ROLLBACK, last=True)[:-1]
        begin = [] if self._held or self._stream.open else [_READ if self._reads else _BEGIN]
        if not commit:
            return self._send(begin, [*before, *asked])[len(before) :]
        self._recorded_effects = len(self.effects)
        ending = [*self.names.before_commit(), *signals.recording(self.effects), _COMMIT]
        try:
            answers = self._send(begin, [*before, *asked, *ending], undo=_ROLLBACK, last=True)
        except Unheard as error:
            raise unknown(error, repeatable=self.repeatable) from None
        return answers[len(before) : -len(ending)]

    def _send(
        self,
        begin: Sequence[Query],
        queries: Sequence[Query],
        *,
        undo: str = "",
        last: bool = False,
    ) -> list[QueryResult]:
        """One round trip, in which the versions of names and schema are checked after `begin`. Returns
        the results of `queries`."""
        check = self.names.check(begins=bool(begin), commits=last)
        self._sent = True
        every = [*begin, *check, *queries]
        answers = self._stream.ask(every, self._deadline, undo=undo, last=last)[len(begin) :]
        if check:
            self.names.checked(answers.pop(0).rows()[0])
        return answers

    def _query(self, step: Statement) -> Query:
        """A statement, which asks for no more than the server answers at once."""
        if step.sql in _BUDGETED:
            *which, number, size = step.params
            if self._most:
                number = min(number, self._most - self._taken)
            self.claims, self.most_rows = True, max(self.most_rows, number)
            return Query(step.sql.text, (*which, number, min(size, PORTION_BYTES)))
        if _is_divisible(step.sql):
            self.most_rows = max(self.most_rows, self._most or 2 * _FIRST_PAGE)
        return Query(*with_plain_lists(_OWN.get(step.sql, step.sql.text), step.params))

    def _statement(self, step: Statement) -> list[Row]:
        query = self._query(step)
        if self._most and step.sql not in _BUDGETED and _is_divisible(step.sql):
            return self._in_pages(query)
        [answer] = self._ask([query])
        rows = answer.rows()
        if step.sql is receive.TAKE:  # the record of a receive attempt holds all that is taken
            self._taken += len(rows)
        return rows

    def _in_pages(self, query: Query) -> list[Row]:
        """The rows of a statement, `most` at a time. The transaction keeps the pages consistent."""
        rows: list[Row] = []
        if query.sql == receive.LOCK.text:
            *lease, listed = query.params
            seqs = msgspec.json.decode(listed)
            for at in range(0, len(seqs), self._most):
                some = msgspec.json.encode(seqs[at : at + self._most]).decode()
                rows += self._ask([Query(query.sql, (*lease, some))])[0].rows()
            return rows
        while True:
            sql = f"SELECT * FROM ({query.sql}) LIMIT {self._most} OFFSET {len(rows)}"
            page = self._ask([Query(sql, query.params)])[0].rows()
            rows += page
            if len(page) < self._most:
                return rows

    def _statements(self, step: tuple[Statement, ...]) -> list[list[Row]]:
        if self._most:
            return super()._statements(step)
        return [answer.rows() for answer in self._ask([*map(self._query, step)])]

    def _many(self, step: Many) -> None:
        self._waiting += [
            Query(*with_plain_lists(step.sql.text, row), rows=False) for row in step.rows
        ]

    def _recorded(self, step: Recorded) -> int:
        both = [Query(sql.text, step.params, rows=False) for sql in (step.record, step.sql)]
        _, answer = self._ask(both, commit=not (self._held or self._stream.open))
        return answer.affected_row_count

    def _insert(self, step: Insert) -> list[int]:
        return _keys(self._ask(_inserts(step)))

    def _last(self, step: Last) -> list[Row] | list[int]:
        last = step.step
        if self._held or self._reads or isinstance(last, Many):
            return super()._last(step)
        if isinstance(last, Insert):
            return _keys(self._ask(_inserts(last), commit=True))
        [answer] = self._ask([self._query(last)], commit=True)
        return answer.rows()


def _is_divisible(sql: Sql) -> bool:
    return sql is receive.LOCK or sql.text.lstrip().startswith("SELECT")


def _check_size(row: Sequence[Any]) -> None:
    """Raises MessageTooLarge for what the server refuses, or would take and never return: it would stand
    at the head of its queue for ever."""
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


def _keys(answers: Sequence[QueryResult]) -> list[int]:
    """The rows of an INSERT have ascending keys; they are answered in any order."""
    return sorted(key for answer in answers for (key,) in answer.rows())


@cache
def _insert_of(into: str, values: str, rows: int) -> str:
    return f"{into}{', '.join([values] * rows)} RETURNING {key_column(into)}"
