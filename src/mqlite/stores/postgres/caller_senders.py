"""Sends mqlite's statements on an application's own connection, several at a time where possible.

We create our own cursors on that connection, so that our type adapters and row factories and the
application's do not affect each other. The code that uses these cursors is synchronous;
`greenlet_bridge.py` lets it run on an async connection.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from decimal import Decimal
from functools import cache
from itertools import groupby
from typing import Any, Final, Self

import psycopg
from psycopg import AsyncRawCursor, RawCursor, errors
from psycopg.adapt import AdaptersMap, PyFormat
from psycopg.pq import ConnStatus, PipelineStatus, TransactionStatus
from psycopg.pq.abc import PGconn
from psycopg.rows import tuple_row
from psycopg.sql import Literal
from psycopg.waiting import Wait

from mqlite.engine.operations import Row
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.stores.postgres.connections import ADAPTERS, on_primary
from mqlite.stores.postgres.failures import mark_connection_lost
from mqlite.stores.postgres.greenlet_bridge import await_from_greenlet
from mqlite.stores.postgres.notifications.channels import NOTIFY
from mqlite.stores.postgres.pipeline import PipelinedQuery, QuerySender


class _BufferingSender(QuerySender):
    """Keeps statements until `flush`."""

    def add(self, query: PipelinedQuery) -> None:
        self.unsent.append(query)

    def query_alone(self, sql: str, parameters: Sequence[Any]) -> list[Row]:
        self.flush()
        return super().query_alone(sql, parameters)

    def add_many(self, sql: str, parameter_rows: Sequence[Sequence[Any]]) -> None:
        self.flush()
        super().add_many(sql, parameter_rows)

    def _run_singly(self, queries: Iterable[PipelinedQuery]) -> None:
        for query in queries:
            super().add(query)


class PsycopgSender(_BufferingSender):
    """Uses psycopg's own pipeline, so that the application's choice of prepared statements applies."""

    def __init__(self, connection: psycopg.Connection[Any] | psycopg.AsyncConnection[Any]) -> None:
        self._connection = connection
        super().__init__(self._new_cursor())

    def _new_cursor(self) -> _Cursor | _SyncCursorAdapter:
        if isinstance(self._connection, psycopg.Connection):
            return _Cursor(self._connection, row_factory=tuple_row)
        return _SyncCursorAdapter(_AsyncCursor(self._connection, row_factory=tuple_row))

    def flush(self) -> None:
        queries, self.unsent = self.unsent, []
        if len(queries) < 2 or not psycopg.capabilities.has_pipeline():
            self._run_singly(queries)
            return
        cursors = [self._new_cursor() for _ in queries]
        failures: list[psycopg.Error] = []
        with _collect_error(failures), self._pipeline(), _collect_error(failures):
            # The inner block keeps psycopg from logging the errors that follow the first.
            for query, cursor in zip(queries, cursors, strict=True):
                cursor.execute(on_primary(query.sql), query.parameters)
        for query, cursor in zip(queries, cursors, strict=True):
            if query.on_rows and cursor.rownumber is not None:
                query.on_rows(cursor.fetchall())
        if failures:
            raise failures[0]

    @contextmanager
    def _pipeline(self) -> Iterator[None]:
        connection = self._connection
        if isinstance(connection, psycopg.AsyncConnection):
            block = connection.pipeline()
            await_from_greenlet(block.__aenter__())
            try:
                yield
            finally:
                await_from_greenlet(block.__aexit__(*sys.exc_info()))
            return
        try:
            with connection.pipeline():
                yield
        except BaseException as error:
            if connection.closed or connection.pgconn.pipeline_status == PipelineStatus.OFF:
                raise
            # A signal handler has raised during the wait. psycopg then leaves the pipeline open,
            # and hides the handler's exception behind its own.
            with suppress(psycopg.Error):
                connection.cancel_safe()
                connection.wait(_discard_pipeline(connection.pgconn))
            while isinstance(error, psycopg.Error) and error.__context__:
                error = error.__context__
            raise error from None


@contextmanager
def _collect_error(failures: list[psycopg.Error]) -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        failures.append(error)


def _discard_pipeline(pgconn: PGconn) -> Generator[Wait, int, None]:
    """Drops the outstanding results, and leaves pipeline mode. psycopg's `wait` runs this generator."""
    pgconn.pipeline_sync()
    while pgconn.status != ConnStatus.BAD:
        if pgconn.is_busy():
            yield Wait.RW if pgconn.flush() else Wait.R
            pgconn.consume_input()
            continue
        pgconn.get_result()
        with suppress(psycopg.OperationalError):  # Some results are still outstanding.
            pgconn.exit_pipeline_mode()
            return


class AsyncpgSender(_BufferingSender):
    """asyncpg needs two round trips for a statement with parameters, but one for any number of others."""

    def __init__(self, connection: Any) -> None:
        self._asyncpg_cursor = _AsyncpgCursor(connection)
        super().__init__(self._asyncpg_cursor)

    def flush(self) -> None:
        queries, self.unsent = self.unsent, []
        for is_script, neighbors in groupby(queries, _fits_into_script):
            if not is_script:
                self._run_singly(neighbors)
                continue
            script = (
                NOTIFY.replace("$1", Literal(query.parameters[0]).as_string(ADAPTERS))
                if query.sql == NOTIFY
                else query.sql
                for query in neighbors
            )
            self._asyncpg_cursor.execute_script(on_primary("; ".join(script)))


def _fits_into_script(query: PipelinedQuery) -> bool:
    """A notification has only channels and numbers, so it may appear in the server's log."""
    return not query.on_rows and (not query.parameters or query.sql == NOTIFY)


class _Cursor(RawCursor[Row]):
    """A psycopg cursor with our adapters, which cancels its statement if it is interrupted."""

    adapters: AdaptersMap = ADAPTERS

    def execute(self, *args: Any, **kwargs: Any) -> Self:
        try:
            return super().execute(*args, **kwargs)
        except BaseException:
            # psycopg cleans up after Ctrl-C, but leaves the connection busy after any other
            # exception from a signal handler.
            is_busy = self._pgconn.transaction_status == TransactionStatus.ACTIVE
            if is_busy and self._pgconn.pipeline_status == PipelineStatus.OFF:
                self.connection.cancel_safe()
                while self._pgconn.get_result() is not None:
                    pass
            raise


class _AsyncCursor(AsyncRawCursor[Row]):
    adapters: AdaptersMap = ADAPTERS


class _SyncCursorAdapter:
    """Wraps an async cursor for sync code, which waits through `await_from_greenlet`."""

    def __init__(self, cursor: _AsyncCursor) -> None:
        self._cursor = cursor

    @property
    def rownumber(self) -> int | None:
        return self._cursor.rownumber

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> None:
        await_from_greenlet(self._cursor.execute(sql, parameters))

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> None:
        await_from_greenlet(self._cursor.executemany(sql, rows))

    def fetchall(self) -> list[Row]:
        return await_from_greenlet(self._cursor.fetchall())


_PLACEHOLDER: Final = lazy_regex(r"\$(\d+)")


class _AsyncpgCursor:
    """A cursor over asyncpg.

    Our statements are written for psycopg, which lets the server convert values. asyncpg requires
    each value to have exactly the type that the server expects, so numbers become literals. Text and
    bytes stay parameters, because traces and the server's log record a statement's text.
    """

    def __init__(self, connection: Any) -> None:
        self.rownumber = 0
        """In psycopg, this is None if a statement has no result to fetch. Here it is always 0,
        because `fetchall` works after any statement."""
        self._connection = connection
        self._rows: list[Row] = []

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> None:
        with self._translate_errors():
            self._rows = await_from_greenlet(self._fetch(*_inline_numbers(sql, parameters)))

    def execute_script(self, sql: str) -> None:
        with self._translate_errors():
            await_from_greenlet(self._connection.execute(sql))

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> None:
        for row in rows:
            self.execute(sql, row)

    def fetchall(self) -> list[Row]:
        return self._rows

    async def _fetch(self, text: str, arguments: Sequence[Any]) -> list[Row]:
        import asyncpg

        # An unnamed statement stays out of the application's cache of prepared statements.
        statement = await self._connection.prepare(text, name="", record_class=asyncpg.Record)
        return [tuple(map(_decimal_to_int, row)) for row in await statement.fetch(*arguments)]

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        import asyncpg

        try:
            yield
        except (asyncpg.PostgresError, asyncpg.InterfaceError, OSError) as error:
            if self._connection.is_closed():
                raise mark_connection_lost(psycopg.OperationalError(str(error))) from error
            try:
                error_class = errors.lookup(getattr(error, "sqlstate", ""))
            except KeyError:  # A trigger or a proxy can use a code of its own.
                error_class = psycopg.DatabaseError
            raise error_class(str(error)) from error


def _inline_numbers(sql: str, parameters: Sequence[Any]) -> tuple[str, list[Any]]:
    """Returns the statement with literals for its numbers and nulls, and the other parameters."""
    arguments: list[Any] = []

    @cache
    def render(number: str) -> str:
        value = parameters[int(number) - 1]
        if not isinstance(value, str | bytes | bytearray | memoryview):
            return Literal(value).as_string(ADAPTERS)
        if isinstance(value, str):
            # The server would refuse NUL too, but would end the application's transaction.
            ADAPTERS.get_dumper(str, PyFormat.TEXT)(str).dump(value)
        arguments.append(value)
        return f"${len(arguments)}::{'text' if isinstance(value, str) else 'bytea'}"

    return _PLACEHOLDER.sub(lambda match: render(match[1]), sql), arguments


def _decimal_to_int(value: Any) -> Any:
    """Converts `numeric` values, which PostgreSQL returns for a sum of integers."""
    return int(value) if isinstance(value, Decimal) else value
