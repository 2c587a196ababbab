"""Retries a running job's requests through an outage, for as long as its lease lasts."""

from __future__ import annotations

from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, Final, TypeVar

from mqlite.api.messages import AsyncMessage
from mqlite.errors import Closed, OutcomeUnknown, Unavailable
from mqlite.receiver.state import Claim
from mqlite.requests.base import Request, RequestRunner
from mqlite.requests.controls import ReportCost
from mqlite.requests.jobs import ReportProgress
from mqlite.runtime.backoff import backoff
from mqlite.runtime.lazy_imports import asyncio

if TYPE_CHECKING:
    from mqlite.receiver.deliveries import AnyDelivery

T = TypeVar("T")

_FIRST_PAUSE_S: Final = 0.01
_MAX_PAUSE_S: Final = 0.5
_NO_RESPONSE: Final = ("", "unreachable")
"""The reasons of the errors that report a missing response. OutcomeUnknown has no reason."""
_LOCK_WAIT_S: Final = 60
"""Leases do not expire while SQLite's write lock is held, and the task itself may hold that lock.
So a wait for it ends after this time, or after the length of a lease if that is longer."""


def claim_of(message: AnyDelivery) -> Claim:
    """Returns the worker's record of the message's lease, which it makes before any run begins."""
    assert message.claim is not None
    return message.claim


class _Outage:
    """Paces the retries of one request."""

    def __init__(self, claim: Claim) -> None:
        self._claim = claim
        self._failures = 0
        self._lease_deadline: int | None = None
        self._give_up_at = 0.0

    def pause_or_raise(self, request: Request[Any], error: Exception) -> float:
        """Returns how many seconds to wait before the next try. Raises LockLost."""
        # A cost is not worth waiting for at all, because its estimate can stay.
        if isinstance(error, Closed) or isinstance(request, ReportCost):
            raise error
        # Progress is not worth waiting for a database that refuses it, as when its disk is full.
        if isinstance(request, ReportProgress) and getattr(error, "reason", "") not in _NO_RESPONSE:
            raise error
        claim = self._claim
        claim.raise_if_lost()
        is_locked = isinstance(error, Unavailable) and error.reason == "database_locked"
        was_renewed = claim.deadline != self._lease_deadline
        # A lease never runs out while a test's clock stands still, so real time is a bound too.
        if not self._give_up_at or (was_renewed and not is_locked):
            self._lease_deadline = claim.deadline
            self._give_up_at = monotonic() + max(
                claim.lease_ms / 1000 + 1, _LOCK_WAIT_S * is_locked
            )
        if monotonic() > self._give_up_at:
            raise error
        self._failures += 1
        return backoff(self._failures, _FIRST_PAUSE_S, _MAX_PAUSE_S)


class _Runner:
    """Runs requests on the database or broker that delivered the message."""

    def __init__(self, message: AnyDelivery) -> None:
        self.clock = message.mq.clock
        self._message = message
        self._claim = claim_of(message)


class RetryingRunner(_Runner):
    def __init__(self, message: AnyDelivery, mq: RequestRunner | None = None) -> None:
        """`mq` is a sync handle to use instead of the message's own."""
        super().__init__(message)
        self._mq = mq

    def do(self, request: Request[T], /) -> T:
        message = self._message
        outage = _Outage(self._claim)
        while True:
            try:
                if self._mq is not None:
                    return self._mq.do(request)
                if not isinstance(message, AsyncMessage):
                    return message._runner.do(request)
                with self._message.mq.blocking() as mq:  # An async task has called a sync method.
                    return mq.do(request)
            except (Unavailable, OutcomeUnknown) as error:
                sleep(outage.pause_or_raise(request, error))


class AsyncRetryingRunner(_Runner):
    async def do(self, request: Request[T], /) -> T:
        message = self._message
        outage = _Outage(self._claim)
        while True:
            try:
                if isinstance(message, AsyncMessage):
                    return await message._runner.do(request)
                # A sync task runs an event loop of its own.
                return await asyncio.to_thread(message._runner.do, request)
            except (Unavailable, OutcomeUnknown) as error:
                await asyncio.sleep(outage.pause_or_raise(request, error))
