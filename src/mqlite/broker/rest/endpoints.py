"""The small framework behind the REST API `/v1`.

A *handler* is an async function that takes a `RestRequest` and returns a `RestReply`. A
`RestEndpoint` pairs a handler with an HTTP method and a path, such as `GET /topics/{topic}`. An
`EndpointTable` finds the endpoints for a request's path.

List endpoints return their items in pages. Each page comes with a *cursor*: a string that marks the
page's last item. The client sends the cursor back to get the next page.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, TypeVar
from urllib.parse import parse_qsl, unquote
from uuid import UUID

import msgspec

from mqlite.broker import queue_access
from mqlite.broker.asgi import JSON_CONTENT_TYPE, Header
from mqlite.broker.requestlog import LogFields
from mqlite.broker.routes import NO_CONTENT, HttpResponse, HttpRoute, ServerCall
from mqlite.embedded import operator_log
from mqlite.engine import catalog
from mqlite.engine.admin import key_guards
from mqlite.engine.catalog import Topic, TopicSummary
from mqlite.engine.ids import RowKind, decode_row_uuid
from mqlite.engine.operations import Operation
from mqlite.errors import InvalidArgument, MessageTooLarge, MqliteError, NotFound
from mqlite.types.integers import MAX_INT64
from mqlite.wire.blockqueue import fields, inputs, notation, outputs
from mqlite.wire.contract import RequiredPermission

T = TypeVar("T")
HandlerT = TypeVar("HandlerT", bound=Callable[..., Awaitable["RestReply"]])

PREFIX: Final = "/v1/"
SUBSCRIBER_PATH: Final = "/topics/{topic}/subscribers/{subscriber}"
PAGING_PARAMETERS: Final = ("limit", "cursor")
"""The query parameters of every list endpoint."""
_MAX_QUERY_PARAMETERS: Final = 100
_WILDCARD_SEGMENT: Final = "{}"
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
    if query.count("&") >= _MAX_QUERY_PARAMETERS:
        raise InvalidArgument(f"the query has more than {_MAX_QUERY_PARAMETERS} parameters")
    pairs = parse_qsl(query, keep_blank_values=True)
    return next((value for key, value in pairs if key == name), "")


def split_page(
    items: Sequence[T], limit: int, cursor_after: Callable[[T], str]
) -> tuple[Sequence[T], str]:
    """Returns the first `limit` items, and the cursor that leads to the next page.

    The caller must fetch `limit + 1` items, because the extra item shows that there is a next page.
    Without an extra item, the returned cursor is empty.
    """
    page_items = items[:limit]
    next_cursor = cursor_after(page_items[-1]) if len(items) > limit else ""
    return page_items, next_cursor


class RestReply(msgspec.Struct, frozen=True):
    """A handler's result. The response body is `{"data": data}`, or empty for status 204."""

    data: Any = None
    status: int = 200
    headers: tuple[Header, ...] = ()

    def to_response(self) -> HttpResponse:
        if self.status == NO_CONTENT:
            return HttpResponse(self.status, b"", content_type=None, headers=self.headers)
        return HttpResponse(
            self.status, _encode(outputs.Data(self.data)) + b"\n", JSON_CONTENT_TYPE, self.headers
        )


class RestRequest(msgspec.Struct):
    """A request to an endpoint, as its handler sees it."""

    call: ServerCall
    path_parameters: dict[str, str]
    query_string: str
    raw_path: str
    """The percent-encoded path, without the query."""
    topic: Topic | TopicSummary | None = None
    """The topic that the path names, if any. It is looked up before the handler runs."""

    @property
    def known_topic(self) -> Topic | TopicSummary:
        """The topic in the path. Only for endpoints whose path has one."""
        assert self.topic is not None
        return self.topic

    @property
    def topic_and_subscriber(self) -> tuple[str, str]:
        return self.path_parameters["topic"], self.path_parameters["subscriber"]

    @property
    def topic_subscriber_and_id(self) -> tuple[str, str, str]:
        return *self.topic_and_subscriber, self.path_parameters["id"]

    async def run(self, operation: Operation[T], message_ids: Sequence[str] = ()) -> T:
        return await self.call.core.store.run_async(self.guard(operation, message_ids))

    def guard(self, operation: Operation[T], message_ids: Sequence[str] = ()) -> Operation[T]:
        """Limits a subscriber's operation to what a key for named queues may do, if the client has
        one. `message_ids` are the ids in the request's body."""
        if self.call.key_queues is None:
            return operation
        return key_guards.on_allowed_subscription(
            operation,
            *self.topic_and_subscriber,
            partial(queue_access.allows, self.call),
            [*message_ids, self.path_parameters.get("id", "")],
        )

    async def check_key_queues(self) -> None:
        """Checks the path's topic or subscriber against a key for named queues. The error is
        PermissionDenied if the names alone exclude it, and otherwise NotFound."""
        call = self.call
        if "subscriber" not in self.path_parameters:
            queue_access.require_names(call, [self.path_parameters["topic"]])
            return
        topic, name = self.topic_and_subscriber
        # A subscription that mqlite's own API has created has a queue of its own name.
        if not queue_access.allows(call, name):
            queue_access.require_names(call, [f"{topic}/{name}"])
        allows = partial(queue_access.allows, call)
        await call.core.store.run_async(
            key_guards.require_allowed_subscription(topic, name, allows)
        )

    def query_parameter(self, name: str) -> str:
        """Returns a query parameter, or an empty string if it is missing."""
        return first_query_value(self.query_string, name)

    def cursor_name(self) -> str:
        """Decodes the cursor of a list that is sorted by name. Returns the last name of the
        previous page, or an empty string for the first page. Raises InvalidArgument."""
        cursor = self.query_parameter("cursor")
        return notation.decode_name_cursor(cursor) if cursor else ""

    def cursor_row_number(self, kind: RowKind) -> int:
        """Decodes the cursor of a list that is sorted newest first. Raises InvalidArgument.

        Returns the number of the database row at which the previous page ended, or the largest
        integer for the first page. The API shows row numbers as UUIDs, so the cursor holds a UUID.
        `kind` is the kind of row that this UUID must refer to.
        """
        cursor = self.query_parameter("cursor")
        if not cursor:
            return MAX_INT64
        _time_ms, row_uuid = notation.decode_time_cursor(cursor)
        row_number = decode_row_uuid(kind, row_uuid)
        if not row_number:
            raise notation.invalid_cursor_error()
        return row_number

    def page_size(self, default: int = 100) -> int:
        """Returns the query parameter `limit`, capped at `MAX_ITEMS`. Returns `default` if the
        parameter is missing or is not a positive integer."""
        text = self.query_parameter("limit")
        number = int(text) if _INTEGER.fullmatch(text) else 0
        return min(number, fields.MAX_ITEMS) if number > 0 else default


class RestEndpoint(msgspec.Struct, frozen=True, dict=True):
    """A handler with its method and path."""

    name: str
    method: str
    path: str
    """A template without the `/v1` prefix, such as `/topics/{topic}`."""
    required_permission: RequiredPermission
    handler: Callable[..., Awaitable[RestReply]]
    """Gets the `RestRequest`, and also the decoded body if there is a `request_type`."""
    request_type: Any = None
    """The type of the request body, or None if the endpoint takes none."""
    is_body_optional: bool = False
    """Whether the body may be empty or null."""
    is_settlement: bool = False
    takes_messages: bool = False
    for_named_queues: bool = False
    """Whether a key for named queues may use it, on the path's subscriber or else its topic."""
    changes_subscribers: bool = False
    """Whether it adds or deletes subscribers, so that loading the topic into the cache is wasted."""

    # Only the OpenAPI document uses these.
    response_type: Any = None
    statuses: tuple[int, ...] = (200,)
    query_parameters: tuple[str, ...] = ()

    @cached_property
    def decoder(self) -> msgspec.json.Decoder[Any]:
        return msgspec.json.Decoder(self.request_type)

    def decode_body(self, body: bytes | bytearray) -> Any:
        """Decodes a request body. Raises InvalidArgument or MessageTooLarge."""
        if len(body) > fields.MAX_REQUEST_BYTES:
            raise MessageTooLarge(f"the body is larger than {fields.MAX_REQUEST_BYTES} bytes")
        if self.is_body_optional and body.strip() in (b"", b"null"):
            return self.request_type()  # Every field gets its default.
        return inputs.decode_body(self.decoder, body)

    def build_route(
        self, method: str, path_parameters: dict[str, str], query_string: str, raw_path: str
    ) -> HttpRoute:
        """Returns the `HttpRoute` with which the broker handles a request for one URL of this
        endpoint. `method` is the endpoint's own method, or HEAD."""
        only_reads = self.method == "GET"
        handle = partial(self._call_handler, path_parameters, query_string, raw_path)
        if self.required_permission == "manage" and not only_reads:
            handle = partial(self._call_as_operator, handle, raw_path)
        return HttpRoute(
            label=self.name,
            required_permission=self.required_permission,
            decode_body=_keep_body_undecoded,
            handle=handle,
            method=method,
            takes_body=self.request_type is not None,
            is_settlement=self.is_settlement,
            takes_messages=self.takes_messages,
            only_reads=only_reads,
            checks_key_queues=self.for_named_queues,
        )

    async def _call_as_operator(
        self,
        handle: Callable[..., Awaitable[HttpResponse]],
        path: str,
        call: ServerCall,
        body: bytes,
    ) -> HttpResponse:
        with await call.act_as_operator():
            response = await handle(call, body)
            operator_log.log_change(self.name, {"path": path})
        return response

    async def _call_handler(
        self,
        path_parameters: dict[str, str],
        query_string: str,
        raw_path: str,
        call: ServerCall,
        body: bytes | bytearray,
    ) -> HttpResponse:
        """Looks up the topic, decodes the body and calls the handler. With this order, a missing
        topic is reported before any error in the body."""
        request = RestRequest(call, path_parameters, query_string, raw_path)
        try:
            if call.key_queues is not None:
                await request.check_key_queues()
            if "topic" in path_parameters:
                require = _require_topic_summary if self.changes_subscribers else require_topic
                request.topic = await require(call, path_parameters["topic"])
            if self.request_type is None:
                reply = await self.handler(request)
            else:
                reply = await self.handler(request, self.decode_body(body))
            return reply.to_response()
        except MqliteError as error:
            call.log_fields = call.log_fields or _log_fields_from_path(path_parameters)
            if isinstance(error, NotFound) and request.topic is not None:
                # The topic came from the cache, and another broker may have deleted it since. In
                # that case this lookup raises TopicNotFound, which replaces the error.
                await require_topic(call, path_parameters["topic"], cached=False)
            raise


def _log_fields_from_path(path_parameters: dict[str, str]) -> LogFields:
    """Returns the topic and subscriber for the request log, as alternating names and values."""
    if "subscriber" in path_parameters:
        return "topic", path_parameters["topic"], "sub", path_parameters["subscriber"]
    return ("topic", path_parameters["topic"]) if "topic" in path_parameters else ()


def _keep_body_undecoded(body: bytes | bytearray) -> bytes | bytearray:
    """`RestEndpoint._call_handler` decodes the body later, after it has looked up the topic."""
    return body


async def require_topic(call: ServerCall, name: str, *, cached: bool = True) -> Topic:
    """Returns a topic, from this broker's cache unless `cached` is false. Raises TopicNotFound."""
    store = call.core.store
    topic = store.name_cache.get_by_name(name) if cached else None
    topic = topic or await store.run_async(catalog.look_up(name))
    if not isinstance(topic, Topic):
        raise _topic_not_found_error(name)
    return topic


async def _require_topic_summary(call: ServerCall, name: str) -> TopicSummary:
    if topic := await call.core.store.run_async(catalog.find_topic_summary(name)):
        return topic
    raise _topic_not_found_error(name)


def _topic_not_found_error(name: str) -> TopicNotFound:
    return TopicNotFound(f"topic {name!r} does not exist")


class EndpointTable:
    """A routing table of endpoints, by their paths without the `/v1` prefix."""

    def __init__(self) -> None:
        self.endpoints: list[RestEndpoint] = []
        self._routing_tree: dict[str | None, Any] = {}
        """Nested dictionaries, with one level for each path segment. At the end of a path, the key
        None leads to the endpoints by method. For example, `GET /topics/{topic}` is stored at
        `tree["topics"]["{}"][None]["GET"]`."""

    def endpoint(
        self, method: str, path: str, required_permission: RequiredPermission, **options: Any
    ) -> Callable[[HandlerT], HandlerT]:
        """Returns a decorator that registers a handler. `options` are further fields of
        `RestEndpoint`."""

        def register(handler: HandlerT) -> HandlerT:
            self.add(
                RestEndpoint(
                    handler.__name__, method, path, required_permission, handler, **options
                )
            )
            return handler

        return register

    @classmethod
    def merge(cls, *tables: EndpointTable) -> EndpointTable:
        merged = cls()
        for table in tables:
            for endpoint in table.endpoints:
                merged.add(endpoint)
        return merged

    def add(self, endpoint: RestEndpoint) -> None:
        node = self._routing_tree
        for segment in endpoint.path.split("/")[1:]:
            node = node.setdefault(_WILDCARD_SEGMENT if segment.startswith("{") else segment, {})
        node.setdefault(None, {})[endpoint.method] = endpoint
        self.endpoints.append(endpoint)

    def find(self, path: str) -> tuple[dict[str, RestEndpoint], list[str]]:
        """Returns the endpoints at a path by method, and the path's percent-decoded segments."""
        node = self._routing_tree
        segments = path.split("/")[1:]
        for segment in segments:
            child = node.get(segment) or (node.get(_WILDCARD_SEGMENT) if segment else None)
            if child is None:
                return {}, []
            node = child
        return node.get(None, {}), [unquote(segment) for segment in segments]


def extract_path_parameters(endpoint: RestEndpoint, segments: list[str]) -> dict[str, str]:
    """Returns the path parameters by name. An `id` that is a UUID is converted to its canonical
    form."""
    template_segments = endpoint.path.split("/")[1:]
    parameters = {
        template_segment[1:-1]: segment  # The slice removes the braces.
        for template_segment, segment in zip(template_segments, segments, strict=True)
        if template_segment.startswith("{")
    }
    id_ = parameters.get("id")
    # A canonical UUID has 36 lower-case characters, so such an id needs no conversion.
    if id_ and (len(id_) != 36 or id_ != id_.lower()):
        with suppress(ValueError):
            parameters["id"] = str(UUID(id_))
    return parameters
