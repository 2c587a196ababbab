"""The broker as a plain ASGI 3 callable, to serve on its own or to mount under a prefix.

The order of checks is part of the contract: CORS preflight, authentication, path and
method, admission, size, decoding, and then the engine.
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
    RESPOND,
    Header,
    Receive,
    Respond,
    Scope,
    Send,
    local_path,
    peer,
    target_of,
)
from mqlite.broker.auth import Authenticator, CredentialRefused, ManagedKeys, Tokens, denial
from mqlite.broker.budget import RequestBudget, Share
from mqlite.broker.crossorigin import Cors, CrossOriginProtection
from mqlite.broker.limits import Limits
from mqlite.broker.monitoring import OK, MetricsSetting, Monitoring
from mqlite.broker.polls import Polls
from mqlite.broker.requestlog import Notes, RequestLog
from mqlite.broker.rest import contract as rest
from mqlite.broker.routes import (
    NO_CONTENT,
    RETAINED_MS,
    Contract,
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
    from mqlite.embedded.core import Core

LOGGER: Final = get_logger("mqlite.broker")
_LARGE_ANSWER: Final = 256 * 1024
_NOT_ALLOWED: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
_FAILED: Final = int(HTTPStatus.BAD_REQUEST)
_INTERNAL: Final = MqliteError("internal server error")


class Broker:
    """Answers contracts from one queue. Serves one event loop.

    `cors` is the allowed origin, None for none. The first of the `contracts` is that of every path
    which is no other's. `current` returns the queue of the calling process, which after a fork is
    not `core`.
    """

    def __init__(
        self,
        core: Core,
        tokens: Tokens,
        *,
        monitor_tokens: Sequence[str] = (),
        cors: str | None = None,
        limits: Limits | None = None,
        metrics: MetricsSetting = False,
        ui: bool = True,
        allowed_hosts: Sequence[str] = (),
        retain_completed: Duration = RETAINED_MS / 1000,
        contracts: Sequence[Contract] = (),
        current: Callable[[], Core] | None = None,
    ) -> None:
        """Raises InvalidArgument for unusable tokens, origin or hosts, and for metrics without
        authentication."""
        self._current = current or (lambda: core)
        self.cors = Cors(cors)
        pages = CrossOriginProtection(self.cors, allowed_hosts)
        self.auth = Authenticator(tokens, monitor_tokens, pages)
        self.limits = limits or Limits()
        self.budget = RequestBudget(self.limits)
        self.polls = Polls(self.budget, self.limits.polls)
        self._first, *self._others = contracts = contracts or (rpc.CONTRACT, rest.CONTRACT)
        self._metrics = metrics
        self._retain_completed_ms = to_ms(retain_completed, "retain_completed")
        self.log = RequestLog()
        self._ui = ui
        if ui:
            console.pages()  # now: an upgrade may replace the files while the broker runs
        self._attach(core)
        self._draining = False
        self.last_caller = 0
        """The `id` of the connection whose request was the latest to be answered without a task."""

    def _attach(self, core: Core) -> None:
        more = [label for contract in self._others for label in contract.labels]
        self.monitoring = Monitoring(
            core, self._first.labels, more, auth=self.auth.on, metrics=self._metrics
        )
        self.keys = ManagedKeys(core)
        self.call = partial(
            ServerCall,
            core,
            self.budget,
            self.polls,
            self.monitoring,
            retain_completed_ms=self._retain_completed_ms,
        )
        core.store.start(broker=True)
        core.keep_past()
        self.core = core

    def _follow_fork(self) -> None:
        """Where the queue cannot be opened again, requests are refused and the next one retries."""
        try:
            if (core := self._current()) is not self.core:
                self._attach(core)
        except MqliteError as error:
            LOGGER.error("could not open the queue after a fork: %s", error)

    @property
    def closed(self) -> bool:
        """Whether the queue below takes no more work."""
        return self.core.closing

    @property
    def stopping(self) -> bool:
        """Whether new operations are refused."""
        return self._draining or self.core.closing

    def drain(self) -> None:
        """Refuse new operations and end the long polls, which answer what they have claimed.
        Called on the broker's loop."""
        self._draining = True
        self.polls.waits.end()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if RESPOND not in scope:  # our own server never forks
            self._follow_fork()
        if scope["type"] == "http":
            await self._http(scope, receive, send)
        elif scope["type"] == "lifespan":
            await _lifespan(receive, send)
        else:
            await send({"type": "websocket.close"})

    async def _http(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["method"] == "OPTIONS" and self.cors.on:
            await self.cors.preflight(send)
            return
        path = local_path(scope)
        route = self.contract_of(path).route(scope["method"], path, target_of(scope))
        call = self.call(route, path, scope, receive, time.perf_counter())
        await self._finish(self._answer(call), call, send)

    def contract_of(self, path: str) -> Contract:
        """Whose path it is."""
        for contract in self._others:
            if path.startswith(contract.prefix):
                return contract
        return self._first

    async def _answer(self, call: ServerCall) -> HttpResponse:
        if call.route is None and self._ui and (page := console.page_for(call.path, call.scope)):
            call.quiet = True
            return page
        if call.route is None and console.is_page_request(call.path, call.scope):
            call.notes += ("code", NotFound.code)
            return self._first.refusal(NotFound(f"{NO_SUCH_PATH}: {call.path}"), call.path)
        rights = self.auth.identify(call.path, call.scope["headers"])
        if isinstance(rights, bytes):
            rights, call.key_id = await self.keys.look_up(rights)
        call.rights, call.admitted = rights, time.perf_counter()
        route = call.route
        if route is None:
            return await discovery.answer(
                call, auth=self.auth.on, ui=self._ui, stopping=self.stopping
            )
        share = self.admit(call, route)
        body = await call.body(share, self.limits.request_bytes) if route.takes_body else b""
        return await self._perform(call, route, route.read(body))

    def admit(self, call: ServerCall, route: HttpRoute) -> Share:
        """Count a request in, before its body is looked at. Raises where it may not be made, or
        not now."""
        if route.right is not None and route.right not in call.rights:
            raise PermissionDenied(denial(route.right, call.rights))
        if route.method and call.scope["method"] != route.method:
            raise Unsupported(f"this path accepts only {route.method}")
        if self.stopping:
            raise Closed("the broker is stopping")
        share = self.budget.enter(settles=route.settles)
        call.pending = True
        return share

    async def _perform(self, call: ServerCall, route: HttpRoute, request: Any) -> HttpResponse:
        return await self.budget.answer(partial(route.answer, call, request))

    async def go_on(
        self, call: ServerCall, route: HttpRoute, request: Any, _: Scope, __: Receive, send: Send
    ) -> None:
        """Answer what was admitted already, and read."""
        await self._finish(self._perform(call, route, request), call, send)

    async def _finish(
        self, answering: Awaitable[HttpResponse], call: ServerCall, send: Send
    ) -> None:
        delivered = False
        try:
            try:
                answer = await answering
                self.hold(answer, call)
            except Exception as problem:
                answer = self.refuse(problem, call)
            delivered = await self._deliver(answer, call.scope, send)
        finally:
            call.end(delivered=delivered)
        self.record(answer, call)

    def hold(self, answer: HttpResponse, call: ServerCall) -> None:
        """The request is done, and its answer counts until the client has it. Raises Unavailable
        where there is no room for it."""
        call.leave()
        if len(answer.body) > _LARGE_ANSWER or call.answering is not None:
            call.room.hold(len(answer.body) + (call.undo.size if call.undo else 0))

    def refuse(self, problem: BaseException, call: ServerCall) -> HttpResponse:
        """The answer to what failed. What nobody foresaw is logged here and told to nobody."""
        if not call.admitted:
            self.monitoring.turned_away(problem)
        call.end(delivered=False)
        if not isinstance(problem, MqliteError) or problem.status == _INTERNAL.status:
            if isinstance(problem, Exception):  # else somebody cancels every task of the loop
                LOGGER.error("unexpected failure of %r", call.path, exc_info=problem)
            problem = _INTERNAL
        elif problem.status in _NOT_ALLOWED:
            call.notes += _who(problem, call)
        call.notes += ("code", problem.code)
        return self.contract_of(call.path).refusal(problem, call.path)

    def record(self, answer: HttpResponse, call: ServerCall) -> None:
        """A request is answered: log it, and count it."""
        now = time.perf_counter()
        code = OK if answer.status < _FAILED else str(call.notes[-1])
        seconds = now - call.started
        handler_seconds = now - call.admitted if call.admitted else None
        if call.route is not None:
            label = call.route.label
        else:
            label = call.path.removeprefix(self.contract_of(call.path).prefix)
        self.monitoring.answered(label, code, seconds, handler_seconds)
        self.log.add(label, answer.status, call.notes, seconds, call.quiet)

    def respond(self, answer: HttpResponse, scope: Scope) -> bool | asyncio.Future[bool]:
        """Answer where our own server is below; see `Respond`."""
        respond: Respond = scope[RESPOND]
        return respond(answer.status, self._headers(answer), answer.body)

    async def _deliver(self, answer: HttpResponse, scope: Scope, send: Send) -> bool:
        """Whether the client has the answer, as far as the server below can tell."""
        if RESPOND in scope:
            delivered = self.respond(answer, scope)
            return delivered if isinstance(delivered, bool) else await delivered
        start = {"type": "http.response.start", "status": answer.status}
        try:
            await send({**start, "headers": self._headers(answer)})
            if len(answer.body) > _LARGE_ANSWER:
                await send({"type": "http.response.body", "body": answer.body, "more_body": True})
                # The next event waits until the client has taken most of it.
                await send({"type": "http.response.body", "body": b""})
            else:
                await send({"type": "http.response.body", "body": answer.body})
        except OSError:
            LOGGER.debug("the client disconnected before the response")
            return False
        return True

    def _headers(self, answer: HttpResponse) -> list[Header]:
        """A fresh list each time: a middleware around us may add to it."""
        headers: list[Header] = [] if answer.kind is None else [answer.kind]
        if answer.status != NO_CONTENT:
            headers.append((b"content-length", b"%d" % len(answer.body)))
        return [*headers, *self.cors.headers, *answer.more]


def _who(problem: MqliteError, call: ServerCall) -> Notes:
    """Who asked, as far as it is known."""
    address = peer(call.scope)
    key_id = problem.key_id if isinstance(problem, CredentialRefused) else call.key_id
    told: Notes = ("peer", address) if address else ()
    return (*told, "key", key_id) if key_id else told


async def _lifespan(receive: Receive, send: Send) -> None:
    """For servers that insist; nothing here depends on it."""
    while True:
        event = await receive()
        await send({"type": f"{event['type']}.complete"})
        if event["type"] == "lifespan.shutdown":
            return
