"""Inspects the transaction that a task passes as `on=`, and stores the task's steps in it.

A step is a function call whose result the job stores, so that later runs can skip the call.

`on` is a driver's connection, an ORM's session, or one of mqlite's own handles or transactions.
`mq` is the worker's handle to its database or broker. To join `on` means to get a handle whose
requests run inside that transaction.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, Protocol

from mqlite.api.operations import AsyncOutboxOperations
from mqlite.errors import InvalidArgument, TransactionConflict
from mqlite.requests.base import Request, run_requests, run_requests_async
from mqlite.requests.resumable import SaveCheckpoint
from mqlite.stores.transactions import orm


class RequestHolder(Protocol):
    """A stand-in, in tests, for joining a transaction that the test's database cannot join. It
    holds back the requests for such a transaction until the transaction commits."""

    def should_hold(self, on: Any) -> bool:
        """Returns whether the requests for `on` must be held."""
        ...

    def hold_request(self, on: Any, request: Request[bool]) -> bool:
        """Holds the request, and returns whether the step counts as stored."""
        ...


test_request_holder: Final[ContextVar[RequestHolder | None]] = ContextVar(
    "mqlite_holder", default=None
)
"""Set while `mqlite.testing` runs a task."""


def is_async_connection(on: Any) -> bool:
    """Returns whether `on` is async."""
    return isinstance(on, AsyncOutboxOperations) if is_mqlite_handle(on) else orm.is_async(on)


def is_mqlite_handle(on: Any) -> bool:
    """Returns whether `on` is one of mqlite's own transactions or handles."""
    return hasattr(on, "enqueue_batch")


def check_transaction(mq: Any, on: Any, *, allow_async: bool) -> None:
    """Raises if the transaction cannot be joined, so that the step fails before it has any effects.
    `allow_async` is true for `astep`, which can also use an async connection."""
    if on is None:
        return
    if not allow_async:
        _refuse_async(on)
    packages = orm.class_packages_of(on)  # the libraries that define its class and base classes
    # Skip the check for SQLAlchemy on SQLite: joining would begin the session's transaction, which
    # may lock the file while the step runs.
    is_sqlite_file = not mq.remote and getattr(mq.opened.location, "path", None)
    if _holder_for(on) or ("sqlalchemy" in packages and is_sqlite_file):
        return
    _join(mq, on)  # only for the errors that it raises
    if library := _autocommit_library(orm.strip_tracing_proxies(on), packages):
        raise orm.no_transaction_error(library)


def save_step(mq: Any, on: Any, request: SaveCheckpoint) -> None:
    """Stores a step or checkpoint in the transaction `on`."""
    _refuse_async(on)
    holder = _holder_for(on)
    stored = holder.hold_request(on, request) if holder else run_requests(_join(mq, on), request)
    _check_stored(request.name, stored)


async def save_step_async(mq: Any, on: Any, request: SaveCheckpoint) -> None:
    """`save_step` for an async connection or transaction."""
    if holder := _holder_for(on):
        stored = holder.hold_request(on, request)
    else:
        stored = await run_requests_async(_join(mq, on), request)
    _check_stored(request.name, stored)


def _holder_for(on: Any) -> RequestHolder | None:
    holder = test_request_holder.get()
    return holder if holder and holder.should_hold(on) else None


def _refuse_async(on: Any) -> None:
    if is_async_connection(on):
        raise InvalidArgument(
            "on= is an async connection or transaction; await astep or acheckpoint"
        )


def _join(mq: Any, on: Any) -> Any:
    """Returns a handle whose requests run inside the transaction `on`. Raises the errors of
    `mq.join`."""
    if is_mqlite_handle(on):
        return on
    if not hasattr(mq, "join"):
        raise InvalidArgument(
            "on= cannot join a transaction, because this worker reaches its queue through a broker"
        )
    return mq.join(on)


def _autocommit_library(on: Any, packages: set[str]) -> str:
    """Returns the name of the connection's library if it is in autocommit mode, and otherwise
    ""."""
    if "django" in packages:
        return "Django" if on.get_autocommit() else ""
    if "psycopg" in packages:
        return "psycopg" if on.autocommit and not on.info.transaction_status else ""
    if "asyncpg" in packages:
        return "" if on.is_in_transaction() else "asyncpg"
    if isinstance(on, sqlite3.Connection) and not on.in_transaction:
        return (
            "sqlite3" if on.isolation_level is None or getattr(on, "autocommit", 0) is True else ""
        )
    return ""


class StepTransaction:
    """Remembers the transaction that is open on `on`, so that it can be rolled back later.

    A wait or a worker's shutdown can interrupt a task before it reaches its own `commit()`. On
    SQLite, the transaction that it leaves open blocks every writer.

    Only that same transaction may be rolled back, because a pool may meanwhile have given the
    connection to other code.
    """

    def __init__(self, on: Any) -> None:
        self.on = on
        self._connection = orm.strip_tracing_proxies(on)
        if "sqlalchemy" in orm.class_packages_of(on) and hasattr(on, "session_factory"):
            self._connection = on()  # a `scoped_session` returns its current session when called
        self._transaction_id = self._current_transaction_id()

    def is_open(self) -> bool:
        return (
            self._transaction_id is not None
            and self._current_transaction_id() == self._transaction_id
        )

    def roll_back(self) -> Any:
        """Rolls the transaction back if it is still open. Returns an awaitable if the connection is
        async."""
        return self._connection.rollback() if self.is_open() else None

    def _current_transaction_id(self) -> Any:
        """Returns a value that identifies the open transaction; None if there is none, or if the
        library offers no such value."""
        connection, packages = self._connection, orm.class_packages_of(self._connection)
        if "sqlalchemy" in packages:
            sync_connection = getattr(connection, "sync_session", None) or getattr(
                connection, "sync_connection", connection
            )
            return sync_connection.get_transaction()
        if not packages.isdisjoint(("sqlite3", "aiosqlite")):
            # SQLite has no transaction ids, so the count of changed rows stands in for one: any
            # later write changes it.
            with suppress(sqlite3.ProgrammingError, ValueError):  # the connection is closed
                return connection.total_changes if connection.in_transaction else None
        return None


def _check_stored(name: str, stored: bool) -> None:
    """Raises TransactionConflict if `stored` is false, which means that an earlier run stored the
    step first.

    That happens when the earlier run's worker died during a commit, and the commit took effect only
    after this run had read the job's stored steps.
    """
    if not stored:
        raise TransactionConflict(
            f"an earlier run has committed step {name!r} meanwhile: roll this transaction back"
        )
