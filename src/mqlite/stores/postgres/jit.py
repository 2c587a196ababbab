"""Keeps PostgreSQL from JIT-compiling mqlite's statements.

The server compiles a statement at every run if its estimated cost is high. Estimates grow with the
tables, and compiling takes far longer than any of these statements.

- A direct connection turns `jit` off for its session, which costs nothing later.
- A pooler would pass that setting on to other clients. There, each transaction turns `jit` off for
  itself. A statement without BEGIN shares a pipeline, and so a transaction, with `TURN_OFF`.
- An application's transaction keeps the server's setting, so its statements need low estimates.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import psycopg

from mqlite.engine.operations import Row
from mqlite.stores.postgres.connections import Connection

OFF_IN_TRANSACTION: Final = "set_config('jit', 'off', true)"
OFF_IN_SESSION: Final = "set_config('jit', 'off', false)"
TURN_OFF: Final = f"SELECT {OFF_IN_TRANSACTION}"
RESTORE_FOR_APPLICATION: Final = "SET LOCAL jit TO DEFAULT"


def query(
    connection: Connection, sql: str, parameters: Sequence[Any] = (), *, prepare: bool | None = None
) -> list[Row]:
    """Runs a statement that belongs to no operation, such as a poll, in one round trip."""
    if connection.is_jit_off or not psycopg.capabilities.has_pipeline():
        return connection.execute(sql, parameters, prepare=prepare).fetchall()
    with connection.pipeline():
        connection.execute(TURN_OFF)
        cursor = connection.execute(sql, parameters, prepare=prepare)
    return cursor.fetchall()
