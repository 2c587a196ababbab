"""Who may call, and what: configured bearer tokens, and access keys from the database."""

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
from mqlite.engine.admin.keys import Presented
from mqlite.errors import InvalidArgument, Unauthenticated
from mqlite.observation.vocabulary import AuthenticationOutcome
from mqlite.requests.checks import bearer_token
from mqlite.types.keys import Permission
from mqlite.wire.contract import Right

if TYPE_CHECKING:
    from mqlite.embedded.core import Core

Tokens = Sequence[str] | Literal["off"]
Rights = frozenset[Right]

ADMINISTRATOR: Final[Rights] = frozenset(get_args(Right))
MONITOR: Final[Rights] = frozenset({"observe", "listen or observe"})
ANYBODY: Final[Rights] = ADMINISTRATOR - {"keys"}
"""Where authentication is off: nobody there can be trusted with keys that outlive that."""

_GRANTED: Final[dict[Permission, Rights]] = {
    "send": frozenset({"send", "send or listen"}),
    "listen": frozenset({"listen", "send or listen", "listen or observe"}),
    "manage": ADMINISTRATOR,
}

EXEMPT: Final = frozenset({"/", "/healthz", "/livez", "/readyz", "/openapi.json"})
_NO_PAGES: Final = CrossOriginProtection(Cors(None))
_SCHEME: Final = b"Bearer "
_OF_A_KEY: Final = re.compile(rb"mqk_[0-9a-f]{64}")


class CredentialRefused(Unauthenticated):
    """Nothing lets the request in. `outcome` is the word of the counters for why, and `key_id`
    says whose token it was, where that is known; the one who asks hears neither."""

    def __init__(self, message: str, outcome: AuthenticationOutcome, key_id: str = "") -> None:
        super().__init__(message)
        self.outcome = outcome
        self.key_id = key_id


class Authenticator:
    """Checks the Authorization header against the tokens of administrators and monitors; where
    there are none, `pages` keeps those of other sites away.

    Only digests are kept, so that no token can reach a log, an error or a repr; digests of
    equal length also keep the comparison from telling how long a token is.
    """

    __slots__ = ("_administrators", "_monitors", "_pages")

    def __init__(
        self,
        tokens: Tokens,
        monitor_tokens: Sequence[str] = (),
        pages: CrossOriginProtection = _NO_PAGES,
    ) -> None:
        """Raises InvalidArgument unless `tokens` is "off" or names at least one token; for
        monitors where it is off, and for a token that is in both."""
        self._administrators = () if tokens == "off" else _digests(tokens, "tokens")
        self._monitors = _digests(monitor_tokens, "monitor_tokens")
        self._pages = pages
        if not self._administrators and tokens != "off":
            raise InvalidArgument("tokens is empty; pass 'off' to serve without authentication")
        if self._monitors and tokens == "off":
            raise InvalidArgument("monitor_tokens needs authentication, which is off")
        if not set(self._monitors).isdisjoint(self._administrators):
            raise InvalidArgument("monitor_tokens and tokens must not share a token")

    @property
    def on(self) -> bool:
        return bool(self._administrators)

    def identify(self, path: str, headers: Iterable[Header]) -> Rights | bytes:
        """What the request may do; or the digest of its token, where only an access key can
        tell. Raises CredentialRefused where nothing lets it in, and PermissionDenied for a page of
        another site where no token is asked for.

        The scheme is matched exactly, `Bearer` and one space, and a second Authorization
        header is refused whatever it says.
        """
        if not self._administrators:
            self._pages.check(headers)
            return ANYBODY
        if path in EXEMPT:
            return ANYBODY
        given = b""
        for name, value in headers:
            if name == b"authorization":
                if given:
                    raise CredentialRefused("only one Authorization header is allowed", "invalid")
                given = value.rstrip(b" \t") or b" "
        if not given.startswith(_SCHEME):
            raise CredentialRefused(
                "an 'Authorization: Bearer <token>' header is required; pass token= or set "
                "MQLITE_TOKEN",
                "invalid" if given else "missing",
            )
        token = given[len(_SCHEME) :]
        digest = hashlib.sha256(token).digest()
        if _is_among(self._administrators, digest):
            return ADMINISTRATOR
        if _is_among(self._monitors, digest):
            return MONITOR
        if not _OF_A_KEY.fullmatch(token):
            raise CredentialRefused("the bearer token is not valid", "invalid")
        return digest


def _is_among(digests: tuple[bytes, ...], digest: bytes) -> bool:
    known = False
    for candidate in digests:
        known |= hmac.compare_digest(candidate, digest)
    return known


def _digests(tokens: Sequence[str], field: str) -> tuple[bytes, ...]:
    if not isinstance(tokens, list | tuple) or not all(isinstance(each, str) for each in tokens):
        raise InvalidArgument(f"{field} must be a list of strings")
    cleaned = [bearer_token(token, field) for token in tokens if token.strip()]
    if any(token.lower() == "off" for token in cleaned):
        raise InvalidArgument(
            f"{field}: 'off' is not a token; pass tokens='off' to serve without authentication"
        )
    return tuple(hashlib.sha256(token.encode()).digest() for token in cleaned)


class KeyLookup(NamedTuple):
    digest: bytes
    answer: asyncio.Future[Presented]


class ManagedKeys:
    """The access keys of one queue, looked up for every request. Serves one event loop.

    Nothing is remembered from one request to another: the answer is read from the database
    after the request came, so a key that is revoked is refused from the next request on.
    Requests that come while a lookup is under way share the next one, and its change of threads.
    (With 64 at once that is 12 us of processor time for each, against 49 for lookups one by one.)
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._asked: list[KeyLookup] = []
        self._serving: asyncio.Task[None] | None = None

    async def look_up(self, digest: bytes) -> tuple[Rights, str]:
        """What the token with this digest may do, and the id of its key. Raises as `holder`, and
        what the database raises where it cannot be asked: then nobody is let in."""
        return holder(await self.ask(digest))

    def ask(self, digest: bytes) -> asyncio.Future[Presented]:
        """What the database says of this digest, for `holder`."""
        loop = asyncio.get_running_loop()
        asked = KeyLookup(digest, loop.create_future())
        self._asked.append(asked)
        if self._serving is None:
            # Not in the first one's context, whose deadline is not that of the others.
            self._serving = loop.create_task(self._serve(), context=Context())
        return asked.answer

    async def _serve(self) -> None:
        try:
            while self._asked:
                asked, self._asked = self._asked, []
                await self._answer(asked)
        finally:
            self._serving = None

    async def _answer(self, asked: list[KeyLookup]) -> None:
        waiting = [one for one in asked if not one.answer.done()]
        try:
            lookup = keys.look_up([one.digest for one in waiting])
            found = await self._core.store.seek_async(lookup)
        except BaseException as error:
            for one in waiting:
                if not one.answer.done():
                    one.answer.set_exception(error)
            if not isinstance(error, Exception):
                raise
            return
        for one, presented in zip(waiting, found, strict=True):
            if not one.answer.done():
                one.answer.set_result(presented)


def holder(presented: Presented) -> tuple[Rights, str]:
    """What the holder of a key may do, and its id. Raises CredentialRefused."""
    key_id, found = presented
    if isinstance(found, str):
        raise CredentialRefused("the bearer token is not valid", found, key_id)
    return rights_of(found), key_id


def rights_of(permissions: Iterable[Permission]) -> Rights:
    """What an access key with these permissions may do."""
    return frozenset[Right]().union(*(_GRANTED[permission] for permission in permissions))


def denial(right: Right, held: Rights) -> str:
    """What a caller is told who has other rights, and not this one."""
    if held == ANYBODY:
        return "access keys cannot be managed while authentication is off"
    if right == "listen or observe":
        return "this needs the permission listen, or the token of a monitor"
    if right == "observe":
        return "this needs the permission manage, or the token of a monitor"
    return f"this needs the permission {'manage' if right == 'keys' else right}"
