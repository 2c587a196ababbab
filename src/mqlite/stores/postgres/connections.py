"""Parses PostgreSQL URLs, and opens connections.

Nothing here relies on a session: there are no start-up options, and no settings that outlive a
transaction. So it all works through a pooler that gives every transaction a different session.
"""

from __future__ import annotations

import os
import re
import secrets
from dataclasses import dataclass, field, replace
from functools import cache, partial
from importlib import reload
from math import ceil
from socket import gethostname
from typing import Any, Final
from urllib.parse import quote, unquote

import psycopg
import psycopg.waiting
from psycopg import IsolationLevel, RawCursor
from psycopg.adapt import AdaptersMap, Dumper, Loader
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import Conninfo, TransactionStatus
from psycopg.types.numeric import Int8Dumper

from mqlite.engine.steps import Row
from mqlite.errors import InvalidArgument
from mqlite.runtime import forks
from mqlite.stores.postgres.silence import (
    WatchedConnection,
    is_direct_connection as is_direct_connection,
)
from mqlite.stores.transactions.orm import strip_tracing_proxies

DEFAULT_POOL_SIZE: Final = 8
"""The default size of a process's connection pool."""
_OWN_PARAMETERS: Final = ("schema", "connections")
"""The URL parameters that mqlite handles itself, and does not pass to libpq."""
_URL: Final = re.compile(r"(\w+://(?:[^/@]*@)?)([^?]*)\??(.*)", re.DOTALL)
"""Splits a URL into the scheme with any credentials, the hosts with the database, and the query."""
_SCHEMA_NAME: Final = re.compile(r"[a-z_][a-z0-9_]{0,62}")
_KEEPALIVES: Final = {
    "keepalives_idle": 30,
    "keepalives_interval": 10,
    "keepalives_count": 3,
    "tcp_user_timeout": 60_000,
}
"""TCP settings that detect a vanished server within about a minute. Without the keepalive settings,
the system would wait for two hours. It sends no keepalives while data is unacknowledged, so
`tcp_user_timeout` covers that case, which would otherwise take 15 minutes."""

Connection = psycopg.Connection[Row]


@dataclass(frozen=True)
class PostgresLocation:
    """A database on a server.

    `parameters` are libpq's; they include credentials, and must never be shown. `pool_size` is
    the size of the connection pool, and `supports_prepared_statements` is whether prepared statements work.
    """

    parameters: dict[str, Any] = field(repr=False)
    schema: str
    pool_size: int
    supports_prepared_statements: bool = True

    def __str__(self) -> str:
        hosts = str(self.parameters.get("host", "")).split(",")
        ports = str(self.parameters.get("port", "")).split(",")
        ports *= len(hosts) if len(ports) == 1 else 1  # a single port applies to all hosts
        pairs = zip(hosts, ports, strict=False)
        servers = ",".join(quote(host, safe=":[]") + (port and f":{port}") for host, port in pairs)
        database = quote(self.parameters.get("dbname", ""), safe="")
        schema = "" if self.schema == "public" else f"?schema={self.schema}"
        return f"postgresql://{servers}/{database}{schema}"

    def __repr__(self) -> str:
        return f"<PostgresLocation {self}>"

    def update_credentials(self, url: str) -> None:
        """Makes new connections use the credentials of `url`, which names the same database."""
        parameters = parse_location(url).parameters
        self.parameters.update(parameters)
        for name in self.parameters.keys() - parameters.keys():
            del self.parameters[name]

    @property
    def application_name_prefix(self) -> str:
        """The prefix of our connections' `application_name`, unless the URL sets its own."""
        return f"mqlite {self.schema} "

    @property
    def backend(self) -> str:
        """The backend's name, as the status response reports it."""
        return "postgresql"


def parse_location(url: str) -> PostgresLocation:
    """Parses a URL with libpq's parameters, plus `schema` (default `public`) and `connections`
    (default 8). Raises InvalidArgument, whose message never quotes a possible password."""
    match = _URL.fullmatch(url)
    # If the URL does not match, use the address "@", which is refused below.
    credentials, address, query = match.groups() if match else ("", "@", "")
    pairs = [pair for pair in query.split("&") if pair]
    options = {name: unquote(value) for name, _, value in (p.partition("=") for p in pairs)}
    libpq_query = "&".join(pair for pair in pairs if pair.partition("=")[0] not in _OWN_PARAMETERS)
    try:
        parameters = conninfo_to_dict(f"{credentials}{address}{libpq_query and '?'}{libpq_query}")
    except psycopg.ProgrammingError:
        raise InvalidArgument(
            "the database URL is not valid: it takes libpq's parameters, schema and connections"
            + _unknown_parameter(query)
        ) from None
    except UnicodeError:  # its repr contains the password
        raise InvalidArgument(
            "the database URL is not valid: it is UTF-8, and % is written %25"
        ) from None
    if "@" in address or re.search(r"[^\d,]", str(parameters.get("port", ""))):
        raise InvalidArgument(
            "the database URL is not valid: in a name or password, / is written %2F and @ %40"
        )
    schema = options.get("schema", "public")
    check_schema_name(schema)
    connections = options.get("connections", str(DEFAULT_POOL_SIZE))
    if not connections.isdecimal() or not 1 <= int(connections) <= 1000:
        raise InvalidArgument("connections must be a number from 1 to 1000")
    return PostgresLocation(parameters, schema, int(connections))


def _unknown_parameter(query: str) -> str:
    """Returns a suffix for the error message that names the first unknown parameter.

    An unescaped password can look like parameters, and must not be quoted. So this returns "" if
    the query contains "@", and ignores everything after a password parameter.
    """
    known_names = {
        *_OWN_PARAMETERS,
        "ssl",
        *(each.keyword.decode() for each in Conninfo.get_defaults()),
    }
    for name in [] if "@" in query else re.findall(r"(?:^|&)([^=&]*)=", query):
        if "password" in name:
            break
        if name not in known_names and re.fullmatch(r"[A-Za-z_]{1,40}", name):
            return f", not {name!r}"
    return ""


def check_schema_name(name: str) -> None:
    """Raises InvalidArgument unless the name is a plain identifier, since it is interpolated into
    SQL."""
    if not _SCHEMA_NAME.fullmatch(name):
        raise InvalidArgument("schema must be a name of lower-case letters, digits and _")


class _BoolDumper(Dumper):
    """Sends booleans as integers, as SQLite stores them."""

    oid = Int8Dumper.oid

    def dump(self, obj: bool) -> bytes:
        return b"1" if obj else b"0"


class _IntegerLoader(Loader):
    """Loads `numeric` as `int`, because PostgreSQL returns that type for a sum of integers."""

    def load(self, data: Any) -> int:
        return int(bytes(data))


def _adapters() -> AdaptersMap:
    adapters = AdaptersMap(psycopg.adapters)
    # Send every integer as int8. Otherwise a statement is prepared again for each integer width.
    adapters.register_dumper(int, Int8Dumper)
    adapters.register_dumper(bool, _BoolDumper)
    adapters.register_loader("numeric", _IntegerLoader)
    return adapters


ADAPTERS: Final = _adapters()


class _AsyncCommitConnection(WatchedConnection):
    """A connection whose commits do not wait for the server's disk."""

    def commit(self) -> None:
        if self.info.transaction_status == TransactionStatus.INTRANS:
            # The setting ends with the transaction, and costs no round trip.
            self.execute("SET LOCAL synchronous_commit TO off; COMMIT", prepare=False)
        else:
            super().commit()


def connect(
    location: PostgresLocation, timeout: float | None = None, *, synchronous_commit: bool = True
) -> Connection:
    """Opens an autocommit connection. Raises the driver's OperationalError.

    `timeout` applies unless the URL or the environment sets one. With `flushed=False`, commits do
    not wait for the server's disk.
    """
    connection = _open(location, timeout, flushed=synchronous_commit)
    # If a response is overdue, the connection calls this to open a second connection, over which it
    # asks the server about its own session: see `silence.py`.
    connection.open_check_connection = partial(_open_same_server, location)
    return connection


def _open_same_server(
    location: PostgresLocation, silent: WatchedConnection, timeout: float
) -> WatchedConnection:
    """Opens another connection to the same server as `silent`, whose response is overdue, even if
    the URL names several servers."""
    info = silent.info
    same_server = {"host": info.host, "hostaddr": info.hostaddr, "port": info.port}
    fail_fast = {"connect_timeout": ceil(timeout), "target_session_attrs": "any"}
    parameters = location.parameters | same_server | fail_fast
    return _open(
        replace(location, parameters=parameters, supports_prepared_statements=False),
        timeout,
        flushed=True,
    )


def _open(location: PostgresLocation, timeout: float | None, *, flushed: bool) -> WatchedConnection:
    parameters: dict[str, Any] = {
        **_KEEPALIVES,
        # A URL can name several hosts, or a host name that moves. Only a writable server is useful.
        "target_session_attrs": os.environ.get("PGTARGETSESSIONATTRS", "read-write"),
        "fallback_application_name": f"{location.application_name_prefix}{os.getpid()}@{gethostname()}",
    }
    if timeout is not None and "PGCONNECT_TIMEOUT" not in os.environ:
        parameters["connect_timeout"] = max(1, ceil(timeout))  # 0 would mean no timeout
    if forks.is_gevent_patched("select"):
        _wait_cooperatively()
    parameters.update(location.parameters, client_encoding="UTF8")
    opened = (WatchedConnection if flushed else _AsyncCommitConnection).connect(
        **parameters,
        autocommit=True,
        context=ADAPTERS,
        prepare_threshold=5 if location.supports_prepared_statements else None,
    )
    # Tracing tools wrap the connection in a proxy, or replace its cursor class. Undo both, or they
    # would record every poll of an idle queue.
    connection: WatchedConnection = strip_tracing_proxies(opened)
    connection.cursor_factory = RawCursor
    connection.isolation_level = IsolationLevel.READ_COMMITTED
    return connection


@cache
def _wait_cooperatively() -> None:
    """Makes psycopg choose again how it waits for the server, now that gevent has patched `select`.

    psycopg chooses when it is imported. If that was before the patch, it waits in C, which blocks
    all greenlets. A statement could then wait forever for a database lock that a blocked greenlet
    holds.
    """
    reload(psycopg.waiting)


def probe_prepared_statements(connection: Connection) -> bool:
    """Whether prepared statements work on this connection.

    A pooler can give each transaction a different session, in which our prepared statements do not
    exist. Newer poolers solve that by preparing each statement in every session, under a name that
    the pooler chooses. So this prepares a test statement. If the server lists it under our name,
    the pooler has merely passed it on, and lacks that support.
    """
    if is_direct_connection(connection):
        return True
    name = f"mqlite_{secrets.token_hex(8)}"
    with connection.transaction():
        connection.pgconn.prepare(name.encode(), b"SELECT 1")
        select = "SELECT 1 FROM pg_prepared_statements WHERE name = $1"
        name_reached_server = connection.execute(select, (name,)).fetchall()
        if name_reached_server:
            connection.execute(f"DEALLOCATE {name}")
    return not name_reached_server
