"""Adapts the connections that callers pass in, and finds the `sqlite3` connection inside."""

from __future__ import annotations

import os
import sqlite3
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar
from weakref import WeakSet, WeakValueDictionary

from mqlite.errors import InvalidArgument
from mqlite.runtime.interrupts import pass_over
from mqlite.runtime.lazy_imports import asyncio
from mqlite.stores.transactions.orm import Unwrapped, packages_of, unproxied, unsupported, unwrap

T = TypeVar("T")

DEFERRED_FIX: Final = {
    "sqlite3": (
        "begin it with `connection.execute('BEGIN IMMEDIATE')` before its first statement "
        "(with `autocommit=False`, which begins one implicitly, set `autocommit` to True "
        "first)"
    ),
    "SQLAlchemy": "call `mqlite.configure(engine)` once after creating the engine, and have nothing "
    "else emit BEGIN",
    "Django": "call `mqlite.configure(connection)` in a receiver of `connection_created`",
}
_SUPPORTED: Final = (
    "use a connection of the standard library's sqlite3 or of aiosqlite, a sync or "
    "async SQLAlchemy Connection or Session over these, or Django's. Another SQLite "
    "library in the same process can break the file's locks"
)

# Not a SELECT from pragma_database_list: that would begin reading in the caller's transaction.
_DATABASES: Final = "PRAGMA database_list"


class Caller:
    """An application's sqlite3 connection, and the library it came from."""

    def __init__(self, found: Unwrapped) -> None:
        self.connection: sqlite3.Connection = found.driver
        self.library = found.orm or "sqlite3"
        self.check = found.check
        self.file = Path()
        """Its main database, once that has been checked."""
        self._wrapper = found.wrapper

    @property
    def commits_by_itself(self) -> bool:
        """Whether it is in autocommit mode, so that a transaction begun now would never be ended."""
        if self.library == "Django":
            return bool(self._wrapper.get_autocommit())
        return (
            self.connection.isolation_level is None
            or getattr(self.connection, "autocommit", None) is True
        )


def recognise(connection: Any) -> Caller:
    """Accept a `sqlite3.Connection`, a SQLAlchemy `Connection` or `Session`, or a Django connection.
    Raises InvalidArgument for anything else."""
    found = unwrap(connection)
    alchemy = found.orm == "SQLAlchemy"
    if alchemy and "aiosqlite" in packages_of(found.driver):
        found = found._replace(driver=unproxied(found.driver._conn))
    if not isinstance(found.driver, sqlite3.Connection):
        raise unsupported(found.driver, _SUPPORTED)
    if alchemy and found.driver.isolation_level is not None:
        _keep_savepoints(found.wrapper)
    return Caller(found)


def _keep_savepoints(connection: Any) -> None:
    """Without an explicit BEGIN the outermost `begin_nested` is SQLite's whole transaction,
    which its RELEASE would commit before the caller does."""
    from sqlalchemy import event

    if not event.contains(connection, "release_savepoint", _double):
        event.listen(connection, "release_savepoint", _double)


def _double(connection: Any, name: str, context: Any) -> None:
    # The RELEASE that follows ends this one, and leaves the first for the COMMIT.
    connection.exec_driver_sql(f'SAVEPOINT "{name}"')


def check_async(connection: Any) -> None:
    """Raises InvalidArgument where a connection whose methods are awaited is of no library that is
    known here, naming what it is."""
    alchemy = hasattr(connection, "get_bind") or hasattr(connection, "run_sync")
    if not alchemy and "aiosqlite" not in packages_of(connection):
        raise unsupported(connection, _SUPPORTED)


async def recognise_async(connection: Any) -> tuple[Any, Caller]:
    """The aiosqlite connection that is, or is inside of, one whose methods are awaited; and what
    `recognise` says of it. Raises InvalidArgument."""
    if "aiosqlite" in packages_of(connection):
        return connection, Caller(Unwrapped(unproxied(connection._conn)))
    if hasattr(connection, "get_bind"):
        connection = await connection.connection()
    caller = await connection.run_sync(recognise)
    return (await connection.get_raw_connection()).driver_connection, caller


def post(driver: Any, work: Callable[[sqlite3.Connection], T]) -> asyncio.Future[T]:
    """Have an aiosqlite connection's own thread do this, after all that was asked of it before. There is
    no public way; SQLAlchemy takes the same."""
    answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    driver._tx.put_nowait((answer, partial(work, unproxied(driver._conn))))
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
    held by whoever works on it. `cursors` are its `BufferedCursor`s that may have unread rows."""

    __slots__ = ("__weakref__", "cursors", "lock", "prepared")

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.prepared = False
        self.cursors: WeakSet[Any] = WeakSet()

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
