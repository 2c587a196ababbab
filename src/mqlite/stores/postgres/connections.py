"""Opens connections to PostgreSQL, and configures their types and timeouts.

A connection may lead to a pooler such as PgBouncer, which can run each transaction in a different
server session. So this module sets no options that must last for a whole session.
"""

from __future__ import annotations

import os
import secrets
from dataclasses import replace
from functools import cache, partial
from importlib import reload
from math import ceil
from socket import gethostname
from time import monotonic
from typing import Any, Final, Self

import psycopg
import psycopg.waiting
from psycopg import IsolationLevel, RawCursor
from psycopg.adapt import AdaptersMap, Dumper, Loader
from psycopg.types.numeric import Int8Dumper

from mqlite.engine.operations import Row
from mqlite.runtime import forks
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.runtime.private_frames import hides_locals
from mqlite.stores.postgres import failures
from mqlite.stores.postgres.failures import is_connection_limit
from mqlite.stores.postgres.location import (
    PostgresLocation,
)
from mqlite.stores.postgres.silence import WatchedConnection
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S
from mqlite.stores.transactions.orm import strip_tracing_proxies

_TCP_TIMEOUTS: Final = {
    "keepalives_idle": 30,
    "keepalives_interval": 10,
    "keepalives_count": 3,
    "tcp_user_timeout": 60_000,
}
"""TCP settings that detect a vanished server within about a minute. The keepalive settings cover an
idle connection, for which the operating system would otherwise wait two hours. `tcp_user_timeout`
covers a connection whose sent data is not acknowledged, for which it would otherwise wait 15
minutes."""
_MAX_REFUSAL_S: Final = 1.0
"""A connection attempt that fails later may have waited for a silent server or name server."""

_READ_START: Final = lazy_regex(r"\s*(?:SELECT|WITH)\b")

Connection = WatchedConnection


def on_primary(sql: str) -> str:
    """Returns the statement with the comment that keeps Pgpool-II from sending a read to a standby,
    which may lack the latest commits. By default, any other leading comment has that effect too."""
    return "/*NO LOAD BALANCE*/" + sql if _READ_START.match(sql) else sql


class _PrimaryCursor(RawCursor[Row]):
    def execute(self, query: Any, *args: Any, **kwargs: Any) -> Self:
        query = on_primary(query) if isinstance(query, str) else query
        return super().execute(query, *args, **kwargs)


class _BoolDumper(Dumper):
    """Sends booleans as integers, as SQLite stores them."""

    oid = Int8Dumper.oid

    def dump(self, obj: bool) -> bytes:
        return b"1" if obj else b"0"


class _IntegerLoader(Loader):
    """Loads `numeric` as `int`, because PostgreSQL returns that type for a sum of integers."""

    def load(self, data: Any) -> int:
        return int(bytes(data))


def _build_adapters() -> AdaptersMap:
    adapters = AdaptersMap(psycopg.adapters)
    # Send every integer as int8. Otherwise a statement is prepared again for each integer width.
    adapters.register_dumper(int, Int8Dumper)
    adapters.register_dumper(bool, _BoolDumper)
    adapters.register_loader("numeric", _IntegerLoader)
    return adapters


ADAPTERS: Final = _build_adapters()


def connect(location: PostgresLocation, timeout: float | None = None) -> Connection:
    """Opens an autocommit connection. Raises the driver's OperationalError.

    `timeout` applies unless the URL or the environment sets one.
    """
    connection = _open(location, timeout)
    # When a response is overdue, the statement may only be slow, or the connection may be dead. To
    # find out, `WatchedConnection` opens a second connection with this function, and queries the
    # state of the first.
    connection.open_check_connection = partial(_open_same_server, location)
    info = connection.info
    connection.address = info.hostaddr or info.host, str(info.port)
    connection.opened_at = monotonic()
    location.history.record_success(connection.address)
    return connection


def connect_first(location: PostgresLocation, timeout: float | None = None) -> Connection:
    """Like `connect`, for a caller that does not retry. It waits for a starting or full server."""
    return failures.wait_for_server(partial(connect, location, timeout), DEFAULT_LOCK_TIMEOUT_S)


@hides_locals
def _open_same_server(
    location: PostgresLocation, existing: WatchedConnection, timeout: float
) -> WatchedConnection:
    """Opens a connection to the same server as `existing`, even if the URL names several."""
    info = existing.info
    same_server = {"host": info.host, "hostaddr": info.hostaddr, "port": info.port}
    fail_fast = {"connect_timeout": ceil(timeout), "target_session_attrs": "any"}
    parameters = location.parameters | same_server | fail_fast
    server_location = replace(location, parameters=parameters, supports_prepared_statements=False)
    checker = _open(server_location, timeout)
    checker.check_timeout_s = timeout
    return checker


@hides_locals
def _open(location: PostgresLocation, timeout: float | None) -> WatchedConnection:
    application_name = f"{location.application_name_prefix}{os.getpid()}@{gethostname()}"
    parameters: dict[str, Any] = {
        **_TCP_TIMEOUTS,
        # A URL can name several hosts, some of which may be read-only replicas. We need a server
        # that accepts writes.
        "target_session_attrs": os.environ.get("PGTARGETSESSIONATTRS", "read-write"),
        "fallback_application_name": application_name,
    }
    if timeout is not None and "PGCONNECT_TIMEOUT" not in os.environ:
        parameters["connect_timeout"] = max(1, ceil(timeout))  # 0 would mean no timeout
    if forks.is_gevent_patched("select"):
        _wait_cooperatively()
    parameters.update(location.parameters, client_encoding="UTF8")
    began_at = monotonic()
    try:
        opened = WatchedConnection.connect(
            **location.history.in_order(parameters),
            autocommit=True,
            context=ADAPTERS,
            # psycopg prepares a statement once it has run this often. None means never.
            prepare_threshold=5 if location.supports_prepared_statements else None,
        )
    except psycopg.OperationalError as error:
        if is_connection_limit(error):
            location.history.found_busy_at = monotonic()
        elif monotonic() - began_at < _MAX_REFUSAL_S:
            location.history.refused_at = monotonic()
        raise
    # Tracing tools wrap the connection in a proxy, or replace its cursor class. Undo both, or they
    # would record every poll of an idle queue.
    connection: WatchedConnection = strip_tracing_proxies(opened)
    connection.history = location.history
    connection.cursor_factory = _PrimaryCursor
    connection.isolation_level = IsolationLevel.READ_COMMITTED
    return connection


@cache
def _wait_cooperatively() -> None:
    """Makes psycopg choose again how it waits for the server, now that gevent has patched `select`.

    psycopg makes that choice when it is imported. If the import came before the patch, psycopg
    waits in C code, which blocks all greenlets. A statement could then wait forever for a database
    lock that a blocked greenlet holds.
    """
    reload(psycopg.waiting)


def probe_prepared_statements(connection: Connection) -> bool:
    """Returns whether prepared statements work on this connection.

    A pooler can give each transaction a different session, which lacks our prepared statements.
    Newer poolers solve that by preparing each statement in every session, under a name of their
    own. So we prepare a test statement. If the server does not know it by our name, the pooler has
    renamed it, and prepared statements work.
    """
    if connection.is_jit_off:  # Only a direct connection has that setting.
        return True
    name = f"mqlite_{secrets.token_hex(8)}"
    with connection.transaction():
        connection.pgconn.prepare(name.encode(), on_primary("SELECT 1").encode())
        select = "SELECT 1 FROM pg_prepared_statements WHERE name = $1"
        name_reached_server = connection.execute(select, (name,)).fetchall()
        if name_reached_server:
            connection.execute(f"DEALLOCATE {name}")
    # A pooler that passes our name on unchanged does not manage prepared statements.
    return not name_reached_server
