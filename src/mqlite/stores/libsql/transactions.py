"""Transactions that callers hold open, each on a stream of its own."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from time import monotonic, perf_counter
from typing import TYPE_CHECKING, Final, NoReturn, TypeVar

from mqlite.engine.steps import Operation, Row
from mqlite.errors import MqliteError, TransactionClosed
from mqlite.stores.holding import hold
from mqlite.stores.libsql.failures import LOST, reraise
from mqlite.stores.libsql.hrana import Query, QueryResult
from mqlite.stores.libsql.runner import LibsqlRunner
from mqlite.stores.savepoints import Savepoints
from mqlite.stores.store import WAIT_S, Parameters
from mqlite.stores.tickets import TransactionTurn

if TYPE_CHECKING:
    from mqlite.stores.libsql.store import LibsqlStore

T = TypeVar("T")

_SAVE: Final = Query("SAVEPOINT mqlite_member", rows=False)
_UNDO: Final = Query("ROLLBACK TO mqlite_member", rows=False)
_RELEASE: Final = Query("RELEASE mqlite_member", rows=False)


class LibsqlCursor:
    """What came of a caller's statement, to be read as from a cursor of sqlite3."""

    def __init__(self, answer: QueryResult) -> None:
        self.description = [(each.name, *[None] * 6) for each in answer.cols] or None
        self.rowcount = answer.affected_row_count if self.description is None else -1
        self.lastrowid = None if answer.last_insert_rowid is None else int(answer.last_insert_rowid)
        self._rows = iter(answer.rows())

    def __iter__(self) -> Iterator[Row]:
        return self._rows

    def fetchone(self) -> Row | None:
        """The next row; None after the last."""
        return next(self._rows, None)

    def fetchall(self) -> list[Row]:
        """The rows that are left."""
        return list(self._rows)


class LibsqlTransaction:
    """A `ServerTransaction`. Nobody else writes meanwhile; the server ends one that is idle."""

    def __init__(self, store: LibsqlStore, runner: LibsqlRunner, turn: TransactionTurn) -> None:
        self._store = store
        self._runner = runner
        self._turn = turn
        self._version = store.names.version
        self._savepoints = Savepoints()
        self._asked = perf_counter()
        self.give_back = turn.give_back

    @property
    def open(self) -> bool:
        """Whether it has neither been committed nor rolled back."""
        return self._turn.held

    def cancel(self) -> None:
        """The protocol has no way to; the statement runs to its end."""

    def belongs_to_context(self) -> None:
        hold(self)

    def run(self, operation: Operation[T]) -> T:
        self._check()
        runner, names = self._runner, self._store.names
        mark, version = len(runner.effects), names.version
        runner.later(_SAVE)
        try:
            result = runner.run(self._savepoints.guard(operation))
            runner.settle(_RELEASE)
        except BaseException as error:
            del runner.effects[mark:]
            if names.version != version:
                names.clear()
            runner.undo(_SAVE, _UNDO, _RELEASE)
            self._refuse(error)
        return result

    def execute(self, sql: str, parameters: Parameters = ()) -> LibsqlCursor:
        return self.executemany(sql, [parameters])

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> LibsqlCursor:
        self._check()
        self._savepoints.see(sql)
        if "rollback" in sql.lower():
            self._store.names.clear()
        try:
            answers = self._runner.ask([Query(sql, row) for row in rows])
        except BaseException as error:
            self._refuse(error)
        last = answers[-1] if answers else QueryResult()
        last.affected_row_count = sum(each.affected_row_count for each in answers)
        return LibsqlCursor(last)

    def commit(self) -> None:
        self._check()
        try:
            if self._savepoints.seen:
                self._runner.run(self._savepoints.tell())
            self._runner.finish()
        except BaseException as error:
            self.rollback()
            reraise(error)
        effects = self._runner.take_effects()
        self._end()
        self._store.recorder.storage.succeeded("transaction", self._asked)
        self._store.tell(effects)

    def rollback(self) -> None:
        if self.open:
            try:
                if self._store.names.version != self._version:
                    self._store.names.clear()
                self._runner.abort()
            finally:
                self._end()
            why = MqliteError("the caller rolled it back")
            self._store.recorder.storage.failed("transaction", "transaction", self._asked, why)

    def _refuse(self, error: BaseException) -> NoReturn:
        """Raise it, for a caller. The transaction may be at its end: what came next would be written
        alone."""
        if isinstance(error, LOST) or (
            isinstance(error, sqlite3.Error) and self._runner.has_ended()
        ):
            self.rollback()
        reraise(error)

    def _end(self) -> None:
        self._store.transactions.discard(self)
        self.give_back()

    def _check(self) -> None:
        if not self.open:
            raise TransactionClosed("this transaction has been committed or rolled back")
        self._runner.until(monotonic() + WAIT_S)
