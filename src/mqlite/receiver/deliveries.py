"""The message objects that handlers receive.

Both a handler and the receiver can renew a lease and settle a message. So the receiver must know
what the handler has done. It keeps the state of each lease in a `Claim`, and gives the handler a
`Delivery`: a `Message` whose methods keep the claim up to date.

Every method of `Message` sends its request through one object, `_runner`. `Delivery` wraps that
object in a `_GuardedRunner`. Before each request, the wrapper checks that the lease is still held.
After the request, the wrapper records the result in the claim.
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
from mqlite.requests.base import (
    AsyncRequestRunner,
    Request,
    RequestRunner,
    run_requests,
    run_requests_async,
)
from mqlite.requests.jobs import ReportProgress
from mqlite.requests.settling import Complete as CompleteRequest, Renew, RenewBatch, Settlement
from mqlite.types.messages import RenewResult

if TYPE_CHECKING:
    import mqlite  # for the annotation of `Delivery.mq`

T = TypeVar("T")


class Delivery(Message):
    """A `Message` that tracks its lease. Handlers and `MQ.keeping` work with this class.

    If the handler settles the message, the receiver does not settle it again. After the lease is
    lost, every method raises LockLost. A handler can use the attribute `mq` to send more messages.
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
        """Whether the message's job was canceled. If so, `lost` is also true."""
        return _require_claim(self.claim).canceled

    @property
    def _runner(self) -> RequestRunner:
        return _GuardedRunner(_require_claim(self.claim), super()._runner)


class AsyncDelivery(AsyncMessage):
    """`Delivery` for an async handler. If the lease is lost, its asyncio task is canceled."""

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
        """Whether the message's job was canceled. If so, `lost` is also true."""
        return _require_claim(self.claim).canceled

    @property
    def _runner(self) -> AsyncRequestRunner:
        return _AsyncGuardedRunner(_require_claim(self.claim), super()._runner)


AnyDelivery = Delivery | AsyncDelivery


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
        """Sends the request and returns its response.

        If the request settles a job or marks a message as failed, a report is attached to the
        request. The report holds the handler's timings and its error, if any.
        """
        claim = self._claim
        request_with_report = attach_attempt_report(
            request, claim.batch, claim.message, claim.now()
        )
        if request_with_report is not request:
            with suppress(Unsupported):  # the Go broker accepts no report, so retry without it
                return cast(T, self._send_guarded(request_with_report))
        return self._send_guarded(request)

    def _send_guarded(self, request: Request[T]) -> T:
        claim = self._claim
        response: T
        if _ends_lease(request):
            with _guard_settlement(claim, request) as outcome:
                if claim.before_settlement:
                    run_requests(self._inner_runner, claim.before_settlement(outcome))
                response = self._inner_runner.do(request)
                # The response is true if the message has used up its attempts, and was therefore
                # moved to the dead-letter queue. A rejected message is always moved there.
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
            with suppress(Unsupported):  # the Go broker accepts no report, so retry without it
                return cast(T, await self._send_guarded(request_with_report))
        return await self._send_guarded(request)

    async def _send_guarded(self, request: Request[T]) -> T:
        claim = self._claim
        response: T
        if _ends_lease(request):
            with _guard_settlement(claim, request) as outcome:
                if claim.before_settlement:
                    await run_requests_async(self._inner_runner, claim.before_settlement(outcome))
                response = await self._inner_runner.do(request)
                # The response is true if the message has used up its attempts, and was therefore
                # moved to the dead-letter queue. A rejected message is always moved there.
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
    # `Renew` is a subclass of `Settlement`, but a renewal does not end the lease.
    return isinstance(request, Settlement) and not isinstance(request, Renew)


@contextmanager
def _guard_settlement(claim: Claim, request: Settlement[Any]) -> Generator[Outcome]:
    """Records in the claim whether a settlement succeeded. Send `request` inside the `with` block.

    Yields the `Outcome` that the request asks for, such as `Complete` or `Reject`.
    """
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
    delivery_type: Callable[..., AnyDelivery],
    mq: Any,
    messages: Iterable[BaseMessage],
    claim_type: type[Claim] = Claim,
) -> list[Claim]:
    """Creates a delivery and a claim for each received message, and returns the claims.

    Each delivery is available as `claim.message`, and sends its requests through `mq`.
    """
    clock = mq.clock
    claims: list[Claim] = []
    for message in messages:
        fields_without_handle = msgspec.structs.astuple(message)[:-1]  # `mq` is the last field
        delivery = delivery_type(*fields_without_handle, mq)
        claim = claim_type(delivery, clock)
        delivery.claim = claim
        claims.append(claim)
    return claims
