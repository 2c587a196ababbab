"""Endpoints of `/v1`: how one is declared, found by its path, and answered."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, TypeVar
from urllib.parse import parse_qsl, unquote
from uuid import UUID

import msgspec

from mqlite.broker.asgi import JSON, Header
from mqlite.broker.requestlog import Notes
from mqlite.broker.routes import NO_CONTENT, HttpResponse, HttpRoute, ServerCall
from mqlite.engine import catalog
from mqlite.engine.catalog import Topic
from mqlite.engine.ids import IdentityKind, number_of
from mqlite.engine.steps import Operation
from mqlite.errors import InvalidArgument, MessageTooLarge, MqliteError, NotFound
from mqlite.types.integers import MAX_INT64
from mqlite.wire.blockqueue import fields, inputs, notation, outputs
from mqlite.wire.contract import Right

T = TypeVar("T")
H = TypeVar("H", bound=Callable[..., Awaitable["Reply"]])

PREFIX: Final = "/v1/"
SUBSCRIBER: Final = "/topics/{topic}/subscribers/{subscriber}"
PAGE: Final = ("limit", "cursor")
"""What every list takes."""
_MOST_PARAMETERS: Final = 100
_ANY: Final = "{}"
"""Under this name is what every segment leads to that has no place of its own."""
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,18}", re.ASCII)
_encode: Final = msgspec.json.Encoder().encode


class TopicNotFound(NotFound):
    """The topic in the path does not exist."""


def first(query: str, name: str) -> str:
    """The first value of a name in a query, empty where there is none. Raises InvalidArgument for a
    query of too many."""
    if not query:
        return ""
    if query.count("&") >= _MOST_PARAMETERS:
        raise InvalidArgument(f"the query has more than {_MOST_PARAMETERS} parameters")
    return next((v for n, v in parse_qsl(query, keep_blank_values=True) if n == name), "")


def page(found: Sequence[T], limit: int, cursor: Callable[[T], str]) -> tuple[Sequence[T], str]:
    """The first `limit` of what was found, and the cursor that leads on where that is not all."""
    shown = found[:limit]
    return shown, cursor(shown[-1]) if len(found) > limit else ""


class Reply(msgspec.Struct, frozen=True):
    """What an endpoint answers; without `data`, nothing but the status."""

    data: Any = None
    status: int = 200
    more: tuple[Header, ...] = ()

    def answer(self) -> HttpResponse:
        if self.status == NO_CONTENT:
            return HttpResponse(self.status, b"", None, self.more)
        return HttpResponse(self.status, _encode(outputs.Data(self.data)) + b"\n", JSON, self.more)


class RestRequest(msgspec.Struct):
    """A request to an endpoint: the segments of its path that are parameters, each decoded once,
    and its query, of which the first value of a name counts."""

    call: ServerCall
    path: dict[str, str]
    query: str
    target: str
    topic: Topic | None = None

    @property
    def known_topic(self) -> Topic:
        """That of the path, where there is one."""
        assert self.topic is not None
        return self.topic

    @property
    def subscriber(self) -> tuple[str, str]:
        """The subscriber of the path, with its topic."""
        return self.path["topic"], self.path["subscriber"]

    @property
    def delivery(self) -> tuple[str, str, str]:
        """The delivery of the path: topic, subscriber, message."""
        return *self.subscriber, self.path["id"]

    async def run(self, operation: Operation[T]) -> T:
        """The engine's answer."""
        return await self.call.core.store.run_async(operation)

    def parameter(self, name: str) -> str:
        """Empty where it is not given."""
        return first(self.query, name)

    def after_name(self) -> str:
        """The name behind which a list by names goes on. Raises InvalidArgument."""
        cursor = self.parameter("cursor")
        return notation.read_name_cursor(cursor) if cursor else ""

    def before(self, kind: IdentityKind) -> int:
        """The number below which a list, latest first, goes on. Raises InvalidArgument."""
        cursor = self.parameter("cursor")
        if not cursor:
            return MAX_INT64
        number = number_of(kind, notation.read_time_cursor(cursor)[1])
        if not number:
            raise notation.bad_cursor()
        return number

    def limit(self, default: int = 100) -> int:
        """Whatever is no positive number means the default."""
        text = self.parameter("limit")
        number = int(text) if _INTEGER.fullmatch(text) else 0
        return min(number, fields.MAX_ITEMS) if number > 0 else default


class RestEndpoint(msgspec.Struct, frozen=True, dict=True):
    """One operation. `body` is the type of its request's body, `data` that of its answer's; a body
    that is `optional` may be empty, or null."""

    name: str
    method: str
    path: str
    right: Right
    handler: Callable[..., Awaitable[Reply]]
    body: Any = None
    data: Any = None
    statuses: tuple[int, ...] = (200,)
    query: tuple[str, ...] = ()
    optional: bool = False
    settles: bool = False

    @cached_property
    def decoder(self) -> msgspec.json.Decoder[Any]:
        return msgspec.json.Decoder(self.body)

    def read(self, body: bytes | bytearray) -> Any:
        """The request in a body. Raises InvalidArgument, and MessageTooLarge."""
        if len(body) > fields.MAX_REQUEST_BYTES:
            raise MessageTooLarge(f"the body is larger than {fields.MAX_REQUEST_BYTES} bytes")
        if self.optional and body.strip() in (b"", b"null"):
            return self.body()
        return inputs.read(self.decoder, body)

    def route(self, method: str, path: dict[str, str], query: str, target: str) -> HttpRoute:
        """For one request, by the endpoint's method or by HEAD."""
        return HttpRoute(
            self.name,
            self.right,
            _itself,
            partial(self._answer, path, query, target),
            method,
            takes_body=self.body is not None,
            settles=self.settles,
        )

    async def _answer(
        self,
        path: dict[str, str],
        query: str,
        target: str,
        call: ServerCall,
        body: bytes | bytearray,
    ) -> HttpResponse:
        """A topic that is not there is told before anything else is looked at."""
        asked = RestRequest(call, path, query, target)
        try:
            if "topic" in path:
                asked.topic = await topic_of(call, path["topic"])
            arguments = () if self.body is None else (self.read(body),)
            return (await self.handler(asked, *arguments)).answer()
        except MqliteError as problem:
            call.notes = call.notes or _where(path)
            if isinstance(problem, NotFound) and asked.topic is not None:
                # Another broker may have deleted it.
                await topic_of(call, path["topic"], known=False)
            raise


def _where(path: dict[str, str]) -> Notes:
    if "subscriber" in path:
        return "topic", path["topic"], "sub", path["subscriber"]
    return ("topic", path["topic"]) if "topic" in path else ()


def _itself(body: bytes | bytearray) -> bytes | bytearray:
    return body


async def topic_of(call: ServerCall, name: str, *, known: bool = True) -> Topic:
    """As it was when this broker last looked, or, where that is not to be `known`, as it is. Raises
    TopicNotFound."""
    store = call.core.store
    found = store.names.known(name) if known else None
    found = found or await store.run_async(catalog.look_up(name))
    if not isinstance(found, Topic):
        raise TopicNotFound(f"topic {name!r} does not exist")
    return found


class Table:
    """All endpoints, by their paths below the prefix."""

    def __init__(self) -> None:
        self.endpoints: list[RestEndpoint] = []
        self._root: dict[str | None, Any] = {}

    def endpoint(self, method: str, path: str, right: Right, **about: Any) -> Callable[[H], H]:
        """Declare the decorated function the handler of a path; see `RestEndpoint`."""

        def declare(handler: H) -> H:
            self.add(RestEndpoint(handler.__name__, method, path, right, handler, **about))
            return handler

        return declare

    @classmethod
    def of(cls, *parts: Table) -> Table:
        """All of several."""
        whole = cls()
        for part in parts:
            for endpoint in part.endpoints:
                whole.add(endpoint)
        return whole

    def add(self, endpoint: RestEndpoint) -> None:
        node = self._root
        for part in endpoint.path.split("/")[1:]:
            node = node.setdefault(_ANY if part.startswith("{") else part, {})
        node.setdefault(None, {})[endpoint.method] = endpoint
        self.endpoints.append(endpoint)

    def find(self, path: str) -> tuple[dict[str, RestEndpoint], list[str]]:
        """What there is at a path, by method, and its segments, each decoded once."""
        node = self._root
        segments = path.split("/")[1:]
        for segment in segments:
            found = node.get(segment) or (node.get(_ANY) if segment else None)
            if found is None:
                return {}, []
            node = found
        return node.get(None, {}), [unquote(segment) for segment in segments]


def parameters(endpoint: RestEndpoint, segments: list[str]) -> dict[str, str]:
    """The segments that the endpoint's path has names for. A UUID may be written in any way."""
    parts = endpoint.path.split("/")[1:]
    found = {
        part[1:-1]: segment
        for part, segment in zip(parts, segments, strict=True)
        if part.startswith("{")
    }
    id_ = found.get("id")
    if id_ and (len(id_) != 36 or id_ != id_.lower()):
        with suppress(ValueError):
            found["id"] = str(UUID(id_))
    return found
