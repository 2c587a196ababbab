"""What a contract says of its operations, and what those who answer them are given."""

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
from mqlite.embedded.receiving import Waits
from mqlite.engine.content import Room
from mqlite.engine.messages import receive as claims, undo_claims
from mqlite.engine.steps import Operation
from mqlite.errors import Canceled, MessageTooLarge, MqliteError, Unavailable
from mqlite.stores.futures import Waiter
from mqlite.wire.contract import Right

if TYPE_CHECKING:
    from mqlite.embedded.core import Core


NO_CONTENT: Final = int(HTTPStatus.NO_CONTENT)
"""A member of an enumeration takes four times as long to look up, for every answer."""
RETAINED_MS: Final = 7 * 24 * 3600 * 1000


class HttpRoute(msgspec.Struct, frozen=True):
    """An operation. `label` is what metrics and the request log call it, `right` what its caller
    must have, if anything; `settles` lets it use the part of the budget that is kept for
    settlements. `read` makes a request of a body, an empty one unless it `takes_body`, and `answer`
    answers it."""

    label: str
    right: Right | None
    read: Callable[[bytes | bytearray], Any]
    answer: Callable[[ServerCall, Any], Awaitable[HttpResponse]]
    method: str = "POST"
    takes_body: bool = True
    settles: bool = False


class DirectRoute(HttpRoute, frozen=True, kw_only=True):
    """One most of whose requests are answered without a task of their own. `begin` hands a request
    to the queue, which tells the waiter; False where it needs a task, and nothing has happened.
    `told` makes the answer of what the waiter is told; None where it needs a task after all."""

    begin: Callable[[ServerCall, Any, Waiter], bool]
    told: Callable[[ServerCall, Any, Any], HttpResponse | None]


class Contract(NamedTuple):
    """The operations whose paths begin with `prefix`. `route` finds one by method, path, and the
    target as it was sent, with escapes and query; `refusal` says how a failure is answered at a
    path, and `labels` are those of all routes."""

    prefix: str
    labels: Iterable[str]
    route: Callable[[str, str, str], HttpRoute | None]
    refusal: Callable[[MqliteError, str], HttpResponse]


class HttpResponse(msgspec.Struct, frozen=True, gc=False):
    status: int
    body: bytes
    kind: Header | None = JSON
    more: tuple[Header, ...] = ()


class ServerCall(msgspec.Struct):
    """What a handler may use, and what it tells the request log.

    `route` is None for what is no operation. `quiet` marks an answer that is no news; `undo`
    undoes what was done for a client that does not get its answer; `rights` is what its
    credential allows, `key_id` whose token that is, if it is an access key's. `started` and
    `admitted` are by `perf_counter`, the latter 0 until the rights are known. `pending` is
    whether the budget counts the request, `held` the part of its bytes that it has taken.
    `retain_completed_ms` is the setting of that name for subscribers that `/v1` makes. `alone`: no
    other request is expected to share a commit with it.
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
    answering: Reservation | None = None
    retain_completed_ms: int = RETAINED_MS

    @property
    def room(self) -> Reservation:
        """What the answer takes of the budget. Sends have no use for it."""
        if self.answering is None:
            self.answering = Reservation(self.budget)
        return self.answering

    @property
    def waits(self) -> Waits:
        """This and the next three make it a `CallContext`."""
        return self.polls.waits

    @property
    def reserve(self) -> Room:
        return self.room.reserve

    @property
    def remote(self) -> bool:
        return True

    def claimed(self, messages: claims.ClaimedMessages) -> None:
        self.undo = undo_claims.undo(messages)

    def leave(self) -> None:
        """It is worked on no more."""
        if self.pending:
            self.pending = False
            self.budget.leave(self.held)

    def end(self, *, delivered: bool) -> None:
        """The client has its answer, or will never get it."""
        self.leave()
        if self.answering is not None:
            self.answering.leave()
        if self.undo is not None and not delivered:
            self.core.store.post(self.undo)
        self.undo = None

    async def body(self, share: Share, limit: int) -> bytes | bytearray:
        """The whole request body, counted against the budget while it arrives.

        Raises MessageTooLarge above `limit` bytes, Unavailable when the budget is full,
        Canceled when the client went away.
        """
        whole = self.scope.get(BODY)
        body = whole() if whole is not None else None
        if body is not None:
            return self.take(body, share, limit)
        event = await self.receive()
        if not event.get("more_body"):
            return self.take(_chunk(event), share, limit)
        declared = header(self.scope, b"content-length")
        if declared is not None and declared.isdigit() and int(declared) > limit:
            raise _too_large(limit)
        gathered = bytearray()
        while True:
            chunk = _chunk(event)
            self._hold(len(chunk), share)
            gathered += chunk
            if len(gathered) > limit:
                raise _too_large(limit)
            if not event.get("more_body"):
                return gathered
            event = await self.receive()

    def take(self, body: bytes | bytearray, share: Share, limit: int) -> bytes | bytearray:
        """`body` for one that is here as a whole."""
        self._hold(len(body), share)
        if len(body) > limit:
            raise _too_large(limit)
        return body

    def _hold(self, size: int, share: Share) -> None:
        """Count more bytes of the request. Raises Unavailable when the budget is full."""
        self.budget.hold(size, share)
        self.held += size


def come_again(problem: MqliteError) -> tuple[Header, ...]:
    """The header that tells when, where a failure says so."""
    if isinstance(problem, Unavailable) and problem.retry_after is not None:
        return ((b"retry-after", b"%d" % problem.retry_after),)
    return ()


def _chunk(event: Event) -> bytes:
    """The event's part of the body."""
    if event["type"] == "http.disconnect":
        raise Canceled("the client disconnected")
    chunk: bytes = event.get("body", b"")
    return chunk


def _too_large(limit: int) -> MessageTooLarge:
    return MessageTooLarge(f"the request is larger than {limit} bytes")
