"""A real PostgreSQL server for the tests, started when the first one needs it."""

from __future__ import annotations

import atexit
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any, Literal

import psutil
import psycopg
from psycopg.errors import LockNotAvailable

from mqlite.engine.operations import Row
from mqlite.stores.postgres import translation
from mqlite.stores.postgres.connections import connect
from mqlite.stores.postgres.location import parse_location
from mqlite.stores.postgres.statements import qualify_tables
from support import cluster, external
from support.patience import eventually

_schemas = count(1)
_emptied_schemas: list[str] = []
_kept_connection: psycopg.Connection[Any] | None = None
# In the role of a replica, the session checks no foreign key and runs no trigger.
_EMPTY_SCHEMA = """
SET LOCAL lock_timeout = 100; SET LOCAL session_replication_role = replica;
DO $$ DECLARE found record; BEGIN
    FOR found IN SELECT oid::regclass AS name, relkind FROM pg_class
                  WHERE relnamespace = to_regnamespace('{}') AND relkind IN ('r', 'S')
                    AND relname NOT IN ('mqlite_ledger', 'mqlite_catalog') LOOP
        IF found.relkind = 'S' THEN PERFORM setval(found.name, 1, false);
        ELSE EXECUTE 'DELETE FROM ' || found.name; END IF;
    END LOOP;
END $$
"""

PLAN_SETTINGS = r"SELECT (set_config\([$0-9, ]+\)(, )?){3}$|plan_cache_mode"
"""Matches the settings of `generic_plans.py` in `pg_stat_statements`. They read no table, and share
the round trip of the statement that they apply to."""


def server() -> str:
    """The URL of a server that lives as long as this process. MQLITE_TEST_SERVER, a URL that ends
    in a parameter, selects another one, such as a pooler."""
    external.require_slow("PostgreSQL")
    return os.environ.get("MQLITE_TEST_SERVER") or _started().url


def folder() -> Path:
    """Where the server has its data, and its socket."""
    return _started().folder


def log() -> str:
    """What the server has logged."""
    return _started().log.read_text(errors="replace")


def restart(how: Literal["fast", "immediate"] = "fast") -> None:
    """Cut everybody off, and start the server again; `immediate` is a crash."""
    _started().restart(how)


@contextmanager
def stopped() -> Iterator[None]:
    """Connections fail at once until the block ends."""
    _started().stop()
    try:
        yield
    finally:
        _started().start()


@contextmanager
def frozen() -> Iterator[None]:
    """The server answers nobody until the block ends."""
    server = psutil.Process(int((folder() / "postmaster.pid").read_text().split()[0]))
    server.suspend()  # first and last: meanwhile it neither starts a child nor reaps one
    # The signal takes effect later, and a fork that has already begun still creates its child.
    eventually(lambda: server.status() == psutil.STATUS_STOPPED)
    children = server.children()
    for process in children:
        process.suspend()
    try:
        yield
    finally:
        for process in (*children, server):
            process.resume()


@contextmanager
def messages_locked(url: str, mode: str = "EXCLUSIVE") -> Iterator[None]:
    """Makes every write of a message wait until the block ends."""
    location = parse_location(url)
    with connect(location) as connection, connection.transaction():
        connection.execute(f"LOCK TABLE {location.schema}.mqlite_messages IN {mode} MODE")
        yield


@cache
def _started() -> cluster.Cluster:
    if cluster.programs() is None:
        external.missing("PostgreSQL")
    # No test outlives the machine, and flushes would take most of the time.
    return cluster.Cluster(fsync="off", synchronous_commit="off")


def fresh_schema() -> str:
    """The URL of a schema that nobody has used."""
    _close_cleaning_connection()  # Such a test may count or limit the server's connections.
    return f"{server()}&schema=test_{os.getpid()}_{next(_schemas)}"


@contextmanager
def borrowed_schema(*, reuse: bool) -> Iterator[str]:
    """The URL of a schema without rows. With `reuse`, its tables may exist and are kept for the next
    test, which saves the migrations. Otherwise it is dropped, to keep the server's catalog small."""
    url = _emptied_schemas.pop() if reuse and _emptied_schemas else fresh_schema()
    yield url
    location = parse_location(url)
    script = (
        _EMPTY_SCHEMA if reuse else "SET LOCAL lock_timeout = 100; DROP SCHEMA IF EXISTS {} CASCADE"
    )
    with suppress(LockNotAvailable):
        _cleaning_connection().execute(script.format(location.schema), prepare=False)
        if reuse:
            _emptied_schemas.append(url)


def _cleaning_connection() -> psycopg.Connection[Any]:
    """It is kept between tests, because a new session takes long to load the server's catalog."""
    global _kept_connection
    if _kept_connection is not None:
        with suppress(psycopg.OperationalError):  # A test may have restarted the server.
            _kept_connection.execute("", prepare=False)
            return _kept_connection
    _close_cleaning_connection()
    _kept_connection = psycopg.Connection.connect(server(), autocommit=True)
    return _kept_connection


@atexit.register
def _close_cleaning_connection() -> None:
    if _kept_connection is not None:
        _kept_connection.close()


def rows(url: str, sql: str, *parameters: Any) -> list[Row]:
    """What another connection sees, asked in the engine's words."""
    location = parse_location(url)
    with connect(location) as connection:
        text = qualify_tables(location.schema, translation.translate_statement(sql))
        cursor = connection.execute(text, parameters)
        return cursor.fetchall() if cursor.description else []
