"""The main loop of a receiver: claim, handle, settle, drain."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from mqlite.api.messages import Message
from mqlite.errors import Closed, LockLost, MqliteError, OutcomeUnknown
from mqlite.model import MAX_BATCH
from mqlite.receiver.backoff import wait_until
from mqlite.receiver.cancellations import Cancellations
from mqlite.receiver.claims import Batch, Claim
from mqlite.receiver.handlers import Executor, Judge
from mqlite.receiver.inflight import InFlight
from mqlite.receiver.lease_renewal import IN_VAIN_MS, HandlerWatch, LeaseWatch, Renewer
from mqlite.receiver.options import ReceiverSettings
from mqlite.receiver.outcomes import RELEASE, Decided, Outcome
from mqlite.receiver.polling import Poller, Source
from mqlite.receiver.reports import Reporter, log
from mqlite.receiver.settling import Settler
from mqlite.runtime.threads import daemon

HARD_STOP_MS: Final = 1000
"""How long a cancelled handler has to end, and after that the last settlements have."""
MOST_HANGING: Final = 20
"""So many threads may be busy with handlers that have timed out; then only a new process helps."""


class Run:
    """The threads that claim, renew, watch and settle; handlers run where `executor` runs them.

    Safe to use from any thread. `stop` begins the drain, `abandon` cuts it short.
    """

    def __init__(
        self,
        source: Source,
        settings: ReceiverSettings,
        reporter: Reporter,
        give: Callable[[Iterable[Message]], list[Claim]],
    ) -> None:
        self.error: BaseException | None = None
        self.clean = True
        self._settings = settings
        self._reporter = reporter
        self._give = give
        self._judge = Judge(settings, reporter)
        self._clock = clock = source.clock
        self._poke = threading.Event()
        self._stop = threading.Event()
        self._stop_by = 0
        self._hurried = False
        self._failing = threading.Lock()
        self._inflight = InFlight(settings.concurrency, settings.prefetch, clock, self._poke.set)
        self._poller = Poller(source, settings, reporter)
        name = f"mqlite claims {settings.queue}"
        self._claiming = daemon(self._claim, name)
        self._watch = LeaseWatch(self._inflight.held, clock, self._lost)
        self._handlers = HandlerWatch(
            self._inflight.batches, clock, settings.timeout_ms, self._overdue, self._in_vain
        )
        self._renewer = Renewer(
            source.calls, self._inflight.held, clock, reporter, self._lost, self.fail
        )
        self._cancellations = Cancellations(
            source.calls, settings.queue, self._inflight.held, reporter
        )
        self._settler = Settler(
            source.calls, settings.queue, self._inflight, clock, reporter, self.fail
        )

    def start(self, executor: Executor, finished: Callable[[], object]) -> None:
        """Begin; `finished` is called when all is done, on a thread of the run's."""
        self._executor = executor
        self._finished = finished
        self._settler.start()
        self._watch.start()
        if self._settings.auto_renew:
            self._renewer.start()
        if self._settings.timeout_ms or self._settings.prefetch:
            self._handlers.start()
        self._claiming.start()
        name = f"mqlite receiver {self._settings.queue}"
        daemon(self._conduct, name).start()

    def stop(self) -> None:
        """Claim nothing more; what is running may finish."""
        if not self._stopping:
            self._stop_by = self._clock.elapsed() + self._settings.drain_ms
        self._stop.set()
        self._inflight.stop()
        self._poller.stop()
        self._poke.set()

    @property
    def _stopping(self) -> bool:
        return self._stop.is_set()

    @property
    def running(self) -> int:
        """How many handlers are running."""
        return sum([batch.began is not None for batch in self._inflight.batches()])

    def abandon(self) -> None:
        """Hand everything back at once."""
        self._hurried = True
        self.stop()

    def fail(self, error: BaseException) -> None:
        """Stop because of this; the first one is what the run ends with."""
        with self._failing:
            if self.error is None and not (self._stopping and isinstance(error, MqliteError)):
                self.error = error
        self.stop()

    def closed(self) -> None:
        """The queue's handle is being closed under it."""
        if not self._stopping:
            error = Closed()
            self._reporter.tell_of_queue("stopped receiving from", error)
            self.fail(error)

    def began(self, batch: Batch) -> bool:
        """A handler is about to be called with this; false where no message is left for it."""
        batch.began = now = self._clock.elapsed()
        if lost := [claim for claim in batch.claims if claim.lost_at(now)]:
            self._lost(lost, "ran out before its handler began")
            batch.claims = [claim for claim in batch.claims if claim not in lost]
        if self._settings.timeout_ms:
            self._handlers.due(now + self._settings.timeout_ms)
        if log.isEnabledFor(logging.INFO):
            for claim in batch.claims:
                self._reporter.began(claim.message)
        return bool(batch.claims)

    def ended(self, batch: Batch, decided: Sequence[Decided]) -> bool:
        """The handler has decided about these messages, or failed; False if nobody has waited for
        that."""
        if not self._inflight.ended(batch):
            return False
        self._judged(batch, decided)
        return True

    def _overdue(self, batch: Batch) -> None:
        """Its handler has taken too long, and counts as failed; others get its slot."""
        if not self._inflight.ended(batch):
            return
        limit = f"{self._settings.timeout_ms / 1000:g} s"
        late = TimeoutError(f"the handler has taken longer than its timeout of {limit}")
        self._judged(batch, [late] * len(batch.claims))
        for claim in batch.claims:
            claim.forfeited = True
        if hanging := self._executor.give_up(batch):
            queue = self._settings.queue
            text = "%d of at most %d threads are busy with handlers of %r that have timed out"
            self._reporter.log(logging.WARNING, text, hanging, MOST_HANGING, queue)
            if hanging >= MOST_HANGING:
                self.fail(
                    TimeoutError(f"{hanging} handlers of {queue!r} hang; start a new process")
                )

    def _judged(self, batch: Batch, decided: Sequence[Decided]) -> None:
        outcomes = self._judge.outcomes(batch.claims, decided)
        if batch.began is not None and log.isEnabledFor(logging.INFO):
            took = self._clock.elapsed() - batch.began
            for claim, outcome in outcomes:
                final = claim.outcome if claim.settled else outcome
                how = "lost" if claim.lost and not claim.settled else final.counted_as
                self._reporter.ended(claim.message, "canceled" if claim.canceled else how, took)
        for each in decided:
            if not isinstance(each, Exception | asyncio.CancelledError):
                self.fail(each)  # the handler's thread or task was told to exit
        self._settle(outcomes)

    def _settle(self, outcomes: Iterable[tuple[Claim, Outcome]]) -> None:
        """Have the messages settled that their handlers have not settled themselves."""
        left = []
        for claim, outcome in outcomes:
            if claim.hold():
                claim.outcome = outcome
                left.append(claim)
            elif claim.settled and claim.reply is not None:
                left.append(claim)  # for the reply; to complete it once more does nothing
            elif claim.settled and claim.dead and claim.message.reply_to:
                left.append(claim)  # for telling the caller
            elif claim.settled:
                self._reporter.add(claim.outcome.counted_as)
                self._inflight.settled([claim])
            # Another thread or task of the handler's may be about to settle it.
            elif not claim.after_settling(partial(self._settle, [(claim, outcome)])):
                self._lost([claim], "ran out")
                self._inflight.settled([claim])
        self._settler.put(left)

    def _lost(self, claims: Sequence[Claim], how: str) -> None:
        """First tell all their handlers: whoever else is told may take long."""
        messages = {claim: claim.message for claim in claims}  # one that is told soon lets go
        lost = [claim for claim in claims if claim.lose()]
        self._reporter.add("lost", len(lost))
        for claim in lost:
            self._reporter.tell_of_message(
                "lease lost", LockLost(f"the lease on {claim} {how}"), messages[claim]
            )

    def _conduct(self) -> None:
        self._stop.wait()
        try:
            self._drain()
        finally:
            self._executor.stop()
            for part in (self._settler, self._watch, self._handlers, self._renewer):
                part.stop(HARD_STOP_MS / 1000)
            self._claiming.join(HARD_STOP_MS / 1000)
            self._cancellations.stop(HARD_STOP_MS / 1000)
            self._give_up()
            self._finished()

    def _claim(self) -> None:
        """A thread of its own: the drain shall not wait for a broker that does not answer."""
        most = 1 if self._settings.batch else MAX_BATCH
        try:
            while slots := self._inflight.reserve(most):
                wait = 0 if self._inflight.ahead >= 0 else self._settings.wait_ms
                self._begin(self._claimed(slots, wait))
        except BaseException as error:
            self._reporter.tell_of_queue("stopped receiving from", error)
            self.fail(error)
        finally:
            self._poller.close()

    def _claimed(self, slots: int, wait_ms: int) -> list[Batch]:
        batches: list[Batch] = []
        try:
            messages = self._poller.receive(min(self._settings.batch or slots, MAX_BATCH), wait_ms)
            claims = self._give(messages)
            now = self._clock.elapsed()
            if self._settings.batch:
                batches += [Batch(claims, now)] if claims else []
            else:
                batches += [Batch([claim], now) for claim in claims]
        finally:
            self._inflight.admit(batches, slots)
        return batches

    def _begin(self, batches: list[Batch]) -> None:
        if batches and not self._stopping:
            self._look_after([claim for batch in batches for claim in batch.claims])
        if self._settings.batch and batches:
            try:
                self._fill(batches[0])
            except BaseException as error:
                self.fail(error)
                self._hand_back(batches)  # or the drain waits for a handler that never began
                raise
        if batches and not self._stopping:
            self._executor.start(batches)
            if self._inflight.ahead > 0:
                self._handlers.due(batches[0].claimed + IN_VAIN_MS)
            batches = self._executor.unstarted() if self._stopping else []
        self._hand_back(batches)

    def _fill(self, batch: Batch) -> None:
        """Wait for as many messages as the handler takes, as long as it may be."""
        until = batch.claimed + self._settings.batch_wait_ms
        asked, found = min(self._settings.batch, MAX_BATCH), len(batch.claims)
        while not self._stopping and (missing := self._settings.batch - len(batch.claims)):
            left = until - self._clock.elapsed()
            if left <= 0 and found < asked:
                return
            asked = min(missing, MAX_BATCH)
            messages = self._poller.receive(asked, min(max(left, 0), self._settings.wait_ms))
            claims = self._give(messages)
            found = len(claims)
            if self._inflight.add(batch, claims):
                self._look_after(claims)
            else:
                late = Batch(claims, self._clock.elapsed())
                self._inflight.admit([late], 0)
                self._hand_back([late])

    def _look_after(self, claims: Sequence[Claim]) -> None:
        """Have their leases renewed and watched."""
        now = self._clock.elapsed()
        if late := [claim for claim in claims if claim.deadline - now < claim.lease_ms // 4]:
            # A long poll may have used up what is sure to be left; so make sure.
            self._renewer.renew(late)
        self._renewer.plan(claims)
        self._cancellations.look_after(claims)
        if claims:
            self._watch.due(min([claim.deadline for claim in claims]))
            self._renewer.due(min([claim.renew_at for claim in claims]))

    def _in_vain(self) -> None:
        """Messages wait for handlers that take longer than those before: others may be idle."""
        self._hand_back(self._executor.unstarted(self._inflight.ahead))

    def _hand_back(self, batches: Sequence[Batch]) -> None:
        """Release messages whose handlers have not begun, or will not end in time."""
        for batch in batches:
            if self._inflight.ended(batch):
                held = [claim for claim in batch.claims if claim.forfeit(RELEASE)]
                self._inflight.settled([claim for claim in batch.claims if claim not in held])
                self._settler.put(held)

    def _drain(self) -> None:
        self._hand_back(self._executor.unstarted())
        self._wait(self._stop_by, hurry=True)
        if running := self._inflight.batches():
            self.clean = False
            if self._executor.cut_off(running):
                self._wait(self._clock.elapsed() + HARD_STOP_MS, hurry=False)
            self._hand_back(self._inflight.batches())
        if not self._inflight.empty:
            self._wait(self._clock.elapsed() + HARD_STOP_MS, hurry=False)

    def _give_up(self) -> None:
        """What is still held now, the queue has not answered about."""
        if self._claiming.is_alive():
            unknown = OutcomeUnknown("the last receive was not answered before the receiver ended")
            self._reporter.tell_of_queue("may have claimed messages of", unknown)
        for claim in self._inflight.held():
            self.clean = False
            self._reporter.add("unsettled")
            error = OutcomeUnknown(f"{claim} was not settled before the receiver ended")
            self._reporter.tell_of_message("may not be settled", error, claim.message)

    def _wait(self, until: int, *, hurry: bool) -> None:
        """Until nothing is held any more, at most until then; `hurry`: or until somebody has no
        time for that."""
        while True:
            self._poke.clear()
            done = self._inflight.empty or (hurry and self._hurried)
            if done or self._clock.elapsed() >= until:
                return
            wait_until(self._clock, until, self._poke)
