"""The connections callers hand over: whose they are, and the sqlite3 connection inside."""

from __future__ import annotations

import os
import sqlite3
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from mqlite.deferred import asyncio
from mqlite.errors import InvalidArgument, TransactionClosed
from mqlite.interrupts import pass_over
from mqlite.stores import packages_of

T = TypeVar("T")

DEFERRED_FIX: Final = {
    "sqlite3": "begin it with `connection.execute('BEGIN IMMEDIATE')` before its first statement "
    "(with `autocommit=False`, which begins by itself, set `autocommit` to True first)",
    "SQLAlchemy": "call `mqlite.configure(engine)` once after creating the engine, and have nothing "
    "else emit BEGIN",
    "Django": "call `mqlite.configure(connection)` in a receiver of `connection_created`",
}
AUTOCOMMIT_FIX: Final = {
    "sqlite3": "begin one with `connection.execute('BEGIN IMMEDIATE')`",
    "SQLAlchemy": "do not use the AUTOCOMMIT isolation level",
    "Django": "use it inside `transaction.atomic()`",
}

# Not a SELECT from pragma_database_list: that would begin reading in the caller's transaction.
_DATABASES: Final = "PRAGMA database_list"


class Caller:
    """A caller's connection, and the library it came from."""

    def __init__(self, connection: sqlite3.Connection, library: str) -> None:
        self.connection = connection
        self.library = library
        self.file = Path()
        """Its main database, once somebody has looked."""

    def check(self) -> None:
        """Raises TransactionClosed where the library says that the transaction it was handed over in
        has ended."""

    @property
    def commits_by_itself(self) -> bool:
        """Whether nobody would end a transaction that is begun now."""
        return (
            self.connection.isolation_level is None
            or getattr(self.connection, "autocommit", None) is True
        )


class SqlalchemyCaller(Caller):
    def __init__(self, connection: sqlite3.Connection, transaction: Any) -> None:
        super().__init__(connection, "SQLAlchemy")
        self._transaction = transaction

    def check(self) -> None:
        # The pool may have given the sqlite3 connection to somebody else by then.
        if not self._transaction.is_active:
            raise TransactionClosed("the SQLAlchemy transaction it was joined in has ended")


class DjangoCaller(Caller):
    def __init__(self, connection: sqlite3.Connection, wrapper: Any) -> None:
        super().__init__(connection, "Django")
        self._wrapper = wrapper

    @property
    def commits_by_itself(self) -> bool:
        autocommit: bool = self._wrapper.get_autocommit()
        return autocommit


def recognise(connection: Any) -> Caller:
    """The sqlite3 connection of a `sqlite3.Connection`, a SQLAlchemy `Connection` or
    `Session`, or a Django database connection.

    Raises InvalidArgument for anything else, naming what it is.
    """
    if isinstance(connection, sqlite3.Connection):
        return Caller(connection, "sqlite3")
    packages = packages_of(connection)
    if "sqlalchemy" in packages:
        return _from_sqlalchemy(connection)
    if "django" in packages and hasattr(connection, "ensure_connection"):
        connection.ensure_connection()
        return DjangoCaller(_checked(connection.connection), connection)
    raise _refused(connection)


def _from_sqlalchemy(connection: Any) -> Caller:
    if hasattr(connection, "get_bind"):
        connection = connection.connection()
    if not hasattr(connection, "exec_driver_sql"):
        raise _refused(connection)
    if not connection.in_transaction():
        # What any statement would do; without it SQLAlchemy would not commit ours.
        connection.begin()
    inner = driver_of(connection)
    if "aiosqlite" in packages_of(inner):
        inner = inner._conn
    inner = _checked(inner)
    if inner.isolation_level is not None:
        _keep_savepoints(connection)
    return SqlalchemyCaller(inner, connection.get_transaction())


def driver_of(connection: Any) -> Any:
    """The driver's connection inside one of SQLAlchemy's."""
    pooled = connection.connection.dbapi_connection
    return getattr(pooled, "driver_connection", pooled)


def _keep_savepoints(connection: Any) -> None:
    """Without an explicit BEGIN the outermost `begin_nested` is SQLite's whole transaction,
    which its RELEASE would commit before the caller does."""
    from sqlalchemy import event

    if not event.contains(connection, "release_savepoint", _double):
        event.listen(connection, "release_savepoint", _double)


def _double(connection: Any, name: str, context: Any) -> None:
    # The RELEASE that follows ends this one, and leaves the first for the COMMIT.
    connection.exec_driver_sql(f'SAVEPOINT "{name}"')


def _checked(connection: Any) -> sqlite3.Connection:
    if isinstance(connection, sqlite3.Connection):
        return connection
    raise _refused(connection)


def _refused(connection: Any) -> InvalidArgument:
    kind = f"{type(connection).__module__}.{type(connection).__qualname__}"
    return InvalidArgument(
        f"connection is of type {kind}; use one of the standard library's sqlite3, of aiosqlite, a "
        "SQLAlchemy Connection or Session over these, sync or async, or Django's. Another SQLite library "
        "in the same process can break the file's locks"
    )


def check_async(connection: Any) -> None:
    """Raises InvalidArgument where a connection whose methods are awaited is of no library that is
    known here, naming what it is."""
    alchemy = hasattr(connection, "get_bind") or hasattr(connection, "run_sync")
    if not alchemy and "aiosqlite" not in packages_of(connection):
        raise _refused(connection)


async def recognise_async(connection: Any) -> tuple[Any, Caller]:
    """The aiosqlite connection that is, or is inside of, one whose methods are awaited; and what
    `recognise` says of it. Raises InvalidArgument."""
    if "aiosqlite" in packages_of(connection):
        return connection, Caller(connection._conn, "sqlite3")
    if hasattr(connection, "get_bind"):
        connection = await connection.connection()
    caller = await connection.run_sync(recognise)
    return (await connection.get_raw_connection()).driver_connection, caller


def post(driver: Any, work: Callable[[sqlite3.Connection], T]) -> asyncio.Future[T]:
    """Have an aiosqlite connection's own thread do this, after all that was asked of it before. There is
    no public way; SQLAlchemy takes the same."""
    answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    driver._tx.put_nowait((answer, partial(work, driver._conn)))
    return answer


def main_file(connection: sqlite3.Connection) -> Path:
    """The file of the connection's main database. Raises InvalidArgument where it has none."""
    look = sqlite3.Cursor(connection).execute
    rows = with_text(connection, bytes, lambda: look(_DATABASES).fetchall())
    file = next((file for _, name, file in rows if name == b"main"), b"")
    if not file:
        raise InvalidArgument("connection is to a memory database; a queue is joined on its file")
    return Path(os.fsdecode(file))


def with_text(
    connection: sqlite3.Connection, factory: type[str] | type[bytes], work: Callable[[], T]
) -> T:
    """What `work` answers, with text as `factory` makes it, whatever the caller's connection makes
    of it."""
    theirs = connection.text_factory
    try:
        connection.text_factory = factory
        return work()
    finally:
        connection.text_factory = theirs


def same_file(caller: Caller, path: Path) -> None:
    """Raises InvalidArgument unless the connection's main database is the file at `path`, with
    the same log: by another name of the file it would have one of its own."""
    main = main_file(caller.connection)
    try:
        same = main.samefile(path) and Path(f"{main}-wal").samefile(f"{path}-wal")
    except OSError as error:
        pass_over(error)
        same = False
    if not same:
        raise InvalidArgument(
            f"connection's main database is {main}, the queue is in {path}: connect to that path; "
            "an attached database cannot be joined"
        )
    caller.file = path


class Known:
    """What is known of a connection of a caller's, or an engine: whether it was prepared. `lock` is
    held by whoever works on it."""

    __slots__ = ("__weakref__", "lock", "prepared")

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.prepared = False

    def __call__(self) -> None:
        """Callable only so that it can be registered with a connection: see `remember`."""


_known: WeakValueDictionary[int, Known] = WeakValueDictionary()
_knowing: Final = threading.Lock()


def remember(connection: sqlite3.Connection) -> Known:
    """What is known of this connection."""
    with _knowing:
        known = _known.get(id(connection))
        if known is None:
            # Connections cannot be referenced weakly and ids are used again; what is
            # registered with one lives exactly as long as it is open.
            known = Known()
            sqlite3.Connection.create_function(connection, "mqlite_known", 0, known)
            _known[id(connection)] = known
        return known


def remember_engine(engine: Any) -> None:
    """It prepares its connections, though it may have none yet."""
    with _knowing:
        engine.mqlite_known = _known[id(engine)] = Known()
        engine.mqlite_known.prepared = True


def any_prepared() -> bool:
    """Whether this process has a connection open that was prepared, or an engine."""
    with _knowing:
        return any(known.prepared for known in _known.values())
