"""Assembles BlockQueue's HTTP API, `/v1`: routes requests to endpoints, and converts errors to
responses."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, partial
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import unquote

import msgspec

from mqlite.broker.asgi import Header
from mqlite.broker.rest import deliveries, messages, schedules, topics
from mqlite.broker.rest.endpoints import (
    PREFIX,
    EndpointTable,
    RestEndpoint,
    TopicNotFound,
    extract_path_parameters,
    require_topic,
)
from mqlite.broker.routes import (
    FastPathRoute,
    HttpApi,
    HttpResponse,
    HttpRoute,
    ServerCall,
    retry_after_header,
)
from mqlite.engine.catalog import Topic
from mqlite.errors import (
    Canceled,
    InvalidArgument,
    MqliteError,
    NotFound,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
    Unsupported,
)
from mqlite.stores.tickets import ResultSink
from mqlite.wire.blockqueue import outputs

_PROBLEM_CONTENT_TYPE: Final[Header] = (b"content-type", b"application/problem+json")
_PROBLEM_TYPE_PREFIX: Final = "https://blockqueue.dev/problems/"
_MAX_DETAIL_LENGTH: Final = 1000
_MAX_CACHED_TARGET: Final = 256
_NO_ENDPOINT: Final = "no_endpoint"
_encode: Final = msgspec.json.Encoder().encode


class MethodNotAllowed(Unsupported):
    """The path exists, but not for this HTTP method."""

    def __init__(self, methods: Sequence[str]) -> None:
        self.allow = ", ".join(methods)
        super().__init__(f"this path accepts only {self.allow}")


TABLE: Final[EndpointTable] = EndpointTable.merge(
    topics.TABLE, messages.TABLE, deliveries.TABLE, schedules.TABLE
)
"""All endpoints of `/v1`."""


def _route(method: str, path: str, target: str) -> HttpRoute:
    """Returns the route for a request. `target` is the percent-encoded path with the query."""
    return (_find_route_cached if len(target) <= _MAX_CACHED_TARGET else _find_route)(
        method, target
    )


def _find_route(method: str, target: str) -> HttpRoute:
    raw_path, _, query = target.partition("?")
    endpoints_by_method, segments = TABLE.find(raw_path[len(PREFIX) - 1 :])
    endpoint = endpoints_by_method.get("GET" if method == "HEAD" else method)
    if endpoint is None:
        # Return a route whose handler raises the error. The route needs no permission (None), does
        # not decode the body (`bytes`), and accepts any method ("").
        return HttpRoute(
            _NO_ENDPOINT,
            None,
            bytes,
            partial(_no_endpoint, raw_path, endpoints_by_method),
            "",
            takes_body=False,
        )
    path_parameters = extract_path_parameters(endpoint, segments)
    route = endpoint.build_route(method, path_parameters, query, raw_path)
    return (
        _with_fast_path(route, path_parameters, query, raw_path) if endpoint is _PUBLISH else route
    )


_find_route_cached: Final = lru_cache(maxsize=1024)(_find_route)
"""`_find_route` with a cache. Uncached routing takes a tenth of a publish's time, and programs
publish to few topics, so the same targets recur."""

_PUBLISH: Final = next(each for each in TABLE.endpoints if each.name == "publish_message")


async def _no_endpoint(
    raw_path: str, endpoints_by_method: dict[str, RestEndpoint], call: ServerCall, _: Any
) -> HttpResponse:
    """Raises the error for a request that matches no endpoint. A missing topic takes precedence
    over a wrong method or path."""
    match raw_path[len(PREFIX) :].split("/"):
        case ["topics", name, *_] if name:
            await require_topic(call, unquote(name))
    if endpoints_by_method:
        raise MethodNotAllowed(
            [*endpoints_by_method, "HEAD"]
            if "GET" in endpoints_by_method
            else [*endpoints_by_method]
        )
    raise NotFound("there is nothing at this path")


def _with_fast_path(
    route: HttpRoute, path_parameters: dict[str, str], query: str, raw_path: str
) -> HttpRoute:
    """Returns the publish route with support for the fast path, which needs no asyncio task."""
    return FastPathRoute(
        route.label,
        route.required_permission,
        route.decode_body,
        route.handle,
        route.method,
        try_submit=partial(_begin_publish, path_parameters["topic"], query),
        to_response=lambda call, request, published: messages.publish_reply(
            published[0], raw_path
        ).to_response(),
    )


def _begin_publish(
    name: str, query: str, call: ServerCall, body: bytes | bytearray, waiter: ResultSink
) -> bool:
    """Submits a publish to the topic `name` on the fast path. Returns False, so that the request
    runs in a task, unless the topic is in the store's cache and has no filters."""
    core = call.core
    topic = core.store.name_cache.get_by_name(name)
    if not isinstance(topic, Topic) or topic.has_filters:
        return False
    message = messages.to_publication(_PUBLISH.decode_body(body))
    call.log_fields = ("topic", name, "n", 1)
    core.submit_publish(topic, message, waiter, wait=messages.should_wait_for_commit(query))
    return True


def _error_response(problem: MqliteError, path: str) -> HttpResponse:
    if isinstance(problem, Canceled):
        # The client has disconnected, so only the log sees this status.
        return HttpResponse(problem.status, b"")
    code, status = _code_and_status(problem)
    extra_headers = retry_after_header(problem)
    if isinstance(problem, MethodNotAllowed):
        extra_headers = ((b"allow", problem.allow.encode()),)
    # Only these two errors report the request's path, in the field `instance`.
    has_instance = isinstance(problem, TopicNotFound | Unauthenticated)
    body = outputs.Problem(
        type=_PROBLEM_TYPE_PREFIX + code,
        title=HTTPStatus(status).phrase,
        status=status,
        detail=_shortened(str(problem)),
        code=code,
        instance=unquote(path.partition("?")[0]) if has_instance else "",
        reason=_reason(problem, code),
    )
    return HttpResponse(status, _encode(body) + b"\n", _PROBLEM_CONTENT_TYPE, extra_headers)


def _shortened(text: str) -> str:
    """Truncates an error message, which may quote input of any length."""
    return text if len(text) <= _MAX_DETAIL_LENGTH else f"{text[:_MAX_DETAIL_LENGTH]}..."


def _reason(problem: MqliteError, code: outputs.Code) -> str:
    """Returns the `reason` field of an error response, which is more specific than its `/v1` code.
    It is empty for most errors."""
    if isinstance(problem, Unavailable):
        return problem.reason
    return problem.code if code in ("conflict", "service_unavailable") else ""


def _code_and_status(problem: MqliteError) -> tuple[outputs.Code, int]:
    """Returns the `/v1` error code and the HTTP status for an error."""
    match problem:
        case TopicNotFound():
            return "topic_not_found", 404
        case NotFound():
            return "resource_not_found", 404
        case Unauthenticated():
            return "unauthorized", 401
        case PermissionDenied():
            return "forbidden", 403
        case Unsupported():
            return "method_not_allowed", 405
        case Unavailable(reason="overloaded"):
            return "buffer_pressure", 429
        case Unavailable(reason="closing"):
            return "service_unavailable", 503
        case Unavailable():
            return "writer_unhealthy", 503
    if problem.status == HTTPStatus.CONFLICT:
        return "conflict", 409
    if isinstance(problem, InvalidArgument) or problem.status in (400, 413):
        return "validation_error", problem.status
    return ("service_unavailable", 503) if problem.status == 503 else ("internal_error", 500)


CONTRACT: Final[HttpApi] = HttpApi(
    PREFIX,
    [_NO_ENDPOINT, *(endpoint.name for endpoint in TABLE.endpoints)],
    _route,
    _error_response,
)
