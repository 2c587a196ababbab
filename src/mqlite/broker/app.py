"""The broker as a plain ASGI 3 application, to serve on its own or to mount under a prefix.

A contract is one of the HTTP APIs that the broker serves: mqlite's own, or `/v1`, the API of the
queue server BlockQueue. The budget limits the number and size of the requests and responses in
progress. The fast path (`server/fast_path.py`) serves common requests without an asyncio task; it
bypasses `__call__`, and calls methods such as `admit_request`, `move_budget_to_response` and `record_finished_request` itself.

Clients can rely on the order of checks: CORS preflight, authentication, path and method, room in
the budget, size, decoding, and then the operation's own checks.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from mqlite.broker import console, discovery, rpc
from mqlite.broker.asgi import (
    RESPOND_SCOPE_KEY,
    Header,
    Receive,
    Respond,
    Scope,
    Send,
    client_address,
    local_path,
    request_target,
)
from mqlite.broker.auth import (
    AccessKeyVerifier,
    Authenticator,
    CredentialRefused,
    Tokens,
    denial_message,
)
from mqlite.broker.budget import BudgetShare, RequestBudget
from mqlite.broker.crossorigin import Cors, CrossOriginProtection
from mqlite.broker.limits import Limits
from mqlite.broker.monitoring import SUCCESS_CODE, MetricsSetting, Monitoring
from mqlite.broker.polls import LongPollRunner
from mqlite.broker.requestlog import LogFields, RequestLog
from mqlite.broker.rest import contract as rest
from mqlite.broker.routes import (
    DEFAULT_RETAIN_COMPLETED_MS,
    NO_CONTENT,
    HttpApi,
    HttpResponse,
    HttpRoute,
    ServerCall,
)
from mqlite.durations import to_ms
from mqlite.errors import Closed, MqliteError, NotFound, PermissionDenied, Unsupported
from mqlite.runtime.safe_logging import get_logger
from mqlite.types.times import Duration
from mqlite.wire.responses import NO_SUCH_PATH

if TYPE_CHECKING:
    from mqlite.embedded.core import OpenDatabase

LOGGER: Final = get_logger("mqlite.broker")
_LARGE_RESPONSE_BYTES: Final = 256 * 1024
_AUTH_ERROR_STATUSES: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
_FIRST_ERROR_STATUS: Final = int(HTTPStatus.BAD_REQUEST)
_INTERNAL_ERROR: Final = MqliteError("internal server error")


class Broker:
    """Serves HTTP contracts from one database, on one event loop.

    `cors` is the allowed origin, or None to allow none. The first of the `contracts` is the
    default: it gets every path that does not start with another contract's prefix. `core` is the
    open database. A forked process needs its own `OpenDatabase`, which `current` returns.
    """

    def __init__(
        self,
        core: OpenDatabase,
        tokens: Tokens,
        *,
        monitor_tokens: Sequence[str] = (),
        cors: str | None = None,
        limits: Limits | None = None,
        metrics: MetricsSetting = False,
        ui: bool = True,
        allowed_hosts: Sequence[str] = (),
        retain_completed: Duration = DEFAULT_RETAIN_COMPLETED_MS / 1000,
        contracts: Sequence[HttpApi] = (),
        current: Callable[[], OpenDatabase] | None = None,
    ) -> None:
        """Raises InvalidArgument for invalid tokens, origin or hosts, and for metrics without
        authentication."""
        self._get_current_core = current or (lambda: core)
        self.cors = Cors(cors)
        origin_check = CrossOriginProtection(self.cors, allowed_hosts)
        self.auth = Authenticator(tokens, monitor_tokens, origin_check)
        self.limits = limits or Limits()
        self.budget = RequestBudget(self.limits)
        self.polls = LongPollRunner(self.budget, self.limits.polls)
        self._default_contract, *self._other_contracts = contracts = contracts or (
            rpc.CONTRACT,
            rest.CONTRACT,
        )
        self._metrics = metrics
        self._retain_completed_ms = to_ms(retain_completed, "retain_completed")
        self.log = RequestLog()
        self._ui = ui
        if ui:
            # Load the files now, because an upgrade may replace them while the broker runs.
            console.responses_by_path()
        self._attach(core)
        self._draining = False
        self.last_fast_path_connection_id = 0
        """The `id()` of the connection that most recently sent a request on the fast path. A
        connection that finds its own id here assumes that it is the only client."""

    def _attach(self, core: OpenDatabase) -> None:
        """Creates the parts of the broker that are bound to one open database."""
        other_labels = [label for contract in self._other_contracts for label in contract.labels]
        self.monitoring = Monitoring(
            core,
            self._default_contract.labels,
            other_labels,
            auth_enabled=self.auth.is_enabled,
            metrics=self._metrics,
        )
        self.keys = AccessKeyVerifier(core)
        # `self.call(route, path, scope, receive, started)` creates the `ServerCall` of a request.
        self.new_call = partial(
            ServerCall,
            core,
            self.budget,
            self.polls,
            self.monitoring,
            retain_completed_ms=self._retain_completed_ms,
        )
        core.store.start(prefer_for_maintenance=True)
        core.start_stats_sampling()
        self.core = core

    def _reattach_after_fork(self) -> None:
        """After a fork, switches to this process's own `OpenDatabase`. If the database cannot be reopened,
        the current request fails, and the next request tries to open it again."""
        try:
            if (core := self._get_current_core()) is not self.core:
                self._attach(core)
        except MqliteError as error:
            LOGGER.error("could not open the queue after a fork: %s", error)

    @property
    def closed(self) -> bool:
        """Whether the database is closing or closed."""
        return self.core.closing

    @property
    def stopping(self) -> bool:
        """Whether new operations are refused."""
        return self._draining or self.core.closing

    def drain(self) -> None:
        """Refuses new operations and ends the long polls, which return what they have claimed. Must
        be called on the broker's event loop."""
        self._draining = True
        self.polls.stopper.stop_all()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if RESPOND_SCOPE_KEY not in scope:  # The built-in server sets RESPOND, and it never forks.
            self._reattach_after_fork()
        if scope["type"] == "http":
            await self._http(scope, receive, send)
        elif scope["type"] == "lifespan":
            await _lifespan(receive, send)
        else:
            await send({"type": "websocket.close"})

    async def _http(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["method"] == "OPTIONS" and self.cors.is_enabled:
            await self.cors.send_preflight_response(send)
            return
        path = local_path(scope)
        route = self.contract_of(path).find_route(scope["method"], path, request_target(scope))
        call = self.new_call(route, path, scope, receive, time.perf_counter())
        await self._finish(self._handle(call), call, send)

    def contract_of(self, path: str) -> HttpApi:
        """Returns the contract that the path belongs to."""
        for contract in self._other_contracts:
            if path.startswith(contract.prefix):
                return contract
        return self._default_contract

    async def _handle(self, call: ServerCall) -> HttpResponse:
        # A path without a route may be a console file, or a path that `discovery` serves.
        if (
            call.route is None
            and self._ui
            and (page := console.console_response(call.path, call.scope))
        ):
            call.log_success_at_debug = True
            return page
        if call.route is None and console.is_page_request(call.path, call.scope):
            call.log_fields += ("code", NotFound.code)
            return self._default_contract.error_response(
                NotFound(f"{NO_SUCH_PATH}: {call.path}"), call.path
            )
        rights = self.auth.rights_or_key_digest(call.path, call.scope["headers"])
        # If the token looks like an access key, `rights_or_key_digest` returns its digest instead of rights,
        # because only the database can tell whether that access key is valid.
        if isinstance(rights, bytes):
            rights, call.key_id = await self.keys.look_up(rights)
        # `call.authenticated_at_s` is the time of authentication; `admit_request` does not set it.
        call.permissions, call.authenticated_at_s = rights, time.perf_counter()
        route = call.route
        if route is None:
            return await discovery.handle(
                call, auth=self.auth.is_enabled, ui=self._ui, stopping=self.stopping
            )
        share = self.admit_request(call, route)
        body = await call.read_body(share, self.limits.request_bytes) if route.takes_body else b""
        return await self._perform(call, route, route.decode_body(body))

    def admit_request(self, call: ServerCall, route: HttpRoute) -> BudgetShare:
        """Checks a request before its body is read, and counts it in the budget.

        Raises if the permission or the method is wrong, or if the broker is stopping or overloaded.
        """
        if (
            route.required_permission is not None
            and route.required_permission not in call.permissions
        ):
            raise PermissionDenied(denial_message(route.required_permission, call.permissions))
        if route.method and call.scope["method"] != route.method:
            raise Unsupported(f"this path accepts only {route.method}")
        if self.stopping:
            raise Closed("the broker is stopping")
        share = self.budget.add_request(is_settlement=route.uses_reserved_capacity)
        call.is_counted_in_budget = True
        return share

    async def _perform(self, call: ServerCall, route: HttpRoute, request: Any) -> HttpResponse:
        """Runs the route's handler, and runs it again if the budget had no room for its
        response."""
        return await self.budget.retry_when_full(partial(route.handle, call, request))

    async def finish_fast_path_request(
        self, call: ServerCall, route: HttpRoute, request: Any, _: Scope, __: Receive, send: Send
    ) -> None:
        """Finishes a request that the fast path has already admitted and decoded. The last three
        arguments are those of an ASGI application."""
        await self._finish(self._perform(call, route, request), call, send)

    async def _finish(
        self, pending_response: Awaitable[HttpResponse], call: ServerCall, send: Send
    ) -> None:
        """Awaits a response and sends it, or sends an error response instead. Then removes the
        request from the budget, and records it in the log and the metrics."""
        delivered = False
        try:
            try:
                response = await pending_response
                self.move_budget_to_response(response, call)
            except Exception as error:
                response = self.error_response(error, call)
            delivered = await self._deliver(response, call.scope, send)
        finally:
            call.release_all_budget(delivered=delivered)
        self.record_finished_request(response, call)

    def move_budget_to_response(self, response: HttpResponse, call: ServerCall) -> None:
        """Removes the request from the budget, and counts its response instead until the client has
        received it. A small response is counted only if its handler has already reserved bytes for
        it.

        Raises Unavailable if the budget is full.
        """
        call.release_request_budget()
        if len(response.body) > _LARGE_RESPONSE_BYTES or call.cached_reservation is not None:
            # `undo_if_undelivered` returns the claimed messages to their queue if the response is lost. It is kept
            # in memory as long as the response, so its size counts too.
            call.reservation.resize(
                len(response.body)
                + (call.undo_if_undelivered.estimated_bytes if call.undo_if_undelivered else 0)
            )

    def error_response(self, error: BaseException, call: ServerCall) -> HttpResponse:
        """Returns the response for an error. An unexpected error is logged, and the client gets
        only a generic message."""
        if not call.authenticated_at_s:  # Authentication has not succeeded.
            self.monitoring.count_auth_failure(error)
        call.release_all_budget(delivered=False)
        if not isinstance(error, MqliteError) or error.status == _INTERNAL_ERROR.status:
            # Anything but an Exception means that the task was canceled, which is not logged.
            if isinstance(error, Exception):
                LOGGER.error("unexpected failure of %r", call.path, exc_info=error)
            error = _INTERNAL_ERROR
        elif error.status in _AUTH_ERROR_STATUSES:
            call.log_fields += _client_notes(error, call)
        call.log_fields += ("code", error.code)
        return self.contract_of(call.path).error_response(error, call.path)

    def record_finished_request(self, response: HttpResponse, call: ServerCall) -> None:
        """Adds a finished request to the request log and the metrics."""
        now = time.perf_counter()
        # `error_response` has put the error's code at the end of the log notes.
        code = SUCCESS_CODE if response.status < _FIRST_ERROR_STATUS else str(call.log_fields[-1])
        seconds = now - call.started_at_s
        handler_seconds = now - call.authenticated_at_s if call.authenticated_at_s else None
        if call.route is not None:
            label = call.route.label
        else:
            label = call.path.removeprefix(self.contract_of(call.path).prefix)
        self.monitoring.count_request(label, code, seconds, handler_seconds)
        self.log.add(label, response.status, call.log_fields, seconds, call.log_success_at_debug)

    def send_via_builtin_server(
        self, response: HttpResponse, scope: Scope
    ) -> bool | asyncio.Future[bool]:
        """Sends a response through the built-in server. Returns whether it was delivered, or a
        future of that result if the client has yet to read part of it."""
        respond: Respond = scope[RESPOND_SCOPE_KEY]
        return respond(response.status, self._headers(response), response.body)

    async def _deliver(self, response: HttpResponse, scope: Scope, send: Send) -> bool:
        """Sends a response, and returns whether it was delivered as far as the server knows."""
        if RESPOND_SCOPE_KEY in scope:
            delivered = self.send_via_builtin_server(response, scope)
            return delivered if isinstance(delivered, bool) else await delivered
        start = {"type": "http.response.start", "status": response.status}
        try:
            await send({**start, "headers": self._headers(response)})
            if len(response.body) > _LARGE_RESPONSE_BYTES:
                await send({"type": "http.response.body", "body": response.body, "more_body": True})
                # The server blocks this empty event until the client has read most of the body, so
                # the response stays in the budget until then.
                await send({"type": "http.response.body", "body": b""})
            else:
                await send({"type": "http.response.body", "body": response.body})
        except OSError:
            LOGGER.debug("the client disconnected before the response")
            return False
        return True

    def _headers(self, response: HttpResponse) -> list[Header]:
        """Returns the response's headers in a new list, because a middleware may append to it."""
        headers: list[Header] = [] if response.content_type is None else [response.content_type]
        if response.status != NO_CONTENT:
            headers.append((b"content-length", b"%d" % len(response.body)))
        return [*headers, *self.cors.headers, *response.headers]


def _client_notes(error: MqliteError, call: ServerCall) -> LogFields:
    """Returns the client's address and key id for the request log, as far as they are known."""
    address = client_address(call.scope)
    key_id = error.key_id if isinstance(error, CredentialRefused) else call.key_id
    details: LogFields = ("peer", address) if address else ()
    return (*details, "key", key_id) if key_id else details


async def _lifespan(receive: Receive, send: Send) -> None:
    """Acknowledges lifespan events, which some servers require. The broker does not need them."""
    while True:
        event = await receive()
        await send({"type": f"{event['type']}.complete"})
        if event["type"] == "lifespan.shutdown":
            return
