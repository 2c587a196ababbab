"""One request on its way to a broker, as data: what is sent, and how its answer is read.

Nothing here does I/O. `retries` says what happens to a call, and a transport, sync or async,
carries its attempts.
"""

from __future__ import annotations

import os
import re
from typing import Any, Final, Generic, TypeVar, cast

import msgspec

from mqlite.errors import MessageTooLarge, MqliteError, Unavailable, Unsupported, refused_with
from mqlite.observation import decoding
from mqlite.observation.schema import Observation
from mqlite.requests import checks
from mqlite.requests.base import Request, WatchRequest
from mqlite.requests.jobs import Enqueue
from mqlite.requests.receiving import CancelReceive, Receive
from mqlite.requests.resumable import SignalJob
from mqlite.requests.settling import Renew, RenewBatch
from mqlite.serialization.encoders import encode_json
from mqlite.transport.http import Response
from mqlite.types.jobs import new_call_id
from mqlite.wire import contract
from mqlite.wire.codec import MAX_REQUEST_BYTES
from mqlite.wire.contract import Rpc
from mqlite.wire.lease_deadlines import Arrival
from mqlite.wire.responses import NO_SUCH_PATH, Answer

T = TypeVar("T")

_DISPENSABLE: Final[dict[str, Any]] = {"call_id": 0, "served_queues": [], "strict_order": False}
"""Fields that only refine what a request does, with their defaults."""


class ClientCall(Generic[T]):
    """A request, and what the contract says of it. One with a `wait_ms` is a long poll. `undo` is
    sent where the caller has gone before it was told the result."""

    __slots__ = ("request", "rpc", "undo", "wait_ms")

    def __init__(self, request: Request[T]) -> None:
        self.rpc: Rpc = contract.BY_REQUEST[type(request)]
        self.request = request
        self.wait_ms = 0
        self.undo: ClientCall[None] | None = None
        if isinstance(request, WatchRequest):
            self.wait_ms = request.wait_time_ms
        elif isinstance(request, Enqueue | SignalJob):
            call_id = request.call_id or new_call_id()
            self.request = cast("Request[T]", msgspec.structs.replace(request, call_id=call_id))
        elif isinstance(request, Receive):
            self.wait_ms = request.wait_time_ms
            own = not request.receive_attempt_id
            # The caller's attempt id or a new one is what it can be repeated and undone by.
            attempt_id = request.receive_attempt_id = (
                request.receive_attempt_id or os.urandom(16).hex()
            )
            self.undo = ClientCall(
                CancelReceive(queue=request.queue, receive_attempt_id=attempt_id, repeated=own)
            )

    @property
    def breakable(self) -> bool:
        """Whether closing the client breaks it off: nobody has a use for its answer then."""
        return self.wait_ms > 0 or type(self.request) in (Renew, RenewBatch)

    @property
    def method(self) -> str:
        return self.rpc.name.rpartition("/")[2]

    def omit(self, field: str) -> bool:
        """Leave out a field that an older broker does not know, if the request can do without it.
        Returns whether that changed the request."""
        if field not in _DISPENSABLE or not getattr(self.request, field, None):
            return False
        self.request = msgspec.structs.replace(self.request, **{field: _DISPENSABLE[field]})
        return True

    def encoded(self, waited_ms: int) -> bytes:
        """The request's body; a repeated long poll waits for what is left of its time.

        Raises InvalidArgument for a name that is no Unicode text, MessageTooLarge.
        """
        request: Any = self.request
        if self.wait_ms and waited_ms:
            left = max(self.wait_ms - waited_ms, 0)
            request = msgspec.structs.replace(request, wait_time_ms=left)
        try:
            body = encode_json(request)
        except (TypeError, UnicodeEncodeError):
            for field in msgspec.structs.fields(request):
                if field.type is str:
                    checks.text(getattr(request, field.name), field.name)
            raise
        if len(body) > MAX_REQUEST_BYTES:
            raise MessageTooLarge(f"the request is over {MAX_REQUEST_BYTES} bytes")
        return body

    def result(self, body: bytes, arrival: Arrival) -> T:
        """What a success answers. Raises msgspec.DecodeError and RecursionError for what is no
        answer of a broker, and MqliteError for one that leaves open which result is whose."""
        if self.rpc.answer is Observation:
            return _observation(body)  # type: ignore[return-value]
        answer = self.rpc.answers.decode(body)
        result: Any = answer.result(arrival) if isinstance(answer, Answer) else answer
        asked = getattr(self.request, "messages", None)
        if asked is not None and len(result) != len(asked):
            raise MqliteError(
                f"the broker returned {len(result)} results for {len(asked)} messages"
            )
        return result  # type: ignore[no-any-return]


def _observation(body: bytes) -> Observation:
    try:
        return decoding.decode(body)
    except ValueError as problem:
        raise MqliteError(f"the broker returned an invalid metrics snapshot: {problem}") from None


_SECONDS: Final = re.compile(r"[0-9]{1,9}")
_UNKNOWN_FIELD: Final = re.compile(r"[\w :]*unknown field [`'\"](\w+)[`'\"]")


class Envelope(msgspec.Struct):
    """The broker's error body, read leniently: a proxy may stand between."""

    code: str = ""
    message: str = ""
    reason: str = ""


_envelopes: Final = msgspec.json.Decoder(Envelope)


class UnknownField(Unsupported):
    """The broker is older than a field of the request."""

    def __init__(self, message: str, field: str) -> None:
        super().__init__(message)
        self.field = field


def envelope_of(answer: Response) -> Envelope | None:
    """What stands in an answer that is no success; None where it is not in a broker's form."""
    try:
        return _envelopes.decode(answer.body)
    except (msgspec.DecodeError, RecursionError):
        return None


def failure(method: str, answer: Response) -> MqliteError:
    """The error that this answer to a request for `method` stands for."""
    status = answer.status
    envelope = envelope_of(answer)
    if envelope is None:
        return not_a_broker(status)
    code, message = envelope.code, envelope.message
    if status == 404 and not code:
        return Unsupported(
            f"the endpoint does not know the operation {method}, and its response is not an "
            "mqlite broker's; is it the right address, with its prefix?"
        )
    if status == 404 and message.startswith(NO_SUCH_PATH):
        return Unsupported(f"this broker does not know the operation {method} ({message})")
    if code == Unavailable.code:
        delay = answer.headers.get("retry-after", "")
        return Unavailable(
            message,
            reason=envelope.reason or "unspecified",
            retry_after=int(delay) if _SECONDS.fullmatch(delay) else None,
        )
    # At its start: further on a message may quote what the caller wrote.
    # Fields are not the caller's to choose: one that is not known is newer than the broker.
    if status == 400 and (unknown := _UNKNOWN_FIELD.match(message)):
        field = unknown[1]
        return UnknownField(
            f"this broker does not know the field {field} of {method} ({message})", field
        )
    return refused_with(code, message, status)


def from_a_gateway(answer: Response) -> bool:
    """Whether a server failed that stands before the broker: what became of the request is
    not known then."""
    if answer.status < 500:
        return False
    envelope = envelope_of(answer)
    return envelope is None or not envelope.code


def not_a_broker(status: int) -> MqliteError:
    return MqliteError(
        f"the endpoint returned HTTP status {status}, and its response is not an mqlite "
        "broker's; is it the right address?"
    )
