"""Every message a receiver holds, and its end: what handlers have decided is told to the queue,
completions in batches, each as soon as the one before it is through."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Final

from mqlite.clock import Clock
from mqlite.errors import InvalidArgument, LockLost, MqliteError, OutcomeUnknown, Unsupported
from mqlite.model import MAX_BATCH, SettleResult
from mqlite.receiver.claims import Batch, Claim, ClaimState
from mqlite.receiver.outcomes import Complete, Release, settle
from mqlite.receiver.replies import failure_of, send_replies
from mqlite.receiver.reports import Reporter
from mqlite.receiver.waiting import NEVER, lasting, pause_ms, wait_until

if TYPE_CHECKING:
    from mqlite.queue import MQ


_GATHER_S: Final = 0.003
"""How long the first finished message waits for others, while more are at hand."""


class Settler:
    """Settles messages in a thread of its own.

    What fails in passing, also with an unknown outcome, is sent again just as it was, until
    the lease has ended. Nothing counts as settled unless the queue has said so.
    """

    def __init__(
        self,
        mq: MQ,
        queue: str,
        inflight: InFlight,
        clock: Clock,
        reporter: Reporter,
        fail: Callable[[BaseException], None],
    ) -> None:
        self._mq = mq
        self._queue = queue
        self._inflight = inflight
        self._clock = clock
        self._reporter = reporter
        self._fail = fail
        self._new: deque[Claim] = deque()
        self._failed: list[Claim] = []
        self._poke = threading.Event()
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name="mqlite settling", daemon=True)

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
        if not self._poke.is_set():
            self._poke.set()

    def _run(self) -> None:
        while True:
            self._poke.clear()
            stopping = self._stopped
            if self._inflight.ahead > 0 and not stopping:
                time.sleep(_GATHER_S)
            if claims := self._due(everything=stopping):
                self._settle(claims)
            elif stopping:
                return
            elif self._failed:
                first = min(claim.retry_at for claim in self._failed)
                wait_until(self._clock, first, self._poke)
            else:
                self._poke.wait()

    def _due(self, *, everything: bool) -> list[Claim]:
        claims: list[Claim] = []
        while self._new and len(claims) < MAX_BATCH:
            claims.append(self._new.popleft())
        if self._failed and len(claims) < MAX_BATCH:
            now = NEVER if everything else self._clock.elapsed()
            claims += [claim for claim in self._failed if claim.retry_at <= now]
            self._failed = [claim for claim in self._failed if claim.retry_at > now]
        return claims

    def _settle(self, claims: Sequence[Claim]) -> None:
        together = {Complete: self._complete, Release: self._release}
        for kind, settle_all in together.items():
            alike = [claim for claim in claims if isinstance(claim.outcome, kind)]
            for start in range(0, len(alike), MAX_BATCH):
                self._settle_together(alike[start : start + MAX_BATCH], settle_all)
        for claim in claims:
            if not isinstance(claim.outcome, Complete | Release):
                self._settle_one(claim)

    def _complete(self, claims: Sequence[Claim]) -> list[SettleResult]:
        leases, results = [each.lease for each in claims], [each.result for each in claims]
        return self._mq.complete_batch(self._queue, leases, results=results if any(results) else ())

    def _release(self, claims: Sequence[Claim]) -> list[SettleResult]:
        return self._mq.release_batch(self._queue, [claim.lease for claim in claims])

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
                self._mq, claim.queue, claim.lease, claim.outcome, claim.result
            )
        except LockLost as error:
            self._lost(claim, error)
        except Exception as error:
            self._not_settled([claim], error)
        else:
            if dead:
                self._bury(claim)
            self._settled([claim])

    def _bury(self, claim: Claim) -> None:
        """It has become a dead letter, which is told."""
        why = claim.outcome.why
        self._reporter.dead_lettered(claim.message, why)
        claim.reply = failure_of(claim.message, why)
        try:
            send_replies(self._mq, [claim])
        except MqliteError as error:
            self._reporter.tell_of_message("cannot tell the caller", error, claim.message)

    def _settled(self, claims: Sequence[Claim]) -> None:
        for claim in claims:
            claim.become(ClaimState.SETTLED)
        if claims:
            self._reporter.add(claims[0].outcome.counted_as, len(claims))
            self._inflight.settled(claims)

    def _lost(self, claim: Claim, error: LockLost) -> None:
        claim.become(ClaimState.LOST)
        self._reporter.add("lost")
        self._reporter.tell_of_message("lease lost", error, claim.message)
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
            self._reporter.tell_of_message(what, error, claim.message)
        self._reporter.add("unsettled", len(given_up))
        if over and not isinstance(error, InvalidArgument):  # that is the handler's mistake
            self._fail(error)
        self._inflight.settled(given_up)


UNSETTLED: Final = 2 * MAX_BATCH
"""How many finished messages may wait to be settled before nothing is claimed any more."""
AHEAD_MS: Final = 50
"""So much work is fetched ahead: as many messages are held as were handled in this time."""


class InFlight:
    """Counts by what is held. A batch has a slot from the claim to the end of its handler; then its
    messages wait to be settled.

    There is a slot for each handler. Handlers that are quick get more, up to `ahead`, so that
    messages are claimed in advance: half of the slots at a time, and none once a claim has found
    fewer than it asked for.

    One that comes again may have ended the process the last time, with everything that was held
    beside it. So then no more is held than there are handlers, finished messages included.
    """

    def __init__(
        self, concurrency: int, ahead: int, clock: Clock, emptied: Callable[[], object]
    ) -> None:
        self._concurrency = concurrency
        self._clock = clock
        self._emptied = emptied
        self._lock = threading.Lock()
        self._room = threading.Condition(self._lock)
        self._reserved = 0
        self._batches: dict[Batch, None] = {}
        self._unsettled: dict[Claim, None] = {}
        self._lately: deque[int] = deque(maxlen=concurrency + ahead)
        """When the last handlers ended."""
        self._enough = 0
        """More is claimed when no more than so many batches are held."""
        self._scarce = False
        self._again = False
        self._stopped = False

    def reserve(self, most: int) -> int:
        """Take free slots, waiting for one. 0 after `stop`."""
        with self._lock:
            while not self._stopped:
                if free := self._free():
                    taken = min(free, most)
                    self._reserved += taken
                    return taken
                self._room.wait()
        return 0

    @property
    def ahead(self) -> int:
        """How many batches are held beyond one for each handler; negative while some have none."""
        return len(self._batches) - self._concurrency

    def admit(self, batches: Collection[Batch], reserved: int) -> None:
        """The slots are used for these; those left over are free again."""
        with self._lock:
            self._batches.update(dict.fromkeys(batches))
            self._scarce = len(batches) < reserved
            self._again = any(c.message.delivery_count > 1 for b in batches for c in b.claims)
            self._reserved -= reserved
            if self._stopped:
                self._emptied()

    def add(self, batch: Batch, claims: Sequence[Claim]) -> bool:
        """The batch has these, too; not if it was handed back meanwhile."""
        with self._lock:
            if batch in self._batches:
                batch.claims += claims
            return batch in self._batches

    def ended(self, batch: Batch) -> bool:
        """Its slot is free, and its messages are to be settled: by who says so first, which is what
        this answers."""
        with self._lock:
            if batch not in self._batches:
                return False
            del self._batches[batch]
            for claim in batch.claims:
                self._unsettled[claim] = None
            if batch.began is None:  # given back: handlers are not as quick as they were
                self._lately.clear()
            else:
                self._lately.append(self._clock.elapsed())
            if self._reserved + len(self._batches) <= self._enough or self._stopped:
                self._changed()
            return True

    def settled(self, claims: Iterable[Claim]) -> None:
        """Nothing is left to do for these."""
        with self._lock:
            for claim in claims:
                self._unsettled.pop(claim, None)
                claim.let_go()
            self._changed()

    def stop(self) -> None:
        """No more slots."""
        with self._lock:
            self._stopped = True
            self._room.notify_all()

    def held(self) -> list[Claim]:
        with self._lock:
            return [*chain.from_iterable([b.claims for b in self._batches]), *self._unsettled]

    def batches(self) -> list[Batch]:
        """Those that are with handlers, or wait for one."""
        with self._lock:
            return list(self._batches)

    @property
    def empty(self) -> bool:
        return not self._reserved and not self._batches and not self._unsettled

    def _free(self) -> int:
        slots, taken = self._concurrency, self._reserved + len(self._batches)
        if not self._again and (taken < slots or not self._scarce):
            since = self._clock.elapsed() - AHEAD_MS
            while self._lately and self._lately[0] <= since:
                self._lately.popleft()
            slots = max(slots, len(self._lately))
        self._enough = max(slots // 2, self._concurrency - 1)
        if taken > self._enough:
            return 0
        most = self._concurrency + (0 if self._again else UNSETTLED)
        return max(min(slots, most - len(self._unsettled)) - taken, 0)

    def _changed(self) -> None:
        if self._free():
            self._room.notify()
        if self._stopped:
            self._emptied()
