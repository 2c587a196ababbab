"""URLs: those that clients dial and ask for, those that a broker is asked for, and its own."""

from __future__ import annotations

import re
from typing import Any, Final

from guarding.hooks import after, before, when_audited, when_imported
from guarding.reports import look

_REQUEST_LINE: Final = re.compile(rb"[A-Z]+ (.*) HTTP/1\.[01]\r\n")


def watch() -> None:
    when_imported("mqlite.client.target", lambda it: after(it.ClientConfig, "__init__", _dialled))
    when_imported("mqlite.transport.http", lambda it: after(it.Origin, "encode_request", _sent))
    when_imported("mqlite.transport.http", lambda it: after(it.Origin, "__init__", _aimed))
    when_imported(
        "mqlite.broker.server.connection",
        lambda it: before(it.HttpConnection, "on_headers_complete", _received),
    )
    when_imported("mqlite.broker.app", lambda it: before(it.Broker, "_http", _called))
    when_imported(
        "mqlite.broker.server.lifecycle", lambda it: after(it, "local_url_for_listener", _named)
    )
    when_audited("socket.getaddrinfo", _looked_up)
    when_audited("urllib.Request", _opened)
    when_audited("http.client.send", _written)


def _dialled(result: object, target: Any, *args: object, **kwargs: object) -> None:
    look("the URL of a broker", target.base_url)


def _aimed(result: object, origin: Any, *args: object) -> None:
    origin.encode_request("", b"")  # as it will be asked, if anybody answers there


def _sent(pieces: tuple[bytes, ...], *args: object) -> None:
    look("a URL that is asked for", pieces[0].split(b"\r\n")[0])


def _opened(url: object, *args: object) -> None:
    look("a URL that is asked for", str(url))


def _written(connection: object, data: object) -> None:
    line = _REQUEST_LINE.match(data) if isinstance(data, bytes) else None
    if line is not None:
        look("a URL that is asked for", line[1])


def _received(connection: Any) -> None:
    look("a URL that the broker is asked for", connection.url)


def _called(broker: object, scope: Any, *args: object) -> None:
    """As an application in somebody else's server, too."""
    look("a URL that the broker is asked for", scope.get("raw_path") or scope["path"])
    look("a URL that the broker is asked for", scope.get("query_string", b""))


def _named(url: str, *args: object) -> None:
    look("the URL of a broker", url)


def _looked_up(host: object, *args: object) -> None:
    look("a name that is looked up", host if isinstance(host, bytes) else str(host))
