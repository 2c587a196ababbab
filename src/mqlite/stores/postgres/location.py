"""Parses and validates a `postgresql://` URL, without ever showing its password."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote, unquote

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import Conninfo

from mqlite.errors import InvalidArgument
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.stores.postgres.host_history import HostHistory

DEFAULT_POOL_SIZE: Final = 8
_OWN_PARAMETERS: Final = ("schema", "connections")
"""The URL parameters that mqlite handles itself, and does not pass to libpq."""
_URL: Final = lazy_regex(r"(\w+://(?:[^/@]*@)?)([^?]*)\??(.*)", re.DOTALL)
"""Splits a URL into the scheme with any credentials, the hosts with the database, and the query."""
_SCHEMA_NAME: Final = lazy_regex(r"[a-z_][a-z0-9_]{0,62}")
_INVALID_URL_MESSAGE: Final = (
    "the database URL is not valid: it takes libpq's parameters, schema and connections"
)


@dataclass(frozen=True)
class PostgresLocation:
    """A schema in a database, and how to connect to it. `str()` gives a URL that is safe to log."""

    parameters: dict[str, Any] = field(repr=False)
    """libpq's connection parameters. They include credentials, and must never be shown."""
    schema: str
    pool_size: int
    supports_prepared_statements: bool = True
    """False if the connections go through a pooler that cannot handle prepared statements."""
    is_schema_named: bool = field(default=True, compare=False)
    """False if `schema` is only the default, and so may be an oversight."""
    history: HostHistory = field(default_factory=HostHistory, compare=False)

    def __str__(self) -> str:
        hosts = str(self.parameters.get("host", "")).split(",")
        ports = str(self.parameters.get("port", "")).split(",")
        if len(ports) == 1:  # a single port applies to all hosts
            ports *= len(hosts)
        servers = ",".join(
            quote(host, safe=":[]") + (f":{port}" if port else "")
            for host, port in zip(hosts, ports, strict=False)
        )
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
        return "postgresql"


def parse_location(url: str) -> PostgresLocation:
    """Parses a URL with libpq's parameters, plus `schema` (default `public`) and `connections`
    (default 8). Raises InvalidArgument, whose message never quotes a possible password."""
    match = _URL.fullmatch(url)
    if match is None:
        raise InvalidArgument(_INVALID_URL_MESSAGE)
    scheme_and_login, address, query = match.groups()
    own_options, libpq_query = _split_query(query)
    libpq_url = scheme_and_login + address + (f"?{libpq_query}" if libpq_query else "")
    try:
        parameters = conninfo_to_dict(libpq_url)
    except psycopg.ProgrammingError:
        raise InvalidArgument(_INVALID_URL_MESSAGE + _unknown_parameter_suffix(query)) from None
    except UnicodeError:  # its repr contains the password
        raise InvalidArgument(
            "the database URL is not valid: it is UTF-8, and % is written %25"
        ) from None
    # An unescaped "@" or "/" makes a part of the login look like the address or the port.
    has_invalid_port = re.search(r"[^\d,]", str(parameters.get("port", "")))
    if "@" in address or has_invalid_port:
        raise InvalidArgument(
            "the database URL is not valid: in a name or password, / is written %2F and @ %40"
        )
    if "password=" in address.lower():  # The server would quote it as the database's name.
        raise InvalidArgument("the database URL is not valid: its parameters begin with ?")
    schema = own_options.get("schema", "public")
    check_schema_name(schema)
    pool_size = own_options.get("connections", str(DEFAULT_POOL_SIZE))
    if not pool_size.isdecimal() or not 1 <= int(pool_size) <= 1000:
        raise InvalidArgument("connections must be a number from 1 to 1000")
    return PostgresLocation(
        parameters, schema, int(pool_size), is_schema_named="schema" in own_options
    )


def _split_query(query: str) -> tuple[dict[str, str], str]:
    """Returns the values of mqlite's own parameters, and the rest of the query for libpq."""
    own_options: dict[str, str] = {}
    libpq_pairs: list[str] = []
    for pair in query.split("&"):
        name, _, value = pair.partition("=")
        if name in _OWN_PARAMETERS:
            own_options[name] = unquote(value)
        elif pair:
            libpq_pairs.append(pair)
    return own_options, "&".join(libpq_pairs)


def _unknown_parameter_suffix(query: str) -> str:
    """Returns a suffix for the error message that names the first unknown parameter.

    An unescaped password can look like parameters, and must not be quoted. So this returns "" if
    the query contains "@", and ignores everything after a password parameter.
    """
    if "@" in query:
        return ""
    known_names = {
        *_OWN_PARAMETERS,
        "ssl",
        *(each.keyword.decode() for each in Conninfo.get_defaults()),
    }
    for name in re.findall(r"(?:^|&)([^=&]*)=", query):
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
