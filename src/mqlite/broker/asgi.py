"""ASGI 3 types and helpers that the broker's modules share.

The built-in server (`broker/server/`) adds two shortcuts to the scope, under the keys
`RESPOND_SCOPE_KEY` and `BUFFERED_BODY_SCOPE_KEY`. Other ASGI servers do not provide them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final
from urllib.parse import quote

Scope = MutableMapping[str, Any]
Event = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Event]]
Send = Callable[[Event], Awaitable[None]]
Header = tuple[bytes, bytes]

RESPOND_SCOPE_KEY: Final = "mqlite.respond"
"""The scope key of a `Respond` function, to be used instead of `Send`."""
SHORT_OF_FILES_SCOPE_KEY: Final = "mqlite.short_of_files"
"""The scope has this key if the server cannot afford to keep the request's connection open."""
AUTHENTICATED_SCOPE_KEY: Final = "mqlite.authenticated"
"""The scope key of a function to call once the request's token is accepted. The key is missing if
the server already trusts the connection."""

Respond = Callable[[int, list[Header], bytes], "bool | asyncio.Future[bool]"]
"""Sends a response with this status, headers and body.

Returns True if the operating system accepted all of it, and False if the connection ended first. If
that depends on the client reading more, it returns a future of that result.
"""

BUFFERED_BODY_SCOPE_KEY: Final = "mqlite.body"
"""The scope key of a function that returns the request body if it is small and has arrived
completely. On None, use `Receive`."""

JSON_CONTENT_TYPE: Final[Header] = (b"content-type", b"application/json")
TEXT_CONTENT_TYPE: Final[Header] = (b"content-type", b"text/plain; charset=utf-8")


def local_path(scope: Scope) -> str:
    """Returns the path without the prefix that the application is mounted under.

    Current servers leave the prefix in `path`, while older ones remove it.
    """
    path: str = scope["path"]
    if not scope.get("root_path"):
        return path
    prefix = scope["root_path"].rstrip("/")
    if prefix and path.startswith(prefix) and path[len(prefix) : len(prefix) + 1] in ("", "/"):
        path = path[len(prefix) :]
    return path or "/"


def mount_prefix(scope: Scope) -> str:
    """Returns the percent-encoded prefix that the application is mounted under, or an empty
    string."""
    return quote(scope.get("root_path", "").rstrip("/"))


def request_target(scope: Scope) -> str:
    """Returns the request target: `local_path`, still percent-encoded, followed by the query."""
    raw = scope.get("raw_path")
    path = raw.decode("latin-1").partition("?")[0] if raw else quote(scope["path"])
    prefix = mount_prefix(scope)
    path = path.removeprefix(prefix) if prefix else path
    query = scope.get("query_string", b"").decode("latin-1")
    return f"{path}?{query}" if query else path


def client_address(scope: Scope) -> str:
    """Returns the client's address without a port, or an empty string if it is unknown. An
    IPv4-mapped IPv6 address is returned as IPv4."""
    client = scope.get("client")
    host: str = client[0] if client else ""
    return host.removeprefix("::ffff:") if "." in host else host


def get_header(scope: Scope, name: bytes) -> bytes | None:
    """Returns the value of the first header with this lower-case name."""
    for key, value in scope["headers"]:
        if key == name:
            return bytes(value)
    return None
