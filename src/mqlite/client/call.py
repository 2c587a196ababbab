"""Encodes one request to a broker, and decodes its response or error.

Nothing here does I/O. `retries.py` decides when to send a request, and the sync or async client
sends it.
"""

from __future__ import annotations

import os
import re
from typing import Any, Final, Generic, TypeVar, cast

import msgspec

from mqlite.errors import MessageTooLarge, MqliteError, Unavailable, Unsupported, error_from_code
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
from mqlite.wire.responses import NO_SUCH_PATH, ResponseBody

T = TypeVar("T")

_OPTIONAL_FIELDS: Final[dict[str, Any]] = {"call_id": 0, "served_queues": [], "strict_order": False}
"""The request fields that the client may drop if an older broker does not know them, with their
default values. A field that has its default value is left out of the JSON."""


class ClientCall(Generic[T]):
    """A request together with its entry (`rpc`) in the table of HTTP operations.

    A call with a nonzero `wait_ms` is a long poll. `undo_call` is the call to send if the caller is
    interrupted before it gets the result.
    """

    __slots__ = ("request", "rpc", "undo_call", "wait_ms")

    def __init__(self, request: Request[T]) -> None:
        self.rpc: Rpc = contract.RPC_BY_REQUEST_TYPE[type(request)]
        self.request = request
        self.wait_ms = 0
        self.undo_call: ClientCall[None] | None = None
        if isinstance(request, WatchRequest):
            self.wait_ms = request.wait_time_ms
        elif isinstance(request, Enqueue | SignalJob):
            # The id lets the broker recognize a retry of this call.
            call_id = request.call_id or new_call_id()
            self.request = cast("Request[T]", msgspec.structs.replace(request, call_id=call_id))
        elif isinstance(request, Receive):
            self.wait_ms = request.wait_time_ms
            id_is_generated = not request.receive_attempt_id
            # The attempt id makes a receive safe to retry and possible to undo, so generate one if
            # the caller gave none.
            attempt_id = request.receive_attempt_id = (
                request.receive_attempt_id or os.urandom(16).hex()
            )
            # `repeated` asks the broker to undo the receive even if a retry has returned the same
            # messages again. That is safe only if no other client uses the attempt id, which is
            # certain only for an id that was generated here.
            self.undo_call = ClientCall(
                CancelReceive(
                    queue=request.queue, receive_attempt_id=attempt_id, repeated=id_is_generated
                )
            )

    @property
    def is_aborted_by_close(self) -> bool:
        """Whether closing the client aborts this call. That applies to long polls and lease
        renewals, whose results a closed client has no use for."""
        return self.wait_ms > 0 or type(self.request) in (Renew, RenewBatch)

    @property
    def operation_name(self) -> str:
        """The operation's name without its service prefix, for error messages."""
        return self.rpc.name.rpartition("/")[2]

    def drop_optional_field(self, field: str) -> bool:
        """Drops a field that an older broker does not know, if the request works without it.
        Returns whether the request changed."""
        if field not in _OPTIONAL_FIELDS or not getattr(self.request, field, None):
            return False
        self.request = msgspec.structs.replace(self.request, **{field: _OPTIONAL_FIELDS[field]})
        return True

    def encode_request(self, waited_ms: int) -> bytes:
        """Returns the request body. `waited_ms` is the time since the call began; a retried long
        poll subtracts it from the time that it asks the broker to wait.

        Raises InvalidArgument for a string that is not valid Unicode, and MessageTooLarge.
        """
        request: Any = self.request
        if self.wait_ms and waited_ms:
            remaining_ms = max(self.wait_ms - waited_ms, 0)
            request = msgspec.structs.replace(request, wait_time_ms=remaining_ms)
        try:
            body = encode_json(request)
        except (TypeError, UnicodeEncodeError):
            # Find the field at fault, so that the error can name it.
            for field in msgspec.structs.fields(request):
                if field.type is str:
                    checks.validate_text(getattr(request, field.name), field.name)
            raise
        if len(body) > MAX_REQUEST_BYTES:
            raise MessageTooLarge(f"the request is over {MAX_REQUEST_BYTES} bytes")
        return body

    def decode_result(self, body: bytes, arrival: Arrival) -> T:
        """Decodes a successful response. `arrival` holds the timing from which lease deadlines are
        computed.

        Raises msgspec.DecodeError or RecursionError for a malformed body, and MqliteError if the
        number of results differs from the number of messages.
        """
        if self.rpc.response_type is Observation:
            return _observation(body)  # type: ignore[return-value]
        response = self.rpc.response_decoder.decode(body)
        result: Any = (
            response.to_result(arrival) if isinstance(response, ResponseBody) else response
        )
        sent_messages = getattr(self.request, "messages", None)
        if sent_messages is not None and len(result) != len(sent_messages):
            raise MqliteError(
                f"the broker returned {len(result)} results for {len(sent_messages)} messages"
            )
        return result  # type: ignore[no-any-return]


def _observation(body: bytes) -> Observation:
    try:
        return decoding.decode(body)
    except ValueError as problem:
        raise MqliteError(f"the broker returned an invalid metrics snapshot: {problem}") from None


_RETRY_AFTER_SECONDS: Final = re.compile(r"[0-9]{1,9}")
_UNKNOWN_FIELD: Final = re.compile(r"[\w :]*unknown field [`'\"](\w+)[`'\"]")


class BrokerErrorBody(msgspec.Struct):
    """The broker's error body. All fields are optional, because the response may come from a
    proxy."""

    code: str = ""
    message: str = ""
    reason: str = ""


_envelope_decoder: Final = msgspec.json.Decoder(BrokerErrorBody)


class UnknownField(Unsupported):
    """The broker is too old to know a field of the request."""

    def __init__(self, message: str, field: str) -> None:
        super().__init__(message)
        self.field = field


def decode_error_body(response: Response) -> BrokerErrorBody | None:
    """Decodes the body of an error response. Returns None if it does not have the broker's
    format."""
    try:
        return _envelope_decoder.decode(response.body)
    except (msgspec.DecodeError, RecursionError):
        return None


def error_from_response(method: str, response: Response) -> MqliteError:
    """Converts an error response to an exception. `method` is the name of the operation, for use in
    the exception's message."""
    status = response.status
    envelope = decode_error_body(response)
    if envelope is None:
        return not_a_broker_error(status)
    code, message = envelope.code, envelope.message
    # A broker's errors have a code, so a 404 without one comes from some other server.
    if status == 404 and not code:
        return Unsupported(
            f"the endpoint does not know the operation {method}, and its response is not an "
            "mqlite broker's; is it the right address, with its prefix?"
        )
    if status == 404 and message.startswith(NO_SUCH_PATH):
        return Unsupported(f"this broker does not know the operation {method} ({message})")
    if code == Unavailable.code:
        delay = response.headers.get("retry-after", "")
        return Unavailable(
            message,
            reason=envelope.reason or "unspecified",
            retry_after=int(delay) if _RETRY_AFTER_SECONDS.fullmatch(delay) else None,
        )
    # Match only at the start, because the rest of a message may quote the caller's input. This
    # client chooses the field names, so an unknown field means that the broker is older.
    if status == 400 and (unknown := _UNKNOWN_FIELD.match(message)):
        field = unknown[1]
        return UnknownField(
            f"this broker does not know the field {field} of {method} ({message})", field
        )
    return error_from_code(code, message, status)


def is_gateway_error(response: Response) -> bool:
    """Whether this is a 5xx response from a proxy in front of the broker. The request's outcome is
    then unknown."""
    if response.status < 500:
        return False
    envelope = decode_error_body(response)
    return envelope is None or not envelope.code


def not_a_broker_error(status: int) -> MqliteError:
    return MqliteError(
        f"the endpoint returned HTTP status {status}, and its response is not an mqlite "
        "broker's; is it the right address?"
    )
