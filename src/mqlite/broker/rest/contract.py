"""The contract `/v1`: its table of endpoints, and how failures are answered."""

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
    RestEndpoint,
    Table,
    TopicNotFound,
    parameters,
    topic_of,
)
from mqlite.broker.routes import (
    Contract,
    DirectRoute,
    HttpResponse,
    HttpRoute,
    ServerCall,
    come_again,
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
from mqlite.stores.futures import Waiter
from mqlite.wire.blockqueue import outputs

_PROBLEM: Final[Header] = (b"content-type", b"application/problem+json")
_TYPE: Final = "https://blockqueue.dev/problems/"
_LONGEST_DETAIL: Final = 1000
_SHORT: Final = 256
_NOTHING: Final = "no_endpoint"
_encode: Final = msgspec.json.Encoder().encode


class MethodNotAllowed(Unsupported):
    """The path has other methods."""

    def __init__(self, methods: Sequence[str]) -> None:
        self.allow = ", ".join(methods)
        super().__init__(f"this path accepts only {self.allow}")


TABLE: Final[Table] = Table.of(topics.TABLE, messages.TABLE, deliveries.TABLE, schedules.TABLE)
"""Every endpoint."""


def _route(method: str, path: str, target: str) -> HttpRoute:
    return (_known if len(target) <= _SHORT else _found)(method, target)


def _found(method: str, target: str) -> HttpRoute:
    address, _, query = target.partition("?")
    found, segments = TABLE.find(address[len(PREFIX) - 1 :])
    endpoint = found.get("GET" if method == "HEAD" else method)
    if endpoint is None:
        return HttpRoute(
            _NOTHING, None, bytes, partial(_nothing, address, found), "", takes_body=False
        )
    path_parameters = parameters(endpoint, segments)
    route = endpoint.route(method, path_parameters, query, address)
    return _direct(route, path_parameters, query, address) if endpoint is _PUBLISH else route


_known: Final = lru_cache(maxsize=1024)(_found)
"""Finding a route takes a tenth of the time of a publish, and programs publish to few topics."""

_PUBLISH: Final = next(each for each in TABLE.endpoints if each.name == "publish_message")


async def _nothing(
    address: str, found: dict[str, RestEndpoint], call: ServerCall, _: Any
) -> HttpResponse:
    """The answer where there is no endpoint for this method, or none at all; a topic that is not
    there is told first."""
    match address[len(PREFIX) :].split("/"):
        case ["topics", name, *_] if name:
            await topic_of(call, unquote(name))
    if found:
        raise MethodNotAllowed([*found, "HEAD"] if "GET" in found else [*found])
    raise NotFound("there is nothing at this path")


def _direct(route: HttpRoute, path: dict[str, str], query: str, target: str) -> HttpRoute:
    """Most messages are published without a task."""
    return DirectRoute(
        route.label,
        route.right,
        route.read,
        route.answer,
        route.method,
        begin=partial(_begin, path["topic"], query),
        told=lambda call, request, published: messages.told(published[0], target).answer(),
    )


def _begin(
    name: str, query: str, call: ServerCall, body: bytes | bytearray, waiter: Waiter
) -> bool:
    core = call.core
    topic = core.store.names.known(name)
    if not isinstance(topic, Topic) or topic.filtered:
        return False
    message = messages.publication(_PUBLISH.read(body))
    call.notes = ("topic", name, "n", 1)
    core.submit_publish(topic, message, waiter, wait=messages.waits(query))
    return True


def _refusal(problem: MqliteError, path: str) -> HttpResponse:
    if isinstance(problem, Canceled):
        return HttpResponse(problem.status, b"")  # the client went away: this is for the log
    code, status = _coded(problem)
    more = come_again(problem)
    if isinstance(problem, MethodNotAllowed):
        more = ((b"allow", problem.allow.encode()),)
    says_where = isinstance(problem, TopicNotFound | Unauthenticated)
    body = outputs.Problem(
        type=_TYPE + code,
        title=HTTPStatus(status).phrase,
        status=status,
        detail=_shortened(str(problem)),
        code=code,
        instance=unquote(path.partition("?")[0]) if says_where else "",
        reason=_reason(problem, code),
    )
    return HttpResponse(status, _encode(body) + b"\n", _PROBLEM, more)


def _shortened(text: str) -> str:
    """It may quote what was sent, however long that is."""
    return text if len(text) <= _LONGEST_DETAIL else f"{text[:_LONGEST_DETAIL]}..."


def _reason(problem: MqliteError, code: outputs.Code) -> str:
    if isinstance(problem, Unavailable):
        return problem.reason
    return problem.code if code in ("conflict", "service_unavailable") else ""


def _coded(problem: MqliteError) -> tuple[outputs.Code, int]:
    """The contract's code for a failure, and its status."""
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


CONTRACT: Final[Contract] = Contract(
    PREFIX,
    [_NOTHING, *(endpoint.name for endpoint in TABLE.endpoints)],
    _route,
    _refusal,
)
