"""The interface between the broker and its contracts.

A contract is an HTTP API: mqlite's own (`rpc.py`) or BlockQueue's (`rest/`). It provides routes,
whose handlers get a `ServerCall` and return an `HttpResponse`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from mqlite.broker.asgi import BODY, JSON, Event, Header, Receive, Scope, header
from mqlite.broker.auth import Rights
from mqlite.broker.budget import RequestBudget, Reservation, Share
from mqlite.broker.monitoring import Monitoring
from mqlite.broker.polls import Polls
from mqlite.broker.requestlog import Notes
from mqlite.embedded.receiving import LongPolls
from mqlite.engine.content import ReserveMemory
from mqlite.engine.messages import receive as claims, undo_claims
from mqlite.engine.steps import Operation
from mqlite.errors import Canceled, MessageTooLarge, MqliteError, Unavailable
from mqlite.stores.futures import Waiter
from mqlite.wire.contract import RequiredPermission

if TYPE_CHECKING:
    from mqlite.embedded.core import Core


NO_CONTENT: Final = int(HTTPStatus.NO_CONTENT)
"""A plain int, because every response is compared with it and an enum member is four times slower
to look up."""
RETAINED_MS: Final = 7 * 24 * 3600 * 1000
"""The default of `ServerCall.retain_completed_ms`: one week."""


class HttpRoute(msgspec.Struct, frozen=True):
    """One operation of a contract.

    - `label`: its name in metrics and the request log.
    - `right`: the permission that it requires, if any.
    - `read`: decodes the body, which is empty unless `takes_body` is set.
    - `handle`: runs the decoded request and returns the response.
    - `method`: the HTTP method that it accepts, or an empty string to accept any.
    - `settles`: whether it acts on received messages, as completing does. The broker keeps some
      capacity free for such requests.
    """

    label: str
    right: RequiredPermission | None
    read: Callable[[bytes | bytearray], Any]
    handle: Callable[[ServerCall, Any], Awaitable[HttpResponse]]
    method: str = "POST"
    takes_body: bool = True
    settles: bool = False


class DirectRoute(HttpRoute, frozen=True, kw_only=True):
    """A route that supports the fast path, which uses callbacks instead of an asyncio task.

    - `begin`: submits the decoded request to the store, which passes the result to the `Waiter`, an
      object like a future. It returns False, and submits nothing, if the request needs a task.
    - `to_response`: builds the response from the call, the request and that result. It returns None
      if a task is needed after all.
    """

    begin: Callable[[ServerCall, Any, Waiter], bool]
    to_response: Callable[[ServerCall, Any, Any], HttpResponse | None]


class Contract(NamedTuple):
    """An HTTP API, whose paths start with `prefix`.

    - `labels`: the labels of all its routes.
    - `route`: finds a route by method, path and raw target (percent-encoded, with the query).
    - `error_response`: builds the response for an error at a path.
    """

    prefix: str
    labels: Iterable[str]
    route: Callable[[str, str, str], HttpRoute | None]
    error_response: Callable[[MqliteError, str], HttpResponse]


class HttpResponse(msgspec.Struct, frozen=True, gc=False):
    status: int
    body: bytes
    content_type: Header | None = JSON
    headers: tuple[Header, ...] = ()


class ServerCall(msgspec.Struct):
    """The state of one HTTP request, and the services that its handler may use.

    - `core`: the open database.
    - `budget`: limits the number and bytes of all requests and responses in progress.
    - `route`: None if the contract has no route for the path, as for the console's files.
    - `started`, `admitted`: the `perf_counter` times at which handling began and authentication
      succeeded. `admitted` is 0 until then.
    - `undo`: an operation to run if the client does not get the response.
    - `notes`, `quiet`: details for the request log, and whether to log a success at DEBUG level.
    - `alone`: no concurrent request is expected, so the store need not wait to commit several
      requests together.
    - `pending`, `held`: whether the budget counts the request, and how many of its bytes.
    - `rights`, `key_id`: what the credential allows, and the id of its access key, if any.
    - `retain_completed_ms`: how long subscribers created over `/v1` keep finished deliveries.

    `waits`, `reserve`, `remote` and `claimed` implement `CallContext` in `embedded/dispatch.py`.
    """

    core: Core
    budget: RequestBudget
    polls: Polls
    monitoring: Monitoring
    route: HttpRoute | None
    path: str
    scope: Scope
    receive: Receive
    started: float
    undo: Operation[int] | None = None
    notes: Notes = ()
    quiet: bool = False
    alone: bool = False
    pending: bool = False
    held: int = 0
    rights: Rights = frozenset()
    key_id: str = ""
    admitted: float = 0.0
    reserved: Reservation | None = None
    """The value of `reservation`, once it has been created."""
    retain_completed_ms: int = RETAINED_MS

    @property
    def reservation(self) -> Reservation:
        """The bytes that the response occupies in the budget. The reservation is created on first
        use, because sends need none."""
        if self.reserved is None:
            self.reserved = Reservation(self.budget)
        return self.reserved

    @property
    def waits(self) -> LongPolls:
        """The registry through which long polls are ended at shutdown."""
        return self.polls.waits

    @property
    def reserve(self) -> ReserveMemory:
        """The function that reserves memory for the response's messages before they are read."""
        return self.reservation.reserve

    @property
    def remote(self) -> bool:
        """The request came over the network, so its leases must outlive this process."""
        return True

    def claimed(self, messages: claims.ClaimedMessages) -> None:
        """Records leased messages, so that they are released if the response is not delivered."""
        self.undo = undo_claims.undo(messages)

    def leave(self) -> None:
        """Removes the request from the budget once its handler has finished."""
        if self.pending:
            self.pending = False
            self.budget.leave(self.held)

    def end(self, *, delivered: bool) -> None:
        """Removes the request and its response from the budget, and runs `undo` if the response was
        not delivered."""
        self.leave()
        if self.reserved is not None:
            self.reserved.leave()
        if self.undo is not None and not delivered:
            self.core.store.post(self.undo)
        self.undo = None

    async def body(self, share: Share, limit: int) -> bytes | bytearray:
        """Reads the whole request body, and counts it against the budget as it arrives. `share`
        is the part of the budget that this kind of request may use.

        Raises MessageTooLarge above `limit` bytes, Unavailable if the budget is full, and Canceled
        if the client disconnects.
        """
        # The built-in server can hand over a small, complete body without an await.
        buffered_body = self.scope.get(BODY)
        body = buffered_body() if buffered_body is not None else None
        if body is not None:
            return self.take(body, share, limit)
        event = await self.receive()
        if not event.get("more_body"):
            return self.take(_chunk(event), share, limit)
        declared_length = header(self.scope, b"content-length")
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

    def take(self, body: bytes | bytearray, share: Share, limit: int) -> bytes | bytearray:
        """Like `body`, for a body that has already arrived completely."""
        self._hold(len(body), share)
        if len(body) > limit:
            raise _too_large(limit)
        return body

    def _hold(self, size: int, share: Share) -> None:
        """Counts more bytes of the request. Raises Unavailable if the budget is full."""
        self.budget.hold(size, share)
        self.held += size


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
