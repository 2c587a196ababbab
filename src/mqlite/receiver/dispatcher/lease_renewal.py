"""Renews leases in the background. Its thread runs no handler, so one may block its event loop or the CPU."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, Final

from mqlite.api.messages import AsyncMessage, Message
from mqlite.errors import InvalidArgument, LockLost, Unsupported
from mqlite.receiver.backoff import NEVER, lasting
from mqlite.receiver.claims import AsyncDelivery, Claim, Delivery, give
from mqlite.receiver.dispatcher.timers import Scheduler
from mqlite.receiver.reports import OnError, Reporter
from mqlite.runtime.threads import daemon
from mqlite.sleep_watch import SleepWatch
from mqlite.types.limits import MAX_RENEW_BATCH
from mqlite.types.messages import Lease, RenewResult

if TYPE_CHECKING:
    from mqlite.api.operations import AsyncBaseMQ, BaseMQ

_EARLY: Final = (0.25, 0.33)
"""Renewed when between a quarter and a third of what was left of the lease has passed."""
_TOGETHER: Final = 0.1
"""Renewals due within this share of the lease travel in one request."""
_RETRY_MS: Final = 100
_POSTPONED_MS: Final = 500
_SLEEP_CHECK_MS: Final = 1000
_UNTOLD_MS: Final = 3000
"""Taken for the length of a lease of which the broker tells neither length nor end."""

Held = Callable[[], Sequence[Claim]]
"""Returns the messages that are held now."""
ReportLost = Callable[[Sequence[Claim], str], None]
"""Gets the claims whose leases are gone, and what has become of those."""


class Renewer:
    """Renews leases well before they end, many in one request. Start its `scheduler`."""

    def __init__(
        self,
        mq: BaseMQ,
        held: Held,
        reporter: Callable[[str], Reporter],
        lost: ReportLost,
        fail: Callable[[BaseException], None],
    ) -> None:
        self.scheduler = Scheduler(mq.clock, fail)
        self._timer = self.scheduler.add(self._renew_due)
        self._retry = self.scheduler.add(self._retry_postponed)
        self._clock = mq.clock
        self._held = held
        self._mq = mq
        self._reporter = reporter
        self._lost = lost
        self._fail = fail
        self._told: set[bool] = set()
        self._postponed: list[Claim] = []
        self._batches = True
        self._sleep = SleepWatch(mq.clock)

    def keep(self, claims: Sequence[Claim]) -> None:
        """Plan the next renewal of these, which were claimed or renewed together."""
        now, early, first = self._clock.elapsed(), random.uniform(*_EARLY), NEVER
        for claim in claims:
            lease_ms = claim.lease_ms or claim.deadline - now
            claim.renew_at = claim.deadline - lease_ms + int(lease_ms * early)
            first = min(first, claim.renew_at)
        self._timer.due(min(first, now + _SLEEP_CHECK_MS) if self._sleep.applies else first)

    def _renew_due(self, now: int) -> int:
        live = [claim for claim in self._held() if claim.wants_renewal]
        if self._sleep.has_slept():  # by the queue's clock they have run out
            for claim in live:
                claim.renew_at = min(claim.renew_at, now)
        queues = {claim.queue for claim in live if claim.renew_at <= now}
        due: dict[str, list[Claim]] = defaultdict(list)
        for claim in live:
            soon = now + max(claim.deadline - now, 0) * _TOGETHER
            if claim.queue in queues and claim.renew_at <= soon:
                due[claim.queue].append(claim)
        for claims in due.values():
            for start in range(0, len(claims), MAX_RENEW_BATCH):
                self.renew(claims[start : start + MAX_RENEW_BATCH])
        first = min((claim.renew_at for claim in live if claim.wants_renewal), default=NEVER)
        return min(first, now + _SLEEP_CHECK_MS) if live and self._sleep.applies else first

    def _retry_postponed(self, now: int) -> None:
        """A lock on the database ends in real time, also if the queue's clock stands still."""
        while self._postponed:
            claim = self._postponed.pop()
            claim.renew_at = min(claim.renew_at, now)
        self._timer.wake()

    def renew(self, claims: Sequence[Claim]) -> bool:
        """Renew these, of one queue, now and on whatever thread; returns whether the queue responded."""
        asked = self._clock.elapsed()
        try:
            results = self._results(claims[0].queue, [claim.lease for claim in claims])
        except Exception as error:
            if not self.scheduler.stopped:  # else closing has interrupted it
                self._not_renewed(claims, error)
            return False
        self._told.clear()
        renewed, refused = [], []
        for claim, result in zip(claims, results, strict=True):
            if not result.ok:
                claim.refuse(asked + max(claim.lease_ms // 3, _RETRY_MS))
                refused.append(claim)
                continue
            claim.renewed(asked, result)
            if 0 < result.lease_ms < claim.lease_ms * (1 - _EARLY[0]):  # the database is locked
                pause = min(_POSTPONED_MS, result.lease_ms // 4)
                claim.renew_at = asked + pause
                self._postponed.append(claim)
                self._timer.due(claim.renew_at)
                self._retry.due_in(pause / 1000)
            else:
                renewed.append(claim)
        self.keep(renewed)
        self._lost(refused, "was lost")  # this ignores one that is being settled
        return True

    def _results(self, queue: str, leases: list[Lease]) -> list[RenewResult]:
        """What the queue answers; an older broker is asked for one after the other."""
        if self._batches:
            try:
                return self._mq.renew_batch(queue, leases)
            except Unsupported as error:
                self._batches = False
                self._reporter(queue).tell_of_queue(
                    "falling back to individual lease renewals for", error
                )
        return [self._result(queue, lease) for lease in leases]

    def _result(self, queue: str, lease: Lease) -> RenewResult:
        try:
            return self._mq.renew(queue, *lease)
        except LockLost:
            return RenewResult(lease[0], False)

    def _not_renewed(self, claims: Sequence[Claim], error: Exception) -> None:
        """Tell once of what passes, and once of what lasts; try again while the leases last."""
        over = lasting(error)
        if over not in self._told:
            self._reporter(claims[0].queue).tell_of_queue("cannot renew leases of", error)
        self._told.add(over)
        if over:
            self._fail(error)
        now = self._clock.elapsed()
        for claim in claims:
            left = claim.deadline - now
            pause = min(max(left // 4, _RETRY_MS), left // 2)
            claim.renew_at = now + (max(pause, _RETRY_MS) if claim.canceled else pause)
            self._timer.due(claim.renew_at)


def keeping(
    mq: BaseMQ, messages: Iterable[Message], on_error: OnError | None
) -> AbstractContextManager[list[Delivery]]:
    """See `MQ.keeping`."""
    return _keeping(mq, give(Delivery, mq, messages), on_error)


@contextmanager
def keeping_async(
    mq: AsyncBaseMQ, messages: Iterable[AsyncMessage], on_error: OnError | None
) -> Generator[list[AsyncDelivery]]:
    """See `AsyncMQ.keeping`."""
    claims = give(AsyncDelivery, mq, messages)
    calls = mq.blocking()
    try:
        with _keeping(calls, claims, on_error) as deliveries:
            yield deliveries
    finally:
        # In a thread: closing waits for calls under way.
        daemon(calls.close, "mqlite closing").start()


@contextmanager
def _keeping(mq: BaseMQ, claims: list[Claim], on_error: OnError | None) -> Generator[list[Any]]:
    """Keep the leases of these until the block ends; yields their messages."""
    clock = mq.clock
    queues = sorted({claim.queue for claim in claims})
    if len(queues) > 1:
        raise InvalidArgument(
            f"messages must all be from one queue, got messages from {', '.join(queues)}"
        )
    if not all(claim.lease[1] for claim in claims):
        raise InvalidArgument("messages must be locked; receive_and_delete locks none")

    def lost(gone: Sequence[Claim], how: str) -> None:
        """Not reported: they may have been settled by their tokens."""
        for claim in gone:
            claim.lose()

    reporter = Reporter("".join(queues), on_error)
    renewer = Renewer(mq, lambda: claims, lambda _: reporter, lost, lambda error: None)
    for claim in claims:
        if not claim.deadline:
            claim.lease_ms = claim.lease_ms or _UNTOLD_MS
            claim.deadline = clock.elapsed() + claim.lease_ms
    renewer.keep(claims)
    try:
        renewer.scheduler.start("lease renewal")
        yield [claim.message for claim in claims]
    finally:
        renewer.scheduler.stop(
            0
        )  # waits for nothing: a renewal under way may hang until `mq` closes
        for claim in claims:
            claim.let_go()
