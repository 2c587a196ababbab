"""Copies a stopped queue from one database to another, of any backend, and verifies the copy.

The tables and columns are read from the schema. Tables are copied in creation order, so that no row
refers to one that is still missing, and rows are copied in key order. A partial copy is therefore a
prefix of the source, and can resume without bookkeeping.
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
ProgressCallback = Callable[[str], object]

_TRANSIENT: Final = ("mqlite_effects", "mqlite_locks")
"""Not copied: pending wake-ups and lock rows have no meaning in a newly opened database."""
_BOOKKEEPING: Final = (*_TRANSIENT, "mqlite_ledger", "mqlite_meta", "mqlite_catalogue")
"""The mqlite tables that are not copied, because the target has its own."""
_CHUNK_ROWS: Final = 5_000
_CHUNK_BYTES: Final = 8 * 1024 * 1024
_PROGRESS_EVERY: Final = 1_000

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
    """A table of the schema.

    `columns` maps column names to SQLite types. `key` has the indexes of the primary key's columns.
    `numbered` is true for an AUTOINCREMENT table, whose ids are never reused.
    """

    name: str
    columns: dict[str, str]
    key: tuple[int, ...]
    numbered: bool

    def key_of(self, row: Row) -> Row:
        return tuple(row[place] for place in self.key)

    def describe(self, row: Row) -> str:
        """Describes a row for an error message, by the parts of its key that are not binary."""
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

    def where_after(self, key: Row) -> str:
        """Returns a WHERE clause for the rows after this key, or nothing for an empty key."""
        return f"WHERE ({self.order}) > ({', '.join('?' * len(key))})" if key else ""

    def select(self, after: Row) -> str:
        """Returns the query for the rows after this key, in key order."""
        columns = ", ".join(self.columns)
        return f"SELECT {columns} FROM {self.name} {self.where_after(after)} ORDER BY {self.order}"


class Database(Protocol):
    """The source or target of a copy, which no other program writes to. Its methods take SQL in
    SQLite's dialect, and raise errors that can be shown to users."""

    name: str

    def execute(self, sql: str, parameters: Row = ()) -> list[Row]: ...

    def transaction(self) -> AbstractContextManager[object]: ...

    def rows(self, table: CopiedTable, after: Row = ()) -> Rows:
        """Streams the rows of `CopiedTable.select`."""

    def insert(self, table: CopiedTable, rows: Sequence[Row]) -> None:
        """Inserts all rows or none. Raises InvalidArgument for a value that it cannot store."""

    def table_names(self) -> list[str]:
        """Returns the names of all tables, except for the database system's own."""

    def last_number(self, table: CopiedTable) -> int:
        """Returns the highest id that the table has ever assigned."""

    def number_after(self, table: CopiedTable, last: int) -> None:
        """Makes the table assign only ids above `last`."""


class Kind(Protocol):
    """A backend's module for copies. Both functions raise the same errors as `copy`."""

    def source(self, database: str) -> AbstractContextManager[Database]:
        """Opens an existing queue, without changing it."""

    def target(self, database: str) -> AbstractContextManager[Database]:
        """Opens a database and applies the latest schema. It may hold an unfinished copy."""


class Copied(NamedTuple):
    """The result of a copy. `rows` has the number of verified rows for each table. `left_behind`
    lists the source's tables that do not belong to the queue."""

    source: str
    target: str
    rows: dict[str, int]
    left_behind: list[str]


class _Common(NamedTuple):
    """The prefix of a table that is identical on both sides: its number of rows, the key of its
    last row, and whether it covers the whole table."""

    rows: int
    last: Row
    equal: bool


_NOTHING: Final = _Common(0, (), False)


def copy(
    source: str, target: str, progress: ProgressCallback, kind_of: Callable[[str], Kind]
) -> Copied:
    """Copies the queue from `source` to `target`, and compares them row by row.

    The target must be empty, or hold an unfinished copy of the same source. It cannot be opened as
    a queue until the comparison has succeeded. The source is not changed, and must not be written
    to meanwhile. `progress` receives progress messages. Raises InvalidArgument, DatabaseLocked,
    SchemaMismatch, Unavailable.
    """
    with kind_of(source).source(normalized(source)) as old:
        if old.execute(_COUNT_APPLIED) != [(len(migrations()),)]:
            raise SchemaMismatch(
                f"{old.name} is from an earlier version: upgrade it with 'mqlite migrate'"
            )
        own = {*_BOOKKEEPING, *(table.name for table in tables())}
        left_behind = sorted({*old.table_names()} - own)
        with kind_of(target).target(normalized(target)) as new:
            begun, reader = _begin(new, old.name), _Source(old, progress)
            if begun:
                _fill(reader, new)
            counts, difference = _compare(reader, new)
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
    """Returns the tables to copy, in creation order."""
    with closing(sqlite3.connect(":memory:")) as connection:
        for migration in migrations():
            connection.executescript(migration.script)
        return [
            _described(connection, name, bool(numbered))
            for name, numbered in connection.execute(_SELECT_TABLES).fetchall()
            if name not in _TRANSIENT
        ]


def _described(connection: sqlite3.Connection, name: str, numbered: bool) -> CopiedTable:
    columns = connection.execute(f"PRAGMA table_info({name})").fetchall()
    key = sorted((place, number) for number, *_, place in columns if place)
    types = {column: type_ for _, column, type_, *_ in columns}
    return CopiedTable(name, types, tuple(number for _, number in key), numbered)


class _Source:
    """Reads the source and reports progress."""

    def __init__(self, database: Database, progress: ProgressCallback) -> None:
        self.database = database
        self._progress = progress
        self._totals: dict[str, int] = {}

    def rows(self, doing: str, table: CopiedTable, prefix: _Common = _NOTHING) -> Rows:
        """Yields the rows after the common prefix. `doing` labels the progress messages."""
        if table.name not in self._totals:
            [(total,)] = self.database.execute(f"SELECT count(*) FROM {table.name}")
            self._totals[table.name] = total
        with closing(self.database.rows(table, prefix.last)) as rows:
            for number, row in enumerate(rows, prefix.rows):
                if number % _PROGRESS_EVERY == 0:
                    self._progress(
                        f"{doing} {table.name}: {number:,} of {self._totals[table.name]:,}"
                    )
                yield row


def _begin(new: Database, source: str) -> bool:
    """Marks the target as an unfinished copy. Returns False instead if it already holds a complete
    queue. Raises InvalidArgument if it holds an unfinished copy of another source."""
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
    """Copies the missing rows, starting at the first difference."""
    for place, table in enumerate(tables()):
        common = _common(table, old.rows("looking at", table), new.rows(table))
        if not common.equal:
            _delete_from_difference(new, tables()[place:], common.last)
            for rows in _chunks(old.rows("copying", table, common)):
                _insert(new, table, rows)
        if table.numbered:
            new.number_after(table, old.database.last_number(table))


def _compare(old: _Source, new: Database) -> tuple[dict[str, int], str]:
    """Returns the number of matching rows by table, and the first difference, if there is one."""
    counts = {}
    for table in tables():
        common = _common(table, old.rows("comparing", table), new.rows(table))
        counts[table.name] = common.rows
        if not common.equal:
            return counts, f"{table.name} differs after {common.rows:,} rows"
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


def _delete_from_difference(new: Database, affected: Sequence[CopiedTable], last: Row) -> None:
    """Deletes the target's rows from the first difference on, because the source has changed since
    they were copied. Later tables go first, since they refer to earlier ones."""
    table, *later = affected
    for each in reversed(later):
        new.execute(f"DELETE FROM {each.name}")
    new.execute(f"DELETE FROM {table.name} {table.where_after(last)}", last)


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
    """Inserts the rows. If one cannot be stored, bisects to name it in an InvalidArgument."""
    try:
        new.insert(table, rows)
    except InvalidArgument as error:
        if len(rows) == 1:
            raise InvalidArgument(f"{table.describe(rows[0])}: {error}") from error
        middle = len(rows) // 2
        for half in (rows[:middle], rows[middle:]):
            _insert(new, table, half)
