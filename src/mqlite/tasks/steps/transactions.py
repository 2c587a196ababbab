"""Stores a task's steps in the task's own database transaction.

The task can pass its open transaction to `current_task().using(on=...)`. A step's result then
commits together with the task's own writes.

Inside `mq.transaction()`, the worker's handle refuses all requests. A run can still load its records
through that transaction, but a step that is saved there needs `on=`, or it raises InTransaction.

In this module, `connection` is whatever the task passed as `on=`. That can be a driver's
connection, an ORM's session, an mqlite transaction, or an mqlite *handle*: an object such as `MQ`
that runs queue operations.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from contextvars import ContextVar
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, Final, Protocol

from mqlite.api.operations import AsyncOutboxOperations
from mqlite.errors import InvalidArgument, LockLost, TransactionConflict
from mqlite.requests.base import Request, RequestGenerator
from mqlite.requests.resumable import SaveCheckpoint, SaveStepErrors
from mqlite.stores.transactions import orm
from mqlite.stores.transactions.lifecycle import (
    HeldAsyncTransaction,
    HeldTransaction,
    get_context_transactions,
)
from mqlite.tasks.steps.concurrency import current_caller

if TYPE_CHECKING:
    from mqlite.receiver.deliveries import AnyDelivery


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


def check_transaction(message: AnyDelivery, connection: Any) -> None:
    """Raises if a step of the message's job cannot be stored through this connection, so that the
    step fails before it has any effects."""
    if connection is not None:
        refuse_async(connection)
        with suppress(LockLost):  # The trial has no lease, so this error means that it has passed.
            _try_writing(message, connection)


async def check_transaction_async(message: AnyDelivery, connection: Any) -> None:
    if connection is not None:
        with suppress(LockLost):
            if isawaitable(trial := _try_writing(message, connection)):
                await trial


def _try_writing(message: AnyDelivery, connection: Any) -> Any:
    """Sends a request that passes all checks of a save, and then raises LockLost because it has no
    lease. That error rolls the request back, which releases its locks. In an open SQLite
    transaction, the request stops before it takes the lock."""
    if _test_holder_for(connection):  # the step will not be written through this connection
        return None
    if _is_sqlalchemy_on_file(connection, _sqlite_path(message.mq)):
        # The request would begin the session's transaction, which could keep the file locked for as
        # long as the step runs.
        return None
    handle = _handle_in_transaction(message.mq, connection)
    return (
        None if getattr(handle, "remote", False) else handle.do(SaveStepErrors(queue=message.queue))
    )


def _sqlite_path(worker_mq: Any) -> Any:
    return None if worker_mq.remote else getattr(worker_mq.opened.location, "path", None)


def _is_sqlalchemy_on_file(connection: Any, path: Any) -> bool:
    """Whether the settings of a SQLAlchemy session or connection show that it uses this SQLite
    file, with transactions."""
    if not path or "sqlalchemy" not in orm.class_packages_of(connection):
        return False
    if hasattr(connection, "get_bind"):
        bind = connection.get_bind()
    elif hasattr(connection, "exec_driver_sql"):
        bind = getattr(connection, "sync_connection", connection)
    else:
        return False
    database = os.path.realpath(bind.engine.url.database or "")
    return not orm.is_sqlalchemy_autocommit(bind) and database == os.path.realpath(path)


def may_block_writes(worker_mq: Any, connection: Any) -> bool:
    """Whether the worker's own writes might have to wait for the connection's transaction."""
    if connection is None or worker_mq.remote or _test_holder_for(connection):
        return False
    if _sqlite_path(worker_mq):
        # Only a driver's connection has this as a plain attribute.
        return getattr(connection, "in_transaction", None) is not False
    return _open_mqlite_transaction(worker_mq) is not None


def caller_blocks_writes(worker_mq: Any, known: Iterable[StepTransaction]) -> bool:
    """Whether the caller has a transaction open that is certain to block the worker's writes."""
    if worker_mq.remote:
        return False
    has_written = any(each.writer is current_caller() and each.is_open() for each in known)
    if (path := _sqlite_path(worker_mq)) and (has_written or _django_holds_lock(path)):
        return True
    return _open_mqlite_transaction(worker_mq) is not None


def is_queue_file(worker_mq: Any, file: str) -> bool:
    path = _sqlite_path(worker_mq)
    return bool(path and file) and os.path.realpath(file) == os.path.realpath(path)


def _django_holds_lock(path: Any) -> bool:
    if not (connections := orm.django_connections()):
        return False
    from mqlite.stores.sqlite.transactions import django_setup

    return any(
        each.in_atomic_block
        and each.vendor == "sqlite"
        and os.path.realpath(each.settings_dict["NAME"]) == os.path.realpath(path)
        and django_setup.holds_write_lock(each)
        for each in connections
    )


def callers_transaction(worker_mq: Any, on: Any) -> Any:
    """Returns a handle for the caller's open `mq.transaction()` on the worker's database, or None
    if the caller has none."""
    if worker_mq.remote or (opened := _open_mqlite_transaction(worker_mq)) is None:
        return None
    from mqlite.embedded.transaction import AsyncTransaction, Transaction  # A client needs neither.

    if isinstance(on, Transaction | AsyncTransaction):
        return on
    core = worker_mq.core
    handle = Transaction(opened, worker_mq.clock, core.send_builder, core.store.name_cache)
    if opened.executor is None:
        return handle
    return AsyncTransaction(HeldAsyncTransaction(opened, opened.executor, False), handle)


def _open_mqlite_transaction(worker_mq: Any) -> HeldTransaction | None:
    for each in get_context_transactions():
        if each.is_open and each.store is worker_mq.core.store:
            return each
    return None


def prepare_save(
    worker_mq: Any,
    connection: Any,
    request: SaveCheckpoint,
    earlier: Iterable[Request[None]],
    later: Iterable[Request[Any]],
) -> tuple[Any, RequestGenerator[None]]:
    """Returns a handle, and the requests with which it stores a step in the connection's open
    transaction, between the `earlier` and `later` requests that could not run outside of it."""
    holder = _test_holder_for(connection)

    def requests() -> RequestGenerator[None]:
        if is_blocking := may_block_writes(worker_mq, connection):
            yield from earlier
        if not (holder.hold_request(connection, request) if holder else (yield request)):
            # An earlier run's worker sent its commit and died. That commit took effect only after
            # this run had read the job's steps.
            raise TransactionConflict(
                f"an earlier run has committed step {request.name!r} meanwhile: roll this"
                " transaction back"
            )
        if is_blocking:
            yield from later

    return worker_mq if holder else _handle_in_transaction(worker_mq, connection), requests()


def _test_holder_for(connection: Any) -> RequestHolder | None:
    holder = test_request_holder.get()
    return holder if holder and holder.should_hold(connection) else None


def refuse_async(connection: Any) -> None:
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


class StepTransaction:
    """Remembers the transaction that is open on a connection, so that it can be rolled back later.

    A task may never reach its own `commit()`. For example, the task may be suspended to wait for
    something, or its worker may shut down. On SQLite, the transaction that is left open would block
    every other writer.

    By the time of the rollback, a pool may have given the connection to other code. So this class
    first checks that the open transaction is still the task's.
    """

    def __init__(self, connection: Any, writer: Any) -> None:
        self.writer = writer
        """The thread or asyncio task that has stored a record in the transaction, or None."""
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
            import sqlite3  # A broker's client also works on a Python without this module.

            # SQLite has no transaction ids, so use the connection's count of changed rows instead.
            # Any later write changes the count, so `is_open` then assumes a different transaction.
            with suppress(sqlite3.ProgrammingError, ValueError):  # the connection is closed
                return connection.total_changes if connection.in_transaction else None
        return None
