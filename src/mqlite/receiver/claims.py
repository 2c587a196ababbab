"""Tracks leased messages from the receive to the settlement.

A `Claim` is the state of one leased message, and a `Batch` holds the claims for one handler call.
Handlers get a `Delivery`, which checks its claim before it settles or renews.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager, suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, cast

import msgspec

from mqlite.api.messages import AsyncMessage, BaseMessage, Message
from mqlite.clock import Clock
from mqlite.errors import LockLost, Unavailable, Unsupported
from mqlite.receiver.attempt_reports import with_report
from mqlite.receiver.outcomes import COMPLETE, Complete, Outcome, Reject, outcome_of
from mqlite.requests import settling
from mqlite.requests.base import AsyncDoer, Doer, Request
from mqlite.requests.jobs import ReportProgress
from mqlite.requests.settling import Renew, RenewBatch, Settlement
from mqlite.types.messages import OutMessage, RenewResult

if TYPE_CHECKING:
    import mqlite  # for the annotation of `Delivery.mq`
    from mqlite.receiver.lanes import QueueLane
    from mqlite.receiver.routes import Route
    from mqlite.receiver.tracebacks import Raised
    from mqlite.types.activity import AttemptReport

T = TypeVar("T")

_NOTHING: Final = BaseMessage()


class ClaimState(StrEnum):
    HELD = "held"
    """The lease is held, and the message can be settled."""
    SETTLING = "settling"
    """One thread has the exclusive right to settle the message."""
    SETTLED = "settled"
    LOST = "lost"
    """The lease has ended, or the job was canceled."""


# Aliases for speed: looking up an enum member costs as much as a function call.
_HELD, _SETTLING, _SETTLED, _LOST = ClaimState

TRANSITIONS: Final = {
    (_HELD, "hold"): _SETTLING,
    (_HELD, "lose"): _LOST,
    (_HELD, "hand_over"): _SETTLED,
    (_SETTLING, "confirm"): _SETTLED,
    (_SETTLING, "unhold"): _HELD,
    (_SETTLING, "give_up"): _LOST,
}
"""Maps a state and a method of `Claim` to the next state. Other combinations have no effect."""


class Blocked(NamedTuple):
    """A settlement that the handler requested, and that failed because the database was locked.

    If the handler then fails with this `error`, its work is nevertheless done, so the dispatcher
    settles the message with `outcome`.
    """

    error: Unavailable
    outcome: Outcome


class Claim:
    """One leased message. Deadlines are milliseconds of `clock.elapsed()`.

    A thread must call `hold` before it settles the message. That ensures that the message is
    settled only once, and never after its lease was lost. Only this class's methods change the
    state and the flags.
    """

    lane: QueueLane
    state = ClaimState.HELD
    forfeited = False
    """The handler may no longer settle the message, though the dispatcher may."""
    canceled = False
    refused = False
    """The queue has refused to renew the lease."""
    dead = False
    """The handler settled the message itself, and it became a dead letter."""
    outcome: Outcome = COMPLETE
    reply: OutMessage | None = None
    result: msgspec.Raw | None = None
    route: Route | None = None
    batch: Batch | None = None
    """Set when the handler is called."""
    raised: Raised | None = None
    attempt: AttemptReport | None = None
    blocked: Blocked | None = None
    retries = 0
    retry_at = 0
    tell_lost: Callable[[Claim], object] | None = None
    _then: Callable[[], object] | None = None

    def __init__(self, message: BaseMessage, clock: Clock) -> None:
        self.message = message
        self.queue = message.queue
        self.lease = message.seq_number, message.lock_token
        self.deadline = self.renew_at = int(message.lease_deadline * 1000)
        self.lease_ms = message.lease_ms
        self._clock = clock
        self._lock = threading.Lock()

    def now(self) -> int:
        return self._clock.elapsed()

    @property
    def lost(self) -> bool:
        """Whether the handler has lost the message: the lease has ended, even if that has not been
        reported yet, or the dispatcher has taken the message back."""
        return self.lost_at(self.now())

    @property
    def draining(self) -> bool:
        """Whether the worker is shutting down, so that the handler should stop when it can."""
        return self.batch is not None and self.batch.lane.draining

    def lost_at(self, now: int) -> bool:
        state = self.state
        return self.forfeited or state is _LOST or (state is _HELD and now >= self.deadline)

    @property
    def wants_renewal(self) -> bool:
        """Whether the lease should still be renewed.

        That includes a canceled job that is still running. The queue refuses its renewal, but the
        request keeps the job's slot in its concurrency limit.
        """
        if self.canceled:
            return True
        live = self.state in (_HELD, _SETTLING) and not self.refused
        return live and self.renew_at < self.deadline

    def _move(self, event: str) -> bool:
        with self._lock:
            state = TRANSITIONS.get((self.state, event))
            if state is None or (state is _SETTLING and self.lost_at(self._clock.elapsed())):
                return False
            self.state = state
            then, self._then = self._then, None
        if then is not None:
            then()
        return True

    def hold(self) -> bool:
        """Acquires the right to settle. Returns False if the message is lost, settled or already
        being settled."""
        return self._move("hold")

    def confirm(self) -> None:
        """Records that the queue has confirmed the settlement."""
        self._move("confirm")

    def unhold(self) -> None:
        """Records that the settlement has failed and may be retried."""
        self._move("unhold")

    def give_up(self) -> None:
        """Records that the settlement has failed permanently."""
        self._move("give_up")

    def hand_over(self) -> None:
        """Records, in a child process, that the supervisor will settle the message."""
        self._move("hand_over")

    def settled_by_handler(self, outcome: Outcome, *, dead: bool) -> None:
        self.outcome, self.dead = outcome, dead
        self.confirm()

    def interrupt(self, interrupted: bool = True) -> None:
        """Forbids the handler to settle the message after a timeout; False allows it again."""
        self.forfeited = interrupted

    def cancel(self) -> bool:
        """Records that the job was canceled. Returns the result of `lose`."""
        self.canceled = True
        return self.lose()

    def refuse(self, retry_at: int) -> None:
        """Records that the queue has refused the renewal."""
        self.refused, self.renew_at = True, retry_at

    def forfeit(self, outcome: Outcome) -> bool:
        """Takes the message away from its handler. Returns whether the caller may now settle it
        with `outcome`."""
        if not self.hold():
            return False
        self.forfeited = True
        self.outcome = outcome
        return True

    @property
    def settled(self) -> bool:
        return self.state is _SETTLED

    @property
    def completes(self) -> bool:
        """False if the handler has already settled the message with another outcome."""
        return not self.settled or isinstance(self.outcome, Complete)

    def after_settling(self, then: Callable[[], object]) -> bool:
        """Calls `then` when the settlement in progress ends. Returns False if none is in
        progress."""
        with self._lock:
            if self.state is not ClaimState.SETTLING:
                return False
            self._then = then
            return True

    def lose(self) -> bool:
        """Records that the lease is lost.

        Returns False if the message is already lost or settled. Also returns False during a
        settlement, which will detect the loss itself.
        """
        if not self._move("lose"):
            return False
        if self.tell_lost is not None:
            self.tell_lost(self)
        return True

    def let_go(self) -> None:
        """Drops the references of a finished claim.

        The message and the claim refer to each other, so the body would otherwise stay in memory
        until the garbage collector runs.
        """
        self.message = _NOTHING
        self.tell_lost = self.blocked = self.batch = None

    @contextmanager
    def settling(self, outcome: Outcome) -> Generator[None]:
        """Wraps a settlement that the handler makes itself.

        Raises LockLost if the message is lost or already settled. After any other error the handler
        can retry.
        """
        if not self.hold():
            raise LockLost(f"{self} {self._why()}")
        try:
            yield
        except LockLost:
            self.deadline = min(self.deadline, self.now())
            self.unhold()
            raise
        except BaseException:
            self.unhold()
            raise
        self.outcome = outcome
        self.confirm()

    def check(self) -> None:
        """Raises LockLost if the lease is lost."""
        if self.lost:
            raise LockLost(f"{self} {self._why()}")

    def renewed(self, asked: int, result: RenewResult) -> None:
        """Extends the deadline after a renewal that was requested at the time `asked`."""
        told = int(result.lease_deadline * 1000)
        self.deadline = max(self.deadline, told or asked + self.lease_ms)

    def _why(self) -> str:
        if self.canceled:
            return "belongs to a job that was canceled"
        settled = self.state in (ClaimState.SETTLED, ClaimState.SETTLING)
        return "is already settled" if settled else "is no longer locked for this handler"

    def __str__(self) -> str:
        return f"message {self.lease[0]} of {self.queue!r}"


class Batch:
    """The messages for one handler call; a single message unless the handler takes batches.

    `claimed` is when the batch was received, and `began` is when its handler started.
    """

    __slots__ = (
        "began",
        "claimed",
        "claims",
        "ended",
        "failure",
        "hung_at",
        "lane",
        "max_attempts",
        "once",
        "thread",
        "timeout_ms",
    )

    def __init__(self, lane: QueueLane, claims: list[Claim], claimed: int) -> None:
        self.lane = lane
        self.claims = claims
        self.claimed = claimed
        self.began: int | None = None
        self.ended = 0
        """When the handler returned. Set only if it ran in a child process."""
        route = claims[0].route if claims else None
        self.timeout_ms = (route and route.timeout_ms) or lane.settings.timeout_ms
        self.once = route is not None and not route.repeatable
        self.max_attempts = route.max_attempts if route else 0
        self.failure: Exception | None = None
        """If set, the attempt fails with this error, whatever the handler returns."""
        self.thread = 0
        """The id of the thread that runs the handler, if that is a plain function."""
        self.hung_at: Raised | None = None
        """Where the handler was when it timed out. Set only if it ran in a child process."""

    def timeout_error(self) -> TimeoutError:
        limit = f"{self.timeout_ms / 1000:g} s"
        return TimeoutError(f"the handler timed out after {limit}")

    @property
    def lost(self) -> bool:
        """Whether all messages of the batch are lost."""
        return all(claim.lost for claim in self.claims)


class Delivery(Message):
    """A `Message` that tracks its lease. Handlers receive one, and `MQ.keeping` yields them.

    If the handler settles it, the receiver does not settle it again. After the lease is lost, every
    method raises LockLost. `mq` is the queue's handle, which a handler can use to send.
    """

    claim: Claim | None = None
    if TYPE_CHECKING:
        mq: mqlite.MQ = ...  # type: ignore[assignment]

    @property
    def lost(self) -> bool:
        """Whether the lease is lost. Another consumer may have the message, so stop working on
        it."""
        return _held(self.claim).lost

    @property
    def canceled(self) -> bool:
        """Whether its job was canceled. If so, `lost` is also true."""
        return _held(self.claim).canceled

    @property
    def _doer(self) -> Doer:
        return _Guarded(_held(self.claim), super()._doer)


class AsyncDelivery(AsyncMessage):
    """`Delivery` for an async handler, whose task is canceled when the lease is lost."""

    claim: Claim | None = None
    if TYPE_CHECKING:
        mq: mqlite.AsyncMQ = ...  # type: ignore[assignment]

    @property
    def lost(self) -> bool:
        """Whether the lease is lost. Another consumer may have the message, so stop working on
        it."""
        return _held(self.claim).lost

    @property
    def canceled(self) -> bool:
        """Whether its job was canceled. If so, `lost` is also true."""
        return _held(self.claim).canceled

    @property
    def _doer(self) -> AsyncDoer:
        return _AsyncGuarded(_held(self.claim), super()._doer)


def _held(claim: Claim | None) -> Claim:
    assert claim is not None
    return claim


class _Guarded:
    """Sends a handler's requests about its message, after checking that it still has the lease."""

    def __init__(self, claim: Claim, mq: Doer) -> None:
        self.clock = mq.clock
        self._claim = claim
        self._mq = mq

    def do(self, request: Request[T], /) -> T:
        claim = self._claim
        if (
            reported := with_report(request, claim.batch, claim.message, claim.now())
        ) is not request:
            with suppress(Unsupported):  # an older broker does not accept reports
                return cast(T, self._do(reported))
        return self._do(request)

    def _do(self, request: Request[T]) -> T:
        with _guarding(self._claim, request) as heard:
            return heard(self._mq.do(request))
        return cast(T, None)


class _AsyncGuarded:
    """The async version of `_Guarded`."""

    def __init__(self, claim: Claim, mq: AsyncDoer) -> None:
        self.clock = mq.clock
        self._claim = claim
        self._mq = mq

    async def do(self, request: Request[T], /) -> T:
        claim = self._claim
        if (
            reported := with_report(request, claim.batch, claim.message, claim.now())
        ) is not request:
            with suppress(Unsupported):
                return cast(T, await self._do(reported))
        return await self._do(request)

    async def _do(self, request: Request[T]) -> T:
        with _guarding(self._claim, request) as heard:
            return heard(await self._mq.do(request))
        return cast(T, None)


@contextmanager
def _guarding(claim: Claim, request: Request[T]) -> Generator[Callable[[T], T]]:
    """Keeps the claim's state in step with a handler's request. Raises LockLost.

    Yields a function that the caller must pass the response through.
    """
    if isinstance(request, Settlement) and not isinstance(request, Renew):
        outcome = outcome_of(request)

        def settled(dead: T) -> T:
            claim.dead = bool(dead) or isinstance(outcome, Reject)
            return dead

        try:
            with claim.settling(outcome):
                yield settled
        except Unavailable as error:
            if error.reason == "database_locked":
                if isinstance(request, settling.Complete):
                    outcome = Complete(request.result)
                claim.blocked = Blocked(error, outcome)
            raise
        return
    claim.check()
    asked = claim.now()

    def heard(answer: T) -> T:
        if isinstance(request, Renew):
            claim.renewed(asked, RenewResult(request.seq_number, True))
        elif isinstance(request, RenewBatch):
            for result in cast(list[RenewResult], answer):
                if result.ok:
                    claim.renewed(asked, result)
        return answer

    try:
        yield heard
    except Unavailable as error:
        # Progress is advisory: another job's long transaction must not fail this one.
        if not isinstance(request, ReportProgress) or error.reason != "database_locked":
            raise


def give(
    kind: Callable[..., Delivery | AsyncDelivery],
    mq: Any,
    messages: Iterable[BaseMessage],
    claim_type: type[Claim] = Claim,
) -> list[Claim]:
    """Wraps received messages as deliveries that settle through `mq`, and returns their claims."""
    clock, fields = mq.clock, msgspec.structs.astuple
    claims: list[Claim] = []
    for message in messages:
        delivery = kind(*fields(message)[:-1], mq)
        delivery.claim = claim = claim_type(delivery, clock)
        claims.append(claim)
    return claims
