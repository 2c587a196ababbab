"""The messages that handlers receive.

A `Delivery` is a message together with its `Claim`, the receiver's record of the lease. It checks
and updates the claim whenever the handler settles or renews the message itself.

A message sends its requests through its `_runner`. A delivery wraps that runner to add these
checks, and to attach a report of the attempt (timings and error) to a settlement.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeVar, cast

import msgspec

from mqlite.api.messages import AsyncMessage, BaseMessage, Message
from mqlite.errors import Unavailable, Unsupported
from mqlite.receiver.attempt_reports import attach_attempt_report
from mqlite.receiver.outcomes import Complete, Reject, outcome_for_settlement
from mqlite.receiver.state import BlockedSettlement, Claim
from mqlite.requests import settling
from mqlite.requests.base import AsyncRequestRunner, Request, RequestRunner
from mqlite.requests.jobs import ReportProgress
from mqlite.requests.settling import Renew, RenewBatch, Settlement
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
    """Sends a handler's requests about its message, after checking that the lease is still held.
    `mq` is the message's ordinary runner, which does the sending."""

    def __init__(self, claim: Claim, mq: RequestRunner) -> None:
        self.clock = mq.clock
        self._claim = claim
        self._mq = mq

    def do(self, request: Request[T], /) -> T:
        claim = self._claim
        reported = attach_attempt_report(request, claim.batch, claim.message, claim.now())
        if reported is not request:
            with suppress(Unsupported):  # an older broker does not accept reports
                return cast(T, self._do(reported))
        return self._do(request)

    def _do(self, request: Request[T]) -> T:
        with _guarding(self._claim, request) as on_response:
            return on_response(self._mq.do(request))
        return cast(T, None)  # `_guarding` has suppressed a failed progress report


class _AsyncGuardedRunner:
    """The async version of `_GuardedRunner`."""

    def __init__(self, claim: Claim, mq: AsyncRequestRunner) -> None:
        self.clock = mq.clock
        self._claim = claim
        self._mq = mq

    async def do(self, request: Request[T], /) -> T:
        claim = self._claim
        reported = attach_attempt_report(request, claim.batch, claim.message, claim.now())
        if reported is not request:
            with suppress(Unsupported):
                return cast(T, await self._do(reported))
        return await self._do(request)

    async def _do(self, request: Request[T]) -> T:
        with _guarding(self._claim, request) as on_response:
            return on_response(await self._mq.do(request))
        return cast(T, None)  # `_guarding` has suppressed a failed progress report


@contextmanager
def _guarding(claim: Claim, request: Request[T]) -> Generator[Callable[[T], T]]:
    """Wraps a handler's request about its message, and updates the claim with the result. Raises
    LockLost if the lease is lost.

    Yields a function that the `with` block must call with the response, and which returns that
    response unchanged.
    """
    if isinstance(request, Settlement) and not isinstance(request, Renew):
        outcome = outcome_for_settlement(request)

        def on_settled(is_dead_letter: T) -> T:
            claim.is_dead_lettered = bool(is_dead_letter) or isinstance(outcome, Reject)
            return is_dead_letter

        try:
            with claim.settling(outcome):
                yield on_settled
        except Unavailable as error:
            if error.reason == "database_locked":
                if isinstance(request, settling.Complete):
                    outcome = Complete(request.result)
                # If the handler fails with this error, the receiver retries the settlement instead
                # of counting a failure.
                claim.blocked_settlement = BlockedSettlement(error, outcome)
            raise
        return
    claim.raise_if_lost()
    requested_at = claim.now()

    def on_response(response: T) -> T:
        if isinstance(request, Renew):
            claim.record_renewal(requested_at, RenewResult(request.seq_number, True))
        elif isinstance(request, RenewBatch):
            for result in cast(list[RenewResult], response):
                if result.ok:
                    claim.record_renewal(requested_at, result)
        return response

    try:
        yield on_response
    except Unavailable as error:
        # A progress report is not essential, so drop it if the database is locked. Otherwise
        # another job's long transaction would make this job fail.
        if not isinstance(request, ReportProgress) or error.reason != "database_locked":
            raise


def make_deliveries(
    delivery_type: Callable[..., Delivery | AsyncDelivery],
    mq: Any,
    messages: Iterable[BaseMessage],
    claim_type: type[Claim] = Claim,
) -> list[Claim]:
    """Wraps received messages as deliveries that settle through `mq`, and returns their claims."""
    clock, fields = mq.clock, msgspec.structs.astuple
    claims: list[Claim] = []
    for message in messages:
        # Copy the message's fields, except the last, which is its handle.
        delivery = delivery_type(*fields(message)[:-1], mq)
        delivery.claim = claim = claim_type(delivery, clock)
        claims.append(claim)
    return claims
