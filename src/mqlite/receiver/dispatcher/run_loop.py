"""The dispatcher: claims, renews and settles for all queues of a worker, from its start to its shutdown."""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from mqlite.errors import Closed, LockLost, MqliteError, NotFound, OutcomeUnknown
from mqlite.receiver.backoff import wait_until
from mqlite.receiver.claims import Batch, Claim
from mqlite.receiver.dispatcher.cancellations import Cancellations
from mqlite.receiver.dispatcher.claiming import Claimer
from mqlite.receiver.dispatcher.heartbeats import Heartbeats
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.lease_renewal import IN_VAIN_MS, HandlerWatch, LeaseWatch, Renewer
from mqlite.receiver.dispatcher.polling import Source
from mqlite.receiver.dispatcher.settling import Settler
from mqlite.receiver.dispatcher.skipped_runs import SkippedRuns
from mqlite.receiver.executor import Executor
from mqlite.receiver.lanes import QueueLane
from mqlite.receiver.logins import LoginWatch
from mqlite.receiver.options import PoolSettings
from mqlite.receiver.outcomes import COMPLETE, CUT_OFF, Outcome, Reject
from mqlite.receiver.reports import Reporter
from mqlite.runtime.threads import daemon

HARD_STOP_MS: Final = 1000
"""How long a canceled handler has to end, and after that the last settlements have."""
_INTERRUPTED: Final = Reject("Interrupted", "the worker stopped, and the job has only one attempt")


class Run:
    """A fixed number of threads, however many `lanes` there are. Handlers run where `executor` runs them.

    Safe to use from any thread. `stop` begins the drain, `abandon` cuts it short. Unless it is to
    `wait_for_queues`, a missing queue ends it with NotFound.
    """

    def __init__(
        self,
        source: Source,
        lanes: Sequence[QueueLane],
        pool: PoolSettings,
        executor: Executor,
        *,
        wait_for_queues: bool = False,
        heartbeats: Heartbeats | None = None,
    ) -> None:
        self.error: BaseException | None = None
        self.clean = True
        self.problem = ""
        """Set by the executor while it cannot run jobs."""
        self.lanes = {lane.queue: lane for lane in lanes}
        slots = sum(lane.concurrency for lane in lanes)
        self.capacity = min(slots, pool.max_running or slots)
        self._executor = executor
        self._wait_for_queues = wait_for_queues
        self._clock = clock = source.clock
        self._poke = threading.Event()
        self._stop = threading.Event()
        self._stopped_at = 0
        self._hurried = False
        self._failing = threading.Lock()
        self._inflight = inflight = InFlight(lanes, pool, clock, self._poke.set)
        self._claimer = Claimer(
            source,
            lanes,
            inflight,
            executor,
            self._look_after,
            self._begin,
            self.fail,
            wait_for_queues=wait_for_queues,
        )
        self._watch = LeaseWatch(inflight.held, clock, self._lost)
        self._handlers = HandlerWatch(inflight.batches, clock, executor.time_out, self._in_vain)
        self.renewer = Renewer(
            source.calls, inflight.held, clock, self._reporter, self._lost, self.fail
        )
        self._cancellations = Cancellations(source.calls, self.lanes, inflight.held)
        self._skipped = SkippedRuns(source.calls, inflight.held)
        self._settler = Settler(source.calls, self.lanes, inflight, clock, self.fail)
        # Only the command waits for queues, and a process manager can start it with a new login.
        login = LoginWatch() if wait_for_queues else None
        self._heartbeats = heartbeats or Heartbeats(source.calls, login)
        self._heartbeats.add(self)

    def start(self, finished: Callable[[], object]) -> None:
        """Begin; `finished` is called when all is done, on a thread of the run's."""
        self._finished = finished
        for part in (self._settler, self._watch, self._handlers, self.renewer):
            part.start()
        self._claimer.thread.start()
        self._heartbeats.start()
        daemon(self._conduct, "mqlite receiver").start()

    def stop(self) -> None:
        """Claim nothing more; what is running may finish."""
        if not self.stopping:
            self._stopped_at = self._clock.elapsed()
        self._stop.set()
        for lane in self.lanes.values():
            lane.draining = True
        self._inflight.stop()
        self._claimer.stop()
        self._poke.set()

    def abandon(self) -> None:
        """Hand everything back at once."""
        self._hurried = True
        self.stop()

    def pause(self, paused: bool) -> None:
        """Claim nothing while the executor cannot start handlers."""
        self._inflight.pause(paused)

    @property
    def stopping(self) -> bool:
        return self._stop.is_set()

    @property
    def running(self) -> Counter[str]:
        """How many handlers are running, by queue."""
        self._executor.report_starts()
        return Counter(b.lane.queue for b in self._inflight.batches() if b.began is not None)

    def processes(self) -> Mapping[int, Sequence[Batch]]:
        """The batches of each process that runs handlers, by its id."""
        return self._executor.children() or {os.getpid(): self._inflight.batches()}

    def fail(self, error: BaseException) -> None:
        """Stop because of this; the first one is what the run ends with."""
        if self._wait_for_queues and isinstance(error, NotFound):
            return
        with self._failing:
            if self.error is None and not (self.stopping and isinstance(error, MqliteError)):
                self.error = error
        self.stop()

    def closed(self) -> None:
        """The queue's handle is being closed under it."""
        if not self.stopping:
            error = Closed()
            for lane in self.lanes.values():
                lane.reporter.tell_of_queue("stopped receiving from", error)
            self.fail(error)

    def began(self, batch: Batch) -> bool:
        now = self._clock.elapsed()
        if lost := [claim for claim in batch.claims if claim.lost_at(now)]:
            self._lost(lost, "expired before its handler started")
            batch.claims = [claim for claim in batch.claims if claim not in lost]
        self.began_at(batch, now)
        return bool(batch.claims)

    def began_at(self, batch: Batch, at: int) -> None:
        """Its timeout counts from then."""
        batch.began = at
        self._inflight.began(batch)
        if batch.timeout_ms:
            self._handlers.due(at + batch.timeout_ms)

    def ended(self, batch: Batch) -> bool:
        return bool(self._inflight.ended((batch,)))

    def completed(self, batches: Sequence[Batch]) -> None:
        """`ended` and `settle` for many batches of one message, whose handlers have succeeded."""
        held = []
        for batch in self._inflight.ended(batches):
            claim = batch.claims[0]
            if claim.hold():
                self._heartbeats.record(batch, claim)
                held.append(claim)
            else:
                self.settle(batch, [(claim, COMPLETE)])
        self._settler.put(held)

    def settle(self, batch: Batch, outcomes: Iterable[tuple[Claim, Outcome]]) -> None:
        """Have the messages settled that their handlers have not settled themselves."""
        left = []
        for claim, outcome in outcomes:
            if claim.settled:
                self._heartbeats.record(batch, claim)
            if claim.hold():
                claim.outcome = outcome
                self._heartbeats.record(batch, claim)
                left.append(claim)
            elif claim.settled and claim.reply is not None:
                left.append(claim)  # for the reply; to complete it once more does nothing
            elif claim.settled and claim.dead and claim.message.reply_to:
                left.append(claim)  # for telling the caller
            elif claim.settled:
                batch.lane.reporter.add(claim.outcome.counted_as)
                self._inflight.settled([claim])
            # Another thread or task of the handler's may be about to settle it.
            elif not claim.after_settling(partial(self.settle, batch, [(claim, outcome)])):
                self._lost([claim], "expired")
                self._settler.forget(claim)
        self._settler.put(left)

    def hand_back(self, batches: Sequence[Batch], release: Outcome = CUT_OFF) -> None:
        """Release messages whose handlers have not begun, or will not end in time."""
        for batch in self._inflight.ended(batches):
            outcome = _INTERRUPTED if batch.once and batch.began is not None else release
            held = [claim for claim in batch.claims if claim.forfeit(outcome)]
            for claim in batch.claims:
                if claim in held:
                    self._heartbeats.record(batch, claim)
                else:
                    self._settler.forget(claim)
            self._settler.put(held)

    def _reporter(self, queue: str) -> Reporter:
        return self.lanes[queue].reporter

    def _lost(self, claims: Sequence[Claim], how: str) -> None:
        """First tell all their handlers: whoever else is told may take long."""
        messages = {claim: claim.message for claim in claims}  # one that is told soon lets go
        lost = [claim for claim in claims if claim.lose()]
        for claim in lost:
            self._reporter(claim.queue).add("lost")
        for claim in lost:
            self._reporter(claim.queue).tell_of_message(
                "lease lost", LockLost(f"the lease on {claim} {how}"), messages[claim]
            )

    def _look_after(self, claims: Sequence[Claim]) -> None:
        """Have the leases of one claim renewed and watched."""
        if not claims or self.stopping:
            return
        now = self._clock.elapsed()
        if late := [claim for claim in claims if claim.deadline - now < claim.lease_ms // 4]:
            # A long poll may have used up what is sure to be left; so make sure.
            self.renewer.renew(late)
        if self.lanes[claims[0].queue].settings.auto_renew:
            self.renewer.plan(claims)
            self.renewer.due(min([claim.renew_at for claim in claims]))
        else:
            for claim in claims:
                claim.renew_at = claim.deadline
        self._cancellations.look_after(claims)
        self._skipped.look_after(claims)
        self._watch.due(min([claim.deadline for claim in claims]))

    def _begin(self, batches: list[Batch]) -> None:
        if batches and not self.stopping:
            self._executor.start(batches)
            if self._inflight.has_prefetched(batches[0].lane):
                self._handlers.due(batches[0].claimed + IN_VAIN_MS)
            batches = self._executor.take_back(batches) if self.stopping else []
        self.hand_back(batches)

    def _in_vain(self) -> None:
        """Messages wait for handlers that take longer than those before: other workers may be idle."""
        if batches := self._inflight.prefetched():
            self.hand_back(self._executor.take_back(batches))

    def _conduct(self) -> None:
        self._stop.wait()
        try:
            self._drain()
        finally:
            for part in (self._settler, self._watch, self._handlers, self.renewer, self._skipped):
                part.stop(HARD_STOP_MS / 1000)
            self._claimer.thread.join(HARD_STOP_MS / 1000)
            self._cancellations.stop(HARD_STOP_MS / 1000)
            self._executor.stop()
            self._give_up()
            self._heartbeats.leave(self, HARD_STOP_MS / 1000)
            self._finished()

    def _drain(self) -> None:
        self.hand_back(self._executor.take_back(self._inflight.batches()))
        self._wait(self._drain_deadline)
        if running := self._inflight.batches():
            self.clean = False
            if self._executor.cut_off(running):
                self._wait_briefly()
            self._executor.kill()
            self.hand_back(self._inflight.batches())
        self._wait_briefly()

    def _drain_deadline(self) -> int:
        """The longest `drain_timeout` of the queues that still hold messages."""
        if self._hurried:
            return 0
        queues = {claim.queue for claim in self._inflight.held()} or self.lanes
        return self._stopped_at + max(self.lanes[queue].settings.drain_ms for queue in queues)

    def _wait_briefly(self) -> None:
        until = self._clock.elapsed() + HARD_STOP_MS
        self._wait(lambda: until)

    def _wait(self, deadline: Callable[[], int]) -> None:
        """Until nothing is held any more, at most until the deadline."""
        while True:
            self._poke.clear()
            if self._inflight.empty or self._clock.elapsed() >= (until := deadline()):
                return
            wait_until(self._clock, until, self._poke)

    def _give_up(self) -> None:
        """The queue has not responded about what is still held now."""
        if self._claimer.thread.is_alive():
            unknown = OutcomeUnknown("the receiver stopped before its last receive returned")
            reporter = next(iter(self.lanes.values())).reporter
            reporter.tell_of_queue("may have claimed messages from", unknown)
        for claim in self._inflight.held():
            self.clean = False
            reporter = self._reporter(claim.queue)
            reporter.add("unsettled")
            error = OutcomeUnknown(f"{claim} was not settled before the receiver stopped")
            reporter.tell_of_message("may not be settled", error, claim.message)
