"""Reads the URL and the transport options of a broker or result backend."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qs, quote, unquote

from celery.exceptions import ImproperlyConfigured

from mqlite.durations import to_ms
from mqlite.errors import InvalidArgument
from mqlite.runtime.text_input import strip_quotes_and_whitespace
from mqlite.stores.relative_paths import base_directory, current_directory
from mqlite.transport.endpoint import parse_endpoint

_EXAMPLES: Final = (
    "mqlite+sqlite:///jobs.db, mqlite+postgresql://user:password@host/database"
    " or mqlite+https://token@host"
)
_POSTGRES_SCHEME: Final = re.compile(r"postgres(ql)?(\+\w+)?")
_SQLITE_FILE_URL: Final = re.compile(r"(mqlite\+sqlite:///)(?!:memory:)([^?;]+)", re.IGNORECASE)
_SECRET_PARAMETER: Final = re.compile(r"([?&][^=&]*(?:pass|token|secret|%)[^=&]*=).*", re.I | re.S)
"""Matches from a query parameter that may hold a secret to the end of the URL. A name with `%`
counts too, because percent-encoding could hide one of the other words."""
_HANDLE_OPTIONS: Final = {
    "sqlite": ("max_message_bytes", "synchronous"),
    "postgresql": ("max_message_bytes", "synchronous"),
    "http": ("ssl_context",),
}
"""The options that are passed on to `mqlite.open` or `mqlite.connect`, by
`DatabaseAddress.kind`."""
_BROKER_OPTIONS: Final = ("lease", "priority_order", "queue_order_strategy")
_BACKEND_OPTIONS: Final = ("global_keyprefix", "result_chord_ordered", "retry_policy")
_KOMBU_OPTIONS: Final = frozenset(
    [
        "max_retries",
        "interval_start",
        "interval_step",
        "interval_max",
        "connect_retries_timeout",
        "errback",
        "callback",
        "on_revive",
        "retry_errors",
        "confirm_publish",
    ]
)
"""Options that mqlite accepts but ignores: kombu reads them itself, or copies them here from a
producer's retry policy."""
_ADVICE: Final = {
    "global_keyprefix": "give each application its own file, PostgreSQL schema or broker",
}
"""What the error for an unsupported option recommends instead, by option name."""


@dataclass(frozen=True)
class DatabaseAddress:
    """A parsed URL. `kind` is "sqlite", "postgresql" or "http", and `location` is the argument for
    `mqlite.open` or `mqlite.connect`."""

    kind: str
    location: str = field(repr=False)
    token: str = field(default="", repr=False)

    @property
    def schema(self) -> str:
        query = self.location.partition("?")[2] if self.kind == "postgresql" else ""
        return parse_qs(query).get("schema", ["public"])[-1]


@dataclass(frozen=True)
class TransportOptions:
    """The validated `broker_transport_options`."""

    lease_ms: int | None
    """The option `lease`. If it is None, existing queues keep their lease duration."""
    low_priority_first: bool
    """Whether tasks with a lower priority number run first, as they do with Redis."""
    strict_queue_order: bool
    """Whether a worker always prefers its earlier queues, instead of serving them in turn."""


def parse_url(url: str | None) -> DatabaseAddress:
    """Parses a broker or backend URL. Raises ImproperlyConfigured, whose message contains no
    secret."""
    kind, (scheme, _, rest) = database_kind_of(url), _split(url)
    if kind == "postgresql":
        return DatabaseAddress(kind, f"{scheme}://{rest}")
    return _file_address(rest) if kind == "sqlite" else _http_address(scheme, rest)


def _split(url: str | None) -> tuple[str, str, str]:
    """Returns a URL's scheme without "mqlite+", the separator "://" if present, and the rest."""
    scheme, separator, rest = (
        strip_quotes_and_whitespace(url or "").removeprefix("mqlite+").partition("://")
    )
    return scheme.lower(), separator, rest


def database_kind_of(url: str | None) -> str:
    """Returns the URL's `DatabaseAddress.kind`. Raises ImproperlyConfigured."""
    scheme, separator, _ = _split(url)
    if separator and scheme == "sqlite":
        return "sqlite"
    if separator and _POSTGRES_SCHEME.fullmatch(scheme):
        return "postgresql"
    if separator and scheme in ("http", "https", "mqlite", "mqlites"):
        return "http"
    advice = "; reach libSQL through `mqlite serve`" if scheme == "libsql" else ""
    scheme_text = f" {scheme!r}" if separator and scheme.isalnum() else ""
    raise ImproperlyConfigured(f"unsupported mqlite URL{scheme_text}: expected {_EXAMPLES}{advice}")


def _file_address(rest: str) -> DatabaseAddress:
    path = unquote(rest[1:])
    if not rest.startswith("/") or path in ("", ":memory:"):
        raise ImproperlyConfigured(
            "the mqlite URL must name a file that workers can share:"
            " mqlite+sqlite:///relative/jobs.db or mqlite+sqlite:////absolute/jobs.db"
        )
    if "?" in rest:
        raise ImproperlyConfigured("a mqlite+sqlite URL takes no query; use the transport options")
    return DatabaseAddress("sqlite", _absolute(path, base_directory.get() or current_directory()))


# `resolve_in_directory` resolves the path against `directory`, unless the file exists only relative to the
# current directory. The cache makes all connections of a process agree, even if files appear later.
@cache
def _absolute(path: str, directory: str) -> str:
    from mqlite.stores.sqlite.location import resolve_in_directory

    try:
        return os.fspath(resolve_in_directory(Path(path), directory))
    except InvalidArgument:  # opening the file will report the error
        return os.path.abspath(os.path.join(directory, os.path.expanduser(path)))


def absolute_url(url: str, directory: str) -> str:
    """Returns the URL, with a relative SQLite path resolved against the directory."""
    url_match = _SQLITE_FILE_URL.fullmatch(strip_quotes_and_whitespace(url))
    if url_match is None or os.path.isabs(path := unquote(url_match[2])):
        return url
    return url_match[1] + quote(_absolute(path, directory), safe="/:\\")


def _http_address(scheme: str, rest: str) -> DatabaseAddress:
    credentials, _, host = rest.rpartition("@")
    user, _, password = credentials.partition(":")
    try:
        endpoint = parse_endpoint(f"{scheme}://{host}")
    except InvalidArgument as error:
        raise ImproperlyConfigured(f"invalid mqlite URL: {error}") from None
    return DatabaseAddress("http", endpoint.base_url, unquote(password or user))


def mask_url_secrets(url: str, mask: str = "**") -> str:
    """Returns the URL with passwords and tokens masked, even if they contain unescaped
    delimiters."""
    scheme, separator, rest = url.partition("://")
    if not separator:
        return mask
    if scheme.lower().endswith("sqlite") and rest.startswith("/"):
        return url
    credentials, at, host = rest.rpartition("@")
    # Either the `?` is in a password, or the `@` is in the query. Mask everything to be safe.
    if "?" in credentials:
        return f"{scheme}://{mask}"
    if at:
        user, colon, _ = credentials.partition(":")
        # In the URL of an mqlite server the user name may be the token, so omit the credentials.
        if "postgres" not in scheme.lower():
            credentials = at = ""
        elif colon:
            credentials = f"{user}:{mask}"
    host = _SECRET_PARAMETER.sub(lambda url_match: url_match[1] + mask, host)
    return f"{scheme}://{credentials}{at}{host}"


def select_open_options(address: DatabaseAddress, options: Mapping[str, Any]) -> dict[str, Any]:
    """Selects the options to pass to `mqlite.open` or `mqlite.connect`."""
    return {name: options[name] for name in _HANDLE_OPTIONS[address.kind] if name in options}


def parse_broker_options(address: DatabaseAddress, options: Mapping[str, Any]) -> TransportOptions:
    """Validates the broker's transport options. Raises ImproperlyConfigured."""
    supported = (*_BROKER_OPTIONS, *_HANDLE_OPTIONS[address.kind])
    _check_names("broker_transport_options", options.keys() - _KOMBU_OPTIONS, supported)
    try:
        lease_ms = to_ms(options["lease"], "lease") if "lease" in options else None
    except InvalidArgument as error:
        raise ImproperlyConfigured(f"broker_transport_options: {error}") from None
    if lease_ms is not None and lease_ms < 1000:
        raise ImproperlyConfigured("broker_transport_options: lease must be at least 1 second")
    return TransportOptions(
        lease_ms,
        _selects_alternative(options, "priority_order", "high_first", "low_first"),
        _selects_alternative(options, "queue_order_strategy", "round_robin", "priority"),
    )


def check_backend_options(address: DatabaseAddress, options: Mapping[str, Any]) -> None:
    """Raises ImproperlyConfigured for an unknown option of the result backend."""
    supported = (*_BACKEND_OPTIONS, *_HANDLE_OPTIONS[address.kind])
    _check_names("result_backend_transport_options", options.keys(), supported)


def _check_names(setting: str, names: Collection[str], supported: Collection[str]) -> None:
    for name in sorted(map(str, names)):
        if name not in supported:
            advice = _ADVICE.get(name, f"with this URL it supports {', '.join(sorted(supported))}")
            raise ImproperlyConfigured(f"{setting}: mqlite does not support {name!r}; {advice}")


def _selects_alternative(
    options: Mapping[str, Any], name: str, default: str, alternative: str
) -> bool:
    """Validates an option with two choices, and returns whether it has the non-default one."""
    value = options.get(name, default)
    if value not in (default, alternative):
        raise ImproperlyConfigured(
            f"broker_transport_options: {name} must be {default!r} or {alternative!r}, got {value!r}"
        )
    return bool(value == alternative)
