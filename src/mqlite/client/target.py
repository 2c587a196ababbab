"""The configuration of an HTTP client: the address of its broker, its access token and its
timeouts.

`ClientConfig` validates and holds the arguments of `connect` and `connect_async`. The configuration
is also called the client's *target*, because it says which broker to call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypedDict
from urllib.parse import urlsplit

from mqlite import __version__
from mqlite.client.retries import ClientTimeouts, KnownPermissions, ProxyPolicy
from mqlite.clock import Clock, SystemClock
from mqlite.durations import to_ms
from mqlite.errors import InvalidArgument, Unauthenticated
from mqlite.requests import checks
from mqlite.requests.base import Request
from mqlite.runtime.text_input import is_unexpanded_variable, strip_quotes_and_whitespace
from mqlite.transport.endpoint import parse_endpoint, without_credentials
from mqlite.transport.http import Origin
from mqlite.types.times import Duration
from mqlite.wire.contract import RPC_BY_REQUEST_TYPE

if TYPE_CHECKING:
    import ssl


class ClientOptions(TypedDict, total=False):
    """Options of `connect` and `connect_async`. `connect` describes them."""

    timeout: Duration
    connect_timeout: Duration
    retry_for: Duration
    ssl_context: ssl.SSLContext | None
    clock: Clock | None


_DEFAULTS: Final = ClientOptions(timeout=30, connect_timeout=5, retry_for=10)


class ClientConfig:
    """A broker's validated address (`endpoint`), with the token and options for calling it.

    The constructor raises InvalidArgument or Unauthenticated. The token is a secret, so it appears
    neither in these errors nor in the repr.
    """

    def __init__(self, endpoint: str, token: str, options: ClientOptions) -> None:
        checks.check_known_keys(options, ClientOptions, "option")
        parsed_endpoint = parse_endpoint(checks.validate_text(endpoint, "endpoint"))
        self.base_url = without_credentials(parsed_endpoint.base_url)
        # The two URLs differ if the endpoint looks like `https://user:password@host`.
        if self.base_url != parsed_endpoint.base_url:
            raise InvalidArgument(
                "an HTTP endpoint must not contain credentials; pass the token separately"
            )
        explicit_token = strip_quotes_and_whitespace(checks.validate_text(token or "", "token"))
        self.token = explicit_token or parsed_endpoint.token
        self.headers = _build_headers(self.token)
        self.options = options
        self.unknown_fields: set[str] = set()
        """The optional request fields that the broker has rejected because it does not know them.
        The client omits these fields from later requests."""
        self.proxy_policy = ProxyPolicy()
        self.permissions = KnownPermissions()
        self.clock = options.get("clock") or SystemClock()
        with_defaults = _DEFAULTS | options
        self.timeouts = ClientTimeouts(
            response_ms=_to_positive_ms(with_defaults["timeout"], "timeout"),
            retry_ms=to_ms(with_defaults["retry_for"], "retry_for"),
            connect_ms=_to_positive_ms(with_defaults["connect_timeout"], "connect_timeout"),
        )

    @property
    def broker_description(self) -> str:
        return f"the broker at {self.base_url}"

    @property
    def connect_seconds(self) -> float:
        return self.timeouts.connect_ms / 1000

    def build_origin(self) -> Origin:
        """Returns the settings for a new connection: the URL, the headers and the TLS context.
        Unless the option `ssl_context` is given, the broker's certificate is verified against the
        system's certificate authorities."""
        tls = self.options.get("ssl_context")
        if urlsplit(self.base_url).scheme != "https":
            tls = None
        elif tls is None:
            import ssl

            tls = ssl.create_default_context()
        return Origin(self.base_url, self.headers, tls)

    def __repr__(self) -> str:
        return f"<ClientConfig {self.base_url!r}>"


class BaseBrokerClient:
    _target: ClientConfig

    @property
    def base_url(self) -> str:
        """The broker's address, without a credential."""
        return self._target.base_url

    def _is_known_to_deny(self, request: Request[Any]) -> bool:
        return self._target.permissions.exclude(RPC_BY_REQUEST_TYPE[type(request)])

    def _serve_worker(self, *, has_reached_broker: bool = False) -> None:
        policy = self._target.proxy_policy
        policy.serves_worker = True
        if has_reached_broker:
            policy.has_reached_broker = True

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.base_url!r}>"


def _build_headers(token: str) -> dict[str, str]:
    headers = {
        "Content-Type": "application/json",
        "Accept-Encoding": "identity",
        "User-Agent": f"mqlite-python/{__version__}",
    }
    if is_unexpanded_variable(token):
        raise Unauthenticated("the token is a variable that was not expanded; give its value")
    if token:
        headers["Authorization"] = f"Bearer {checks.validate_bearer_token(token, 'token')}"
    return headers


def _to_positive_ms(value: Duration, field: str) -> int:
    ms = to_ms(value, field)
    if not ms:
        raise InvalidArgument(f"{field} must be positive")
    return ms
