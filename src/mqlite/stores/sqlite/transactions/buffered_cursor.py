"""Lets an application write while it loops over a query.

A cursor with unread rows keeps its connection on an old snapshot. SQLite then refuses a write,
without waiting, if another connection has committed since or holds the lock. So the unread rows are
fetched before the connection writes. A loop that only reads keeps streaming.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, Self

from mqlite.stores.sqlite.caller_connections import get_connection_state

_CHUNK_ROWS: Final = 100
_MEMORY_BYTES: Final = 4 * 1024 * 1024


class BufferedCursor:
    """Wraps a cursor of `connection`. After `buffer_open_reads`, it returns its remaining rows from
    a buffer."""

    __slots__ = ("__weakref__", "_connection", "_cursor", "_open_cursors", "_rows")

    def __init__(self, cursor: Any, connection: sqlite3.Connection) -> None:
        self._connection, self._cursor = connection, cursor
        self._rows: Iterator[Any] | None = None
        """The buffered rows, or None while rows still come from the wrapped cursor."""
        self._open_cursors = get_connection_state(connection).cursors
        if cursor.description:  # only a statement that returns rows has a description
            self._open_cursors.add(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in self.__slots__:
            object.__setattr__(self, name, value)
        else:
            setattr(self._cursor, name, value)

    def execute(self, *args: Any, **kwargs: Any) -> Self:
        self._forget_rows()
        self._cursor.execute(*args, **kwargs)
        if self._cursor.description:
            self._open_cursors.add(self)
        return self

    def executemany(self, *args: Any, **kwargs: Any) -> Self:
        self._forget_rows()
        self._cursor.executemany(*args, **kwargs)
        return self

    def executescript(self, script: str) -> Self:
        self._forget_rows()
        buffer_open_reads(self._connection)
        self._cursor.executescript(script)
        return self

    def close(self) -> None:
        self._forget_rows()
        self._cursor.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if (row := self.fetchone()) is None:
            raise StopIteration
        return row

    def fetchone(self) -> Any:
        return self._cursor.fetchone() if self._rows is None else next(self._rows, None)

    def fetchmany(self, size: int | None = None) -> Any:
        size = self._cursor.arraysize if size is None else size
        return self._cursor.fetchmany(size) if self._rows is None else [*islice(self._rows, size)]

    def fetchall(self) -> Any:
        return self._cursor.fetchall() if self._rows is None else [*self._rows]

    def _forget_rows(self) -> None:
        self._rows = None
        self._open_cursors.discard(self)

    def _buffer(self) -> None:
        self._open_cursors.discard(self)
        self._rows = _spool(self._cursor)
        # The first `next` makes `_spool` fetch all rows. What it yields is not a row.
        interrupt = next(self._rows)
        if interrupt is not None:
            raise interrupt


def buffer_open_reads(connection: sqlite3.Connection, *, except_for: object = None) -> None:
    """Makes each `BufferedCursor` of the connection fetch its unread rows, so that it no longer
    keeps the connection on a snapshot."""
    for cursor in [*get_connection_state(connection).cursors]:
        if cursor is not except_for:
            cursor._buffer()


def _spool(cursor: Any) -> Iterator[Any]:
    """Fetches all rows, into a temporary file if they are large.

    The first item yielded is not a row. It is the interrupt, such as KeyboardInterrupt, that
    stopped the fetching, or None. The rows follow. If fetching failed, the error is raised after
    the rows that preceded it.
    """
    import pickle
    from tempfile import SpooledTemporaryFile

    # Each entry is a list of rows that could not be pickled, or None for the next list in the file.
    chunks: list[list[Any] | None] = []
    failure: BaseException | None = None
    remaining = iter(cursor.fetchone, None)
    with SpooledTemporaryFile(_MEMORY_BYTES) as file:
        rows: list[Any] = []
        try:
            while True:
                rows.extend(islice(remaining, _CHUNK_ROWS))  # `fetchmany` drops rows at an error
                if not rows:
                    break
                try:
                    pickled = pickle.dumps(rows)
                except Exception:  # a row factory or converter may return any object
                    chunks.append(rows)
                else:
                    file.write(pickled)
                    chunks.append(None)
                rows = []
        except BaseException as error:
            failure = error
        yield None if isinstance(failure, Exception) else failure
        file.seek(0)
        for chunk in chunks:
            yield from chunk or pickle.load(file)
        yield from rows
    if failure is not None:
        raise failure
