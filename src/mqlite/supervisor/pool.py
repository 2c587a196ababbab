"""The executor that runs handlers in child processes, and decides which batch goes to which child.

The *dispatcher* (`run`) receives messages, passes them to the pool, and stores their outcomes. The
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
from mqlite.receiver.attempts import OutcomeResolver, describe
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.dispatcher.run_loop import Run
from mqlite.receiver.job_records import about
from mqlite.receiver.logins import LoginWatch
from mqlite.receiver.options import ReceiverSettings
from mqlite.receiver.outcomes import RELEASE, Outcome, Reject, released
from mqlite.receiver.reports import log
from mqlite.receiver.state import Batch, Claim, ClaimState, LaneGroup, QueueLane
from mqlite.runtime.locks import new_rlock
from mqlite.supervisor import crashes, protocol
from mqlite.supervisor.child_selector import ChildSelector
from mqlite.supervisor.children import Assignment, ChildControl, ChildHandle
from mqlite.supervisor.crashes import live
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

Offenders = dict[tuple[str, int], None]
"""The messages that have caused a child's end, as an ordered set of (queue name, sequence number).
From then on, any batch with such a message is a suspect."""


class SharedByPools(NamedTuple):
    """The objects that all pools of a supervisor share.

    - `stop_worker`: called when a handler stops the worker; the argument is true for `abandon`.
    - `login`: tracks since when the database has refused the login.
    - `follow`: called with a new child's connection settings (`Hello.store`). It makes the
      supervisor use that child's credentials, and returns False if the child uses another database.
    - `start_ms`: how long the first child took to start.
    """

    offenders: Offenders
    stop_worker: Callable[[bool], object]
    selector: ChildSelector
    relay: LogRelay
    login: LoginWatch
    follow: Callable[[Any], bool]
    start_ms: int


class ChildPool:
    """The `Executor` for one of the worker's `--processes`.

    The dispatcher calls the methods that `receiver.state.Executor` documents. The other public
    methods are for the monitor. Set `run` and then `monitor` before the dispatcher starts.
    """

    dies_with_handlers: Final = False
    run: Run
    monitor: ChildControl

    def __init__(self, mq: BaseMQ, hello: protocol.Hello, shared: SharedByPools) -> None:
        self.hello = hello
        """The first child's description of the application's queues and options."""
        self.shared = shared
        self.lock = new_rlock()
        self.waiting: deque[Batch] = deque()
        """The batches that wait for the main child."""
        self.suspects: deque[Batch] = deque()
        """The batches that wait for an isolated child."""
        self.verdicts: dict[Batch, tuple[Exception, int]] = {}
        """The failed attempts that wait for a verdict, each with its error and deadline."""
        self._mq = mq
        self._now = mq.clock.elapsed
        self._offenders = shared.offenders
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
                fields = None if message is None else protocol.fields_of(message)
                self.monitor.send(
                    child, protocol.Report(queue, protocol.error_fields(error), fields)
                )
                return
        extra = None if message is None else about(message)
        log.warning("queue %r: %s", queue, describe(error), extra=extra)

    def make_claims(self, lane: QueueLane, messages: Sequence[BaseMessage]) -> list[Claim]:
        clock = self._mq.clock
        return [Claim(message, clock) for message in messages]

    def start(self, batches: Sequence[Batch]) -> None:
        with self.lock:
            if self._offenders:
                for batch in batches:
                    (self.suspects if self._is_offender(batch) else self.waiting).append(batch)
            else:
                self.waiting += batches
            self.assign()
            self.monitor.poll_if_prefetched()
        if self.suspects:
            self.monitor.wake()

    def _is_offender(self, batch: Batch) -> bool:
        # A lease is a sequence number and a lock token.
        return any((c.queue, c.lease[0]) in self._offenders for c in batch.claims)

    def assign(self) -> None:
        """Sends waiting batches to the children. The caller holds the lock."""
        main = self.monitor.main
        if main is not None and not main.available:
            main = None
        other_busy_children = [c for c in self.monitor.children if c is not main and c.assignments]
        if main is not None:
            self._request_verdicts(main)
        if not (self.waiting or self.suspects):
            return
        # If only the main child has work, it enforces the concurrency limits itself. So it gets all
        # the batches that it can hold, including those that cannot start yet.
        if not (other_busy_children or self.suspects):
            if main is not None:
                limit = min(len(self.waiting), main.quota, main.slots.free_count)
                self._send(main, [self.waiting.popleft() for _ in range(limit)])
            return
        # The work is spread over several children, so the pool must enforce the limits. `busy`
        # counts each queue's assigned batches, except verdict requests, which run no handler.
        busy = Counter(batch.lane for batch, each in self._assigned.items() if not each.verdict)
        for child in self.monitor.children:
            if child.isolated and child.available and not child.assignments:
                self._send(child, self._within_limits(self.suspects, busy, 1))
        if main is not None:
            busy.update(batch.lane for batch in self.suspects)  # reserve capacity for the suspects
            self._send(main, self._within_limits(self.waiting, busy, main.quota))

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
        its `quota` (--max-jobs-per-child)."""
        now, held, fields_of = self._now(), ClaimState.HELD, protocol.fields_of
        jobs_by_queue: dict[str, list[tuple[int, list[protocol.FieldValues]]]] = defaultdict(list)
        for batch in batches:
            messages = []
            for claim in batch.claims:  # a comprehension would cost a function call per batch
                if claim.state is held:
                    messages.append(fields_of(claim.message))
            if messages:
                jobs_by_queue[batch.lane.queue].append(
                    (self._assign(batch, child, now).ticket, messages)
                )
                child.quota -= 1
            else:  # all of its claims are already settled or lost
                self.finish(batch, {})
        for queue, jobs in jobs_by_queue.items():
            self.monitor.send(
                child, protocol.StartJobs(queue, jobs, self.group.lanes[queue].worker)
            )
        if child.quota <= 0:
            self.monitor.retire(child, "it has reached --max-jobs-per-child", keep_work=True)

    def _assign(self, batch: Batch, child: ChildHandle, now: int) -> Assignment:
        assignment = self._assigned[batch] = Assignment(batch, child, now)
        child.assignments[assignment.ticket] = assignment
        for claim in batch.claims:
            claim.batch, claim.on_lost = batch, self._notify_lost
        return assignment

    def _notify_lost(self, claim: Claim) -> None:
        """Tells the child that runs this claim that the lease was lost or the job was canceled."""
        with self.lock:
            if claim.batch and (each := self._assigned.get(claim.batch)):
                lost = protocol.LostFrame(each.ticket, claim.lease[1], claim.canceled)
                self.monitor.send(each.child, lost)

    def unassign(self, assignment: Assignment) -> None:
        del assignment.child.assignments[assignment.ticket]
        del self._assigned[assignment.batch]

    def note_start(self, assignment: Assignment) -> None:
        """Notifies the dispatcher if shared memory shows that the handler has started."""
        slots, batch = assignment.child.slots, assignment.batch
        if batch.began is None and (began := slots.began(assignment.ticket)):
            batch.timeout_ms = slots.timeout_ms(assignment.ticket)
            batch.once = slots.once(assignment.ticket)
            batch.max_attempts = slots.max_attempts(assignment.ticket)
            self.run.began_at(batch, began)

    def report_starts(self) -> None:
        with self.lock:
            for each in self._assigned.values():
                self.note_start(each)

    def take_back(self, batches: Sequence[Batch]) -> list[Batch]:
        wanted = set(batches)
        with self.lock:
            removed = self.revoke(each for b in batches if (each := self._assigned.get(b)))
            for pending in (self.waiting, self.suspects):
                kept = [batch for batch in pending if batch not in wanted]
                removed += [batch for batch in pending if batch in wanted]
                pending.clear()
                pending.extend(kept)
            self.assign()
        return removed

    def revoke(self, assignments: Iterable[Assignment]) -> list[Batch]:
        """Withdraws the assignments that have not started, and returns their batches. The caller
        holds the lock."""
        by_child: dict[ChildHandle, list[int]] = defaultdict(list)
        for each in assignments:
            if each.verdict is None and not each.child.slots.began(each.ticket):
                by_child[each.child].append(each.ticket)
        removed = []
        for child, tickets in by_child.items():
            revoked = child.slots.revoke(tickets)
            for ticket in revoked:
                removed.append(child.assignments[ticket].batch)
                self.unassign(child.assignments[ticket])
            self.monitor.send(child, protocol.Revoke(revoked))
        return removed

    def put_back(self, batches: Sequence[Batch], *, isolated: bool) -> None:
        """Makes batches wait for a child again, ahead of the others, or releases them during a
        shutdown. With `isolated`, they wait for an isolated child. The caller holds the lock."""
        for batch in batches:
            batch.began = batch.failure = batch.hung_at = None
            batch.ended = 0
        if self.run.stopping:
            self.run.hand_back(batches)
        else:
            (self.suspects if isolated else self.waiting).extendleft(reversed(batches))

    def time_out(self, batch: Batch) -> None:
        with self.lock:
            assignment = self._assigned.get(batch)
            began = assignment.child.slots.began(assignment.ticket) if assignment else 0
            # Ignore a timeout that belongs to an earlier start of this batch.
            if assignment and began and began + batch.timeout_ms <= self._now():
                batch.failure = batch.timeout_error()
                assignment.end_by = min(
                    assignment.end_by, self._now() + batch.lane.settings.grace_ms
                )
                assignment.respond_by = min(
                    assignment.respond_by, self._now() + _TIMEOUT_RESPONSE_MS
                )
                self.monitor.send(assignment.child, protocol.TimeOut(assignment.ticket))

    def hung(self, assignment: Assignment, report: protocol.HungAt) -> None:
        """Handles a child's response to `TimeOut`. The caller holds the lock."""
        batch = assignment.batch
        if batch.failure is None:  # the handler has ended meanwhile, and the ticket was reused
            return
        assignment.respond_by, batch.hung_at = NEVER, report.raised
        if report.raised is not None and report.raised.location:
            blocker = report.blocker and f", while the event loop was running {report.blocker}"
            claim, location = batch.claims[0], report.raised.location
            log.warning(
                "%s timed out at %s%s", claim, location, blocker, extra=about(claim.message)
            )

    def completed(self, child: ChildHandle, reports: Iterable[protocol.Completed]) -> None:
        """Handles a child's reports of attempts that completed their only message. The caller holds
        the lock."""
        batches, slots = [], child.slots
        for report in reports:
            ticket = report.ticket
            batch = child.assignments.pop(ticket).batch
            del self._assigned[batch]
            batch.began, batch.ended = slots.began(ticket), report.ended
            if report.result is not None:
                batch.claims[0].result = msgspec.Raw(report.result)
            batch.max_attempts = slots.max_attempts(ticket)
            slots.free(ticket)
            batches.append(batch)
        self.run.completed(batches)

    def done(self, assignment: Assignment, report: protocol.DoneFrame) -> None:
        """Handles a child's report of an attempt that `completed` does not cover, or of a verdict.
        The caller holds the lock."""
        batch = assignment.batch
        self.note_start(assignment)
        self.unassign(assignment)
        if assignment.verdict is not None:
            self.verdicts.pop(batch, None)
        else:
            batch.ended = report.ended
        # The report identifies each claim by its lock token.
        claims = {claim.lease[1]: claim for claim in batch.claims}
        outcomes = {}
        for result in report.results:
            claim = claims[result.token]
            claim.result = None if result.result is None else msgspec.Raw(result.result)
            claim.reply, claim.raised = result.reply, result.raised
            outcomes[claim] = protocol.outcome_of(result.outcome)
        self.finish(batch, outcomes)

    def finish(self, batch: Batch, outcomes: dict[Claim, Outcome]) -> None:
        """Has the dispatcher store the outcomes of a batch, unless the batch has already ended.
        Claims without an outcome are released, which returns their messages to the queue."""
        # After a timeout, report where the handler hung instead of where the error was raised.
        if (hung_at := batch.hung_at) is not None:
            for claim in batch.claims:
                if claim.raised is not None and claim.raised.error_type == hung_at.error_type:
                    claim.raised = hung_at
        if self.run.ended(batch):
            self.run.settle(batch, [(c, outcomes.get(c, RELEASE)) for c in batch.claims])

    def child_ended(self, child: ChildHandle, code: int) -> None:
        """Fails, reruns or releases the batches of a dead child. The caller holds the lock.

        The child's descendants must be dead too, and all its reports must have been read.
        """
        # Handlers had begun to settle these claims themselves, but will never confirm that.
        # `unhold` lets the supervisor settle them instead.
        for claim in child.settling.values():
            claim.unhold()
        for assignment in child.assignments.values():
            self.note_start(assignment)
        findings = crashes.examine(child, code, self._now())
        unstarted = []
        for assignment in [*child.assignments.values()]:
            if assignment.report is not None:
                # The handler had returned, but left threads or processes running until now.
                assignment.report.ended = self._now()
                self._mark_offender(assignment.batch, child)
                self.done(assignment, assignment.report)
                continue
            self.unassign(assignment)
            if assignment.verdict is None and not child.slots.began(assignment.ticket):
                unstarted.append(assignment.batch)
        self.put_back(unstarted, isolated=child.isolated)
        for batch in findings.canceled:
            self.finish(batch, {})
        # The guilty batches caused the child's end; the interrupted ones are not known to have.
        for batch, error in findings.guilty:
            self._mark_offender(batch, child)
            self._fail(batch, error)
        for batch, _ in findings.interrupted:
            batch.ended = self._now()
        if findings.interrupted and not self.monitor.killing_all:
            self.run.loop.call_soon(partial(self._rerun_or_release, findings))

    def _mark_offender(self, batch: Batch, child: ChildHandle) -> None:
        """Marks the batch's messages to run in isolation from now on. A job that was killed for its
        timeout is marked only if the kill affected other jobs."""
        if batch.failure is not None and not child.had_bystanders:
            return
        for claim in batch.claims:
            self._offenders[claim.queue, claim.lease[0]] = None
        # Forget all but the newest offenders.
        for key in [*self._offenders][:-_MAX_OFFENDERS]:
            self._offenders.pop(key, None)

    def _rerun_or_release(self, findings: crashes.Findings) -> None:
        """Fails, reruns or releases the batches that a child's end has interrupted.

        Those that must not start twice fail. The others are rerun in isolation if one of them might
        have caused the child's end and the database responds to the renewal of their leases.
        Otherwise they are released.

        This method makes database requests, so it runs on the dispatcher's loop thread.
        """
        single_attempt_queues = crashes.single_attempt(
            self._mq, {e.batch.lane.queue for e in findings.interrupted}
        )
        rerunnable = [
            b
            for b, _ in findings.interrupted
            if not (b.once or b.lane.queue in single_attempt_queues)
        ]
        rerun = (
            findings.suspects
            and rerunnable
            and crashes.refresh_leases(self.run.renewer, rerunnable)
        )
        if rerun:
            crashes.record_interrupted(self._mq, rerunnable, findings.cause)
        with self.lock:
            for each in findings.interrupted:
                if each.batch not in rerunnable:
                    self._fail(each.batch, each.error)
            if rerun:
                log.warning("rerunning %d jobs, each in a process of its own", len(rerunnable))
                self.put_back(rerunnable, isolated=True)
            else:
                self.run.hand_back(rerunnable, released(findings.cause))
        self.monitor.wake()

    def _fail(self, batch: Batch, error: Exception) -> None:
        """Fails an attempt. If the application's callbacks decide the outcome, the batch waits in
        `verdicts` until a child has called them."""
        batch.ended = self._now()
        if (
            batch.lane.queue in self._verdict_queues
            and live(batch)  # it has claims that are neither settled nor lost
            and not self.monitor.killing_all
        ):
            self.verdicts[batch] = error, self._now() + _VERDICT_MS
        else:
            self._decide_in_supervisor(batch, error)

    def _request_verdicts(self, child: ChildHandle) -> None:
        """Asks the child for each verdict that has not been requested from a child yet."""
        for batch, (error, _) in self.verdicts.items():
            if batch not in self._assigned:
                assignment = self._assign(batch, child, self._now())
                assignment.verdict = error
                messages = [protocol.fields_of(claim.message) for claim in batch.claims]
                fields = protocol.error_fields(error)
                judge = protocol.JudgeFrame(batch.lane.queue, assignment.ticket, messages, fields)
                self.monitor.send(child, judge)

    def judge_overdue(self, now: int) -> None:
        """Decides, in the supervisor, the failures for which no child gave a verdict in time. The
        caller holds the lock."""
        for batch, (error, until) in [*self.verdicts.items()]:
            if now >= until:
                del self.verdicts[batch]
                if (each := self._assigned.get(batch)) is not None:
                    self.unassign(each)
                self._decide_in_supervisor(batch, error)

    def _decide_in_supervisor(self, batch: Batch, error: Exception) -> None:
        """Settles a failed attempt by the queue's plain settings, without the application's
        callbacks. A job that must not start twice is rejected."""
        claims = live(batch)
        outcomes = dict(OutcomeResolver(batch.lane).outcomes(claims, [error] * len(claims)))
        if batch.once:
            outcomes = dict.fromkeys(claims, Reject(type(error).__name__, str(error)))
        self.finish(batch, outcomes)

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

    def drain(self) -> None:
        with self.lock:
            for child in self.monitor.children:
                child.slots.note_drain()

    def cut_off(self, batches: Collection[Batch]) -> bool:
        with self.lock:
            for child in self.monitor.children:
                self.monitor.send(child, protocol.CutOff())
        return True

    def children(self) -> dict[int, list[Batch]]:
        with self.lock:
            return {
                child.process.pid: [each.batch for each in child.running()]
                for child in self.monitor.children
            }

    @property
    def ending(self) -> bool:
        return self.monitor.ending

    def kill(self) -> None:
        with self.lock:
            self.judge_overdue(NEVER)  # treat every awaited verdict as overdue
            self.monitor.kill_busy()

    def stop(self) -> None:
        self.monitor.stopped = True
        self.monitor.wake()
