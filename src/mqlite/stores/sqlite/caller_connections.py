"""Adapts the connections that applications pass in, and finds the `sqlite3` connection inside."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar
from weakref import WeakSet, WeakValueDictionary

from mqlite.errors import InvalidArgument
from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock, new_rlock
from mqlite.stores.transactions.orm import (
    UnwrappedConnection,
    class_packages_of,
    strip_tracing_proxies,
    unsupported_connection_error,
    unwrap_connection,
)

T = TypeVar("T")

DEFERRED_BEGIN_ADVICE: Final = {
    "sqlite3": (
        "begin it with `connection.execute('BEGIN IMMEDIATE')` before its first statement "
        "(with `autocommit=False`, which begins one implicitly, set `autocommit` to True "
        "first)"
    ),
    "SQLAlchemy": "call `mqlite.configure(engine)` once after creating the engine, and have nothing "
    "else emit BEGIN",
    "Django": "call `mqlite.configure(connection)` in a receiver of `connection_created`",
}
"""Advice for an error message, by library: how to avoid a deferred BEGIN, after which a transaction
that has read may be unable to write."""
_SUPPORTED: Final = (
    "use a connection of the standard library's sqlite3 or of aiosqlite, a sync or "
    "async SQLAlchemy Connection or Session over these, or Django's. Another SQLite "
    "library in the same process can break the file's locks"
)

# We avoid a SELECT from pragma_database_list, which would count as a read in the application's
# transaction. After a read, a transaction cannot write once another connection has committed.
_DATABASES: Final = "PRAGMA database_list"


class CallerConnection:
    """An application's `sqlite3` connection, together with the library that it came from."""

    def __init__(self, unwrapped: UnwrappedConnection) -> None:
        self.connection: sqlite3.Connection = unwrapped.driver_connection
        self.library = unwrapped.orm_name or "sqlite3"
        self.check_transaction_open = unwrapped.check_transaction_open
        """A function that raises TransactionClosed if the ORM's transaction has ended."""
        self.database_path = Path()
        """The path of the main database, or an empty path until the connection is validated."""
        self._wrapper = unwrapped.orm_connection
        """The ORM's own connection object, if there is an ORM."""

    @property
    def is_autocommit(self) -> bool:
        """Whether the connection is in autocommit mode, in which case the application would never
        end a transaction that we begin."""
        if self.library == "Django":
            return bool(self._wrapper.get_autocommit())
        return (
            self.connection.isolation_level is None
            or getattr(self.connection, "autocommit", None) is True
        )


def adapt_connection(connection: Any) -> CallerConnection:
    """Accepts a `sqlite3.Connection`, a SQLAlchemy `Connection` or `Session`, or a Django
    connection. Raises InvalidArgument for anything else."""
    unwrapped = unwrap_connection(connection)
    is_sqlalchemy = unwrapped.orm_name == "SQLAlchemy"
    if is_sqlalchemy and "aiosqlite" in class_packages_of(unwrapped.driver_connection):
        unwrapped = unwrapped._replace(
            driver_connection=strip_tracing_proxies(unwrapped.driver_connection._conn)
        )
    if not isinstance(unwrapped.driver_connection, sqlite3.Connection):
        raise unsupported_connection_error(unwrapped.driver_connection, _SUPPORTED)
    # If `isolation_level` is set, `sqlite3` sends BEGIN before a write, but not before SAVEPOINT.
    if is_sqlalchemy and unwrapped.driver_connection.isolation_level is not None:
        _keep_savepoints(unwrapped.orm_connection)
    return CallerConnection(unwrapped)


def _keep_savepoints(connection: Any) -> None:
    """Keeps the release of a SQLAlchemy savepoint from committing.

    If no BEGIN was sent, SQLite treats the outermost savepoint (`begin_nested`) as the whole
    transaction, and its RELEASE would commit before the application does. So just before each
    RELEASE, we create a second savepoint with the same name. The RELEASE ends that one, and the
    original stays open until the COMMIT.
    """
    from sqlalchemy import event

    if not event.contains(connection, "release_savepoint", _duplicate_savepoint):
        event.listen(connection, "release_savepoint", _duplicate_savepoint)


def _duplicate_savepoint(connection: Any, name: str, context: Any) -> None:
    connection.exec_driver_sql(f'SAVEPOINT "{name}"')


def check_async_connection_supported(connection: Any) -> None:
    """Raises InvalidArgument unless an async connection belongs to SQLAlchemy or aiosqlite."""
    is_sqlalchemy = hasattr(connection, "get_bind") or hasattr(connection, "run_sync")
    if not is_sqlalchemy and "aiosqlite" not in class_packages_of(connection):
        raise unsupported_connection_error(connection, _SUPPORTED)


async def adapt_async_connection(connection: Any) -> tuple[Any, CallerConnection]:
    """Like `adapt_connection`, for an async connection. Also returns the underlying aiosqlite
    connection."""
    if "aiosqlite" in class_packages_of(connection):
        return connection, CallerConnection(
            UnwrappedConnection(strip_tracing_proxies(connection._conn))
        )
    if hasattr(connection, "get_bind"):
        connection = await connection.connection()
    caller = await connection.run_sync(adapt_connection)
    return (await connection.get_raw_connection()).driver_connection, caller


def submit_to_aiosqlite_thread(
    driver: Any, work: Callable[[sqlite3.Connection], T]
) -> asyncio.Future[T]:
    """Queues `work` on the thread of `driver`, an aiosqlite connection, behind its earlier calls.
    aiosqlite has no public API for this; SQLAlchemy uses the same private queue."""
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    driver._tx.put_nowait((future, partial(work, strip_tracing_proxies(driver._conn))))
    return future


def main_database_path(connection: sqlite3.Connection) -> Path:
    """Returns the path of the connection's main database. Raises InvalidArgument if it is in
    memory."""
    execute = sqlite3.Cursor(connection).execute
    rows = with_text_factory(connection, bytes, lambda: execute(_DATABASES).fetchall())
    file = next((file for _, name, file in rows if name == b"main"), b"")
    if not file:
        raise InvalidArgument("connection is to a memory database; a queue is joined on its file")
    return Path(os.fsdecode(file))


def with_text_factory(
    connection: sqlite3.Connection, factory: type[str] | type[bytes], work: Callable[[], T]
) -> T:
    """Calls `work` with the connection's `text_factory` temporarily set to `factory`."""
    original = connection.text_factory
    try:
        connection.text_factory = factory
        return work()
    finally:
        connection.text_factory = original


def verify_and_record_database_path(caller: CallerConnection, path: Path) -> None:
    """Raises InvalidArgument unless the connection's main database is the file at `path`. Otherwise
    sets `caller.file`.

    The write-ahead logs must be the same file too. Two hard links lead to one database file, but
    SQLite would keep a separate log for each of them.
    """
    main = main_database_path(caller.connection)
    try:
        same = main.samefile(path) and Path(f"{main}-wal").samefile(f"{path}-wal")
    except OSError as error:
        reraise_if_interrupt(error)
        same = False
    if not same:
        raise InvalidArgument(
            f"connection's main database is {main}, the queue is in {path}: connect to that path; "
            "an attached database cannot be joined"
        )
    caller.database_path = path


class ConnectionState:
    """Our state for an application's connection or SQLAlchemy engine.

    - `is_configured`: whether `mqlite.configure` or an integration has applied mqlite's settings to it.
    - `lock`: held while an operation uses the connection.
    - `cursors`: the connection's `BufferedCursor` objects that might have unread rows.
    """

    __slots__ = ("__weakref__", "cursors", "is_configured", "lock")

    def __init__(self) -> None:
        self.lock = new_rlock()
        self.is_configured = False
        self.cursors: WeakSet[Any] = WeakSet()

    def __call__(self) -> None:
        """Callable only so that it can be registered with a connection: see `get_connection_state`."""


_states: WeakValueDictionary[int, ConnectionState] = WeakValueDictionary()
"""The states, by the `id` of their connection or engine."""
_states_lock: Final = new_lock()


def get_connection_state(connection: sqlite3.Connection) -> ConnectionState:
    """Returns our state for this connection, creating it on first use."""
    with _states_lock:
        state = _states.get(id(connection))
        if state is None:
            # The entry must disappear with the connection, whose id may be reused, but connections
            # do not support weak references. So we register the state as an SQL function. The
            # connection then keeps the state alive for exactly as long as it is open.
            state = ConnectionState()
            sqlite3.Connection.create_function(connection, "mqlite_known", 0, state)
            _states[id(connection)] = state
        return state


def mark_engine_configured(engine: Any) -> None:
    """Records that a SQLAlchemy engine is prepared, even if it has no connection yet. An attribute
    on the engine keeps the state alive."""
    with _states_lock:
        engine.mqlite_known = _states[id(engine)] = ConnectionState()
        engine.mqlite_known.is_configured = True


def has_configured_connection() -> bool:
    """Whether this process has a prepared engine, or a prepared connection that is open."""
    with _states_lock:
        return any(state.is_configured for state in _states.values())
