"""Inspects the transaction that a caller passes as `on=`, and lets a task's step join it."""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from typing import Any

from mqlite.api.operations import AsyncSending
from mqlite.errors import InvalidArgument, TransactionConflict
from mqlite.stores.transactions import orm


def is_awaited(on: Any) -> bool:
    return isinstance(on, AsyncSending) if is_handle(on) else orm.is_async(on)


def is_handle(on: Any) -> bool:
    """Returns whether `on` is one of mqlite's own transactions or handles."""
    return hasattr(on, "enqueue_batch")


def joined(mq: Any, on: Any, *, awaited: bool) -> Any:
    """Returns a handle to the worker's queue inside the transaction `on`. Raises the errors of
    `mq.join`."""
    if not awaited and is_awaited(on):
        raise InvalidArgument(
            "on= is an async connection or transaction; await astep or acheckpoint"
        )
    if is_handle(on):
        return on
    if not hasattr(mq, "join"):
        raise InvalidArgument(
            "on= cannot join a transaction, because this worker reaches its queue through a broker"
        )
    return mq.join(on)


def check_transaction(mq: Any, on: Any, *, awaited: bool) -> None:
    """Raises if the transaction cannot be joined, so that the step fails before it has any
    effects."""
    if on is None:
        return
    packages = orm.packages_of(on)
    # Skip the check for SQLAlchemy on a file: joining would begin its transaction, which may lock
    # the file while the step runs.
    on_file = not mq.remote and getattr(mq.opened.location, "path", None)
    if "sqlalchemy" in packages and on_file and (awaited or not is_awaited(on)):
        return
    joined(mq, on, awaited=awaited)
    if library := _in_autocommit(orm.unproxied(on), packages):
        raise orm.no_transaction(library)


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


def check_stored(name: str, stored: bool) -> None:
    """Raises TransactionConflict if an earlier run stored the step first.

    That happens when a worker died with a commit in progress, which this run did not see at its
    start.
    """
    if not stored:
        raise TransactionConflict(
            f"an earlier run has committed step {name!r} meanwhile: roll this transaction back"
        )
