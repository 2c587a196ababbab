"""The outcomes that a handler returns or raises to decide how its message is settled: completed,
redelivered, dead-lettered or set aside."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeVar

from mqlite.durations import to_ms
from mqlite.errors import InvalidArgument, Unsupported
from mqlite.requests import checks, settling
from mqlite.requests.base import run_requests
from mqlite.requests.settling import Settlement
from mqlite.types.messages import Lease
from mqlite.types.times import Duration

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ
    from mqlite.types.activity import AttemptReport


Handler = Callable[..., Any]
"""Called with a message; returns or raises an outcome."""
H = TypeVar("H", bound=Handler)


class Outcome(Exception):
    """Base class of the outcomes. They are exceptions, so a handler can return one or raise it from
    any call depth."""

    counted_as: ClassVar[str] = "completed"
    """The field of the receiver's `Counts` that this outcome increments."""

    @property
    def why(self) -> str:
        """The reason that is logged if this outcome dead-letters the message."""
        return "delivery limit reached"


class Complete(Outcome):
    """Complete the message, which removes it. A handler that returns a value other than an outcome
    also completes the message, with that value as the `answer`. The answer is sent to the message's
    `reply_to`, if that is set, and is stored as the result of the message's job."""

    answer: Any = None

    def __init__(self, answer: Any = None) -> None:
        super().__init__(answer)
        self.answer = answer


class Abandon(Outcome):
    """Return the message for redelivery, after `delay` or the queue's retry delay. Counts as a
    failure, with `error` as its reason."""

    counted_as = "abandoned"
    delay: Duration = 0  # a default for subclasses that do not call `__init__`
    error: str = ""

    def __init__(self, delay: Duration = 0, error: str = "") -> None:
        super().__init__(delay, error)
        to_ms(delay, "delay")  # only to validate it
        self.delay = delay
        self.error = checks.validate_text(error, "error")

    @property
    def why(self) -> str:
        return f"delivery limit reached; last error: {self.error or 'unknown'}"


Retry = Abandon
"""Another name for `Abandon`: count this attempt as failed, and run the job again."""


class Snooze(Outcome):
    """Redeliver the message after `delay`, without counting a failure. On a queue that counts
    deliveries, it uses up a delivery as `Abandon` does."""

    counted_as = "snoozed"
    delay: Duration = 0

    def __init__(self, delay: Duration) -> None:
        super().__init__(delay)
        to_ms(delay, "delay")
        self.delay = delay


class Reject(Outcome):
    """Dead-letter the message; the reason defaults to AppRequested."""

    counted_as = "rejected"
    reason: str = ""
    description: str = ""

    def __init__(self, reason: str = "", description: str = "") -> None:
        super().__init__(reason, description)
        self.reason = checks.validate_text(reason, "reason")
        self.description = checks.validate_text(description, "description")

    @property
    def why(self) -> str:
        return ": ".join(filter(None, (self.reason or "AppRequested", self.description)))


class InvalidPayload(Reject):
    """Rejects a message whose body does not match the handler's type. Raised by the receiver, not
    by handlers."""

    def __init__(self, problem: str) -> None:
        super().__init__("InvalidPayload", problem)

    def __str__(self) -> str:
        return self.description


class Defer(Outcome):
    """Set the message aside until `receive_deferred`."""

    counted_as = "deferred"


class Release(Outcome):
    """Give the message back as if it had not been delivered, to be received again after `delay`.
    For work that a receiver cannot start or finish."""

    counted_as = "released"
    delay: Duration = 0
    _reason: str = ""

    def __init__(self, delay: Duration = 0) -> None:
        super().__init__(delay)
        to_ms(delay, "delay")
        self.delay = delay


def release_with_reason(reason: str, delay: Duration = 0) -> Release:
    """Returns a `Release` with a reason, which is recorded in the job's attempts."""
    outcome = Release(delay)
    outcome._reason = reason
    return outcome


class ParkOutcome(Release):
    """The outcome of a task that stops partway, to be resumed by a later run.

    That happens when the task waits for a time, a job signal or child jobs, or when its worker
    shuts down. The process that ran the task calls the `rollbacks`, to end the transactions that
    the task left open. It then sends `request`, which suspends (parks) the job.
    """

    def __init__(self, request: settling.Release, reason: str) -> None:
        super().__init__()
        self.request = request
        self.reason = reason
        self.rollbacks: list[Callable[[], Any]] = []


class Parked(BaseException):
    """Unwinds a task that waits, or whose worker is shutting down. Do not catch it."""

    def __init__(self, parking: ParkOutcome) -> None:
        super().__init__(parking.reason)
        self.parking = parking


COMPLETE: Final = Complete()
RELEASE: Final = Release()
RELEASE_AT_SHUTDOWN: Final = release_with_reason("the worker stopped before the job had finished")
"""The outcome for a message whose handler was interrupted by the worker's shutdown."""


HandlerResult = Outcome | BaseException
"""A handler's result for one message: an outcome, or any other exception, which is a failure."""


def to_handler_result(result: Any) -> HandlerResult:
    """Interprets a value that a handler returned or raised.

    Outcomes and exceptions are returned as they are. An awaitable or a generator is a failure,
    because its work was never done. Any other value completes the message.
    """
    if result is None:
        return COMPLETE
    if isinstance(result, BaseException):
        return result
    if isinstance(result, type) and issubclass(result, Outcome):
        return result()
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        return InvalidArgument(
            f"the handler's return value of type {type(result).__name__} is never awaited or"
            " iterated; await it in an `async def`, with a handle from open_async or connect_async"
        )
    return Complete(result)


def outcome_for_settlement(request: Settlement[Any]) -> Outcome:
    """Returns the outcome that corresponds to a settlement that the handler requested itself."""
    match request:
        case settling.Abandon():
            delay = request.delay_ms / 1000
            return Snooze(delay) if request.snooze else Abandon(delay, request.error)
        case settling.Reject():
            return Reject(request.dead_letter_reason, request.dead_letter_description)
        case settling.Defer():
            return Defer()
        case settling.Release():
            return Release(request.after_ms / 1000) if request.after_ms else RELEASE
        case _:
            return COMPLETE


def settle(
    mq: BaseMQ,
    queue: str,
    lease: Lease,
    outcome: Outcome,
    result: Any,
    attempt: AttemptReport | None = None,
) -> bool:
    """Settles one message, and returns whether it became a dead letter. Errors of the request
    propagate.

    `result` is the encoded result of a completed job, and `attempt` is the report for its history.
    """
    target = queue, *lease
    if attempt is not None and (request := _uncounted_settlement(queue, lease, outcome, attempt)):
        # An older broker raises Unsupported for the report of a snooze, deferral or release. The
        # message is then settled below, without the report.
        with suppress(Unsupported):
            return bool(run_requests(mq, request))
    match outcome:
        case Abandon(delay=delay, error=error):
            return mq.abandon(*target, delay=delay, error=error, attempt=attempt)
        case Snooze(delay=delay):
            return _snooze(mq, target, delay)
        case Reject(reason=reason, description=description):
            mq.reject(*target, reason=reason, description=description, attempt=attempt)
            return True
        case Defer():
            mq.defer(*target)
        case Release(delay=delay):
            return _release(mq, target, delay)
        case _:
            mq.complete(*target, result=result, attempt=attempt)
    return False


def _uncounted_settlement(
    queue: str, lease: Lease, outcome: Outcome, attempt: AttemptReport
) -> Settlement[Any] | None:
    """Returns the request for a snooze, deferral or release, which count as neither a success nor a
    failure; None for other outcomes.

    The request is built directly, because `mq.defer` and `mq.release` take no attempt report.
    """
    target: Any = {
        "queue": queue,
        "seq_number": lease[0],
        "lock_token": lease[1],
        "attempt": attempt,
    }
    match outcome:
        case Snooze(delay=delay):
            return settling.Abandon(**target, delay_ms=to_ms(delay, "delay"), snooze=True)
        case Defer():
            return settling.Defer(**target)
        case Release(delay=delay):
            attempt.reason = outcome._reason
            return settling.Release(**target, after_ms=to_ms(delay, "delay"))
    return None


def _snooze(mq: BaseMQ, target: tuple[str, int, str], delay: Duration) -> bool:
    try:
        return mq.abandon(*target, delay=delay, snooze=True)
    # An older broker has no snooze. It counts deliveries and not failures, so a plain abandon has
    # the same effect there.
    except Unsupported:
        return mq.abandon(*target, delay=delay)


def _release(mq: BaseMQ, target: tuple[str, int, str], delay: Duration) -> bool:
    try:
        mq.release(*target, delay)
    # An older broker might not support this release. Abandon the message instead, so that its
    # redelivery need not wait for the lease to end.
    except Unsupported:
        return _snooze(mq, target, delay) if delay else mq.abandon(*target)
    return False
