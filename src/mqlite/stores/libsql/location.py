"""Where a remote libSQL database is. The credential comes from the environment, and goes nowhere but
into the header of requests."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from mqlite.errors import InvalidArgument
from mqlite.requests.checks import bearer_token

TOKEN: Final = "MQLITE_DB_AUTH_TOKEN"


@dataclass(frozen=True)
class LibsqlLocation:
    """A database by its URL: `base` is where requests go to."""

    scheme: str
    host: str
    base: str
    token: str = field(repr=False)

    def __str__(self) -> str:
        """With the name of the database masked, as every status shows it."""
        _, dot, domain = self.host.partition(".")
        return f"{self.scheme}://***{dot}{domain}"

    def __repr__(self) -> str:
        return f"<LibsqlLocation {self}>"

    @property
    def backend(self) -> str:
        """The kind of database, in the words of the contract."""
        return "remote libSQL/Turso"

    @property
    def exposed(self) -> bool:
        """Whether the credential travels for everybody to read."""
        return bool(self.token) and self.base.startswith("http:") and not _is_here(self.host)

    def onward(self, url: str) -> str | None:
        """The base of an address at which the server wants to be asked next; None where the token must
        not go: to another host, unless it is one below this, and from encrypted to readable."""
        try:
            other = parse_location(url)
        except InvalidArgument:
            return None
        readable = self.base.startswith("https:") and other.base.startswith("http:")
        below = f".{other.host}".endswith(f".{self.host}")
        return other.base if below and not readable else None


def parse_location(url: str) -> LibsqlLocation:
    """The database that a URL means, with the token of MQLITE_DB_AUTH_TOKEN. Raises InvalidArgument,
    which repeats nothing of the URL: it may hold a credential."""
    try:
        parts = urlsplit(url)
        host, _ = parts.hostname or "", parts.port
        host.encode("idna")
    except ValueError:
        host = ""
    if not host or not (url.isascii() and url.isprintable()) or " " in url:
        raise InvalidArgument("the database URL is not valid: write libsql://HOST")
    if parts.query or parts.fragment or "@" in parts.netloc:
        raise InvalidArgument(
            f"the database URL takes no user, options or token: put the token in {TOKEN}"
        )
    scheme = parts.scheme.lower()
    secure = "http" if scheme == "http" else "https"
    token = os.environ.get(TOKEN, "").strip()
    return LibsqlLocation(
        scheme,
        host,
        f"{secure}://{parts.netloc}{parts.path.rstrip('/')}",
        bearer_token(token, TOKEN) if token else "",
    )


def _is_here(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
