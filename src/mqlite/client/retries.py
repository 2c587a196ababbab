"""Retry rules for failed calls, without I/O.

- A call is retried only if it provably did not reach the broker, or is safe to repeat (`Safety`), a
  limited number of times within a limited time.
- An error response goes to the caller, who knows whether waiting makes sense. The exception is a
  response that follows an attempt which may have succeeded.
- If a response was lost and the call cannot be repeated, the error is OutcomeUnknown.
"""

from __future__ import annotations

import random
from collections.abc import Generator
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from mqlite.client.call import (
    ClientCall,
    UnknownField,
    failure,
    from_a_gateway,
    not_a_broker,
)
from mqlite.clock import Clock
from mqlite.errors import Closed, MqliteError, OutcomeUnknown, Unavailable
from mqlite.requests.jobs import GetJob
from mqlite.transport.http import AttemptResult, Lost, Response, Unreached
from mqlite.wire.contract import Safety
from mqlite.wire.lease_deadlines import Arrival

T = TypeVar("T")

CONNECT_ATTEMPTS: Final = 3
ATTEMPTS: Final = 10
FIRST_PAUSE: Final = 0.1
LONGEST_PAUSE: Final = 2.0
LAST_WORD_SECONDS: Final = 2.0


class Patience(NamedTuple):
    """How long to wait for an answer beyond what the broker was asked to wait, for how long to
    begin new attempts once one was lost, and for how long to try to connect."""

    answer_ms: int
    repeat_ms: int
    connect_ms: int


class Attempt(msgspec.Struct, frozen=True):
    """Send this and answer the `AttemptResult`. `timeout` is in seconds; closing breaks off what
    is `breakable`."""

    path: str
    body: bytes
    timeout: float
    breakable: bool


class Sleep(NamedTuple):
    """Sleep, and answer None; sooner, with Closed, when the client is closed."""

    seconds: float


Exchange = Generator[Attempt | Sleep, Any, T]
"""Yields what is to be done, receives what came of it, and returns the call's result."""


def exchange(
    call: ClientCall[T], patience: Patience, clock: Clock, peer: str, unknown: set[str]
) -> Exchange[T]:
    """Drive one call to the `peer`, the broker's name in errors. `unknown` collects the fields that
    it has proved too old for, which later calls omit. Raises its refusal,
    Unavailable where nothing was done or a read got no answer, OutcomeUnknown, Closed."""
    began = clock.elapsed()
    give_up = began + patience.connect_ms
    lost: Lost | None = None
    failures = 0
    for field in unknown.copy():
        call.omit(field)
    while True:
        sent = clock.elapsed()
        body = call.encoded(sent - began)
        timeout = (call.wait_ms + call.rpc.work_ms + patience.answer_ms) / 1000
        outcome: AttemptResult = yield Attempt(call.rpc.path, body, timeout, call.breakable)
        if isinstance(outcome, Response):
            refusal = failure(call.method, outcome) if outcome.status == 400 else None
            if isinstance(refusal, UnknownField) and call.omit(refusal.field):
                unknown.add(refusal.field)
                continue
            if outcome.status == 200 or (still_open := _left_open(call, outcome, lost)) is None:
                return _result(call, outcome, sent, repeated=lost is not None)
            outcome = still_open
        if isinstance(outcome, Lost):
            if lost is None:
                give_up, failures = clock.elapsed() + patience.repeat_ms, 0
            lost = outcome
        failures += 1
        if not _goes_on(call, lost, failures, give_up - clock.elapsed()):
            raise _given_up(call, lost, outcome, peer)
        if (closed := (yield Sleep(_pause(failures)))) is not None:
            raise _given_up(call, lost, outcome, peer) if lost else closed


def _left_open(call: ClientCall[Any], refusal: Response, lost: Lost | None) -> Lost | None:
    """Why a refusal does not tell what has become of the call; None where it does."""
    if from_a_gateway(refusal):
        return Lost(f"a gateway returned HTTP status {refusal.status}")
    problem = failure(call.method, refusal)
    if not isinstance(problem, Unavailable):
        return None
    if isinstance(call.request, GetJob) and call.wait_ms and problem.reason == "closing":
        return Lost("the broker has stopped")  # the wait outlasts a restart, as it does a crash
    # "Nothing was done" is true of this attempt only.
    return None if call.rpc.safety is Safety.READ else lost


def _goes_on(call: ClientCall[Any], lost: Lost | None, failures: int, left_ms: int) -> bool:
    if left_ms <= 0:
        return False
    if lost is None:
        return failures < CONNECT_ATTEMPTS
    return call.rpc.safety is not Safety.ONCE and failures < ATTEMPTS


def _pause(failures: int) -> float:
    """Doubling, and spread, so that clients of a broker that restarts do not come at once."""
    pause = min(FIRST_PAUSE * 2.0 ** (failures - 1), LONGEST_PAUSE)
    return pause * (0.5 + random.random() / 2)


def _result(call: ClientCall[T], answer: Response, sent: int, *, repeated: bool) -> T:
    body = answer.body
    if answer.status != 200:
        problem = failure(call.method, answer)
        if not (repeated and isinstance(problem, call.rpc.done_if)):
            raise problem
        body = b"{}"
    try:
        return call.result(body, Arrival(sent, answer.headers.get("date", "")))
    except (msgspec.DecodeError, RecursionError):
        raise not_a_broker(answer.status) from None


def _given_up(
    call: ClientCall[Any], lost: Lost | None, last: Lost | Unreached, peer: str
) -> MqliteError:
    if lost is None:
        return unreachable(peer, last.reason)
    if call.rpc.safety is Safety.READ:
        return unreachable(peer, lost.reason)
    return OutcomeUnknown(
        f"no response to {call.method} from {peer}: {lost.reason}; it may or may not have been done"
    )


def unreachable(peer: str, reason: str) -> MqliteError:
    return Unavailable(f"cannot reach {peer}: {reason}", reason="unreachable")


def closed() -> Closed:
    return Closed("this client is closed")


class BrokenOff(Closed):
    """Closing the client has ended a long poll, which the broker may have answered."""


def is_unheard(error: BaseException) -> bool:
    """Whether a call ended with its caller, so that nobody will hear what came of it."""
    return isinstance(error, BrokenOff) or not isinstance(error, MqliteError | GeneratorExit)


def last_word(call: ClientCall[None]) -> Attempt:
    """An attempt at a call for which a caller that is leaving does not wait long."""
    return Attempt(call.rpc.path, call.encoded(0), LAST_WORD_SECONDS, breakable=False)
