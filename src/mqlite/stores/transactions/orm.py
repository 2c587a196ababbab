"""Finds the driver's connection inside a SQLAlchemy or Django connection, or a tracing proxy.

mqlite needs the driver's connection to run its own statements in the application's transaction.
This module imports neither SQLAlchemy nor Django.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from mqlite.errors import InvalidArgument, TransactionClosed

_AUTOCOMMIT_ADVICE: Final = {
    "sqlite3": "begin one with `connection.execute('BEGIN IMMEDIATE')`",
    "psycopg": "use it inside `connection.transaction()`",
    "asyncpg": "use it inside `connection.transaction()`",
    "SQLAlchemy": "do not use the AUTOCOMMIT isolation level",
    "Django": "use it inside `transaction.atomic()`",
}

join_observers: Final[list[Callable[[str, Any], None]]] = []
"""Each is called with an ORM's name and its sync connection, when mqlite joins that transaction."""


class UnwrappedConnection(NamedTuple):
    """The layers of an application's connection."""

    driver_connection: Any
    """The connection of the database driver, such as `sqlite3` or psycopg."""
    orm_name: str = ""
    """Either "SQLAlchemy" or "Django", or empty if there is no ORM."""
    orm_connection: Any = None
    transaction: Any = None
    """SQLAlchemy's transaction on `orm_connection`."""

    def check_transaction_open(self) -> None:
        """Raises TransactionClosed once SQLAlchemy's transaction has ended. The driver's connection
        must not be used after that, because SQLAlchemy's pool may have given it to other code."""
        if self.transaction is not None and not self.transaction.is_active:
            raise TransactionClosed("the SQLAlchemy transaction it was joined in has ended")


def unwrap_connection(
    connection: Any, await_result: Callable[[Any], Any] = lambda result: result
) -> UnwrappedConnection:
    """Unwraps a SQLAlchemy `Connection` or `Session`, or a Django connection. Anything else is
    assumed to be a driver's connection.

    The methods of async SQLAlchemy return awaitables. `await_result` must turn those into their
    results.
    """
    connection = strip_tracing_proxies(connection)
    packages = class_packages_of(connection)
    if "sqlalchemy" in packages:
        if hasattr(connection, "get_bind"):  # a Session
            connection = await_result(connection.connection())
        if hasattr(connection, "exec_driver_sql"):  # a Connection
            if not connection.in_transaction():
                # Without a transaction of its own, SQLAlchemy would not commit our statements.
                await_result(connection.begin())
            sync_connection = getattr(connection, "sync_connection", connection)
            for observe in join_observers:
                observe("SQLAlchemy", sync_connection)
            return UnwrappedConnection(
                driver_connection_of(sync_connection),
                "SQLAlchemy",
                connection,
                sync_connection.get_transaction(),
            )
    elif "django" in packages and hasattr(connection, "ensure_connection"):
        connection.ensure_connection()
        for observe in join_observers:
            observe("Django", connection)
        return UnwrappedConnection(
            strip_tracing_proxies(connection.connection), "Django", connection
        )
    return UnwrappedConnection(connection)


def driver_connection_of(connection: Any) -> Any:
    """Returns the driver's connection inside a sync SQLAlchemy `Connection`."""
    pooled = connection.connection.dbapi_connection
    return strip_tracing_proxies(getattr(pooled, "driver_connection", pooled))


def may_be_in_transaction(connection: Any) -> bool:
    """Asks the driver of a sync SQLAlchemy `Connection`. Returns True for an unknown driver."""
    if is_sqlalchemy_autocommit(connection):
        return False
    driver = driver_connection_of(connection)
    if hasattr(driver, "is_in_transaction"):  # asyncpg
        return bool(driver.is_in_transaction())
    # psycopg's status is 0 outside of a transaction.
    status = getattr(getattr(driver, "info", None), "transaction_status", True)
    return bool(getattr(driver, "in_transaction", status))


def django_connections() -> list[Any]:
    """Returns the connections that Django has created for this thread, if the process uses it."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or "settings" not in vars(connections):
        return []
    return [*connections.all(initialized_only=True)]


def is_sqlalchemy_autocommit(bind: Any) -> bool:
    """Whether a SQLAlchemy engine or sync connection has the isolation level AUTOCOMMIT."""
    default_level = getattr(bind.dialect, "_on_connect_isolation_level", None)
    return bool(bind.get_execution_options().get("isolation_level", default_level) == "AUTOCOMMIT")


def strip_tracing_proxies(connection: Any) -> Any:
    """Returns the connection inside any tracing proxies, such as those of OpenTelemetry and
    Datadog.

    A proxy passes `isinstance` checks, but mqlite cannot use it: the C code of `sqlite3` refuses
    it, and it would trace mqlite's own statements.
    """
    # A proxy reports the wrapped object's class as its `__class__`, but `type` returns the
    # proxy's real class.
    while connection.__class__ is not type(connection) and hasattr(connection, "__wrapped__"):
        connection = connection.__wrapped__
    return connection


def class_packages_of(connection: object) -> set[str]:
    """Returns the top-level packages of the connection's class and its base classes."""
    return {
        cls.__module__.partition(".")[0] for cls in type(strip_tracing_proxies(connection)).__mro__
    }


def is_async(connection: object) -> bool:
    """Whether the connection's methods are awaited."""
    cls = type(strip_tracing_proxies(connection))
    return (
        hasattr(cls, "__aenter__")
        # `async_scoped_session` has no `__aenter__`
        or cls.__module__.startswith("sqlalchemy.ext.asyncio")
        or "asyncpg" in class_packages_of(connection)
    )


def is_postgres_connection(connection: Any) -> bool:
    """Whether a connection of any library, or a SQLAlchemy engine, is to PostgreSQL."""
    packages = class_packages_of(connection)
    if "sqlalchemy" in packages:
        engine = connection.get_bind() if hasattr(connection, "get_bind") else connection
        return getattr(getattr(engine, "dialect", None), "name", "") == "postgresql"
    if "django" in packages:
        return getattr(connection, "vendor", "") == "postgresql"
    return not packages.isdisjoint(("psycopg", "psycopg2", "asyncpg"))


def no_transaction_error(library: str) -> InvalidArgument:
    """Returns the error for a connection of this library that is in autocommit mode."""
    return InvalidArgument(
        "the connection is in autocommit mode and has no transaction to join; "
        + _AUTOCOMMIT_ADVICE[library]
    )


def unsupported_connection_error(connection: object, advice: str) -> InvalidArgument:
    cls = type(connection)
    return InvalidArgument(f"connection is of type {cls.__module__}.{cls.__qualname__}; {advice}")
