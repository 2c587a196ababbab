"""Adapts an application's own PostgreSQL connection, so that mqlite can send in its transaction.

We create our own cursors on that connection, so that our type adapters and row factories and the
application's do not affect each other. The code that uses these cursors is synchronous;
`greenlet_bridge.py` lets it run on an async connection.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from functools import cache
from typing import Any, Final, NamedTuple, Self

import psycopg
from psycopg import AsyncRawCursor, RawCursor, errors
from psycopg.adapt import AdaptersMap, PyFormat
from psycopg.pq import PipelineStatus, TransactionStatus
from psycopg.rows import tuple_row
from psycopg.sql import Literal

from mqlite.engine.operations import Row
from mqlite.errors import InvalidArgument
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.stores.postgres.connections import ADAPTERS
from mqlite.stores.postgres.failures import mark_connection_lost
from mqlite.stores.postgres.greenlet_bridge import await_from_greenlet
from mqlite.stores.transactions.orm import (
    UnwrappedConnection,
    class_packages_of,
    is_async,
    no_transaction_error,
    unsupported_connection_error,
    unwrap_connection,
)

_SUPPORTED_HINT: Final = (
    "on PostgreSQL use one of psycopg 3 or asyncpg, a SQLAlchemy"
    " Connection or Session over these (`postgresql+psycopg://`), or Django's over psycopg 3"
)


class ApplicationPostgresConnection(NamedTuple):
    """An application's connection, as four functions that hide which driver it uses."""

    cursor: Callable[[], Any]
    """Returns a new synchronous cursor, like the psycopg method of this name."""
    check_in_transaction: Callable[[], None]
    """Raises InvalidArgument if there is no transaction, or TransactionClosed if the one that
    mqlite has joined has ended."""
    get_setting: Callable[[str], str]
    """Returns a setting that the server has reported to the client, such as `server_encoding`."""
    is_two_phase: Callable[[], bool]
    """Returns whether the transaction is known to end with PREPARE TRANSACTION."""


def adapt_connection(connection: Any) -> ApplicationPostgresConnection:
    """Adapts a psycopg, asyncpg or Django connection, or a SQLAlchemy `Connection` or `Session`,
    whether sync or async. Raises InvalidArgument for anything else."""
    await_if_async: Callable[[Any], Any] = (
        await_from_greenlet if is_async(connection) else lambda result: result
    )
    unwrapped = unwrap_connection(connection, await_if_async)
    driver_connection = unwrapped.driver_connection
    if "asyncpg" in class_packages_of(driver_connection):
        if unwrapped.transaction is not None and not driver_connection.is_in_transaction():
            # SQLAlchemy sends BEGIN only with its first statement. Our statements bypass
            # SQLAlchemy, so run one through it to begin the transaction.
            await_if_async(unwrapped.orm_connection.exec_driver_sql("SELECT 1"))
        return _adapt_asyncpg(unwrapped)
    if not isinstance(driver_connection, psycopg.Connection | psycopg.AsyncConnection):
        raise unsupported_connection_error(driver_connection, _SUPPORTED_HINT)
    return _adapt_psycopg(unwrapped)


def _adapt_asyncpg(unwrapped: UnwrappedConnection) -> ApplicationPostgresConnection:
    connection = unwrapped.driver_connection

    def check_in_transaction() -> None:
        unwrapped.check_transaction_open()
        if not connection.is_in_transaction():
            raise no_transaction_error(unwrapped.orm_name or "asyncpg")

    return ApplicationPostgresConnection(
        cursor=lambda: _AsyncpgCursor(connection),
        check_in_transaction=check_in_transaction,
        get_setting=lambda name: getattr(connection.get_settings(), name),
        # Only SQLAlchemy's two-phase transactions have an `xid`.
        is_two_phase=lambda: hasattr(unwrapped.transaction, "xid"),
    )


def _adapt_psycopg(unwrapped: UnwrappedConnection) -> ApplicationPostgresConnection:
    connection = unwrapped.driver_connection

    def check_in_transaction() -> None:
        unwrapped.check_transaction_open()
        if connection.autocommit and connection.info.transaction_status == TransactionStatus.IDLE:
            raise no_transaction_error(unwrapped.orm_name or "psycopg")
        if connection.pgconn.pipeline_status != PipelineStatus.OFF:
            raise InvalidArgument("the connection is in pipeline mode; join it outside of that")

    def new_cursor() -> _Cursor | _SyncCursorAdapter:
        if isinstance(connection, psycopg.Connection):
            return _Cursor(connection, row_factory=tuple_row)
        return _SyncCursorAdapter(_AsyncCursor(connection, row_factory=tuple_row))

    def is_two_phase() -> bool:
        if unwrapped.transaction is not None:
            return hasattr(unwrapped.transaction, "xid")
        return bool(getattr(connection, "_tpc", None))  # psycopg has no public API for this

    return ApplicationPostgresConnection(
        cursor=new_cursor,
        check_in_transaction=check_in_transaction,
        get_setting=lambda name: connection.info.parameter_status(name) or "",
        is_two_phase=is_two_phase,
    )


class _Cursor(RawCursor[Row]):
    """A psycopg cursor with our adapters, which cancels its statement if it is interrupted."""

    adapters: AdaptersMap = ADAPTERS

    def execute(self, *args: Any, **kwargs: Any) -> Self:
        try:
            return super().execute(*args, **kwargs)
        except BaseException:
            # psycopg cleans up after Ctrl-C, but leaves the connection busy after any other
            # exception from a signal handler.
            if self._pgconn.transaction_status == TransactionStatus.ACTIVE:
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
        self._rows = await_from_greenlet(self._fetch(*_inline_numbers(sql, parameters)))

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> None:
        for row in rows:
            self.execute(sql, row)

    def fetchall(self) -> list[Row]:
        return self._rows

    async def _fetch(self, text: str, arguments: Sequence[Any]) -> list[Row]:
        import asyncpg

        try:
            # An unnamed statement stays out of the application's cache of prepared statements.
            statement = await self._connection.prepare(text, name="", record_class=asyncpg.Record)
            rows = await statement.fetch(*arguments)
        except (asyncpg.PostgresError, asyncpg.InterfaceError, OSError) as error:
            if self._connection.is_closed():
                raise mark_connection_lost(psycopg.OperationalError(str(error))) from error
            try:
                error_class = errors.lookup(getattr(error, "sqlstate", ""))
            except KeyError:  # A trigger or a proxy can use a code of its own.
                error_class = psycopg.DatabaseError
            raise error_class(str(error)) from error
        return [tuple(map(_decimal_to_int, row)) for row in rows]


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
