"""Inspects the SQLAlchemy session or connection that a test passes to mqlite as `on=`.

A *rollback fixture* is a test fixture that runs the whole test in one transaction, and rolls that
transaction back afterwards.
"""

from __future__ import annotations

from typing import Any

from mqlite.stores.transactions.orm import is_postgres_connection


def sync_session_or_connection(on: Any) -> Any:
    """Returns the plain `Session` or `Connection` that a scoped or async object wraps."""
    if hasattr(on, "session_factory"):  # a scoped session, which returns its session when called
        on = on()
    return getattr(on, "sync_session", None) or getattr(on, "sync_connection", None) or on


def is_connection(value: Any) -> bool:
    """Whether the value, which must not be a `Session`, is a SQLAlchemy `Connection`."""
    return hasattr(value, "get_nested_transaction")


def count_session_savepoints(session: Any) -> int:
    count = 0
    transaction = session.get_nested_transaction()
    while transaction is not None:
        if transaction.nested:
            count += 1
        transaction = transaction.parent
    return count


def count_connection_savepoints(connection: Any) -> int:
    count = 0
    savepoint = connection.get_nested_transaction()
    while savepoint is not None:
        count += 1
        savepoint = savepoint._previous_nested
    return count


def is_in_postgres_rollback_fixture(on: Any) -> bool:
    if not is_postgres_connection(on):
        return False
    return fixture_connection_of(sync_session_or_connection(on)) is not None


def fixture_connection_of(session: Any) -> Any:
    """Returns the rollback fixture's connection, or None if there is no such fixture.

    A fixture opens a connection, begins a transaction, and binds the session to that connection.
    So there is a fixture if the connection is in a transaction that the session will not commit.
    """
    connection: Any = getattr(session, "bind", None)  # may also be an Engine
    if not is_connection(connection) or not connection.in_transaction():
        return None
    # SQLAlchemy has no public API that says whether the session will commit the transaction. So
    # read its private record of the connections that the session has used.
    connection_entry = getattr(session.get_transaction(), "_connections", {}).get(connection)
    if connection_entry is None:  # not used yet, so the session did not begin the transaction
        return connection
    _, transaction, session_commits_it = connection_entry[:3]
    session_owns_transaction = transaction is connection.get_transaction() and session_commits_it
    return None if session_owns_transaction else connection
