"""Inspects the transaction that a caller passes as `on=`, and lets a task's step join it."""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, Protocol

from mqlite.api.operations import AsyncSending
from mqlite.errors import InvalidArgument, TransactionConflict
from mqlite.requests.base import Request, run, run_async
from mqlite.requests.resumable import SaveCheckpoint
from mqlite.stores.transactions import orm


class RequestHolder(Protocol):
    """Holds requests until the commit of a transaction that a test's queue cannot join."""

    def takes(self, on: Any) -> bool: ...

    def add_request(self, on: Any, request: Request[bool]) -> bool: ...


holder_in_test: Final[ContextVar[RequestHolder | None]] = ContextVar("mqlite_holder", default=None)
"""Set while `mqlite.testing` runs a task."""


def is_awaited(on: Any) -> bool:
    return isinstance(on, AsyncSending) if is_handle(on) else orm.is_async(on)


def is_handle(on: Any) -> bool:
    """Returns whether `on` is one of mqlite's own transactions or handles."""
    return hasattr(on, "enqueue_batch")


def check_transaction(mq: Any, on: Any, *, awaited: bool) -> None:
    """Raises if the transaction cannot be joined, so that the step fails before it has any
    effects."""
    if on is None:
        return
    if not awaited:
        _refuse_async(on)
    packages = orm.packages_of(on)
    # Skip the check for SQLAlchemy on a file: joining would begin its transaction, which may lock
    # the file while the step runs.
    on_file = not mq.remote and getattr(mq.opened.location, "path", None)
    if _holder_for(on) or ("sqlalchemy" in packages and on_file):
        return
    _joined(mq, on)
    if library := _in_autocommit(orm.unproxied(on), packages):
        raise orm.no_transaction(library)


def save_step(mq: Any, on: Any, request: SaveCheckpoint) -> None:
    """Stores a step or checkpoint in the transaction `on`."""
    _refuse_async(on)
    holder = _holder_for(on)
    stored = holder.add_request(on, request) if holder else run(_joined(mq, on), request)
    _check_stored(request.name, stored)


async def save_step_async(mq: Any, on: Any, request: SaveCheckpoint) -> None:
    """`save_step` for an async connection or transaction."""
    if holder := _holder_for(on):
        stored = holder.add_request(on, request)
    else:
        stored = await run_async(_joined(mq, on), request)
    _check_stored(request.name, stored)


def _holder_for(on: Any) -> RequestHolder | None:
    holder = holder_in_test.get()
    return holder if holder and holder.takes(on) else None


def _refuse_async(on: Any) -> None:
    if is_awaited(on):
        raise InvalidArgument(
            "on= is an async connection or transaction; await astep or acheckpoint"
        )


def _joined(mq: Any, on: Any) -> Any:
    """Returns a handle to the worker's queue inside the transaction `on`. Raises the errors of
    `mq.join`."""
    if is_handle(on):
        return on
    if not hasattr(mq, "join"):
        raise InvalidArgument(
            "on= cannot join a transaction, because this worker reaches its queue through a broker"
        )
    return mq.join(on)


def _in_autocommit(on: Any, packages: set[str]) -> str:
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
    """Remembers the current transaction of `on`, so that it can be rolled back.

    A task that commits manually leaves its transaction open when a wait or a drain stops the job,
    and on SQLite that blocks every writer. The transaction counts as open only if it is
    recognizably the same one, because a pool may have given the connection to other code.
    """

    def __init__(self, on: Any) -> None:
        self.on = on
        self._owner = orm.unproxied(on)
        if "sqlalchemy" in orm.packages_of(on) and hasattr(on, "session_factory"):
            self._owner = on()
        self._identity = self._current()

    def is_open(self) -> bool:
        return self._identity is not None and self._current() == self._identity

    def roll_back(self) -> Any:
        """Rolls the transaction back if it is still open. Returns an awaitable if the connection is
        async."""
        return self._owner.rollback() if self.is_open() else None

    def _current(self) -> Any:
        owner, packages = self._owner, orm.packages_of(self._owner)
        if "sqlalchemy" in packages:
            sync = getattr(owner, "sync_session", None) or getattr(owner, "sync_connection", owner)
            return sync.get_transaction()
        if not packages.isdisjoint(("sqlite3", "aiosqlite")):
            with suppress(sqlite3.ProgrammingError, ValueError):  # the connection is closed
                return owner.total_changes if owner.in_transaction else None
        return None


def _check_stored(name: str, stored: bool) -> None:
    """Raises TransactionConflict if an earlier run stored the step first.

    That happens when a worker died with a commit in progress, which this run did not see at its
    start.
    """
    if not stored:
        raise TransactionConflict(
            f"an earlier run has committed step {name!r} meanwhile: roll this transaction back"
        )
