"""Requests from web pages: which may call (CORS), and those kept away where no token is asked for.

A browser lets every page send requests to this machine, and only withholds the answer. By giving
a name of its own this machine's address (DNS rebinding) a page gets the answer too. What a
browser says of the page, and the name it asked for, no page can change: so those are looked at.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final

from mqlite.broker.asgi import Event, Header, Send
from mqlite.errors import InvalidArgument, PermissionDenied

_PREFLIGHT: Final[tuple[Header, ...]] = (
    (b"access-control-allow-methods", b"GET, POST, PUT, DELETE, OPTIONS"),
    (b"access-control-allow-headers", b"Authorization, Content-Type"),
    (b"access-control-max-age", b"86400"),
)

ANY: Final = "*"

_AUTHORITY: Final = re.compile(r"(\[[^]]{1,255}\]|[^]:[]{1,255})(:[0-9]{0,5})?")
_NAME: Final = re.compile(r"[a-z0-9_-]+(\.[a-z0-9_-]+)*")
_PRIVATE: Final = re.compile(r"[a-z0-9_-]+|.+\.(localhost|local|internal)")
"""Names of machines, services and containers: no site of the Internet can have one."""
_OWN_PAGE: Final = (b"", b"same-origin", b"none")
_SHOWN: Final = 100


class Cors:
    """The allowed origin, verbatim, on every response. With None browsers keep answers from the
    pages of other sites; the requests they let through (`CrossOriginProtection`)."""

    __slots__ = ("_origin", "headers", "on")

    def __init__(self, origin: str | None) -> None:
        """Raises InvalidArgument for an origin that cannot stand in a header."""
        self.on = origin is not None
        self._origin: bytes | None = None
        self.headers: tuple[Header, ...] = ()
        if origin is not None:
            if not isinstance(origin, str) or not re.fullmatch("[ -~]+", origin):
                raise InvalidArgument("the CORS origin must be printable ASCII text")
            self._origin = origin.encode("ascii")
            self.headers = ((b"access-control-allow-origin", self._origin),)
            if origin != "*":
                self.headers += ((b"vary", b"Origin"),)

    def allows(self, origin: bytes, *, cookie: bool = False) -> bool:
        """Whether pages of this origin may call. As in browsers, `*` does not cover a request with a
        cookie, which may be the user's login to an application."""
        return self._origin == origin or (self._origin == b"*" and not cookie)

    async def preflight(self, send: Send) -> None:
        headers = [*_PREFLIGHT, *self.headers]
        start: Event = {"type": "http.response.start", "status": 204, "headers": headers}
        await send(start)
        await send({"type": "http.response.body", "body": b""})


def origin_setting(value: str | None, *, auth: bool) -> str | None:
    """The allowed origin that the documented setting asks for.

    `off` in any case is none; unset or blank means `*` while authentication is on and none
    while it is off; anything else is the origin.
    """
    text = (value or "").strip()
    if text.lower() == "off":
        return None
    return text or ("*" if auth else None)


class CrossOriginProtection:
    """Lets in command-line tools and programs, pages of the broker's own origin, and those that
    CORS allows.

    They ask for it by an address, as `localhost`, or by one of the allowed hosts; what is no page,
    also by a private name.
    """

    __slots__ = ("_cors", "_hosts")

    def __init__(self, cors: Cors, allowed_hosts: Sequence[str] = ()) -> None:
        """Raises InvalidArgument for what is no host name."""
        if not isinstance(allowed_hosts, list | tuple):
            raise InvalidArgument("allowed_hosts must be a list of host names")
        self._cors = cors
        self._hosts = frozenset(map(host_name, allowed_hosts))

    def check(self, headers: Iterable[Header]) -> None:
        """Raises PermissionDenied, naming the header and the setting that would let it in."""
        host = origin = site = b""
        languages = would_name_origin = cookie = False
        for name, value in headers:
            if name == b"host":
                host = value
            elif name == b"origin":
                origin = value
            elif name == b"sec-fetch-site":
                site = value
            elif name == b"cookie":
                cookie = True
            elif name == b"accept-language":
                languages = True
            elif name in (b"content-length", b"transfer-encoding", b"sec-fetch-mode"):
                would_name_origin = True
        if host:
            # Without TLS a page's GET to its own origin names neither origin nor site. But it has
            # the browser's languages, which Node.js, for one, sends only beside a mode.
            page = bool(origin or site) or (languages and not would_name_origin)
            _check_host(host, self._hosts, page)
        if self._cors.allows(origin, cookie=cookie):
            return
        authority = origin.partition(b"://")[2]
        if origin and authority != host and not (site == b"same-origin" and self._lists(authority)):
            raise _foreign("Origin", origin)
        if site not in _OWN_PAGE:
            raise _foreign("Sec-Fetch-Site", site)

    def _lists(self, authority: bytes) -> bool:
        """A proxy may replace the Host header. The page's own name must then be an allowed host."""
        found = _AUTHORITY.fullmatch(authority.decode("latin-1").lower())
        return found is not None and not self._hosts.isdisjoint((ANY, found[1].removesuffix(".")))


@lru_cache(maxsize=256)
def _check_host(host: bytes, allowed: frozenset[str], page: bool) -> None:
    """Raises PermissionDenied. Only what is let in is remembered, and that is short."""
    found = _AUTHORITY.fullmatch(host.decode("latin-1").lower())
    if not found or not _is_known(found[1].removesuffix("."), allowed, page):
        raise PermissionDenied(
            f"the Host header is {_shown(host)}: without authentication it must be an IP "
            "address, localhost, or a name in MQLITE_ALLOWED_HOSTS (in a program: "
            "allowed_hosts)"
        )


def _is_known(name: str, allowed: frozenset[str], page: bool) -> bool:
    if name == "localhost" or name in allowed or ANY in allowed or _is_address(name):
        return True
    return not page and _PRIVATE.fullmatch(name) is not None


def _is_address(name: str) -> bool:
    """No name server says where an address leads."""
    try:
        ipaddress.ip_address(name.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    return True


def _foreign(header: str, value: bytes) -> PermissionDenied:
    return PermissionDenied(
        f"the {header} header is {_shown(value)}: without authentication only pages whose origin is"
        " MQLITE_CORS (in a program: cors) may call from another site"
    )


def _shown(value: bytes) -> str:
    return repr(value[:_SHOWN].decode("latin-1"))


def host_name(host: str) -> str:
    """An allowed host as it is compared. Raises InvalidArgument for what is none."""
    name = host.strip().lower().removesuffix(".") if isinstance(host, str) else ""
    if name != ANY and not _NAME.fullmatch(name):
        raise InvalidArgument(
            "allowed_hosts takes host names without scheme and port, such as queue.example, or"
            f" '*' for all; got {host!r}"
        )
    return name
