"""The paths that are not queue operations.

The discovery card (a JSON description of the broker at `/`), the health checks and the OpenAPI
documents need no token. `GET /metrics` needs the "observe" permission.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from urllib.parse import parse_qsl

from mqlite import __version__
from mqlite.broker import console, rpc_openapi
from mqlite.broker.asgi import TEXT_CONTENT_TYPE, Header, mount_prefix
from mqlite.broker.auth import PUBLIC_PATHS, denial_message
from mqlite.broker.monitoring import METRICS_CONTENT_TYPE_HEADER, METRICS_PATH
from mqlite.broker.rest import openapi
from mqlite.broker.routes import HttpResponse, MethodNotAllowed, ServerCall
from mqlite.errors import Closed, InvalidArgument, NotFound, PermissionDenied
from mqlite.runtime.text_input import parse_bool
from mqlite.wire.codec import encode
from mqlite.wire.contract import RPC_BY_PATH
from mqlite.wire.responses import NO_SUCH_PATH, DiscoveryCard

HEALTH_PATH: Final = "/healthz"
LIVE_PATH: Final = "/livez"
READY_PATH: Final = "/readyz"
_RPC_OPENAPI_PATH: Final = "/mqlite.v1/openapi.json"
_OPENAPI_BY_PATH: Final = {
    "/openapi.json": openapi.openapi_json,
    _RPC_OPENAPI_PATH: rpc_openapi.openapi_json,
}
OPENAPI_CONTENT_TYPE: Final[Header] = (
    b"content-type",
    b"application/vnd.oai.openapi+json;version=3.1",
)
HEALTHY_BODY: Final = b"ok"


def is_probe(path: str, headers: Iterable[Header]) -> bool:
    """Whether an OPTIONS request is a health check, as HAProxy sends by default. A browser's CORS
    preflight has the same method, but always names its origin."""
    return path in (LIVE_PATH, READY_PATH) and all(name != b"origin" for name, _ in headers)


async def handle(
    call: ServerCall, *, auth: bool, ui: bool, stopping: bool, read_only: bool
) -> HttpResponse:
    """Returns the response for one of these paths. Raises NotFound for an unknown path. The
    readiness check raises the error that makes the broker unready."""
    monitoring = call.monitoring
    if call.path == "/":
        prefix = call.scope.get("root_path", "").rstrip("/")
        return HttpResponse(
            200,
            _discovery_card(
                prefix, auth=auth, ui=ui, metrics=monitoring.serves_metrics, read_only=read_only
            ),
        )
    if call.path == METRICS_PATH and monitoring.serves_metrics:
        if "observe" not in call.permissions:
            raise PermissionDenied(denial_message("observe", call.permissions))
        query = call.scope.get("query_string", b"").decode("latin-1")
        try:
            compact = parse_bool(dict(parse_qsl(query)).get("compact", "false"), "compact")
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
        return HttpResponse(
            200,
            await monitoring.render_prometheus_metrics(call.permissions, compact=compact),
            METRICS_CONTENT_TYPE_HEADER,
        )
    if call.path == HEALTH_PATH:
        return HttpResponse(200, HEALTHY_BODY, TEXT_CONTENT_TYPE)
    if call.path in PUBLIC_PATHS and call.scope["method"] not in ("GET", "HEAD"):
        raise MethodNotAllowed(["GET", "HEAD"])
    if call.path == LIVE_PATH:
        return HttpResponse(200, b"", content_type=None)
    if call.path == READY_PATH:
        if stopping:
            raise Closed("the broker is stopping")
        call.core.check_ready()
        return HttpResponse(200, b"", content_type=None)
    if build_document := _OPENAPI_BY_PATH.get(call.path):
        return HttpResponse(200, build_document(mount_prefix(call.scope)), OPENAPI_CONTENT_TYPE)
    raise NotFound(f"{NO_SUCH_PATH}: {call.path}")


def _discovery_card(prefix: str, *, auth: bool, ui: bool, metrics: bool, read_only: bool) -> bytes:
    """Returns the discovery card. Clients resolve its paths against the origin, so the paths
    include the prefix of a mounted application."""
    return encode(
        DiscoveryCard(
            name="mqlite",
            description="A durable message queue: JSON over HTTP, one POST per operation.",
            version=__version__,
            status="ok",
            auth="bearer" if auth else "none",
            docs=prefix + _RPC_OPENAPI_PATH,
            endpoints=[prefix + path for path in RPC_BY_PATH],
            health=prefix + HEALTH_PATH,
            ui=prefix + console.CONSOLE_PATH if ui else None,
            metrics=prefix + METRICS_PATH if metrics else None,
            read_only=read_only,
        )
    )
