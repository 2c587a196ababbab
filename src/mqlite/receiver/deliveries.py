"""The message objects that handlers receive.

A received message has a *lease*, which is a temporary lock. The receiver keeps track of each lease
in a `Claim`. A `Delivery` is a `Message` together with its claim.

A handler can renew the lease, or can *settle* the message by completing it, abandoning it and so
on. The delivery first checks that the lease is still held, and afterwards records the change in the
claim. To do so, `Delivery` overrides only the property `_runner`, which is the object through which
every method of `Message` sends its request.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeGuard, TypeVar, cast

import msgspec

from mqlite.api.messages import AsyncMessage, BaseMessage, Message
from mqlite.errors import Unavailable, Unsupported
from mqlite.receiver.attempt_reports import attach_attempt_report
from mqlite.receiver.outcome_settlement import outcome_for_settlement
from mqlite.receiver.outcomes import Complete, Outcome, Reject
from mqlite.receiver.state import BlockedSettlement, Claim
from mqlite.requests.base import AsyncRequestRunner, Request, RequestRunner
from mqlite.requests.jobs import ReportProgress
from mqlite.requests.settling import Complete as CompleteRequest, Renew, RenewBatch, Settlement
from mqlite.types.messages import RenewResult

if TYPE_CHECKING:
    import mqlite  # for the annotation of `Delivery.mq`

T = TypeVar("T")


class Delivery(Message):
    """A `Message` that tracks its lease. Handlers receive one, and `MQ.keeping` yields them.

    If the handler settles it, the receiver does not settle it again. After the lease is lost, every
    method raises LockLost. `mq` is the mqlite handle, through which a handler can send messages.
    """

    claim: Claim | None = None
    if TYPE_CHECKING:
        mq: mqlite.MQ = ...  # type: ignore[assignment]

    @property
    def lost(self) -> bool:
        """Whether the lease is lost. Another consumer may have the message, so stop working on
        it."""
        return _require_claim(self.claim).lost

    @property
    def canceled(self) -> bool:
        """Whether its job was canceled. If so, `lost` is also true."""
        return _require_claim(self.claim).canceled

    @property
    def _runner(self) -> RequestRunner:
        return _GuardedRunner(_require_claim(self.claim), super()._runner)


class AsyncDelivery(AsyncMessage):
    """`Delivery` for an async handler, whose task is canceled when the lease is lost."""

    claim: Claim | None = None
    if TYPE_CHECKING:
        mq: mqlite.AsyncMQ = ...  # type: ignore[assignment]

    @property
    def lost(self) -> bool:
        """Whether the lease is lost. Another consumer may have the message, so stop working on
        it."""
        return _require_claim(self.claim).lost

    @property
    def canceled(self) -> bool:
        """Whether its job was canceled. If so, `lost` is also true."""
        return _require_claim(self.claim).canceled

    @property
    def _runner(self) -> AsyncRequestRunner:
        return _AsyncGuardedRunner(_require_claim(self.claim), super()._runner)


def _require_claim(claim: Claim | None) -> Claim:
    assert claim is not None
    return claim


class _GuardedRunner:
    """Sends a handler's requests about its message, and keeps the claim up to date. Raises LockLost
    instead if the lease is lost."""

    def __init__(self, claim: Claim, inner_runner: RequestRunner) -> None:
        self.clock = inner_runner.clock
        self._claim = claim
        self._inner_runner = inner_runner

    def do(self, request: Request[T], /) -> T:
        """Sends the request and returns its response. If the request settles a job, or marks any
        message as failed, this first attaches a report of the handler's timings and error."""
        claim = self._claim
        request_with_report = attach_attempt_report(
            request, claim.batch, claim.message, claim.now()
        )
        if request_with_report is not request:
            with suppress(Unsupported):  # an older broker accepts no report, so retry without it
                return cast(T, self._send_guarded(request_with_report))
        return self._send_guarded(request)

    def _send_guarded(self, request: Request[T]) -> T:
        claim = self._claim
        response: T
        if _ends_lease(request):
            with _guard_settlement(claim, request) as outcome:
                response = self._inner_runner.do(request)
                # The message goes to the dead-letter queue if the handler has rejected it, or if it
                # has reached its delivery limit. A true response reports the second case.
                claim.is_dead_lettered = bool(response) or isinstance(outcome, Reject)
            return response
        claim.raise_if_lost()
        requested_at = claim.now()
        try:
            response = self._inner_runner.do(request)
        except Unavailable as error:
            if _may_drop(request, error):
                return cast(T, None)
            raise
        _record_if_renewal(claim, request, response, requested_at)
        return response


class _AsyncGuardedRunner:
    """The async version of `_GuardedRunner`."""

    def __init__(self, claim: Claim, inner_runner: AsyncRequestRunner) -> None:
        self.clock = inner_runner.clock
        self._claim = claim
        self._inner_runner = inner_runner

    async def do(self, request: Request[T], /) -> T:
        claim = self._claim
        request_with_report = attach_attempt_report(
            request, claim.batch, claim.message, claim.now()
        )
        if request_with_report is not request:
            with suppress(Unsupported):  # an older broker accepts no report, so retry without it
                return cast(T, await self._send_guarded(request_with_report))
        return await self._send_guarded(request)

    async def _send_guarded(self, request: Request[T]) -> T:
        claim = self._claim
        response: T
        if _ends_lease(request):
            with _guard_settlement(claim, request) as outcome:
                response = await self._inner_runner.do(request)
                # The message goes to the dead-letter queue if the handler has rejected it, or if it
                # has reached its delivery limit. A true response reports the second case.
                claim.is_dead_lettered = bool(response) or isinstance(outcome, Reject)
            return response
        claim.raise_if_lost()
        requested_at = claim.now()
        try:
            response = await self._inner_runner.do(request)
        except Unavailable as error:
            if _may_drop(request, error):
                return cast(T, None)
            raise
        _record_if_renewal(claim, request, response, requested_at)
        return response


def _ends_lease(request: Request[Any]) -> TypeGuard[Settlement[Any]]:
    # `Renew` shares the base class `Settlement`, but it keeps the lease.
    return isinstance(request, Settlement) and not isinstance(request, Renew)


@contextmanager
def _guard_settlement(claim: Claim, request: Settlement[Any]) -> Generator[Outcome]:
    """Wraps the `with` block that sends a settlement request, and records in the claim whether the
    request succeeded. Yields the `Outcome` that corresponds to the request, such as `Reject`."""
    outcome = outcome_for_settlement(request)
    try:
        with claim.settlement_by_handler(outcome):
            yield outcome
    except Unavailable as error:
        if error.reason == "database_locked":
            # Remember the outcome that the handler wanted. If the handler lets this error
            # propagate, the receiver retries the settlement instead of counting a failure.
            if isinstance(request, CompleteRequest):
                outcome = Complete(request.result)  # keep the job's result for that retry
            claim.blocked_settlement = BlockedSettlement(error, outcome)
        raise


def _may_drop(request: Request[Any], error: Unavailable) -> bool:
    """Returns whether to ignore the failure of this request.

    A progress report is not essential, so it is dropped if the database is locked. Raising the
    error would make this job fail merely because another job has a long transaction open.
    """
    return isinstance(request, ReportProgress) and error.reason == "database_locked"


def _record_if_renewal(
    claim: Claim, request: Request[Any], response: Any, requested_at: int
) -> None:
    """Extends the claim's deadline if the request has renewed the lease."""
    if isinstance(request, Renew):
        claim.record_renewal(requested_at, RenewResult(request.seq_number, ok=True))
    elif isinstance(request, RenewBatch):
        for result in response:
            if result.ok:
                claim.record_renewal(requested_at, result)


def make_deliveries(
    delivery_type: Callable[..., Delivery | AsyncDelivery],
    mq: Any,
    messages: Iterable[BaseMessage],
    claim_type: type[Claim] = Claim,
) -> list[Claim]:
    """Copies each received message to a delivery that uses the database handle `mq`. Returns their
    claims; a claim's `message` is its delivery."""
    clock = mq.clock
    claims: list[Claim] = []
    for message in messages:
        fields_without_handle = msgspec.structs.astuple(message)[:-1]  # `mq` is the last field
        delivery = delivery_type(*fields_without_handle, mq)
        claim = claim_type(delivery, clock)
        delivery.claim = claim
        claims.append(claim)
    return claims
