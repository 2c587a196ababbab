"""Distinguishes the URL of a database server from a file name, and normalizes it.

Applications often pass the URL that they use with SQLAlchemy, so this module also converts that
form to the one that libpq, PostgreSQL's client library, accepts.
"""

from __future__ import annotations

import os
import re
from typing import Any, Final, Protocol, TypeGuard
from urllib.parse import parse_qs, unquote

from mqlite.errors import InvalidArgument
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.runtime.text_input import strip_quotes_and_whitespace

_SERVER_URL: Final = lazy_regex(
    r"(?P<postgres>postgres(?:ql)?|postgis)(?P<driver>\+\w+)?://|(?P<libsql>libsql|https?)://",
    re.IGNORECASE,
)
"""Matches the scheme of a server's URL. `driver` is SQLAlchemy's suffix, such as `+psycopg`."""
_UNEXPANDED_VARIABLE: Final = r"\$\{[^}]*\}|[:/=]\$[A-Z_][A-Z0-9_]*(?:[:@&]|$)"
"""Matches a shell variable, `${NAME}` or `$NAME`, that was left in a URL."""
_DRIVER_OPTIONS: Final = frozenset(
    """
    async_fallback command_timeout direct_tls max_cacheable_statement_size
    max_cached_statement_lifetime plugin prepare_threshold prepared_statement_cache_size
    prepared_statement_name_func statement_cache_size timeout
    connection_limit pgbouncer pool_timeout supa
    """.split()  # noqa: SIM905
)
"""URL parameters of SQLAlchemy, asyncpg and psycopg, and those that hosting providers add for other
clients. They do not concern mqlite's connections, so they are removed from the URL."""
_ADDRESS_AND_QUERY: Final = lazy_regex(r"((?:[^/@]*@)?[^?]*)\??(.*)", re.DOTALL)
"""Splits a URL, without its scheme, into the address and the query. The credentials are matched
first, because a question mark in a password does not start the query."""
_LITERAL_PERCENT: Final = lazy_regex(r"%(?![0-9a-fA-F]{2})")
_LOGIN: Final = lazy_regex(r"^[^:/@?\[]*:(?!\d+[/,?])[^@]*@")
"""Matches a user and a password, in which SQLAlchemy allows a slash, but not a host and a port."""


class _SqlalchemyUrl(Protocol):
    def render_as_string(self, hide_password: bool = ...) -> str: ...


class _PydanticUrl(Protocol):
    def unicode_string(self) -> str: ...


class _Secret(Protocol):
    def get_secret_value(self) -> Any: ...


UrlObject = _SqlalchemyUrl | _PydanticUrl | _Secret


def url_object_to_text(location: Any) -> Any:
    """Returns the text of a SQLAlchemy `URL` or a pydantic URL or secret, including the password.
    Any other value is returned unchanged."""
    if hasattr(type(location), "get_secret_value"):
        location = location.get_secret_value()
    if hasattr(type(location), "unicode_string"):
        return str(location)
    if not hasattr(type(location), "render_as_string"):
        return location
    text = location.render_as_string(hide_password=False)
    # `normalize_server_url` decodes a URL by SQLAlchemy's rules only if it names a driver.
    return re.sub(r"^postgresql://", "postgresql+psycopg://", text)


def is_server_url(database: str | os.PathLike[str]) -> TypeGuard[str]:
    """Whether `database` is a PostgreSQL or libSQL URL."""
    return _match_scheme(database) is not None


def is_libsql_url(database: str | os.PathLike[str]) -> TypeGuard[str]:
    scheme = _match_scheme(database)
    return scheme is not None and bool(scheme["libsql"])


def _match_scheme(database: str | os.PathLike[str]) -> re.Match[str] | None:
    """Matches `_SERVER_URL`, ignoring whitespace and quotes around the name."""
    return (
        _SERVER_URL.match(strip_quotes_and_whitespace(database))
        if isinstance(database, str)
        else None
    )


def normalize_server_url(database: str) -> str:
    """Returns a server's URL without whitespace, quotes and SQLAlchemy's own options. A file name
    is returned unchanged. Raises InvalidArgument, whose message never quotes the URL."""
    scheme = _match_scheme(database)
    if scheme is None:
        return database
    url_after_scheme = scheme.string[scheme.end() :]
    # The added slash lets the pattern match a `$NAME` at the very start.
    if re.search(_UNEXPANDED_VARIABLE, f"/{url_after_scheme}"):
        raise InvalidArgument(
            "the database URL has a variable that was not expanded; a literal $ is written %24"
        )
    if scheme["postgres"]:
        url_after_scheme = _convert_to_libpq_form(
            url_after_scheme, (scheme["driver"] or "").lower()
        )
    scheme_name = (scheme["postgres"] or scheme["libsql"]).lower().replace("postgis", "postgresql")
    return f"{scheme_name}://{url_after_scheme}"


def schema_in_url(url: str) -> str:
    """Returns the schema that a PostgreSQL URL names, or ""."""
    _, _, query = strip_quotes_and_whitespace(url).rpartition("?")
    return parse_qs(query).get("schema", [""])[-1]


def _convert_to_libpq_form(url_after_scheme: str, driver: str) -> str:
    """Converts the part of a PostgreSQL URL after the scheme from SQLAlchemy's form to libpq's.

    `driver` is the scheme's suffix, such as `+psycopg`, or empty. A URL that has one was written
    for SQLAlchemy, so its spaces and plus signs are read by SQLAlchemy's rules.
    """
    if driver:
        url_after_scheme = _LITERAL_PERCENT.sub("%25", url_after_scheme)
        url_after_scheme = _LOGIN.sub(lambda login: login[0].replace("/", "%2F"), url_after_scheme)
    parts = _ADDRESS_AND_QUERY.fullmatch(url_after_scheme)
    assert parts is not None
    address, query = parts.groups()
    if driver:
        address = address.replace(" ", "%20")
    else:  # SQLAlchemy leaves the spaces of a password unescaped, and libpq refuses them.
        address = _LOGIN.sub(lambda login: login[0].replace(" ", "%20"), address)
    parameters = []
    for pair in filter(None, query.split("&")):
        name, _, value = pair.partition("=")
        # asyncpg's `ssl` is libpq's `sslmode`. libpq itself understands only `ssl=true`.
        if name == "ssl" and value != "true":
            pair = f"sslmode={value}"
        elif value and (driver or name in ("options", "application_name", "password")):
            # SQLAlchemy reads a plus sign as a space, and libpq does not. Next to a switch in
            # `options`, it can only be a space.
            if driver or (name == "options" and re.search(r"-c\+|\+-[-c]", value)):
                value = value.replace("+", " ")
            pair = f"{name}={value.replace('=', '%3D').replace(' ', '%20')}"
        if name not in _DRIVER_OPTIONS:
            parameters.append(pair)
    parameters = _join_servers(parameters)
    return f"{address}?{'&'.join(parameters)}" if parameters else address


def _join_servers(parameters: list[str]) -> list[str]:
    """Converts SQLAlchemy's `host=one:5433&host=two` to libpq's `host=one,two&port=5433,`. Of a
    repeated parameter, libpq would use only the last value."""
    hosts, ports = (
        [pair.removeprefix(prefix) for pair in parameters if pair.startswith(prefix)]
        for prefix in ("host=", "port=")
    )
    # A single socket folder may have a colon in its name.
    host_and_port = r"([^:,]+):(\d*)" if len(hosts) > 1 else r"([\w.-]+):(\d*)"
    matches = [re.fullmatch(host_and_port, re.sub("%3[Aa]", ":", host)) for host in hosts]
    if any(matches):
        hosts = [match[1] if match else host for host, match in zip(hosts, matches, strict=True)]
        default_port = ports[-1] if ports else ""
        ports = [(match and match[2]) or default_port for match in matches]
    elif len(hosts) <= 1 and len(ports) <= 1:
        return parameters
    elif len(ports) != len(unquote(",".join(hosts)).split(",")):
        ports = ports[-1:]
    others = [pair for pair in parameters if not pair.startswith(("host=", "port="))]
    joined = {"host": hosts, "port": ports}
    return others + [f"{name}={','.join(values)}" for name, values in joined.items() if values]
