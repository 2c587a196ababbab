"""What handlers have decided is told to the queue: completions in batches, each as soon as the one
before it is through."""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from mqlite.clock import Clock
from mqlite.errors import (
    InvalidArgument,
    LockLost,
    MqliteError,
    OutcomeUnknown,
    Unavailable,
    Unsupported,
)
from mqlite.model import MAX_BATCH, MAX_TEXT_BYTES, SettleResult
from mqlite.receiver.backoff import NEVER, lasting, pause_ms, wait_until
from mqlite.receiver.claims import Claim, ClaimState
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.lanes import QueueLane
from mqlite.receiver.outcomes import Complete, Release, settle
from mqlite.receiver.replies import failure_of, send_replies
from mqlite.receiver.reports import Reporter
from mqlite.requests.base import run
from mqlite.requests.settling import ReleaseBatch, release_batch
from mqlite.runtime.threads import daemon

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ


_GATHER_S: Final = 0.005
"""How long the first finished message waits for others, while more are at hand."""
_ENOUGH: Final = 3 * MAX_BATCH // 4
"""So many wait no longer: unsettled messages hold up claims."""


class Settler:
    """Settles messages in a thread of its own.

    What fails in passing, also with an unknown outcome, is sent again just as it was, until
    the lease has ended. Nothing counts as settled unless the queue has said so.
    """

    def __init__(
        self,
        mq: BaseMQ,
        lanes: Mapping[str, QueueLane],
        inflight: InFlight,
        clock: Clock,
        fail: Callable[[BaseException], None],
    ) -> None:
        self._mq = mq
        self._lanes = lanes
        self._inflight = inflight
        self._clock = clock
        self._fail = fail
        self._new: deque[Claim] = deque()
        self._canceled: deque[Claim] = deque()
        self._failed: list[Claim] = []
        self._poke = threading.Event()
        self._gathered = threading.Event()
        self._stopped = False
        self._thread = daemon(self._run, "mqlite settling")

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout: float) -> None:
        """Try what is left once more, and give up what fails then."""
        self._stopped = True
        self._poke.set()
        self._thread.join(timeout)

    def put(self, claims: Iterable[Claim]) -> None:
        """Settle each by its `outcome`; they are held for that."""
        self._new.extend(claims)
        if len(self._new) >= _ENOUGH:
            self._gathered.set()
        if not self._poke.is_set():
            self._poke.set()

    def forget(self, claim: Claim) -> None:
        """Its attempt is over, and there is nothing to settle."""
        if claim.canceled:
            self._canceled.append(claim)
            self._poke.set()
        else:
            self._inflight.settled([claim])

    def _reporter(self, claim: Claim) -> Reporter:
        return self._lanes[claim.queue].reporter

    def _free_limit(self, claim: Claim) -> None:
        """A canceled job keeps the slot of its limit until it is released, or its lease would end."""
        with suppress(MqliteError):
            self._release([claim])
        self._inflight.settled([claim])

    def _run(self) -> None:
        while True:
            self._poke.clear()
            stopping = self._stopped
            first = self._lanes[self._new[0].queue] if self._new else None
            if first and self._inflight.has_prefetched(first) and not stopping:
                self._gather()
            while self._canceled:
                self._free_limit(self._canceled.popleft())
            if claims := self._due(everything=stopping):
                self._settle(claims)
            elif stopping:
                return
            elif self._failed:
                retry_at = min(claim.retry_at for claim in self._failed)
                wait_until(self._clock, retry_at, self._poke)
            else:
                self._poke.wait()

    def _gather(self) -> None:
        self._gathered.clear()
        if len(self._new) < _ENOUGH:
            self._gathered.wait(_GATHER_S)

    def _due(self, *, everything: bool) -> list[Claim]:
        take = self._new.popleft
        claims = [take() for _ in range(min(len(self._new), MAX_BATCH))]
        if self._failed and len(claims) < MAX_BATCH:
            now = NEVER if everything else self._clock.elapsed()
            claims += [claim for claim in self._failed if claim.retry_at <= now]
            self._failed = [claim for claim in self._failed if claim.retry_at > now]
        return claims

    def _settle(self, claims: Sequence[Claim]) -> None:
        together: dict[tuple[str, bool], list[Claim]] = defaultdict(list)
        singly = []
        for claim in claims:
            outcome = claim.outcome
            completes = isinstance(outcome, Complete)
            if completes or (isinstance(outcome, Release) and not outcome.delay):
                together[claim.queue, completes].append(claim)
            else:
                singly.append(claim)
        for (_, completes), alike in together.items():
            settle_all = self._complete if completes else self._release
            for start in range(0, len(alike), MAX_BATCH):
                self._settle_together(alike[start : start + MAX_BATCH], settle_all)
        for claim in singly:
            self._settle_one(claim)

    def _complete(self, claims: Sequence[Claim]) -> list[SettleResult]:
        leases, results = [each.lease for each in claims], [each.result for each in claims]
        queue = claims[0].queue
        attempts = [each.attempt for each in claims]
        return self._mq.complete_batch(
            queue,
            leases,
            results=results if any(results) else (),
            attempts=attempts if any(attempts) else (),
        )

    def _release(self, claims: Sequence[Claim]) -> list[SettleResult]:
        request = release_batch(claims[0].queue, [claim.lease for claim in claims])
        for claim in claims:
            if claim.attempt is not None and isinstance(claim.outcome, Release):
                claim.attempt.reason = claim.outcome._reason
        attempts = [None if claim.canceled else claim.attempt for claim in claims]
        if any(attempts) and isinstance(request, ReleaseBatch):
            with suppress(Unsupported):  # an older broker does not record such starts
                return run(self._mq, replace(request, attempts=attempts))
        return run(self._mq, request)

    def _settle_together(
        self, claims: Sequence[Claim], settle_all: Callable[[Sequence[Claim]], list[SettleResult]]
    ) -> None:
        try:
            send_replies(self._mq, claims)
            results = settle_all(claims)
        except Unsupported:  # an older broker releases them one after the other
            for claim in claims:
                self._settle_one(claim)
            return
        except Exception as error:
            held = isinstance(error, Unavailable) and error.reason == "open_transaction"
            if held and len(claims) > 1:  # such as one that cancels a job: the others go on
                for claim in claims:
                    self._settle_together([claim], settle_all)
            else:
                self._not_settled(claims, error)
            return
        settled = [claim for claim, result in zip(claims, results, strict=True) if result.ok]
        for claim, result in zip(claims, results, strict=True):
            if not result.ok:
                self._lost(claim, LockLost(f"{claim} was settled after its lease was lost"))
        self._settled(settled)

    def _settle_one(self, claim: Claim) -> None:
        try:
            dead = claim.dead or settle(
                self._mq, claim.queue, claim.lease, claim.outcome, claim.result, claim.attempt
            )
        except LockLost as error:
            self._lost(claim, error)
        except Exception as error:
            if isinstance(error, Unsupported) and claim.attempt is not None:
                claim.attempt = None  # an older broker keeps no reports
                return self._settle_one(claim)
            self._not_settled([claim], error)
        else:
            if dead:
                self._bury(claim)
            self._settled([claim])

    def _bury(self, claim: Claim) -> None:
        """It has become a dead letter, which is told."""
        why = claim.outcome.why
        self._reporter(claim).dead_lettered(claim.message, why)
        claim.reply = failure_of(claim.message, why[:MAX_TEXT_BYTES])
        try:
            send_replies(self._mq, [claim])
        except MqliteError as error:
            self._reporter(claim).tell_of_message("cannot notify the caller", error, claim.message)

    def _settled(self, claims: Sequence[Claim]) -> None:
        settled = ClaimState.SETTLED
        for claim in claims:
            claim.become(settled)
        if claims:
            self._reporter(claims[0]).add(claims[0].outcome.counted_as, len(claims))
            self._inflight.settled(claims)

    def _lost(self, claim: Claim, error: LockLost) -> None:
        claim.become(ClaimState.LOST)
        self._reporter(claim).add("lost")
        self._reporter(claim).tell_of_message("lease lost", error, claim.message)
        if claim.message.job_id:  # it may have been canceled just now
            self._free_limit(claim)
        else:
            self._inflight.settled([claim])

    def _not_settled(self, claims: Sequence[Claim], error: Exception) -> None:
        now = self._clock.elapsed()
        over = lasting(error)
        given_up = [claim for claim in claims if over or self._stopped or now >= claim.deadline]
        for claim in claims:
            claim.retries += 1
            claim.retry_at = min(now + pause_ms(claim.retries, error), claim.deadline)
        self._failed += [claim for claim in claims if claim not in given_up]
        what = "may not be settled" if isinstance(error, OutcomeUnknown) else "not settled"
        for claim in given_up:
            claim.become(ClaimState.LOST)
            self._reporter(claim).tell_of_message(what, error, claim.message)
        self._reporter(claims[0]).add("unsettled", len(given_up))
        if over and not isinstance(error, InvalidArgument):  # that is the handler's mistake
            self._fail(error)
        self._inflight.settled(given_up)
