"""The framework for `/v1` endpoints: declares them, finds them by path, and calls their
handlers."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, TypeVar
from urllib.parse import parse_qsl, unquote
from uuid import UUID

import msgspec

from mqlite.broker.asgi import JSON_CONTENT_TYPE, Header
from mqlite.broker.requestlog import LogFields
from mqlite.broker.routes import NO_CONTENT, HttpResponse, HttpRoute, ServerCall
from mqlite.engine import catalog
from mqlite.engine.catalog import Topic
from mqlite.engine.ids import RowKind, decode_row_uuid
from mqlite.engine.steps import Operation
from mqlite.errors import InvalidArgument, MessageTooLarge, MqliteError, NotFound
from mqlite.types.integers import MAX_INT64
from mqlite.wire.blockqueue import fields, inputs, notation, outputs
from mqlite.wire.contract import RequiredPermission

T = TypeVar("T")
H = TypeVar("H", bound=Callable[..., Awaitable["RestReply"]])

PREFIX: Final = "/v1/"
SUBSCRIBER_PATH: Final = "/topics/{topic}/subscribers/{subscriber}"
PAGING_PARAMETERS: Final = ("limit", "cursor")
"""The query parameters of every list endpoint."""
_MAX_PARAMETERS: Final = 100
_ANY: Final = "{}"
"""The key in the routing tree for a path parameter, which matches any segment."""
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,18}", re.ASCII)
_encode: Final = msgspec.json.Encoder().encode


class TopicNotFound(NotFound):
    """The topic in the path does not exist."""


def first_query_value(query: str, name: str) -> str:
    """Returns the first value of a query parameter, or an empty string. Raises InvalidArgument if
    the query has too many parameters."""
    if not query:
        return ""
    if query.count("&") >= _MAX_PARAMETERS:
        raise InvalidArgument(f"the query has more than {_MAX_PARAMETERS} parameters")
    return next((v for n, v in parse_qsl(query, keep_blank_values=True) if n == name), "")


def split_page(
    items: Sequence[T], limit: int, cursor_after: Callable[[T], str]
) -> tuple[Sequence[T], str]:
    """Returns the first `limit` items and the cursor of the next page, which is empty if there are
    no more. Fetch `limit + 1` items for this: the extra item shows that there is a next page."""
    page_items = items[:limit]
    return page_items, cursor_after(page_items[-1]) if len(items) > limit else ""


class RestReply(msgspec.Struct, frozen=True):
    """A handler's result. `data` is the payload and `headers` are extra headers. Status 204 has no
    body."""

    data: Any = None
    status: int = 200
    headers: tuple[Header, ...] = ()

    def to_response(self) -> HttpResponse:
        if self.status == NO_CONTENT:
            return HttpResponse(self.status, b"", None, self.headers)
        return HttpResponse(
            self.status, _encode(outputs.Data(self.data)) + b"\n", JSON_CONTENT_TYPE, self.headers
        )


class RestRequest(msgspec.Struct):
    """A request to an endpoint.

    - `path`: the decoded path parameters, by name.
    - `query`: the raw query string.
    - `raw_path`: the percent-encoded path, without the query.
    - `topic`: the topic that the path names, if any. It is looked up before the handler runs.
    """

    call: ServerCall
    path_parameters: dict[str, str]
    query_string: str
    raw_path: str
    topic: Topic | None = None

    @property
    def known_topic(self) -> Topic:
        """The topic in the path. Only for endpoints whose path has one."""
        assert self.topic is not None
        return self.topic

    @property
    def topic_and_subscriber(self) -> tuple[str, str]:
        """The topic name and the subscriber name in the path."""
        return self.path_parameters["topic"], self.path_parameters["subscriber"]

    @property
    def topic_subscriber_and_id(self) -> tuple[str, str, str]:
        """The topic name, the subscriber name and the message id in the path."""
        return *self.topic_and_subscriber, self.path_parameters["id"]

    async def run(self, operation: Operation[T]) -> T:
        """Runs an engine operation and returns its result."""
        return await self.call.core.store.run_async(operation)

    def query_parameter(self, name: str) -> str:
        """Returns a query parameter, or an empty string if it is missing."""
        return first_query_value(self.query_string, name)

    def cursor_name(self) -> str:
        """For a list sorted by name, returns the name after which the cursor continues. Raises
        InvalidArgument."""
        cursor = self.query_parameter("cursor")
        return notation.decode_name_cursor(cursor) if cursor else ""

    def cursor_row_number(self, kind: RowKind) -> int:
        """For a list sorted newest first, returns the row number at which the previous page ended,
        or the largest integer for the first page. The cursor encodes that row number as a UUID of
        this `kind`. Raises InvalidArgument."""
        cursor = self.query_parameter("cursor")
        if not cursor:
            return MAX_INT64
        number = decode_row_uuid(kind, notation.decode_time_cursor(cursor)[1])
        if not number:
            raise notation.invalid_cursor_error()
        return number

    def page_size(self, default: int = 100) -> int:
        """Returns the page size. A value that is not a positive integer means the default."""
        text = self.query_parameter("limit")
        number = int(text) if _INTEGER.fullmatch(text) else 0
        return min(number, fields.MAX_ITEMS) if number > 0 else default


class RestEndpoint(msgspec.Struct, frozen=True, dict=True):
    """One endpoint.

    - `required_permission`: the required permission.
    - `body`: the type of the request body, or None if the endpoint takes none.
    - `data`: the type of the response's payload.
    - `statuses`, `query`: the statuses and query parameters to list in the OpenAPI document.
    - `optional`: whether the body may be empty or null.
    - `settles`: whether the endpoint may use the capacity that is reserved for settling messages.
    """

    name: str
    method: str
    path: str
    required_permission: RequiredPermission
    handler: Callable[..., Awaitable[RestReply]]
    body: Any = None
    data: Any = None
    statuses: tuple[int, ...] = (200,)
    query: tuple[str, ...] = ()
    optional: bool = False
    settles: bool = False

    @cached_property
    def decoder(self) -> msgspec.json.Decoder[Any]:
        return msgspec.json.Decoder(self.body)

    def decode_body(self, body: bytes | bytearray) -> Any:
        """Decodes a request body. Raises InvalidArgument or MessageTooLarge."""
        if len(body) > fields.MAX_REQUEST_BYTES:
            raise MessageTooLarge(f"the body is larger than {fields.MAX_REQUEST_BYTES} bytes")
        if self.optional and body.strip() in (b"", b"null"):
            return self.body()
        return inputs.decode_body(self.decoder, body)

    def build_route(self, method: str, path: dict[str, str], query: str, target: str) -> HttpRoute:
        """Returns the route for one request. `method` is the endpoint's own method, or HEAD. The
        other arguments become the fields of the `RestRequest`."""
        return HttpRoute(
            self.name,
            self.required_permission,
            _raw_body,
            partial(self._handle, path, query, target),
            method,
            takes_body=self.body is not None,
            uses_reserved_capacity=self.settles,
        )

    async def _handle(
        self,
        path: dict[str, str],
        query: str,
        target: str,
        call: ServerCall,
        body: bytes | bytearray,
    ) -> HttpResponse:
        """Calls the handler. A missing topic is reported before any error in the body."""
        request = RestRequest(call, path, query, target)
        try:
            if "topic" in path:
                request.topic = await require_topic(call, path["topic"])
            arguments = () if self.body is None else (self.decode_body(body),)
            return (await self.handler(request, *arguments)).to_response()
        except MqliteError as problem:
            call.log_fields = call.log_fields or _path_notes(path)
            if isinstance(problem, NotFound) and request.topic is not None:
                # The topic came from the cache, and another broker may have deleted it since. In
                # that case this lookup raises TopicNotFound, which replaces the error.
                await require_topic(call, path["topic"], cached=False)
            raise


def _path_notes(path: dict[str, str]) -> LogFields:
    if "subscriber" in path:
        return "topic", path["topic"], "sub", path["subscriber"]
    return ("topic", path["topic"]) if "topic" in path else ()


def _raw_body(body: bytes | bytearray) -> bytes | bytearray:
    """Leaves the body undecoded, because `RestEndpoint._handle` decodes it only after it has looked
    up the topic."""
    return body


async def require_topic(call: ServerCall, name: str, *, cached: bool = True) -> Topic:
    """Returns a topic, from this broker's cache unless `cached` is false. Raises TopicNotFound."""
    store = call.core.store
    topic = store.name_cache.get_by_name(name) if cached else None
    topic = topic or await store.run_async(catalog.look_up(name))
    if not isinstance(topic, Topic):
        raise TopicNotFound(f"topic {name!r} does not exist")
    return topic


class EndpointTable:
    """A routing table of endpoints, by their paths without the `/v1` prefix."""

    def __init__(self) -> None:
        self.endpoints: list[RestEndpoint] = []
        self._root: dict[str | None, Any] = {}
        """A tree of dictionaries by path segment. The key None holds a path's endpoints by
        method."""

    def endpoint(
        self, method: str, path: str, required_permission: RequiredPermission, **options: Any
    ) -> Callable[[H], H]:
        """Returns a decorator that registers a handler. `options` are further fields of
        `RestEndpoint`."""

        def declare(handler: H) -> H:
            self.add(
                RestEndpoint(
                    handler.__name__, method, path, required_permission, handler, **options
                )
            )
            return handler

        return declare

    @classmethod
    def merge(cls, *parts: EndpointTable) -> EndpointTable:
        """Merges several tables into one."""
        merged = cls()
        for part in parts:
            for endpoint in part.endpoints:
                merged.add(endpoint)
        return merged

    def add(self, endpoint: RestEndpoint) -> None:
        node = self._root
        for part in endpoint.path.split("/")[1:]:
            node = node.setdefault(_ANY if part.startswith("{") else part, {})
        node.setdefault(None, {})[endpoint.method] = endpoint
        self.endpoints.append(endpoint)

    def find(self, path: str) -> tuple[dict[str, RestEndpoint], list[str]]:
        """Returns the endpoints at a path by method, and the path's percent-decoded segments."""
        node = self._root
        segments = path.split("/")[1:]
        for segment in segments:
            child = node.get(segment) or (node.get(_ANY) if segment else None)
            if child is None:
                return {}, []
            node = child
        return node.get(None, {}), [unquote(segment) for segment in segments]


def extract_path_parameters(endpoint: RestEndpoint, segments: list[str]) -> dict[str, str]:
    """Returns the path parameters by name. An `id` that is a UUID is converted to its canonical
    form."""
    parts = endpoint.path.split("/")[1:]
    values = {
        part[1:-1]: segment
        for part, segment in zip(parts, segments, strict=True)
        if part.startswith("{")
    }
    id_ = values.get("id")
    # A canonical UUID has 36 lower-case characters, so such an id needs no conversion.
    if id_ and (len(id_) != 36 or id_ != id_.lower()):
        with suppress(ValueError):
            values["id"] = str(UUID(id_))
    return values
