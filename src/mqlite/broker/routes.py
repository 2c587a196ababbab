"""The interface between the broker and its contracts.

A contract is an HTTP API: mqlite's own (`rpc.py`) or BlockQueue's (`rest/`). It provides routes,
whose handlers get a `ServerCall` and return an `HttpResponse`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from mqlite.broker.asgi import (
    BUFFERED_BODY_SCOPE_KEY,
    JSON_CONTENT_TYPE,
    Event,
    Header,
    Receive,
    Scope,
    get_header,
)
from mqlite.broker.auth import GrantedPermissions
from mqlite.broker.budget import BudgetShare, RequestBudget, ResponseReservation
from mqlite.broker.monitoring import Monitoring
from mqlite.broker.polls import LongPollRunner
from mqlite.broker.requestlog import LogFields
from mqlite.embedded.receiving import LongPollStopper
from mqlite.engine.content import ReserveMemory
from mqlite.engine.messages import receive as claims, undo_claims
from mqlite.engine.steps import Operation
from mqlite.errors import Canceled, MessageTooLarge, MqliteError, Unavailable
from mqlite.stores.tickets import ResultSink
from mqlite.wire.contract import RequiredPermission

if TYPE_CHECKING:
    from mqlite.embedded.core import OpenDatabase


NO_CONTENT: Final = int(HTTPStatus.NO_CONTENT)
"""A plain int, because every response is compared with it and an enum member is four times slower
to look up."""
DEFAULT_RETAIN_COMPLETED_MS: Final = 7 * 24 * 3600 * 1000
"""The default of `ServerCall.retain_completed_ms`: one week."""


class HttpRoute(msgspec.Struct, frozen=True):
    """One operation of a contract.

    - `label`: its name in metrics and the request log.
    - `required_permission`: the permission that it requires, if any.
    - `decode_body`: decodes the body, which is empty unless `takes_body` is set.
    - `handle`: runs the decoded request and returns the response.
    - `method`: the HTTP method that it accepts, or an empty string to accept any.
    - `uses_reserved_capacity`: whether it acts on received messages, as completing does. The broker keeps some
      capacity free for such requests.
    """

    label: str
    required_permission: RequiredPermission | None
    decode_body: Callable[[bytes | bytearray], Any]
    handle: Callable[[ServerCall, Any], Awaitable[HttpResponse]]
    method: str = "POST"
    takes_body: bool = True
    uses_reserved_capacity: bool = False


class FastPathRoute(HttpRoute, frozen=True, kw_only=True):
    """A route that supports the fast path, which uses callbacks instead of an asyncio task.

    - `try_submit`: submits the decoded request to the store, which passes the result to the `ResultSink`, an
      object like a future. It returns False, and submits nothing, if the request needs a task.
    - `to_response`: builds the response from the call, the request and that result. It returns None
      if a task is needed after all.
    """

    try_submit: Callable[[ServerCall, Any, ResultSink], bool]
    to_response: Callable[[ServerCall, Any, Any], HttpResponse | None]


class HttpApi(NamedTuple):
    """An HTTP API, whose paths start with `prefix`.

    - `labels`: the labels of all its routes.
    - `route`: finds a route by method, path and raw target (percent-encoded, with the query).
    - `error_response`: builds the response for an error at a path.
    """

    prefix: str
    labels: Iterable[str]
    find_route: Callable[[str, str, str], HttpRoute | None]
    error_response: Callable[[MqliteError, str], HttpResponse]


class HttpResponse(msgspec.Struct, frozen=True, gc=False):
    status: int
    body: bytes
    content_type: Header | None = JSON_CONTENT_TYPE
    headers: tuple[Header, ...] = ()


class ServerCall(msgspec.Struct):
    """The state of one HTTP request, and the services that its handler may use.

    - `core`: the open database.
    - `budget`: limits the number and bytes of all requests and responses in progress.
    - `route`: None if the contract has no route for the path, as for the console's files.
    - `started_at_s`, `authenticated_at_s`: the `perf_counter` times at which handling began and authentication
      succeeded. `authenticated_at_s` is 0 until then.
    - `undo_if_undelivered`: an operation to run if the client does not get the response.
    - `log_fields`, `log_success_at_debug`: details for the request log, and whether to log a success at DEBUG level.
    - `is_only_request`: no concurrent request is expected, so the store need not wait to commit several
      requests together.
    - `is_counted_in_budget`, `budgeted_bytes`: whether the budget counts the request, and how many of its bytes.
    - `permissions`, `key_id`: what the credential allows, and the id of its access key, if any.
    - `retain_completed_ms`: how long subscribers created over `/v1` keep finished deliveries.

    `waits`, `reserve`, `is_remote` and `record_claim` implement `CallContext` in `embedded/dispatch.py`.
    """

    core: OpenDatabase
    budget: RequestBudget
    polls: LongPollRunner
    monitoring: Monitoring
    route: HttpRoute | None
    path: str
    scope: Scope
    receive: Receive
    started_at_s: float
    undo_if_undelivered: Operation[int] | None = None
    log_fields: LogFields = ()
    log_success_at_debug: bool = False
    is_only_request: bool = False
    is_counted_in_budget: bool = False
    budgeted_bytes: int = 0
    permissions: GrantedPermissions = frozenset()
    key_id: str = ""
    authenticated_at_s: float = 0.0
    cached_reservation: ResponseReservation | None = None
    """The value of `reservation`, once it has been created."""
    retain_completed_ms: int = DEFAULT_RETAIN_COMPLETED_MS

    @property
    def reservation(self) -> ResponseReservation:
        """The bytes that the response occupies in the budget. The reservation is created on first
        use, because sends need none."""
        if self.cached_reservation is None:
            self.cached_reservation = ResponseReservation(self.budget)
        return self.cached_reservation

    @property
    def long_polls(self) -> LongPollStopper:
        """The registry through which long polls are ended at shutdown."""
        return self.polls.stopper

    @property
    def reserve_memory(self) -> ReserveMemory:
        """The function that reserves memory for the response's messages before they are read."""
        return self.reservation.reserve_for_bodies

    @property
    def is_remote(self) -> bool:
        """The request came over the network, so its leases must outlive this process."""
        return True

    def record_claim(self, messages: claims.ClaimedMessages) -> None:
        """Records leased messages, so that they are released if the response is not delivered."""
        self.undo_if_undelivered = undo_claims.make_undo_operation(messages)

    def release_request_budget(self) -> None:
        """Removes the request from the budget once its handler has finished."""
        if self.is_counted_in_budget:
            self.is_counted_in_budget = False
            self.budget.remove_request(self.budgeted_bytes)

    def release_all_budget(self, *, delivered: bool) -> None:
        """Removes the request and its response from the budget, and runs `undo_if_undelivered` if the response was
        not delivered."""
        self.release_request_budget()
        if self.cached_reservation is not None:
            self.cached_reservation.release()
        if self.undo_if_undelivered is not None and not delivered:
            self.core.store.submit_cleanup(self.undo_if_undelivered)
        self.undo_if_undelivered = None

    async def read_body(self, share: BudgetShare, limit: int) -> bytes | bytearray:
        """Reads the whole request body, and counts it against the budget as it arrives. `share`
        is the part of the budget that this kind of request may use.

        Raises MessageTooLarge above `limit` bytes, Unavailable if the budget is full, and Canceled
        if the client disconnects.
        """
        # The built-in server can hand over a small, complete body without an await.
        buffered_body = self.scope.get(BUFFERED_BODY_SCOPE_KEY)
        body = buffered_body() if buffered_body is not None else None
        if body is not None:
            return self.accept_complete_body(body, share, limit)
        event = await self.receive()
        if not event.get("more_body"):
            return self.accept_complete_body(_chunk(event), share, limit)
        declared_length = get_header(self.scope, b"content-length")
        if (
            declared_length is not None
            and declared_length.isdigit()
            and int(declared_length) > limit
        ):
            raise _too_large(limit)
        buffer = bytearray()
        while True:
            chunk = _chunk(event)
            self._hold(len(chunk), share)
            buffer += chunk
            if len(buffer) > limit:
                raise _too_large(limit)
            if not event.get("more_body"):
                return buffer
            event = await self.receive()

    def accept_complete_body(
        self, body: bytes | bytearray, share: BudgetShare, limit: int
    ) -> bytes | bytearray:
        """Like `body`, for a body that has already arrived completely."""
        self._hold(len(body), share)
        if len(body) > limit:
            raise _too_large(limit)
        return body

    def _hold(self, size: int, share: BudgetShare) -> None:
        """Counts more bytes of the request. Raises Unavailable if the budget is full."""
        self.budget.add_request_bytes(size, share)
        self.budgeted_bytes += size


def retry_after_header(problem: MqliteError) -> tuple[Header, ...]:
    """Returns the Retry-After header, if the error specifies a delay."""
    if isinstance(problem, Unavailable) and problem.retry_after is not None:
        return ((b"retry-after", b"%d" % problem.retry_after),)
    return ()


def _chunk(event: Event) -> bytes:
    """Returns the body bytes of an ASGI event. Raises Canceled if the event is a disconnect."""
    if event["type"] == "http.disconnect":
        raise Canceled("the client disconnected")
    chunk: bytes = event.get("body", b"")
    return chunk


def _too_large(limit: int) -> MessageTooLarge:
    return MessageTooLarge(f"the request is larger than {limit} bytes")
