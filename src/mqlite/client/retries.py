"""Retry rules for failed calls, without I/O.

A call is one request of the application, and an attempt is one HTTP request for that call. An
attempt's outcome is a `Response`, `RequestNotSent` (it provably did not reach the broker) or `ResponseNotReceived` (it
may have, but no response arrived).

- A call is retried only if it did not reach the broker or is safe to repeat (see `RetrySafety`). The
  number and the duration of retries are limited.
- An error response is normally raised without a retry. `_as_lost` picks out the error responses
  that are instead treated like a lost response.
- If the response to a write was lost and the call cannot be retried, the error is OutcomeUnknown.
"""

from __future__ import annotations

import random
from collections.abc import Generator
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from mqlite.client.call import (
    ClientCall,
    UnknownField,
    error_from_response,
    is_gateway_error,
    not_a_broker_error,
)
from mqlite.clock import Clock
from mqlite.errors import Closed, MqliteError, OutcomeUnknown, Unavailable
from mqlite.requests.jobs import GetJob
from mqlite.transport.http import AttemptResult, RequestNotSent, Response, ResponseNotReceived
from mqlite.wire.contract import RetrySafety
from mqlite.wire.lease_deadlines import Arrival

T = TypeVar("T")

MAX_CONNECT_ATTEMPTS: Final = 3
"""The most attempts of a call that has not reached the broker at all."""
MAX_ATTEMPTS_AFTER_LOSS: Final = 10
"""The most attempts of a call, counted from the first one whose response was lost."""
FIRST_PAUSE_S: Final = 0.1
"""The seconds before the first retry. The pause doubles with each failure, up to
`LONGEST_PAUSE_S`."""
LONGEST_PAUSE_S: Final = 2.0
CLEANUP_TIMEOUT_SECONDS: Final = 2.0


class ClientTimeouts(NamedTuple):
    """A client's timeouts.

    - `response_ms`: for a response, in addition to a long poll's own wait.
    - `retry_ms`: how long to keep retrying after a response was lost.
    - `connect_ms`: how long to keep trying to connect.
    """

    response_ms: int
    retry_ms: int
    connect_ms: int


class Attempt(msgspec.Struct, frozen=True):
    """A step that tells the client to send this request and pass back an `AttemptResult`. `timeout_s`
    is in seconds. Closing the client aborts the attempt if it is `aborted_on_close`."""

    path: str
    body: bytes
    timeout_s: float
    aborted_on_close: bool


class Sleep(NamedTuple):
    """A step that tells the client to sleep and pass back None, or a Closed error as soon as the
    client is closed."""

    seconds: float


CallSteps = Generator[Attempt | Sleep, Any, T]
"""A generator that yields steps, receives their outcomes, and returns the call's result."""


def plan_attempts(
    call: ClientCall[T], timeouts: ClientTimeouts, clock: Clock, peer: str, unknown_fields: set[str]
) -> CallSteps[T]:
    """Yields the attempts and pauses of one call, and returns the call's result.

    `peer` names the broker in errors. This function adds the request fields that the broker does
    not know to `unknown_fields`, so that later calls omit them.

    Raises the broker's error, OutcomeUnknown or Closed. Raises Unavailable if the broker was not
    reached or a read got no response.
    """
    began = clock.elapsed()
    # Retrying has two phases. While `last_lost` is None, no attempt can have taken effect, and
    # `deadline` and `failures` limit the tries to connect. The first lost response resets both, and
    # from then on they limit the retries of a call that may already have taken effect.
    deadline = began + timeouts.connect_ms
    last_lost: ResponseNotReceived | None = None
    failures = 0
    for field in unknown_fields.copy():
        call.drop_optional_field(field)
    while True:
        sent_at = clock.elapsed()
        body = call.encode_request(sent_at - began)
        # `work_ms` is how long the broker may work on this kind of operation before it responds.
        timeout = (call.wait_ms + call.rpc.work_ms + timeouts.response_ms) / 1000
        outcome: AttemptResult = yield Attempt(
            call.rpc.path, body, timeout, call.is_aborted_by_close
        )
        if isinstance(outcome, Response):
            bad_request_error = (
                error_from_response(call.operation_name, outcome) if outcome.status == 400 else None
            )
            # An older broker has rejected an optional field, so send the request again without it.
            if isinstance(bad_request_error, UnknownField) and call.drop_optional_field(
                bad_request_error.field
            ):
                unknown_fields.add(bad_request_error.field)
                continue
            if outcome.status == 200 or (as_lost := _as_lost(call, outcome, last_lost)) is None:
                return _result(call, outcome, sent_at, repeated=last_lost is not None)
            outcome = as_lost
        if isinstance(outcome, ResponseNotReceived):
            if last_lost is None:  # The second phase begins.
                deadline, failures = clock.elapsed() + timeouts.retry_ms, 0
            last_lost = outcome
        failures += 1
        if not _should_retry(call, last_lost, failures, deadline - clock.elapsed()):
            raise _final_error(call, last_lost, outcome, peer)
        if (closed_error := (yield Sleep(_pause(failures)))) is not None:
            raise _final_error(call, last_lost, outcome, peer) if last_lost else closed_error


def _as_lost(
    call: ClientCall[Any], response: Response, earlier_lost: ResponseNotReceived | None
) -> ResponseNotReceived | None:
    """Returns a `ResponseNotReceived` if an error response should be treated like a lost one, or None if the error
    is final."""
    if is_gateway_error(response):
        return ResponseNotReceived(f"a gateway returned HTTP status {response.status}")
    error = error_from_response(call.operation_name, response)
    if not isinstance(error, Unavailable):
        return None
    if isinstance(call.request, GetJob) and call.wait_ms and error.reason == "closing":
        # A broker that shuts down may be restarting. Retry the wait for the job, just as if the
        # broker had crashed without responding.
        return ResponseNotReceived("the broker has stopped")
    # Unavailable means that this attempt did nothing, so the error is normally final. But if an
    # earlier attempt of a write was lost, that attempt may have succeeded, and the call still
    # counts as lost.
    return None if call.rpc.safety is RetrySafety.READ else earlier_lost


def _should_retry(
    call: ClientCall[Any], lost: ResponseNotReceived | None, failures: int, remaining_ms: int
) -> bool:
    """Whether to make another attempt. `lost` is the call's latest lost response, if it has had
    one. After that, an operation that could take effect twice (`RetrySafety.ONCE`) is not retried."""
    if remaining_ms <= 0:
        return False
    if lost is None:
        return failures < MAX_CONNECT_ATTEMPTS
    return call.rpc.safety is not RetrySafety.ONCE and failures < MAX_ATTEMPTS_AFTER_LOSS


def _pause(failures: int) -> float:
    """Returns an exponential backoff with jitter, so that the clients of a restarting broker do not
    all retry together."""
    pause = min(FIRST_PAUSE_S * 2.0 ** (failures - 1), LONGEST_PAUSE_S)
    return pause * (0.5 + random.random() / 2)


def _result(call: ClientCall[T], response: Response, sent_at: int, *, repeated: bool) -> T:
    """Decodes a final response, or raises its error. `repeated` means that an earlier attempt was
    lost."""
    body = response.body
    if response.status != 200:
        error = error_from_response(call.operation_name, response)
        if not (repeated and isinstance(error, call.rpc.done_if)):
            raise error
        # An error in `done_if` shows that the lost attempt succeeded: for example, a repeated
        # deletion raises NotFound. Treat the error as a successful response without fields.
        body = b"{}"
    try:
        return call.decode_result(body, Arrival(sent_at, response.headers.get("date", "")))
    except (msgspec.DecodeError, RecursionError):
        raise not_a_broker_error(response.status) from None


def _final_error(
    call: ClientCall[Any],
    lost: ResponseNotReceived | None,
    last_outcome: ResponseNotReceived | RequestNotSent,
    peer: str,
) -> MqliteError:
    """Returns the error for a call that will not be retried again."""
    if lost is None:
        return unreachable_error(peer, last_outcome.reason)
    if call.rpc.safety is RetrySafety.READ:
        return unreachable_error(peer, lost.reason)
    return OutcomeUnknown(
        f"no response to {call.operation_name} from {peer}: {lost.reason}; it may or may not have been done"
    )


def unreachable_error(peer: str, reason: str) -> MqliteError:
    return Unavailable(f"cannot reach {peer}: {reason}", reason="unreachable")


def client_closed_error() -> Closed:
    return Closed("this client is closed")


class AbortedByClose(Closed):
    """Closing the client aborted a long poll or renewal, which the broker may already have run."""


def is_result_lost(error: BaseException) -> bool:
    """Whether the error means that the caller was interrupted or the client was closed, so that the
    call's result is lost."""
    return isinstance(error, AbortedByClose) or not isinstance(error, MqliteError | GeneratorExit)


def cleanup_attempt(call: ClientCall[None]) -> Attempt:
    """Returns a single attempt with a short timeout, to clean up for an interrupted caller."""
    return Attempt(
        call.rpc.path, call.encode_request(0), CLEANUP_TIMEOUT_SECONDS, aborted_on_close=False
    )
