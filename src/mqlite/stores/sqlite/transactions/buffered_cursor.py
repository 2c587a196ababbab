"""Lets an application write while it loops over a query.

While a cursor has unread rows, its connection keeps seeing a *snapshot*: the database as it was
when the query began. A write on that connection then fails immediately if another connection is
writing, or has committed since the snapshot was taken.

To avoid that failure, mqlite fetches all unread rows into a buffer before the connection writes.
The application's loop then continues from the buffer. A loop that only reads needs no buffer.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, Self

from mqlite.stores.sqlite.connection_state import get_connection_state

_CHUNK_ROWS: Final = 100
_MAX_BYTES_IN_MEMORY: Final = 4 * 1024 * 1024
_PICKLED: Final = object()
"""Stands in for a chunk of rows that was written to the temporary file."""


class BufferedCursor:
    """Wraps a cursor of `connection`. Rows come from the wrapped cursor until `buffer_open_reads`
    is called, and from a buffer afterwards."""

    __slots__ = ("__weakref__", "_buffered_rows", "_connection", "_cursor", "_open_cursors")

    def __init__(self, cursor: Any, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._cursor = cursor
        self._buffered_rows: Iterator[Any] | None = None
        """The buffered rows, or None while rows still come from the wrapped cursor."""
        self._open_cursors = get_connection_state(connection).cursors
        """The connection's set of cursors that might have unread rows."""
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
        return (
            self._cursor.fetchone()
            if self._buffered_rows is None
            else next(self._buffered_rows, None)
        )

    def fetchmany(self, size: int | None = None) -> Any:
        size = self._cursor.arraysize if size is None else size
        return (
            self._cursor.fetchmany(size)
            if self._buffered_rows is None
            else [*islice(self._buffered_rows, size)]
        )

    def fetchall(self) -> Any:
        return self._cursor.fetchall() if self._buffered_rows is None else [*self._buffered_rows]

    def _forget_rows(self) -> None:
        self._buffered_rows = None
        self._open_cursors.discard(self)

    def _buffer_remaining_rows(self) -> None:
        self._open_cursors.discard(self)
        self._buffered_rows = _fetch_all_then_replay(self._cursor)
        interrupt = next(self._buffered_rows)  # does the fetching; the first item is not a row
        if interrupt is not None:
            raise interrupt


def buffer_open_reads(connection: sqlite3.Connection, *, except_for: object = None) -> None:
    """Makes each `BufferedCursor` of the connection fetch its unread rows. The connection then
    leaves its snapshot, and can write."""
    for cursor in [*get_connection_state(connection).cursors]:
        if cursor is not except_for:
            cursor._buffer_remaining_rows()


def _fetch_all_then_replay(cursor: Any) -> Iterator[Any]:
    """Fetches all of a cursor's rows into a buffer, and then yields them. A large buffer is kept
    in a temporary file. The generator has three phases:

    1. The first `next` fetches the rows, and normally returns None. If an interrupt such as
       KeyboardInterrupt stopped the fetching, it returns the interrupt for the caller to raise.
    2. Each further `next` returns a buffered row.
    3. If an exception stopped the fetching, the generator raises it after the last buffered row.
       So the application sees the exception at the same row as it would without the buffer.
    """
    import pickle
    from tempfile import SpooledTemporaryFile

    chunks: list[Any] = []
    failure: BaseException | None = None
    # Fetch one row at a time, because `fetchmany` loses the rows that it read before an error.
    unread_rows = iter(cursor.fetchone, None)
    with SpooledTemporaryFile(_MAX_BYTES_IN_MEMORY) as file:
        current_chunk: list[Any] = []
        try:
            while True:
                current_chunk.extend(islice(unread_rows, _CHUNK_ROWS))
                if not current_chunk:
                    break
                try:
                    pickled = pickle.dumps(current_chunk)
                except Exception:  # a row factory may return objects that cannot be pickled
                    chunks.append(current_chunk)
                else:
                    file.write(pickled)
                    chunks.append(_PICKLED)
                current_chunk = []
        except BaseException as error:
            failure = error
        interrupt = None if isinstance(failure, Exception) else failure
        yield interrupt

        file.seek(0)
        for chunk in chunks:
            yield from pickle.load(file) if chunk is _PICKLED else chunk
        yield from current_chunk  # has rows only after a failure
    if failure is not None:
        raise failure
