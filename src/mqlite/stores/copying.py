"""Moves a stopped queue from one database into another, of whatever kinds, and compares them.

Which tables and columns there are is read from the schema. Tables are copied in the order in which
they were made, so that nothing refers to a row that is not there yet, and each ascending by its key.
So whatever a copy has come to is the beginning of the source, and one that was broken off needs no
books to go on.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing
from functools import cache
from itertools import zip_longest
from sys import getsizeof
from typing import Final, NamedTuple, Protocol

from mqlite.engine.migrations import UNFINISHED, migrations
from mqlite.engine.steps import Row
from mqlite.errors import InvalidArgument, SchemaMismatch, Unavailable
from mqlite.stores.urls import normalized

Rows = Generator[Row, None, None]
Tell = Callable[[str], object]

_PASSING: Final = ("mqlite_effects", "mqlite_locks")
"""Not copied: pending wake-ups and lock rows mean nothing in a database that is opened anew."""
_BOOKKEEPING: Final = (*_PASSING, "mqlite_ledger", "mqlite_meta", "mqlite_catalogue")
"""Ours, and not copied: the target has its own."""
_CHUNK_ROWS: Final = 5_000
_CHUNK_BYTES: Final = 8 * 1024 * 1024
_TELL_EVERY: Final = 1_000

_SELECT_TABLES: Final = r"""
    SELECT name, sql LIKE '%AUTOINCREMENT%' FROM sqlite_master
     WHERE type = 'table' AND name LIKE 'mqlite\_%' ESCAPE '\' ORDER BY rowid
"""
_COUNT_APPLIED: Final = "SELECT count(*) FROM mqlite_ledger"
_CREATE_UNFINISHED: Final = f"CREATE TABLE IF NOT EXISTS {UNFINISHED} (source TEXT NOT NULL)"
_SELECT_UNFINISHED: Final = f"SELECT source FROM {UNFINISHED}"
_INSERT_UNFINISHED: Final = f"INSERT INTO {UNFINISHED} (source) VALUES (?)"
_DROP_UNFINISHED: Final = f"DROP TABLE IF EXISTS {UNFINISHED}"


class CopiedTable(NamedTuple):
    """A table of the schema. `columns` are SQLite's types by name; `key` the places of those that
    identify a row; `numbered`: no number of a row is ever used again."""

    name: str
    columns: dict[str, str]
    key: tuple[int, ...]
    numbered: bool

    def key_of(self, row: Row) -> Row:
        return tuple(row[place] for place in self.key)

    def said(self, row: Row) -> str:
        """Names a row in an error, by the parts of its key that are not binary."""
        key = zip(self.key_names, self.key_of(row), strict=True)
        shown = (f"{name} {value!r}" for name, value in key if not isinstance(value, bytes))
        return ", ".join([self.name, *shown])

    @property
    def key_names(self) -> list[str]:
        names = [*self.columns]
        return [names[place] for place in self.key]

    @property
    def order(self) -> str:
        return ", ".join(self.key_names)

    def behind(self, key: Row) -> str:
        """The condition for rows behind the one with this key; none for an empty one."""
        return f"WHERE ({self.order}) > ({', '.join('?' * len(key))})" if key else ""

    def select(self, after: Row) -> str:
        """The rows behind the one with this key, in order."""
        columns = ", ".join(self.columns)
        return f"SELECT {columns} FROM {self.name} {self.behind(after)} ORDER BY {self.order}"


class Database(Protocol):
    """One side of a copy, which nobody else writes to. Statements are in the engine's words, and
    what is raised is for users."""

    name: str

    def execute(self, sql: str, parameters: Row = ()) -> list[Row]: ...

    def transaction(self) -> AbstractContextManager[object]: ...

    def rows(self, table: CopiedTable, after: Row = ()) -> Rows:
        """`CopiedTable.select`, read as the rows are asked for."""

    def insert(self, table: CopiedTable, rows: Sequence[Row]) -> None:
        """All of them, or none. Raises InvalidArgument for what this kind of database cannot
        store."""

    def table_names(self) -> list[str]:
        """All its tables, apart from those of the database system itself."""

    def last_number(self, table: CopiedTable) -> int:
        """The highest that any row of the table has had."""

    def number_after(self, table: CopiedTable, last: int) -> None:
        """The next row gets a higher number."""


class Kind(Protocol):
    """A module for one kind of database. Both raise as `copy` does."""

    def source(self, database: str) -> AbstractContextManager[Database]:
        """A queue that is there, and stays as it is."""

    def target(self, database: str) -> AbstractContextManager[Database]:
        """A database with the latest schema, which may be an unfinished copy."""


class Copied(NamedTuple):
    """What both sides hold now; `rows` says how many were compared, by table. `left_behind` are
    the tables of the source that are not the queue's."""

    source: str
    target: str
    rows: dict[str, int]
    left_behind: list[str]


class _Common(NamedTuple):
    """How many rows of a table both sides begin with, the key of the last, and whether that is
    all."""

    rows: int
    last: Row
    equal: bool


_NOTHING: Final = _Common(0, (), False)


def copy(source: str, target: str, tell: Tell, kind_of: Callable[[str], Kind]) -> Copied:
    """Copy the queue in one database into another, which is empty or has an unfinished copy of the
    same source, and compare them row by row. `tell` hears how far it is.

    The source stays as it is; nobody can write to it meanwhile. Until all is compared the target
    cannot be opened. Raises InvalidArgument, DatabaseLocked, SchemaMismatch, Unavailable.
    """
    with kind_of(source).source(normalized(source)) as old:
        if old.execute(_COUNT_APPLIED) != [(len(migrations()),)]:
            raise SchemaMismatch(
                f"{old.name} is from an earlier version: upgrade it with 'mqlite migrate'"
            )
        own = {*_BOOKKEEPING, *(table.name for table in tables())}
        left_behind = sorted({*old.table_names()} - own)
        with kind_of(target).target(normalized(target)) as new:
            begun, told = _begin(new, old.name), _Source(old, tell)
            if begun:
                _fill(told, new)
            counts, difference = _compare(told, new)
            if difference and not begun:
                raise InvalidArgument(f"{new.name} has a queue already: give an empty database")
            if difference:
                raise Unavailable(
                    f"{new.name} differs from the source after the copy ({difference}): stop every "
                    "program that has the source open, and run the same command again",
                    reason="storage",
                )
            new.execute(_DROP_UNFINISHED)
        return Copied(old.name, new.name, counts, left_behind)


@cache
def tables() -> Sequence[CopiedTable]:
    """What is copied, in order."""
    with closing(sqlite3.connect(":memory:")) as connection:
        for migration in migrations():
            connection.executescript(migration.script)
        return [
            _described(connection, name, bool(numbered))
            for name, numbered in connection.execute(_SELECT_TABLES).fetchall()
            if name not in _PASSING
        ]


def _described(connection: sqlite3.Connection, name: str, numbered: bool) -> CopiedTable:
    columns = connection.execute(f"PRAGMA table_info({name})").fetchall()
    key = sorted((place, number) for number, *_, place in columns if place)
    types = {column: type_ for _, column, type_, *_ in columns}
    return CopiedTable(name, types, tuple(number for _, number in key), numbered)


class _Source:
    """Reads the source, and tells how far it is."""

    def __init__(self, database: Database, tell: Tell) -> None:
        self.database = database
        self._tell = tell
        self._totals: dict[str, int] = {}

    def rows(self, doing: str, table: CopiedTable, behind: _Common = _NOTHING) -> Rows:
        """The rows behind those that both sides have."""
        if table.name not in self._totals:
            [(total,)] = self.database.execute(f"SELECT count(*) FROM {table.name}")
            self._totals[table.name] = total
        with closing(self.database.rows(table, behind.last)) as rows:
            for number, row in enumerate(rows, behind.rows):
                if number % _TELL_EVERY == 0:
                    self._tell(f"{doing} {table.name}: {number:,} of {self._totals[table.name]:,}")
                yield row


def _begin(new: Database, source: str) -> bool:
    """Mark the target as unfinished. False where it has a queue that is not: that of a copy which was
    broken off after its end, or another. Raises InvalidArgument for a copy of something else."""
    with new.transaction():
        new.execute(_CREATE_UNFINISHED)
        begun = new.execute(_SELECT_UNFINISHED)
        if not begun:
            if any(new.execute(f"SELECT 1 FROM {table.name} LIMIT 1") for table in tables()):
                new.execute(_DROP_UNFINISHED)
                return False
            new.execute(_INSERT_UNFINISHED, (source,))
        elif begun != [(source,)]:
            raise InvalidArgument(
                f"{new.name} has an unfinished copy of {begun[0][0]}: resume that copy, or delete it"
            )
    return True


def _fill(old: _Source, new: Database) -> None:
    """Copy what is not there yet, from the first difference on."""
    for place, table in enumerate(tables()):
        there = _common(table, old.rows("looking at", table), new.rows(table))
        if not there.equal:
            _cut(new, tables()[place:], there.last)
            for rows in _chunks(old.rows("copying", table, there)):
                _insert(new, table, rows)
        if table.numbered:
            new.number_after(table, old.database.last_number(table))


def _compare(old: _Source, new: Database) -> tuple[dict[str, int], str]:
    """How many rows of each table are the same on both sides, and where the first is that is not."""
    counts = {}
    for table in tables():
        there = _common(table, old.rows("comparing", table), new.rows(table))
        counts[table.name] = there.rows
        if not there.equal:
            return counts, f"{table.name} differs after {there.rows:,} rows"
    return counts, ""


def _common(table: CopiedTable, old: Rows, new: Rows) -> _Common:
    count, last, equal = 0, None, True
    with closing(old), closing(new):
        for row, copied in zip_longest(old, new):
            if row != copied:
                equal = False
                break
            count, last = count + 1, row
    return _Common(count, table.key_of(last) if last else (), equal)


def _cut(new: Database, behind: Sequence[CopiedTable], last: Row) -> None:
    """The source has changed since these rows were copied: forget all from the first difference
    on, what refers to others first."""
    table, *later = behind
    for each in reversed(later):
        new.execute(f"DELETE FROM {each.name}")
    new.execute(f"DELETE FROM {table.name} {table.behind(last)}", last)


def _chunks(rows: Iterable[Row]) -> Iterator[list[Row]]:
    chunk: list[Row] = []
    size = 0
    for row in rows:
        chunk.append(row)
        size += sum(map(getsizeof, row))
        if len(chunk) == _CHUNK_ROWS or size >= _CHUNK_BYTES:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk


def _insert(new: Database, table: CopiedTable, rows: Sequence[Row]) -> None:
    """Raises InvalidArgument naming the row that cannot be stored."""
    try:
        new.insert(table, rows)
    except InvalidArgument as error:
        if len(rows) == 1:
            raise InvalidArgument(f"{table.said(rows[0])}: {error}") from error
        middle = len(rows) // 2
        for half in (rows[:middle], rows[middle:]):
            _insert(new, table, half)
