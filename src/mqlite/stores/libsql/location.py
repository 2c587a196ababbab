"""Parses libSQL URLs. The token comes from the environment, and is used only in request headers."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from mqlite.errors import InvalidArgument
from mqlite.requests.checks import validate_bearer_token

TOKEN_ENV_VAR: Final = "MQLITE_DB_AUTH_TOKEN"


@dataclass(frozen=True)
class LibsqlLocation:
    """A database on a libSQL server. `base_url` is the HTTP URL that requests go to."""

    scheme: str
    host: str
    base_url: str
    token: str = field(repr=False)

    def __str__(self) -> str:
        """Returns the URL with the database's name masked, such as `libsql://***.turso.io`. An IP
        address and `localhost` name no database, and are shown."""
        if re.fullmatch(r"localhost|[\d.]+|.*:.*", self.host):
            return f"{self.scheme}://{urlsplit(self.base_url).netloc}"
        _, dot, domain = self.host.partition(".")
        return f"{self.scheme}://***{dot}{domain}"

    def __repr__(self) -> str:
        return f"<LibsqlLocation {self}>"

    @property
    def backend(self) -> str:
        return "remote libSQL/Turso"

    @property
    def sends_token_unencrypted(self) -> bool:
        """Whether the token is sent unencrypted to another machine."""
        return (
            bool(self.token) and self.base_url.startswith("http:") and not _is_loopback(self.host)
        )

    def redirect_base_url(self, url: str) -> str | None:
        """Returns the base URL for a redirect by the server, or None if the token must not go
        there.

        The target must be the same host or a subdomain, and must not downgrade HTTPS to HTTP.
        """
        try:
            target = parse_location(url)
        except InvalidArgument:
            return None
        is_downgrade = self.base_url.startswith("https:") and target.base_url.startswith("http:")
        is_same_or_subdomain = f".{target.host}".endswith(f".{self.host}")
        return target.base_url if is_same_or_subdomain and not is_downgrade else None


def parse_location(url: str) -> LibsqlLocation:
    """Parses the URL, and reads the token from MQLITE_DB_AUTH_TOKEN. Raises InvalidArgument, whose
    message never quotes the URL, since that may hold a credential."""
    try:
        parts = urlsplit(url)
        # Reading the port and encoding the host only validate them: both raise ValueError.
        host, _ = parts.hostname or "", parts.port
        host.encode("idna")
    except ValueError:
        host = ""
    if not host or not (url.isascii() and url.isprintable()) or " " in url:
        raise InvalidArgument("the database URL is not valid: write libsql://HOST")
    if parts.query or parts.fragment or "@" in parts.netloc:
        raise InvalidArgument(
            f"the database URL takes no user, options or token: put the token in {TOKEN_ENV_VAR}"
        )
    scheme = parts.scheme.lower()
    http_scheme = "http" if scheme == "http" else "https"
    token = os.environ.get(TOKEN_ENV_VAR, "").strip()
    return LibsqlLocation(
        scheme,
        host,
        f"{http_scheme}://{parts.netloc}{parts.path.rstrip('/')}",
        validate_bearer_token(token, TOKEN_ENV_VAR) if token else "",
    )


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
