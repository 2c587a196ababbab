"""The executor that runs handlers in child processes, and decides which batch goes to which child.

The *dispatcher* (`dispatcher`) receives messages, passes them to the pool, and stores their outcomes. The
`monitor` starts and ends the children, and reads their reports.

A *batch* is the *claims* (leased messages) of one handler call. Once it is sent to a child, it is
an *assignment*, whose *ticket* is the index of its record in `slots`, the memory shared with that
child.

A pool normally has only its *main* child. A *retired* child finishes its jobs while its replacement
starts. An *isolated* child runs one *suspect*, a batch that might crash its process.

When a crash or kill fails an attempt, its outcome can depend on the application's callbacks. Only
children load the application, so the pool then requests that decision, the *verdict*, from the main
child.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from mqlite.api.messages import BaseMessage
from mqlite.errors import MqliteError, Unavailable
from mqlite.receiver.attempts import OutcomeResolver, describe_exception
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.dispatcher.run_loop import Dispatcher
from mqlite.receiver.job_log_attributes import log_extra_for
from mqlite.receiver.logins import LoginRefusalTracker
from mqlite.receiver.options import ReceiverSettings
from mqlite.receiver.outcomes import RELEASE, Outcome, Reject, release_with_reason
from mqlite.receiver.reports import log
from mqlite.receiver.state import Batch, Claim, ClaimState, LaneGroup, QueueLane
from mqlite.runtime.locks import new_rlock
from mqlite.supervisor import crashes, protocol
from mqlite.supervisor.child_selector import ChildSelector
from mqlite.supervisor.children import Assignment, ChildControl, ChildHandle
from mqlite.supervisor.crashes import held_claims
from mqlite.supervisor.log_relay import LogRelay

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_VERDICT_MS: Final = 15_000
"""How long a failed attempt waits for a child to call the application's `on_error` and
`retry_delay`."""
_TIMEOUT_RESPONSE_MS: Final = 1000
"""A child that does not respond to `TimeOut` within this time is assumed to be stuck in a C call
that holds the GIL."""
_MAX_OFFENDERS: Final = 10_000

CrashedMessageKeys = dict[tuple[str, int], None]
"""The messages that have caused a child's end, as an ordered set of (queue name, sequence number).
From then on, any batch with such a message is a suspect."""


class SharedByPools(NamedTuple):
    """The objects that all pools of a supervisor share.

    - `stop_worker`: called when a handler stops the worker; the argument is true for `abandon`.
    - `login_watch`: tracks since when the database has refused the login.
    - `adopt_store_settings`: called with a new child's connection settings (`Hello.store`). It makes the
      supervisor use that child's credentials, and returns False if the child uses another database.
    - `first_start_duration_ms`: how long the first child took to start.
    """

    crashed_messages: CrashedMessageKeys
    stop_worker: Callable[[bool], object]
    selector: ChildSelector
    log_relay: LogRelay
    login_watch: LoginRefusalTracker
    adopt_store_settings: Callable[[Any], bool]
    first_start_duration_ms: int


class ChildPool:
    """The `Executor` for one of the worker's `--processes`.

    The dispatcher calls the methods that `receiver.state.Executor` documents. The other public
    methods are for the monitor. Set `dispatcher` and then `monitor` before the dispatcher starts.
    """

    runs_in_dispatcher_process: Final = False
    dispatcher: Dispatcher
    monitor: ChildControl

    def __init__(self, mq: BaseMQ, hello: protocol.Hello, shared: SharedByPools) -> None:
        self.hello = hello
        """The first child's description of the application's queues and options."""
        self.shared = shared
        self.lock = new_rlock()
        self.waiting_for_main: deque[Batch] = deque()
        """The batches that wait for the main child."""
        self.waiting_for_isolation: deque[Batch] = deque()
        """The batches that wait for an isolated child."""
        self.awaiting_outcome: dict[Batch, tuple[Exception, int]] = {}
        """The failed attempts that wait for a verdict, each with its error and deadline."""
        self._mq = mq
        self._now = mq.clock.elapsed
        self._offenders = shared.crashed_messages
        self._max_running = hello.pool.max_running or NEVER
        self._assigned: dict[Batch, Assignment] = {}
        """The assignments of all the pool's children, by batch."""
        self._verdict_queues = {each.queue for each in hello.queues if each.judges}
        """The queues whose failed attempts need a child's verdict."""
        self.group = LaneGroup([self._new_lane(each) for each in hello.queues], hello.pool, self)
        """The dispatcher's state for this pool, which has one *lane* for each queue."""

    def _new_lane(self, declared: protocol.Declared) -> QueueLane:
        report = partial(self._forward_error, declared.queue) if declared.reports else None
        settings = msgspec.structs.replace(ReceiverSettings(**declared.settings), on_error=report)
        return QueueLane(settings, self.hello.pool)

    def _forward_error(self, queue: str, error: BaseException, message: BaseMessage | None) -> None:
        """Forwards an error to the application's `on_error` in the main child, or logs it if no
        child is ready."""
        with self.lock:
            if (child := self.monitor.main) is not None and child.hello is not None:
                fields = None if message is None else protocol.encode_message(message)
                self.monitor.send(
                    child, protocol.Report(queue, protocol.encode_error(error), fields)
                )
                return
        extra = None if message is None else log_extra_for(message)
        log.warning("queue %r: %s", queue, describe_exception(error), extra=extra)

    def make_claims(self, lane: QueueLane, messages: Sequence[BaseMessage]) -> list[Claim]:
        clock = self._mq.clock
        return [Claim(message, clock) for message in messages]

    def start(self, batches: Sequence[Batch]) -> None:
        with self.lock:
            if self._offenders:
                for batch in batches:
                    (
                        self.waiting_for_isolation
                        if self._is_offender(batch)
                        else self.waiting_for_main
                    ).append(batch)
            else:
                self.waiting_for_main += batches
            self.assign_waiting_batches()
            self.monitor.poll_if_prefetched()
        if self.waiting_for_isolation:
            self.monitor.wake()

    def _is_offender(self, batch: Batch) -> bool:
        # A lease is a sequence number and a lock token.
        return any((c.queue, c.lease[0]) in self._offenders for c in batch.claims)

    def assign_waiting_batches(self) -> None:
        """Sends waiting batches to the children. The caller holds the lock."""
        main = self.monitor.main
        if main is not None and not main.available:
            main = None
        other_busy_children = [c for c in self.monitor.children if c is not main and c.assignments]
        if main is not None:
            self._request_verdicts(main)
        if not (self.waiting_for_main or self.waiting_for_isolation):
            return
        # If only the main child has work, it enforces the concurrency limits itself. So it gets all
        # the batches that it can hold, including those that cannot start yet.
        if not (other_busy_children or self.waiting_for_isolation):
            if main is not None:
                limit = min(
                    len(self.waiting_for_main),
                    main.remaining_batches,
                    main.shared_records.free_count,
                )
                self._send(main, [self.waiting_for_main.popleft() for _ in range(limit)])
            return
        # The work is spread over several children, so the pool must enforce the limits. `busy`
        # counts each queue's assigned batches, except verdict requests, which run no handler.
        busy = Counter(
            batch.lane for batch, each in self._assigned.items() if not each.prior_failure
        )
        for child in self.monitor.children:
            if child.isolated and child.available and not child.assignments:
                self._send(child, self._within_limits(self.waiting_for_isolation, busy, 1))
        if main is not None:
            busy.update(
                batch.lane for batch in self.waiting_for_isolation
            )  # reserve capacity for the suspects
            self._send(
                main, self._within_limits(self.waiting_for_main, busy, main.remaining_batches)
            )

    def _within_limits(
        self, pending: deque[Batch], busy: Counter[QueueLane], limit: int
    ) -> list[Batch]:
        """Removes from `pending`, and returns, up to `limit` batches that fit the concurrency
        limits. `busy` counts each queue's batches that are in progress, and is updated to include
        them."""
        removed: list[Batch] = []
        limit = min(limit, self._max_running - busy.total())
        for batch in pending:
            if len(removed) < limit and busy[batch.lane] < batch.lane.concurrency:
                busy[batch.lane] += 1
                removed.append(batch)
        for batch in removed:
            pending.remove(batch)
        return removed

    def _send(self, child: ChildHandle, batches: Sequence[Batch]) -> None:
        """Assigns batches to a child and sends their messages. Retires the child if that uses up
        its `remaining_batches` (--max-jobs-per-child)."""
        now, held, fields_of = self._now(), ClaimState.HELD, protocol.encode_message
        jobs_by_queue: dict[str, list[tuple[int, list[protocol.EncodedMessage]]]] = defaultdict(
            list
        )
        for batch in batches:
            messages = []
            for claim in batch.claims:  # a comprehension would cost a function call per batch
                if claim.state is held:
                    messages.append(fields_of(claim.message))
            if messages:
                jobs_by_queue[batch.lane.queue].append(
                    (self._assign(batch, child, now).slot_index, messages)
                )
                child.remaining_batches -= 1
            else:  # all of its claims are already settled or lost
                self.settle_batch(batch, {})
        for queue, jobs in jobs_by_queue.items():
            self.monitor.send(
                child, protocol.StartJobs(queue, jobs, self.group.lanes[queue].worker_stamp)
            )
        if child.remaining_batches <= 0:
            self.monitor.retire(child, "it has reached --max-jobs-per-child", keep_work=True)

    def _assign(self, batch: Batch, child: ChildHandle, now: int) -> Assignment:
        assignment = self._assigned[batch] = Assignment(batch, child, now)
        child.assignments[assignment.slot_index] = assignment
        for claim in batch.claims:
            claim.batch, claim.on_lost = batch, self._notify_lost
        return assignment

    def _notify_lost(self, claim: Claim) -> None:
        """Tells the child that runs this claim that the lease was lost or the job was canceled."""
        with self.lock:
            if claim.batch and (each := self._assigned.get(claim.batch)):
                lost = protocol.LostFrame(each.slot_index, claim.lease[1], claim.canceled)
                self.monitor.send(each.child, lost)

    def unassign(self, assignment: Assignment) -> None:
        del assignment.child.assignments[assignment.slot_index]
        del self._assigned[assignment.batch]

    def note_start(self, assignment: Assignment) -> None:
        """Notifies the dispatcher if shared memory shows that the handler has started."""
        slots, batch = assignment.child.shared_records, assignment.batch
        if batch.began_at is None and (began := slots.started_at(assignment.slot_index)):
            batch.timeout_ms = slots.timeout_ms(assignment.slot_index)
            batch.at_most_once = slots.is_at_most_once(assignment.slot_index)
            batch.max_attempts = slots.max_attempts(assignment.slot_index)
            self.dispatcher.record_handler_start(batch, began)

    def report_starts(self) -> None:
        with self.lock:
            for each in self._assigned.values():
                self.note_start(each)

    def withdraw_unstarted(self, batches: Sequence[Batch]) -> list[Batch]:
        wanted = set(batches)
        with self.lock:
            removed = self.revoke_unstarted(
                each for b in batches if (each := self._assigned.get(b))
            )
            for pending in (self.waiting_for_main, self.waiting_for_isolation):
                kept = [batch for batch in pending if batch not in wanted]
                removed += [batch for batch in pending if batch in wanted]
                pending.clear()
                pending.extend(kept)
            self.assign_waiting_batches()
        return removed

    def revoke_unstarted(self, assignments: Iterable[Assignment]) -> list[Batch]:
        """Withdraws the assignments that have not started, and returns their batches. The caller
        holds the lock."""
        by_child: dict[ChildHandle, list[int]] = defaultdict(list)
        for each in assignments:
            if each.prior_failure is None and not each.child.shared_records.started_at(
                each.slot_index
            ):
                by_child[each.child].append(each.slot_index)
        removed = []
        for child, tickets in by_child.items():
            revoked = child.shared_records.revoke(tickets)
            for ticket in revoked:
                removed.append(child.assignments[ticket].batch)
                self.unassign(child.assignments[ticket])
            self.monitor.send(child, protocol.Revoke(revoked))
        return removed

    def requeue_or_release(self, batches: Sequence[Batch], *, isolated: bool) -> None:
        """Makes batches wait for a child again, ahead of the others, or releases them during a
        shutdown. With `isolated`, they wait for an isolated child. The caller holds the lock."""
        for batch in batches:
            batch.began_at = batch.forced_error = batch.timeout_details = None
            batch.ended_at_ms = 0
        if self.dispatcher.stopping:
            self.dispatcher.release_batches(batches)
        else:
            (self.waiting_for_isolation if isolated else self.waiting_for_main).extendleft(
                reversed(batches)
            )

    def time_out(self, batch: Batch) -> None:
        with self.lock:
            assignment = self._assigned.get(batch)
            began = (
                assignment.child.shared_records.started_at(assignment.slot_index)
                if assignment
                else 0
            )
            # Ignore a timeout that belongs to an earlier start of this batch.
            if assignment and began and began + batch.timeout_ms <= self._now():
                batch.forced_error = batch.timeout_error()
                assignment.grace_deadline_ms = min(
                    assignment.grace_deadline_ms, self._now() + batch.lane.settings.grace_ms
                )
                assignment.response_deadline_ms = min(
                    assignment.response_deadline_ms, self._now() + _TIMEOUT_RESPONSE_MS
                )
                self.monitor.send(assignment.child, protocol.TimeOut(assignment.slot_index))

    def on_timeout_report(self, assignment: Assignment, report: protocol.HungAt) -> None:
        """Handles a child's response to `TimeOut`. The caller holds the lock."""
        batch = assignment.batch
        if batch.forced_error is None:  # the handler has ended meanwhile, and the ticket was reused
            return
        assignment.response_deadline_ms, batch.timeout_details = NEVER, report.raised
        if report.raised is not None and report.raised.location:
            blocker = report.blocker and f", while the event loop was running {report.blocker}"
            claim, location = batch.claims[0], report.raised.location
            log.warning(
                "%s timed out at %s%s", claim, location, blocker, extra=log_extra_for(claim.message)
            )

    def on_completed_reports(
        self, child: ChildHandle, reports: Iterable[protocol.Completed]
    ) -> None:
        """Handles a child's reports of attempts that completed their only message. The caller holds
        the lock."""
        batches, slots = [], child.shared_records
        for report in reports:
            ticket = report.ticket
            batch = child.assignments.pop(ticket).batch
            del self._assigned[batch]
            batch.began_at, batch.ended_at_ms = slots.started_at(ticket), report.ended
            if report.result is not None:
                batch.claims[0].result = msgspec.Raw(report.result)
            batch.max_attempts = slots.max_attempts(ticket)
            slots.free(ticket)
            batches.append(batch)
        self.dispatcher.complete_batches(batches)

    def on_attempt_report(self, assignment: Assignment, report: protocol.DoneFrame) -> None:
        """Handles a child's report of an attempt that `completed` does not cover, or of a verdict.
        The caller holds the lock."""
        batch = assignment.batch
        self.note_start(assignment)
        self.unassign(assignment)
        if assignment.prior_failure is not None:
            self.awaiting_outcome.pop(batch, None)
        else:
            batch.ended_at_ms = report.ended
        # The report identifies each claim by its lock token.
        claims = {claim.lease[1]: claim for claim in batch.claims}
        outcomes = {}
        for result in report.results:
            claim = claims[result.token]
            claim.result = None if result.result is None else msgspec.Raw(result.result)
            claim.reply, claim.exception_details = result.reply, result.raised
            outcomes[claim] = protocol.decode_outcome(result.outcome)
        self.settle_batch(batch, outcomes)

    def settle_batch(self, batch: Batch, outcomes: dict[Claim, Outcome]) -> None:
        """Has the dispatcher store the outcomes of a batch, unless the batch has already ended.
        Claims without an outcome are released, which returns their messages to the queue."""
        # After a timeout, report where the handler hung instead of where the error was raised.
        if (hung_at := batch.timeout_details) is not None:
            for claim in batch.claims:
                if (
                    claim.exception_details is not None
                    and claim.exception_details.error_type == hung_at.error_type
                ):
                    claim.exception_details = hung_at
        if self.dispatcher.end_attempt(batch):
            self.dispatcher.submit_outcomes(
                batch, [(c, outcomes.get(c, RELEASE)) for c in batch.claims]
            )

    def on_child_exit(self, child: ChildHandle, code: int) -> None:
        """Fails, reruns or releases the batches of a dead child. The caller holds the lock.

        The child's descendants must be dead too, and all its reports must have been read.
        """
        # Handlers had begun to settle these claims themselves, but will never confirm that.
        # `abort_settling` lets the supervisor settle them instead.
        for claim in child.claims_being_settled.values():
            claim.abort_settling()
        for assignment in child.assignments.values():
            self.note_start(assignment)
        findings = crashes.analyze_crash(child, code, self._now())
        unstarted = []
        for assignment in [*child.assignments.values()]:
            if assignment.deferred_report is not None:
                # The handler had returned, but left threads or processes running until now.
                assignment.deferred_report.ended = self._now()
                self._mark_offender(assignment.batch, child)
                self.on_attempt_report(assignment, assignment.deferred_report)
                continue
            self.unassign(assignment)
            if assignment.prior_failure is None and not child.shared_records.started_at(
                assignment.slot_index
            ):
                unstarted.append(assignment.batch)
        self.requeue_or_release(unstarted, isolated=child.isolated)
        for batch in findings.canceled:
            self.settle_batch(batch, {})
        # The guilty batches caused the child's end; the interrupted ones are not known to have.
        for batch, error in findings.failed:
            self._mark_offender(batch, child)
            self._fail(batch, error)
        for batch, _ in findings.interrupted:
            batch.ended_at_ms = self._now()
        if findings.interrupted and not self.monitor.killing_all:
            self.dispatcher.loop.call_soon(partial(self._rerun_or_release, findings))

    def _mark_offender(self, batch: Batch, child: ChildHandle) -> None:
        """Marks the batch's messages to run in isolation from now on. A job that was killed for its
        timeout is marked only if the kill affected other jobs."""
        if batch.forced_error is not None and not child.had_other_jobs_when_overdue:
            return
        for claim in batch.claims:
            self._offenders[claim.queue, claim.lease[0]] = None
        # Forget all but the newest offenders.
        for key in [*self._offenders][:-_MAX_OFFENDERS]:
            self._offenders.pop(key, None)

    def _rerun_or_release(self, findings: crashes.CrashAnalysis) -> None:
        """Fails, reruns or releases the batches that a child's end has interrupted.

        Those that must not start twice fail. The others are rerun in isolation if one of them might
        have caused the child's end and the database responds to the renewal of their leases.
        Otherwise they are released.

        This method makes database requests, so it runs on the dispatcher's loop thread.
        """
        single_attempt_queues = crashes.find_single_attempt_queues(
            self._mq, {e.batch.lane.queue for e in findings.interrupted}
        )
        rerunnable = [
            b
            for b, _ in findings.interrupted
            if not (b.at_most_once or b.lane.queue in single_attempt_queues)
        ]
        rerun = (
            findings.job_may_be_cause
            and rerunnable
            and crashes.refresh_leases(self.dispatcher.renewer, rerunnable)
        )
        if rerun:
            crashes.record_interrupted(self._mq, rerunnable, findings.exit_description)
        with self.lock:
            for each in findings.interrupted:
                if each.batch not in rerunnable:
                    self._fail(each.batch, each.error)
            if rerun:
                log.warning("rerunning %d jobs, each in a process of its own", len(rerunnable))
                self.requeue_or_release(rerunnable, isolated=True)
            else:
                self.dispatcher.release_batches(
                    rerunnable, release_with_reason(findings.exit_description)
                )
        self.monitor.wake()

    def _fail(self, batch: Batch, error: Exception) -> None:
        """Fails an attempt. If the application's callbacks decide the outcome, the batch waits in
        `awaiting_outcome` until a child has called them."""
        batch.ended_at_ms = self._now()
        if (
            batch.lane.queue in self._verdict_queues
            and held_claims(batch)  # it has claims that are neither settled nor lost
            and not self.monitor.killing_all
        ):
            self.awaiting_outcome[batch] = error, self._now() + _VERDICT_MS
        else:
            self._decide_in_supervisor(batch, error)

    def _request_verdicts(self, child: ChildHandle) -> None:
        """Asks the child for each verdict that has not been requested from a child yet."""
        for batch, (error, _) in self.awaiting_outcome.items():
            if batch not in self._assigned:
                assignment = self._assign(batch, child, self._now())
                assignment.prior_failure = error
                messages = [protocol.encode_message(claim.message) for claim in batch.claims]
                fields = protocol.encode_error(error)
                judge = protocol.JudgeFrame(
                    batch.lane.queue, assignment.slot_index, messages, fields
                )
                self.monitor.send(child, judge)

    def decide_overdue_outcomes(self, now: int) -> None:
        """Decides, in the supervisor, the failures for which no child gave a verdict in time. The
        caller holds the lock."""
        for batch, (error, until) in [*self.awaiting_outcome.items()]:
            if now >= until:
                del self.awaiting_outcome[batch]
                if (each := self._assigned.get(batch)) is not None:
                    self.unassign(each)
                self._decide_in_supervisor(batch, error)

    def _decide_in_supervisor(self, batch: Batch, error: Exception) -> None:
        """Settles a failed attempt by the queue's plain settings, without the application's
        callbacks. A job that must not start twice is rejected."""
        claims = held_claims(batch)
        outcomes = dict(OutcomeResolver(batch.lane).outcomes(claims, [error] * len(claims)))
        if batch.at_most_once:
            outcomes = dict.fromkeys(claims, Reject(type(error).__name__, str(error)))
        self.settle_batch(batch, outcomes)

    def is_write_locked(self) -> bool:
        """Returns whether a transaction blocks other writers of the database file.

        It finds out by opening a transaction itself, which can wait a few seconds for the lock. A
        broker's client has no transactions, so with a broker the result is False.
        """
        try:
            with getattr(self._mq, "transaction", nullcontext)():
                return False
        except MqliteError as error:
            return isinstance(error, Unavailable) and error.reason == "database_locked"

    def announce_shutdown(self) -> None:
        with self.lock:
            for child in self.monitor.children:
                child.shared_records.mark_draining()

    def interrupt_for_shutdown(self, batches: Collection[Batch]) -> bool:
        with self.lock:
            for child in self.monitor.children:
                self.monitor.send(child, protocol.CutOff())
        return True

    def running_batches_by_pid(self) -> dict[int, list[Batch]]:
        with self.lock:
            return {
                child.process.pid: [each.batch for each in child.running_assignments()]
                for child in self.monitor.children
            }

    @property
    def is_awaiting_process_exit(self) -> bool:
        return self.monitor.is_waiting_for_exit

    def kill(self) -> None:
        with self.lock:
            self.decide_overdue_outcomes(NEVER)  # treat every awaited verdict as overdue
            self.monitor.kill_busy_children()

    def stop(self) -> None:
        self.monitor.stopped = True
        self.monitor.wake()
