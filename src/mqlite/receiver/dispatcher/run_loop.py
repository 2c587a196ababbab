"""Assembles a dispatcher, and runs it from its start to the end of its shutdown.

A dispatcher has three threads, however many queues and child processes there are:

- The *loop* reads hints about ready queues, claims messages, passes them to the executors, reads
  the reports of child processes, settles, and sends heartbeats.
- The *watchdog* detects handler timeouts and expired leases, checks the children and drives the
  shutdown. It sends no requests, so a slow database cannot delay it.
- The *renewer* renews leases, even while the loop waits for a database lock.

With a database server or a broker, each request costs a round trip and requests can overlap.
Claiming and heartbeats then get threads of their own, as do a broker's long polls.

Terms:
- A `Claim` is one leased message, and a `Batch` is the claims of one handler call.
- A lane is the state of one queue in one process. A `LaneGroup` has a process's lanes, and the
  executor that runs its handlers.
- A hint is a notification that a queue might have messages.
- To settle a message is to store its outcome. To release it is to return it to its queue.
- A `TimerScheduler` runs the timers of one thread, which sleeps on the event `wakeup_event`.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from mqlite.errors import Closed, LockLost, MqliteError, NotFound, OutcomeUnknown
from mqlite.receiver.dispatcher.claiming import Claimer
from mqlite.receiver.dispatcher.heartbeats import Heartbeats
from mqlite.receiver.dispatcher.hints import BrokerHints, QueueHints, StoreHints
from mqlite.receiver.dispatcher.inflight import InFlight
from mqlite.receiver.dispatcher.lease_renewal import Renewer
from mqlite.receiver.dispatcher.settling import Settler
from mqlite.receiver.dispatcher.skipped_runs import SkippedRunLogger
from mqlite.receiver.dispatcher.timers import ThreadWakeupEvent, TimerScheduler
from mqlite.receiver.dispatcher.watchdog import PREFETCH_WAIT_MS, DeadlineWatch
from mqlite.receiver.logins import LoginRefusalTracker
from mqlite.receiver.outcomes import COMPLETE, RELEASE_AT_SHUTDOWN, Outcome, Reject
from mqlite.receiver.reports import log
from mqlite.receiver.state import Batch, Claim, LaneGroup
from mqlite.runtime.locks import new_lock

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

HARD_STOP_MS: Final = 1000
"""How long a shutdown waits for interrupted handlers, and again for the last settlements."""
_KILL_WAIT_S: Final = 10
"""How long the shutdown waits for killed processes to end."""
_INTERRUPTED: Final = Reject("Interrupted", "the worker stopped, and the job has only one attempt")


class Dispatcher:
    """A running dispatcher. `groups` has one entry for each process that runs handlers.

    Call `start`, and then `run_watchdog` on the thread that will be the watchdog. The other methods are
    thread-safe. `stop` begins a graceful shutdown (the drain), and `abandon` cuts it short.

    A missing queue ends the run with NotFound, unless `wait_for_queues` is set. `login` decides
    when refused credentials end the run. `wakeup_event` is for the loop's scheduler.
    """

    def __init__(
        self,
        mq: BaseMQ,
        groups: Sequence[LaneGroup],
        *,
        wait_for_queues: bool = False,
        login: LoginRefusalTracker | None = None,
        wakeup_event: ThreadWakeupEvent | None = None,
    ) -> None:
        self.error: BaseException | None = None
        self.stopped_cleanly = True
        """Whether all handlers finished, and all their messages were settled."""
        self.groups = groups
        self.lanes = lanes = groups[0].lanes
        self._wait_for_queues = wait_for_queues
        self._clock = clock = mq.clock
        self._stopped_at = 0
        self._abandoned = False
        self._error_lock = new_lock()
        self.loop = loop = TimerScheduler(clock, self._on_dispatcher_error, wakeup_event)
        self.watchdog = TimerScheduler(clock, self._on_dispatcher_error)
        self._shutdown_timer = self.watchdog.add(lambda now: None)
        """A timer that does nothing but wake the watchdog at a deadline of the shutdown."""
        self._inflight = inflight = InFlight(groups, clock, self.watchdog.wake_event.set)
        # With a local file, the loop also claims and sends heartbeats. With a database server or a
        # broker, each of the two gets its own scheduler, and so its own thread.
        self._claim_scheduler = self._heartbeat_scheduler = loop
        if mq._needs_round_trips:
            self._claim_scheduler, self._heartbeat_scheduler = (
                TimerScheduler(clock, self._on_dispatcher_error) for _ in range(2)
            )
        self._hints: QueueHints = (
            BrokerHints(mq, inflight, self.stop_with_error)
            if mq.remote
            else StoreHints(mq, inflight, self._claim_scheduler)
        )
        self._claimer = Claimer(
            mq,
            inflight,
            self._hints,
            self._claim_scheduler,
            self._track_claims,
            self._start_batches,
            self.stop_with_error,
            wait_for_queues=wait_for_queues,
        )
        inflight.on_claim_possible = self._claimer.timer.wake
        self._settler = Settler(mq, inflight, loop, self.stop_with_error)
        self._skipped_runs = SkippedRunLogger(mq, inflight.held_claims, self._heartbeat_scheduler)
        self._heartbeats = Heartbeats(mq, self, self._heartbeat_scheduler, login)
        self._deadlines = DeadlineWatch(inflight, self.watchdog, self._report_lost, self._take_back)
        self.renewer = Renewer(
            mq,
            inflight.held_claims,
            lambda queue: lanes[queue].reporter,
            self._report_lost,
            self.stop_with_error,
        )

    def start(self) -> None:
        self._claimer.timer.wake()
        self.renewer.scheduler.start("lease renewal")
        if self._heartbeat_scheduler is self.loop:
            self.loop.start("loop", self._heartbeats.send_final_heartbeat)
        else:
            self.loop.start("loop")
            self._claim_scheduler.start("claims")
            self._heartbeat_scheduler.start("heartbeats", self._heartbeats.send_final_heartbeat)

    def run_watchdog(self) -> None:
        """Runs the watchdog on this thread, until the run has been stopped and has shut down."""
        try:
            self.watchdog.run_until(lambda: self.stopping)
            self._drain()
        except BaseException:  # raised by one of the application's signal handlers
            self.abandon()
            self._drain()
            raise
        finally:
            self._close()

    def stop(self) -> None:
        """Stops claiming, and lets running handlers finish."""
        if not self.stopping:
            self._stopped_at = self._clock.elapsed()
        self._inflight.stop()
        self._claimer.stop()
        self.watchdog.wake_event.set()

    def abandon(self) -> None:
        """Stops, and releases all messages without waiting for their handlers."""
        self._abandoned = True
        self.stop()

    def set_paused(self, group: LaneGroup, paused: bool) -> None:
        """Pauses or resumes claims for a group whose executor cannot start handlers."""
        group.paused = paused
        self._claimer.timer.wake()

    @property
    def stopping(self) -> bool:
        return self._inflight.stopped

    @property
    def running(self) -> Counter[str]:
        """How many handlers are running, by queue."""
        for group in self.groups:
            group.executor.report_starts()
        return Counter(
            b.lane.queue for b in self._inflight.active_batches() if b.began_at is not None
        )

    def processes(self) -> Mapping[int, Sequence[Batch]]:
        """Returns the batches of each process that runs handlers, by process id."""
        children = {
            p: b for g in self.groups for p, b in g.executor.running_batches_by_pid().items()
        }
        return children or {os.getpid(): self._inflight.active_batches()}

    def stop_with_error(self, error: BaseException) -> None:
        """Stops the run because of an error. The first error is kept in `error`."""
        if self._wait_for_queues and isinstance(error, NotFound):
            return
        with self._error_lock:
            # During a shutdown, failed requests are expected and do not count.
            if self.error is None and not (self.stopping and isinstance(error, MqliteError)):
                self.error = error
        self.stop()

    def _on_dispatcher_error(self, error: Exception) -> None:
        log.error("the dispatcher has failed", exc_info=error)
        self.stop_with_error(error)

    def on_handle_closed(self) -> None:
        """Fails the run because its handle (`mq`) is being closed."""
        if not self.stopping:
            error = Closed()
            for lane in self.lanes.values():
                lane.reporter.report_queue_error("stopped receiving from", error)
            self.stop_with_error(error)

    def begin_attempt(self, batch: Batch) -> bool:
        """Called by the executor before it starts a handler. Removes expired claims from the batch,
        and returns whether any are left."""
        now = self._clock.elapsed()
        if lost := [claim for claim in batch.claims if claim.is_lost_at(now)]:
            self._report_lost(lost, "expired before its handler started")
            batch.claims = [claim for claim in batch.claims if claim not in lost]
        self.record_handler_start(batch, now)
        return bool(batch.claims)

    def record_handler_start(self, batch: Batch, at: int) -> None:
        """Records that the batch's handler started at `at`, from which its timeout counts."""
        batch.began_at = at
        self._inflight.on_batch_started(batch)
        if batch.timeout_ms:
            self._deadlines.handler_timer.schedule_by(at + batch.timeout_ms)

    def end_attempt(self, batch: Batch) -> bool:
        """Called by the executor when an attempt ends. Returns False if the batch had already
        ended."""
        return bool(self._inflight.end_batches((batch,)))

    def complete_batches(self, batches: Sequence[Batch]) -> None:
        """A fast path for `end_attempt` and `submit_outcomes`, for single-message batches whose handlers
        succeeded."""
        to_settle = []
        for batch in self._inflight.end_batches(batches):
            claim = batch.claims[0]
            if claim.try_begin_settlement():
                self._heartbeats.record_attempt(batch, claim)
                to_settle.append(claim)
            else:
                self.submit_outcomes(batch, [(claim, COMPLETE)])
        self._settler.schedule_settlement(to_settle)

    def submit_outcomes(self, batch: Batch, outcomes: Iterable[tuple[Claim, Outcome]]) -> None:
        """Passes the messages to the settler, except those that their handler has settled itself.

        `claim.try_begin_settlement()` acquires the exclusive right to settle a message, and fails if the message is
        lost, settled or being settled.
        """
        to_settle = []
        for claim, outcome in outcomes:
            if claim.settled:
                self._heartbeats.record_attempt(batch, claim)
            if claim.try_begin_settlement():
                claim.outcome = outcome
                self._heartbeats.record_attempt(batch, claim)
                to_settle.append(claim)
            elif claim.settled and claim.reply is not None:
                to_settle.append(claim)  # to send the reply; completing it again has no effect
            elif claim.settled and claim.is_dead_lettered and claim.message.reply_to:
                to_settle.append(claim)  # to tell the sender that it became a dead letter
            elif claim.settled:
                batch.lane.reporter.increment_count(claim.outcome.counted_as)
                self._inflight.forget_claims([claim])
            # Another thread or task of the handler might be settling the message right now. If so,
            # decide again when it has finished.
            elif not claim.after_settling(partial(self.submit_outcomes, batch, [(claim, outcome)])):
                self._report_lost([claim], "expired")
                self._settler.drop_without_settling(claim)
        self._settler.schedule_settlement(to_settle)

    def release_batches(
        self, batches: Sequence[Batch], release: Outcome = RELEASE_AT_SHUTDOWN
    ) -> None:
        """Takes the messages away from handlers that have not started, or will not end in time, and
        settles them with the outcome `release`. The default, `RELEASE_AT_SHUTDOWN`, gives the shutdown as the
        reason.

        A job that has started and must never start twice (`at_most_once`) is rejected instead.
        """
        for batch in self._inflight.end_batches(batches):
            outcome = _INTERRUPTED if batch.at_most_once and batch.began_at is not None else release
            # Like `try_begin_settlement`, `take_from_handler` acquires the right to settle, and fails in the same cases.
            forfeited = [claim for claim in batch.claims if claim.take_from_handler(outcome)]
            for claim in batch.claims:
                if claim in forfeited:
                    self._heartbeats.record_attempt(batch, claim)
                else:
                    self._settler.drop_without_settling(claim)
            self._settler.schedule_settlement(forfeited)

    def _report_lost(self, claims: Sequence[Claim], how: str) -> None:
        """Marks the claims as lost, and reports them.

        All are marked before any is reported, because the application's `on_error` may be slow.
        """
        # Keep the messages now, because a claim drops its message when its handler ends.
        messages = {claim: claim.message for claim in claims}
        lost = [claim for claim in claims if claim.mark_lost()]
        for claim in lost:
            claim.lane.reporter.increment_count("lost")
        for claim in lost:
            claim.lane.reporter.report_message_error(
                "lease lost", LockLost(f"the lease on {claim} {how}"), messages[claim]
            )

    def _track_claims(self, claims: Sequence[Claim]) -> None:
        """Starts renewing and watching the leases that one receive request returned."""
        if not claims or self.stopping:
            return
        now = self._clock.elapsed()
        if expiring_soon := [
            claim for claim in claims if claim.deadline - now < claim.lease_ms // 4
        ]:
            # `deadline` assumes that the lease began when the request was sent, so after a long
            # poll it can be close. Renew such leases now, even without `auto_renew`.
            self.renewer.renew(expiring_soon)
        if claims[0].lane.settings.auto_renew:
            self.renewer.schedule_renewals(claims)
        else:
            for claim in expiring_soon:
                claim.renew_at = claim.deadline  # no further renewal
        self._hints.on_claimed(claims)
        self._skipped_runs.watch_schedules_of(claims)
        self._deadlines.lease_timer.schedule_by(min([claim.deadline for claim in claims]))

    def _start_batches(self, batches: list[Batch]) -> None:
        """Passes batches of one queue to their executor, or releases them during a shutdown."""
        if not batches:
            return
        if self.stopping:
            self.release_batches(batches)
            return
        lane = batches[0].lane
        lane.group.executor.start(batches)
        if self._inflight.has_prefetched(lane):
            # The watchdog releases prefetched batches that have not started by then.
            self._deadlines.handler_timer.schedule_by(batches[0].claimed_at + PREFETCH_WAIT_MS)
        if self._inflight.stopped:  # stopped since the check above
            self._take_back(batches)

    def _take_back(self, batches: Sequence[Batch]) -> None:
        """Withdraws the unstarted batches from their executors, and releases their messages."""
        for group in {batch.lane.group for batch in batches}:
            self.release_batches(
                group.executor.withdraw_unstarted([b for b in batches if b.lane.group is group])
            )

    def _drain(self) -> None:
        """Waits for running handlers. After the drain timeout, it interrupts those that remain,
        then kills them if the executor can, and finally releases their messages."""
        for group in self.groups:
            group.executor.announce_shutdown()
        self._take_back(self._inflight.active_batches())
        self._wait_until_empty(self._drain_deadline)
        if self._inflight.active_batches():
            self.stopped_cleanly = False
            interrupted = [
                group.executor.interrupt_for_shutdown([*group.batches]) for group in self.groups
            ]
            if any(interrupted):
                self._wait_hard_stop_period()
            for group in self.groups:
                group.executor.kill()
            self.watchdog.run_until(self._processes_have_ended, _KILL_WAIT_S)
            self.release_batches(self._inflight.active_batches())
        self._wait_hard_stop_period()

    def _drain_deadline(self) -> int:
        """Returns when the drain ends, according to the longest `drain_timeout` of the queues whose
        messages are still held. After `abandon` it returns 0, which means immediately."""
        if self._abandoned:
            return 0
        queues = {claim.queue for claim in self._inflight.held_claims()} or self.lanes
        return self._stopped_at + max(self.lanes[queue].settings.drain_ms for queue in queues)

    def _wait_hard_stop_period(self) -> None:
        until = self._clock.elapsed() + HARD_STOP_MS
        self._wait_until_empty(lambda: until)

    def _wait_until_empty(self, deadline: Callable[[], int]) -> None:
        """Waits until no message is held, or until the deadline."""

        def done() -> bool:
            self._shutdown_timer.schedule_by(until := deadline())
            return self._inflight.is_empty or self._clock.elapsed() >= until

        self.watchdog.run_until(done)

    def _processes_have_ended(self) -> bool:
        return not any(group.executor.is_awaiting_process_exit for group in self.groups)

    def _close(self) -> None:
        """Stops all threads and executors, after a last attempt to settle."""
        wait_s = HARD_STOP_MS / 1000
        self._settler.stop()
        self.watchdog.run_until(lambda: self._inflight.is_empty, wait_s)
        self.renewer.scheduler.stop(wait_s)
        for group in self.groups:
            group.executor.stop()
        self.watchdog.run_until(self._processes_have_ended)
        self._report_unconfirmed()
        self._claim_scheduler.stop(0)
        self.loop.stop(0)
        self._heartbeat_scheduler.stop(wait_s)
        self._hints.stop(wait_s)

    def _report_unconfirmed(self) -> None:
        """Reports the receive request and the settlements that are still unanswered at the end of
        the shutdown."""
        self._settler.ignores_failures = True
        if self._claimer.waits_for_response:
            unknown = OutcomeUnknown("the receiver stopped before its last receive returned")
            reporter = next(iter(self.lanes.values())).reporter
            reporter.report_queue_error("may have claimed messages from", unknown)
        for claim in self._inflight.held_claims():
            self.stopped_cleanly = False
            claim.lane.reporter.increment_count("unsettled")
            error = OutcomeUnknown(f"{claim} was not settled before the receiver stopped")
            claim.lane.reporter.report_message_error("may not be settled", error, claim.message)
