"""Stores a task's steps in the task's own database transaction.

A task can run more than once, for example after a failure. A *step* is a function call whose result
is stored, so that later runs can skip the call. The task can pass its open transaction to
`current_task().using(on=...)`. A step's result then commits together with the task's own writes.

In this module, `connection` is whatever the task passed as `on=`. That can be a driver's
connection, an ORM's session, an mqlite transaction, or an mqlite *handle*: an object such as `MQ`
that runs queue operations.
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
    """Delays the requests that save steps until the task's transaction commits.

    Only `mqlite.testing` uses a holder, when mqlite cannot write in that transaction. For example,
    the test's queue may be in memory, and not in the application's database.
    """

    def should_hold(self, connection: Any, /) -> bool:
        """Returns whether the requests for this connection must be held."""
        ...

    def hold_request(self, connection: Any, request: Request[bool], /) -> bool:
        """Holds a request that saves a step, and returns the response that it would get."""
        ...


test_request_holder: Final[ContextVar[RequestHolder | None]] = ContextVar(
    "mqlite_holder", default=None
)
"""Set while `mqlite.testing` runs a task."""


def is_async_connection(connection: Any) -> bool:
    if is_mqlite_handle(connection):
        return isinstance(connection, AsyncOutboxOperations)  # the base of all async handles
    return orm.is_async(connection)


def is_mqlite_handle(connection: Any) -> bool:
    """Returns whether this is one of mqlite's own handles or transactions."""
    return hasattr(connection, "enqueue_batch")


def check_transaction(worker_mq: Any, connection: Any, *, allow_async: bool) -> None:
    """Raises if a step cannot be stored through this connection, so that the step fails before it
    has any effects. `worker_mq` is the worker's handle to its database or broker."""
    if connection is None:
        return
    if not allow_async:
        _refuse_async(connection)
    libraries = orm.class_packages_of(connection)
    is_sqlite_file = not worker_mq.remote and getattr(worker_mq.opened.location, "path", None)
    if _test_holder_for(connection):  # the step will not be written through this connection
        return
    if "sqlalchemy" in libraries and is_sqlite_file:
        # Skip the checks below, because they would begin the SQLAlchemy session's transaction. That
        # transaction could keep the SQLite file locked for as long as the step runs.
        return
    _handle_in_transaction(worker_mq, connection)  # only for the errors that it raises
    if library := _autocommitting_library_name(orm.strip_tracing_proxies(connection), libraries):
        raise orm.no_transaction_error(library)


def save_step(worker_mq: Any, connection: Any, request: SaveCheckpoint) -> None:
    """Stores a step in the connection's open transaction. `SaveCheckpoint` is the request that
    stores a step's result."""
    _refuse_async(connection)
    if holder := _test_holder_for(connection):
        was_stored = holder.hold_request(connection, request)
    else:
        was_stored = run_requests(_handle_in_transaction(worker_mq, connection), request)
    _raise_if_not_stored(request.name, was_stored)


async def save_step_async(worker_mq: Any, connection: Any, request: SaveCheckpoint) -> None:
    """`save_step` for an async connection."""
    if holder := _test_holder_for(connection):
        was_stored = holder.hold_request(connection, request)
    else:
        handle = _handle_in_transaction(worker_mq, connection)
        was_stored = await run_requests_async(handle, request)
    _raise_if_not_stored(request.name, was_stored)


def _test_holder_for(connection: Any) -> RequestHolder | None:
    holder = test_request_holder.get()
    return holder if holder and holder.should_hold(connection) else None


def _refuse_async(connection: Any) -> None:
    if is_async_connection(connection):
        raise InvalidArgument(
            "on= is an async connection or transaction; await astep or acheckpoint"
        )


def _handle_in_transaction(worker_mq: Any, connection: Any) -> Any:
    """Returns a handle whose requests run inside the connection's transaction."""
    if is_mqlite_handle(connection):
        return connection
    if not hasattr(worker_mq, "join"):
        raise InvalidArgument(
            "on= cannot join a transaction, because this worker reaches its queue through a broker"
        )
    return worker_mq.join(connection)


def _autocommitting_library_name(connection: Any, libraries: set[str]) -> str:
    """Returns the name of the connection's library if the connection commits each statement
    immediately, and otherwise ""."""
    if "django" in libraries:
        return "Django" if connection.get_autocommit() else ""
    if "psycopg" in libraries:
        # The status is 0 if no transaction is open.
        return "psycopg" if connection.autocommit and not connection.info.transaction_status else ""
    if "asyncpg" in libraries:
        return "" if connection.is_in_transaction() else "asyncpg"
    if isinstance(connection, sqlite3.Connection) and not connection.in_transaction:
        # sqlite3 begins a transaction at the next write, unless one of these settings prevents it.
        # `autocommit` (Python 3.12+) defaults to -1, which is truthy, hence `is True`.
        is_autocommit = (
            connection.isolation_level is None or getattr(connection, "autocommit", 0) is True
        )
        return "sqlite3" if is_autocommit else ""
    return ""


class StepTransaction:
    """Remembers the transaction that is open on a connection, so that it can be rolled back later.

    A task may never reach its own `commit()`. For example, the task may be suspended to wait for
    something, or its worker may shut down. On SQLite, the transaction that is left open would block
    every other writer.

    By the time of the rollback, a pool may have given the connection to other code. So this class
    first checks that the open transaction is still the task's.
    """

    def __init__(self, connection: Any) -> None:
        self.given_connection = connection
        """The object that the task passed, which may be a proxy for `_connection`."""
        self._connection = orm.strip_tracing_proxies(connection)
        is_sqlalchemy = "sqlalchemy" in orm.class_packages_of(connection)
        if is_sqlalchemy and hasattr(connection, "session_factory"):
            self._connection = connection()  # calling a `scoped_session` returns its session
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
        connection = self._connection
        libraries = orm.class_packages_of(connection)
        if "sqlalchemy" in libraries:
            sync_connection = getattr(connection, "sync_session", None) or getattr(
                connection, "sync_connection", connection
            )
            return sync_connection.get_transaction()
        if "sqlite3" in libraries or "aiosqlite" in libraries:
            # SQLite has no transaction ids, so use the connection's count of changed rows instead.
            # Any later write changes the count, so `is_open` then assumes a different transaction.
            with suppress(sqlite3.ProgrammingError, ValueError):  # the connection is closed
                return connection.total_changes if connection.in_transaction else None
        return None


def _raise_if_not_stored(name: str, was_stored: bool) -> None:
    """Raises TransactionConflict if an earlier run has stored the step first.

    That happens in this sequence of events:

    1. The earlier run's worker sends its commit, and dies.
    2. This run reads the job's stored steps, and does not find the step.
    3. The earlier commit takes effect.
    """
    if not was_stored:
        raise TransactionConflict(
            f"an earlier run has committed step {name!r} meanwhile: roll this transaction back"
        )
