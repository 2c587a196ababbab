"""Authenticates requests, and determines their permissions.

A request carries a bearer token, which is one of two kinds:

- A configured token of an administrator, or of a monitor (a client that only observes).
  `Authenticator` checks it in memory.
- The token of an access key. `AccessKeyVerifier` looks it up in the database.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import re
from collections.abc import Iterable, Sequence
from contextvars import Context
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, get_args

from mqlite.broker.asgi import Header
from mqlite.broker.crossorigin import Cors, CrossOriginProtection
from mqlite.engine.admin import keys
from mqlite.engine.admin.keys import KeyQueues, TokenLookup
from mqlite.errors import InvalidArgument, Unauthenticated
from mqlite.observation.vocabulary import AuthenticationOutcome
from mqlite.requests.checks import validate_bearer_token
from mqlite.types.keys import Permission
from mqlite.wire.contract import RequiredPermission

if TYPE_CHECKING:
    from mqlite.embedded.core import OpenDatabase

Tokens = Sequence[str] | Literal["off"]
GrantedPermissions = frozenset[RequiredPermission]
"""Everything that a client may do. An operation is allowed if its required permission is in this
set.

Some operations accept either of two permissions, and so require a value such as "send or listen". A
client that may send therefore has both "send" and "send or listen" in its set.
"""

ADMINISTRATOR_PERMISSIONS: Final[GrantedPermissions] = frozenset(get_args(RequiredPermission))
MONITOR_PERMISSIONS: Final[GrantedPermissions] = frozenset({"observe", "listen or observe"})
ANONYMOUS_PERMISSIONS: Final[GrantedPermissions] = ADMINISTRATOR_PERMISSIONS - {"keys"}
"""The permissions of every client while authentication is off. They exclude managing access keys,
because a key created now would still work once authentication is on."""

_GRANTED_BY_KEY_PERMISSION: Final[dict[Permission, GrantedPermissions]] = {
    "send": frozenset({"send", "send or listen"}),
    "listen": frozenset({"listen", "send or listen", "listen or observe"}),
    "manage": ADMINISTRATOR_PERMISSIONS,
}

PUBLIC_PATHS: Final = frozenset(
    {"/", "/healthz", "/livez", "/readyz", "/openapi.json", "/mqlite.v1/openapi.json"}
)
_DEFAULT_ORIGIN_CHECK: Final = CrossOriginProtection(Cors(None))
_BEARER_PREFIX: Final = b"Bearer "
_ACCESS_KEY_TOKEN: Final = re.compile(rb"mqk_[0-9a-f]{64}")


class CredentialRefused(Unauthenticated):
    """Authentication failed.

    `outcome` is the reason, as a metric label. `key_id` identifies the access key, if it is known.
    Neither is sent to the client.
    """

    def __init__(self, message: str, outcome: AuthenticationOutcome, key_id: str = "") -> None:
        super().__init__(message)
        self.outcome = outcome
        self.key_id = key_id


class Authenticator:
    """Checks the Authorization header against the tokens of administrators and monitors.

    If authentication is off, the only check is `origin_check`, which rejects requests from the web
    pages of other sites.

    Only SHA-256 digests are kept, so that no token can reach a log, an error or a repr. Digests
    have a fixed length, so the time of a comparison does not reveal a token's length either.
    """

    __slots__ = ("_administrator_digests", "_monitor_digests", "_origin_check")

    def __init__(
        self,
        tokens: Tokens,
        monitor_tokens: Sequence[str] = (),
        origin_check: CrossOriginProtection = _DEFAULT_ORIGIN_CHECK,
    ) -> None:
        """Raises InvalidArgument if `tokens` is empty, if there are monitor tokens although
        `tokens` is "off", or if a token is in both lists."""
        self._administrator_digests = (
            () if tokens == "off" else _validate_and_hash_tokens(tokens, "tokens")
        )
        self._monitor_digests = _validate_and_hash_tokens(monitor_tokens, "monitor_tokens")
        self._origin_check = origin_check
        if not self._administrator_digests and tokens != "off":
            raise InvalidArgument("tokens is empty; pass 'off' to serve without authentication")
        if self._monitor_digests and tokens == "off":
            raise InvalidArgument("monitor_tokens needs authentication, which is off")
        if not set(self._monitor_digests).isdisjoint(self._administrator_digests):
            raise InvalidArgument("monitor_tokens and tokens must not share a token")

    @property
    def is_enabled(self) -> bool:
        return bool(self._administrator_digests)

    def permissions_or_key_digest(
        self, path: str, headers: Iterable[Header]
    ) -> GrantedPermissions | bytes:
        """Returns the request's permissions. If the token looks like an access key's, returns its
        digest instead, for `AccessKeyVerifier` to look up.

        Raises CredentialRefused for a missing or invalid token. With authentication off, raises
        PermissionDenied for a request from another site's page.

        The scheme must be exactly `Bearer` and one space. A second Authorization header is always
        refused.
        """
        if not self._administrator_digests:  # Authentication is off.
            self._origin_check.check(headers)
            return ANONYMOUS_PERMISSIONS
        if path in PUBLIC_PATHS:
            return ANONYMOUS_PERMISSIONS
        authorization = b""
        for name, value in headers:
            if name == b"authorization":
                if authorization:
                    raise CredentialRefused("only one Authorization header is allowed", "invalid")
                # An empty value becomes a space, so that the header still counts as present.
                authorization = value.rstrip(b" \t") or b" "
        if not authorization.startswith(_BEARER_PREFIX):
            raise CredentialRefused(
                "an 'Authorization: Bearer <token>' header is required; pass token= or --token. "
                "An App or command also uses MQLITE_TOKEN, if MQLITE_ENDPOINT names this broker",
                "invalid" if authorization else "missing",
            )
        token = authorization[len(_BEARER_PREFIX) :]
        digest = hashlib.sha256(token).digest()
        if _is_among(self._administrator_digests, digest):
            return ADMINISTRATOR_PERMISSIONS
        if _is_among(self._monitor_digests, digest):
            return MONITOR_PERMISSIONS
        if not _ACCESS_KEY_TOKEN.fullmatch(token):
            raise CredentialRefused("the bearer token is not valid", "invalid")
        return digest


def _is_among(digests: tuple[bytes, ...], digest: bytes) -> bool:
    """Whether `digest` is one of `digests`. It compares all of them, so that the time taken does
    not reveal which one matched."""
    found = False
    for candidate in digests:
        found |= hmac.compare_digest(candidate, digest)
    return found


def _validate_and_hash_tokens(tokens: Sequence[str], field: str) -> tuple[bytes, ...]:
    if not isinstance(tokens, list | tuple) or not all(isinstance(each, str) for each in tokens):
        raise InvalidArgument(f"{field} must be a list of strings")
    valid_tokens = [validate_bearer_token(token, field) for token in tokens if token.strip()]
    if any(token.lower() == "off" for token in valid_tokens):
        raise InvalidArgument(
            f"{field}: 'off' is not a token; pass tokens='off' to serve without authentication"
        )
    return tuple(hashlib.sha256(token.encode()).digest() for token in valid_tokens)


class PendingKeyLookup(NamedTuple):
    """One request's pending lookup: the digest of its token, and the future for the result."""

    digest: bytes
    future: asyncio.Future[TokenLookup]


class AccessKeyVerifier:
    """Looks up access keys in the database, for one event loop.

    Nothing is cached: the database is read after each request arrives, so a revoked key is refused
    from the next request on. Requests that arrive during a lookup are batched into the next one, so
    that they share the cost of handing it to another thread.
    """

    def __init__(self, core: OpenDatabase) -> None:
        self._core = core
        self._next_batch: list[PendingKeyLookup] = []
        self._batch_task: asyncio.Task[None] | None = None
        """The task that runs the batches. It ends when no lookup is waiting."""

    async def look_up(self, digest: bytes) -> tuple[GrantedPermissions, str, KeyQueues]:
        """Returns the permissions, id and queues of the key with this digest.

        Raises CredentialRefused for an invalid key. Database errors propagate, so access is denied
        while the database is unreadable.
        """
        return verify_key(await self.submit(digest))

    def submit(self, digest: bytes) -> asyncio.Future[TokenLookup]:
        """Adds the digest to the next batch. Pass the future's result to `verify_key`."""
        loop = asyncio.get_running_loop()
        lookup = PendingKeyLookup(digest, loop.create_future())
        self._next_batch.append(lookup)
        if self._batch_task is None:
            # The task gets an empty context, so that the first request's deadline does not apply to
            # the whole batch.
            self._batch_task = loop.create_task(self._run_queued_batches(), context=Context())
        return lookup.future

    async def _run_queued_batches(self) -> None:
        try:
            while self._next_batch:
                lookups, self._next_batch = self._next_batch, []
                await self._run_batch(lookups)
        finally:
            self._batch_task = None

    async def _run_batch(self, lookups: list[PendingKeyLookup]) -> None:
        waiting = [lookup for lookup in lookups if not lookup.future.done()]
        try:
            operation = keys.look_up([lookup.digest for lookup in waiting])
            results = await self._core.store.run_small_read_async(operation)
        except BaseException as error:
            for lookup in waiting:
                if not lookup.future.done():
                    lookup.future.set_exception(error)
            if not isinstance(error, Exception):
                raise
            return
        for lookup, result in zip(waiting, results, strict=True):
            if not lookup.future.done():
                lookup.future.set_result(result)


def verify_key(lookup: TokenLookup) -> tuple[GrantedPermissions, str, KeyQueues]:
    """Returns the permissions, id and queues of a key that was looked up. Raises CredentialRefused if
    the key is not valid."""
    key_id, permissions_or_refusal, queues = lookup
    if isinstance(permissions_or_refusal, str):  # The reason why the key is refused.
        raise CredentialRefused("the bearer token is not valid", permissions_or_refusal, key_id)
    return expand_key_permissions(permissions_or_refusal), key_id, queues


def expand_key_permissions(permissions: Iterable[Permission]) -> GrantedPermissions:
    """Returns everything that an access key with these permissions may do."""
    return frozenset[RequiredPermission]().union(
        *(_GRANTED_BY_KEY_PERMISSION[permission] for permission in permissions)
    )


def denial_message(required: RequiredPermission, granted: GrantedPermissions) -> str:
    """Returns the error message for a client that lacks the required permission."""
    if granted == ANONYMOUS_PERMISSIONS:
        return "access keys cannot be managed while authentication is off"
    if required == "listen or observe":
        return "this needs the permission listen, or the token of a monitor"
    if required == "observe":
        return "this needs the permission manage, or the token of a monitor"
    return f"this needs the permission {'manage' if required == 'keys' else required}"
