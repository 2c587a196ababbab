"""Renews the leases of running handlers in the background, and reports lost ones.

Two threads do this, and neither runs handler code, so a handler may block its event loop or the
CPU. The thread that watches the deadlines never waits for a broker.
"""

from __future__ import annotations

import random
import threading
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, Final

from mqlite.api.messages import AsyncMessage, Message
from mqlite.clock import Clock
from mqlite.errors import InvalidArgument, LockLost, Unsupported
from mqlite.model import MAX_RENEW_BATCH, Lease, RenewResult
from mqlite.receiver.backoff import NEVER, lasting, wait_until
from mqlite.receiver.claims import AsyncDelivery, Batch, Claim, ClaimState, Delivery, give
from mqlite.receiver.reports import OnError, Reporter
from mqlite.runtime.threads import daemon
from mqlite.sleep_watch import SleepWatch

if TYPE_CHECKING:
    from mqlite.api.operations import AsyncBaseMQ, BaseMQ

_EARLY: Final = (0.25, 0.33)
"""Renewed when between a quarter and a third of what was left of the lease has passed."""
_TOGETHER: Final = 0.1
"""Renewals due within this share of the lease travel in one request."""
IN_VAIN_MS: Final = 100
"""For so long a message that was fetched ahead waits for a handler; then others may have it."""
_RETRY_MS: Final = 100
_POSTPONED_MS: Final = 500
_SLEEP_CHECK_MS: Final = 1000
_UNTOLD_MS: Final = 3000
"""Taken for the length of a lease of which the broker tells neither length nor end."""

Held = Callable[[], Sequence[Claim]]
"""Answers the messages that are held now."""
TellLost = Callable[[Sequence[Claim], str], None]
"""Told which leases are gone, and what has become of them."""


class Rounds(ABC):
    """A thread that looks at what is held when the first of it is due."""

    def __init__(self, name: str, clock: Clock) -> None:
        self._clock = clock
        self._next = NEVER
        self._poke = threading.Event()
        self._stopped = False
        self._thread = daemon(self._run, f"mqlite {name}")

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout: float) -> None:
        self._stopped = True
        self._poke.set()
        if self._thread.is_alive():
            self._thread.join(timeout)

    def due(self, at: int) -> None:
        """Something new is due then."""
        if at < self._next:
            self._poke.set()

    def _run(self) -> None:
        while True:
            # What comes from here on pokes.
            self._poke.clear()
            if self._stopped:
                return
            self._next = NEVER
            self._next = self._round(self._clock.elapsed())
            wait_until(self._clock, self._next, self._poke)

    @abstractmethod
    def _round(self, now: int) -> int:
        """Do what is due; answers when the next thing is."""


class LeaseWatch(Rounds):
    """Tells of leases that have run out."""

    def __init__(self, held: Held, clock: Clock, lost: TellLost) -> None:
        super().__init__("lease watch", clock)
        self._held = held
        self._lost = lost

    def _round(self, now: int) -> int:
        live = [claim for claim in self._held() if claim.state is ClaimState.HELD]
        self._lost([claim for claim in live if claim.deadline <= now], "expired")
        return min((claim.deadline for claim in live if claim.deadline > now), default=NEVER)


class HandlerWatch(Rounds):
    """Tells of handlers that take longer than they may, and of messages that wait for one in vain."""

    def __init__(
        self,
        batches: Callable[[], Sequence[Batch]],
        clock: Clock,
        overdue: Callable[[Batch], object],
        in_vain: Callable[[], object],
    ) -> None:
        super().__init__("watch over handlers", clock)
        self._batches = batches
        self._told: dict[Batch, int] = {}
        """By when they began: after a crash a batch can begin again."""
        self._overdue = overdue
        self._in_vain = in_vain

    def _round(self, now: int) -> int:
        batches = self._batches()
        waiting = [batch.claimed for batch in batches if batch.began is None]
        first = min(waiting, default=NEVER) + IN_VAIN_MS
        if first <= now:
            self._in_vain()
            first = now + IN_VAIN_MS
        self._told = {batch: self._told[batch] for batch in batches if batch in self._told}
        for batch in batches:
            began = batch.began
            if began is None or not batch.timeout_ms or self._told.get(batch) == began:
                continue
            if began + batch.timeout_ms <= now:
                self._told[batch] = began
                self._overdue(batch)
            else:
                first = min(first, began + batch.timeout_ms)
        return first


class Renewer(Rounds):
    """Renews leases well before they end, many in one request."""

    def __init__(
        self,
        mq: BaseMQ,
        held: Held,
        clock: Clock,
        reporter: Callable[[str], Reporter],
        lost: TellLost,
        fail: Callable[[BaseException], None],
    ) -> None:
        super().__init__("lease renewal", clock)
        self._held = held
        self._mq = mq
        self._reporter = reporter
        self._lost = lost
        self._fail = fail
        self._told: set[bool] = set()
        self._batches = True
        self._sleep = SleepWatch(clock)

    def plan(self, claims: Iterable[Claim]) -> None:
        """Decide when to renew these, which were claimed or renewed together."""
        now, early = self._clock.elapsed(), random.uniform(*_EARLY)
        for claim in claims:
            lease_ms = claim.lease_ms or claim.deadline - now
            claim.renew_at = claim.deadline - lease_ms + int(lease_ms * early)

    def _round(self, now: int) -> int:
        live = [claim for claim in self._held() if _wants_renewal(claim)]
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
        first = min((claim.renew_at for claim in live if _wants_renewal(claim)), default=NEVER)
        return min(first, now + _SLEEP_CHECK_MS) if live and self._sleep.applies else first

    def renew(self, claims: Sequence[Claim]) -> bool:
        """Renew these, of one queue, now and on whatever thread; returns whether the queue responded."""
        asked = self._clock.elapsed()
        try:
            results = self._results(claims[0].queue, [claim.lease for claim in claims])
        except Exception as error:
            if not self._stopped:  # else nothing is held any more, and closing broke it off
                self._not_renewed(claims, error)
            return False
        self._told.clear()
        for claim, result in zip(claims, results, strict=True):
            if result.ok:
                claim.renewed(asked, result)
            else:
                claim.renew_at = asked + max(claim.lease_ms // 3, _RETRY_MS)
                claim.refused = True
        self.plan([claim for claim, result in zip(claims, results, strict=True) if result.ok])
        for claim, result in zip(claims, results, strict=True):
            if 0 < result.lease_ms < claim.lease_ms * (1 - _EARLY[0]):  # the database is locked
                claim.renew_at = asked + min(_POSTPONED_MS, result.lease_ms // 4)
        # Of one that is being settled this says nothing: it may just have been.
        self._lost([c for c, r in zip(claims, results, strict=True) if not r.ok], "was lost")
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


def _wants_renewal(claim: Claim) -> bool:
    """For a canceled job that still runs, the renewal is refused, but keeps the slot of its limit."""
    if claim.canceled:
        return True
    live = claim.state in (ClaimState.HELD, ClaimState.SETTLING) and not claim.refused
    return live and claim.renew_at < claim.deadline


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
    renewer = Renewer(mq, lambda: claims, clock, lambda _: reporter, lost, lambda error: None)
    for claim in claims:
        if not claim.deadline:
            claim.lease_ms = claim.lease_ms or _UNTOLD_MS
            claim.deadline = clock.elapsed() + claim.lease_ms
    renewer.plan(claims)
    try:
        renewer.start()
        yield [claim.message for claim in claims]
    finally:
        renewer.stop(0)  # waits for nothing: a renewal under way may hang until `mq` closes
        for claim in claims:
            claim.let_go()
