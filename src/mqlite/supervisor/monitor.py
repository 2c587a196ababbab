"""Monitors a pool's child processes: starts them, reads their reports, and ends them.

A *pool* runs the jobs of one of the worker's `--processes`. The *dispatcher* (`pool.dispatcher`) receives
messages for it, and its loop thread reads reports as they arrive. The dispatcher's watchdog
thread makes all checks. It also reads reports, so that timeouts, kills and crashes are handled even
while the loop thread waits for the database.

A child has one of three roles. The *main* child gets new work. An *isolated* child runs one
*suspect*, a job that might crash its process. A *retired* child only finishes its jobs.

A child's work consists of *assignments*. Each holds a batch (the messages of one handler call), and
is identified by a *ticket*: the index of its record in `shared_records`, the memory shared with that child.
"""

from __future__ import annotations

from functools import partial
from itertools import takewhile
from typing import Final

from mqlite.clock import Clock
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.reports import log
from mqlite.supervisor import protocol
from mqlite.supervisor.children import Assignment, ChildHandle, ChildOptions, lease_deadline
from mqlite.supervisor.crashes import describe_overdue, is_canceled_or_expired
from mqlite.supervisor.pool import ChildPool
from mqlite.supervisor.processes import describe_exit, reap_orphans
from mqlite.supervisor.start_watch import ChildStartBackoff

_BUSY_MS: Final = 25
"""The interval between checks while a child has work."""
_RECENT_MS: Final = 100
"""The interval between checks shortly after a job has ended. While the next check is at most this
far away, sending a job need not wake the watchdog."""
_IDLE_MS: Final = 1000
"""The interval between checks at all other times."""
_STALLED_MS: Final = 1000
"""A batch that a child has not started within this time is released to its queue."""
_NEW_LOGIN_MS: Final = 3000
"""While the database refuses the login, the main child is replaced at this age."""
_MAX_ISOLATED: Final = 4
"""The maximum number of isolated children in a pool, not counting retired ones."""
_MAX_SPARE_ISOLATED: Final = 2
"""How many isolated children can be starting or waiting for a suspect at one time."""
_ISOLATED_IDLE_MS: Final = 1000
"""How long an isolated child stays without work before it is retired."""


class ChildConfigurationChanged(Exception):
    """A new child has different handlers, options or database than the first child. The message
    says which."""


class Monitor:
    """Manages the children of one pool. `main` is the child that gets new work.

    Callers must hold the pool's lock, except for `wake`, `is_waiting_for_exit` and `close`. The callbacks
    `_on_timer`, `_on_readable` and `_kill_if_locking` take it themselves.
    """

    def __init__(
        self, pool: ChildPool, options: ChildOptions, clock: Clock, first: ChildHandle | None
    ) -> None:
        """`first` is a child that is already running and ready, if there is one."""
        self.children: list[ChildHandle] = []
        self.main = first
        self.killing_all = self.stopped = False
        """`killing_all` is set once `kill_busy_children` has been called. `stopped` is set once the pool has
        shut down: all children are then retired, and none is started."""
        self._pool = pool
        self._relay = pool.shared.log_relay
        """Passes the supervisor's log records to a child, which writes them."""
        self._selector = pool.shared.selector
        self._start_watch = ChildStartBackoff(pool.shared.first_start_duration_ms)
        """Tracks crashes and failed starts, and says when the next child may be started."""
        self._options = options
        self._now = clock.elapsed
        self._timer = pool.dispatcher.watchdog.add(self._on_timer)
        self.wake = self._timer.wake
        """Makes the watchdog check the children now."""
        self._had_ready_child = False
        """Whether a child has been ready before. Later ones might load different settings."""
        self._relay.wakers.append(self.wake)
        if first is not None:
            self._add(first)
            self._on_hello(first)
        self._update_claim_pause()
        self.wake()

    def send(self, child: ChildHandle, message: protocol.ToChild) -> None:
        child.send(message)
        if child.unsent_bytes:
            self._selector.request_update()
        # The child has work now, so make sure that a check is due soon.
        if self._timer.due_at_clock_ms > (now := self._now()) + _RECENT_MS:
            self._timer.schedule_by(now + _BUSY_MS)

    def retire(self, child: ChildHandle, reason: str, *, keep_work: bool = False) -> None:
        """Stops sending work to a child. Unless `keep_work` is set, its batches that have not
        started go to another child."""
        if child.retire() and not self._pool.dispatcher.stopping:
            log.info("replacing process %d: %s", child.process.pid, reason)
        if not keep_work:
            unstarted = self._pool.revoke_unstarted([*child.assignments.values()])
            self._pool.requeue_or_release(unstarted, isolated=child.isolated)
        self._update_claim_pause()
        self.wake()

    def kill_busy_children(self) -> None:
        """Has the children that still have work killed at the next check (time 0 is always due)."""
        self.killing_all = True
        for child in self.children:
            if child.assignments:
                child.schedule_kill(0, "the worker is stopping")
        self.wake()

    @property
    def is_waiting_for_exit(self) -> bool:
        """Whether a stop or kill is still waiting for a child to exit."""
        return any(self.stopped or (self.killing_all and c.assignments) for c in self.children)

    def close(self) -> None:
        """Kills any remaining children. Some remain only if the supervisor has failed."""
        self._relay.wakers.remove(self.wake)
        while self.children:
            child = self.children.pop()
            child.process.kill()
            child.process.close()

    def _on_timer(self, now: int) -> int:
        """Makes all checks, on the watchdog thread. Returns the time of the next check."""
        with self._pool.lock:
            try:
                self._check_all(now)
                self._dispatch_pending()
            except Exception:
                for child in self.children:
                    child.process.kill()
                self.children.clear()
                self._pool.dispatcher.abandon()
                raise
            interval_ms = self._check_interval_ms(now)
        # Align the time, so that the checks of all pools share one wake-up.
        return (now // interval_ms + 1) * interval_ms

    def _on_readable(self, child: ChildHandle) -> None:
        with self._pool.lock:
            if child.unsent_bytes:
                child.flush()
                self._selector.request_update()
            self._read(child, to_the_end=False)
            self._dispatch_pending()

    def _dispatch_pending(self) -> None:
        """Sends the waiting log records and batches to the children."""
        if self._relay.has_held_records:
            # Offer the log records to the main child first.
            self._relay.offer_held_records(
                sorted(self.children, key=lambda c: c is not self.main), self._now()
            )
            self._selector.request_update()  # a child may now have `unsent_bytes` data
        self._pool.assign_waiting_batches()
        self._update_claim_pause()
        self.poll_if_prefetched()

    def poll_if_prefetched(self) -> None:
        """Polls the main child's shared memory for completions only while it has *prefetched* jobs,
        which wait for a running one to end.

        Such jobs end in quick succession, so polling costs less than waking up for each one.
        """
        polled = self._selector.polled_children
        for child in self.children:
            if (should_poll := child is self.main and _has_prefetched(child)) != (child in polled):
                child.shared_records.set_supervisor_polling(should_poll)
                polled.add(child) if should_poll else polled.discard(child)
                self._selector.set()
                # A report being written to shared memory right now wakes no one, so check soon.
                self._timer.schedule_by(self._now() + _BUSY_MS)

    def _update_claim_pause(self) -> None:
        """Pauses receiving messages while there is no available main child, and resumes it
        otherwise."""
        if (paused := self.main is None or not self.main.available) != self._pool.group.paused:
            self._pool.dispatcher.set_paused(self._pool.group, paused)

    def _read(self, child: ChildHandle, *, to_the_end: bool = True) -> None:
        """Handles the child's new reports, from shared memory and from its socket."""
        pool = self._pool
        now, was_connected = self._now(), child.connected
        completed = [protocol.Completed(*each) for each in child.shared_records.drain_completions()]
        for message in child.read(detect_close=to_the_end):
            # `record_message` marks a stalled child as able to start jobs again. `Logged` is no evidence
            # of that, because the child logs on a separate thread.
            if isinstance(message, protocol.Logged):
                self._relay.record_acknowledgement(child, message.count)
                continue
            child.record_message(now)
            match message:
                case protocol.Completed():
                    completed.append(message)
                case protocol.DoneFrame():
                    self._on_done(child, message)
                case protocol.HungAt(ticket) if each := child.assignments.get(ticket):
                    pool.on_timeout_report(each, message)
                case protocol.Skipped(ticket):
                    if (each := child.assignments.get(ticket)) is not None:
                        pool.unassign(each)
                        pool.requeue_or_release([each.batch], isolated=child.isolated)
                    child.shared_records.free(ticket)
                case protocol.SettlingFrame(ticket, token) if each := child.assignments.get(ticket):
                    # The handler is ending the message's delivery itself.
                    for claim in each.batch.claims:
                        if (
                            claim.lease[1] == token and claim.try_begin_settlement()
                        ):  # `lease[1]` is the lock token
                            child.claims_being_settled[token] = claim
                case protocol.SettledFrame(token, outcome, dead) if (
                    token in child.claims_being_settled
                ):
                    claim = child.claims_being_settled.pop(token)
                    if outcome is None:
                        claim.abort_settling()
                    else:
                        claim.record_handler_settlement(protocol.decode_outcome(outcome), dead=dead)
                case protocol.Hello():
                    child.hello = message
                    self._on_hello(child)
                case protocol.Failed():
                    child.startup_failure = message
                case protocol.Retire(reason):
                    self.retire(child, reason)
                case protocol.StopWorker(abandon):
                    pool.shared.stop_worker(abandon)
                    self.retire(child, "a handler has stopped it")
        if completed:
            child.last_batch_ended_at_ms = completed[-1].ended
            pool.on_completed_reports(child, completed)
        if was_connected and not child.connected:
            self._selector.request_update()
            self.wake()
        elif completed and child.retired:
            self.wake()

    def _on_hello(self, child: ChildHandle) -> None:
        """Marks a child as ready. Fails the worker if the child declares other queues or options
        than the first child, or uses another database."""
        assert child.hello is not None
        child.process.pid = child.hello.pid
        child.initial_memory_bytes = child.process.resident_memory_bytes()
        self.wake()
        child.mark_ready(self._now())
        if not child.isolated:
            self._start_watch.record_ready()
        # `adopt_store_settings` adopts the child's credentials, or returns False for another database.
        change = ""
        if not child.hello.has_same_queues_and_pool(self._pool.hello):
            change = "declares other queues or options"
        elif self._had_ready_child and not self._pool.shared.adopt_store_settings(
            child.hello.store
        ):
            change = "uses another database"
        self._had_ready_child = True
        if change:
            child.retire()
            self._pool.dispatcher.stop_with_error(ChildConfigurationChanged(change))

    def _on_done(self, child: ChildHandle, report: protocol.DoneFrame) -> None:
        """Handles the report of an attempt that was not a plain completion."""
        child.last_batch_ended_at_ms = report.ended
        if (assignment := child.assignments.get(report.ticket)) is not None:
            interrupted = assignment.batch.forced_error is not None or is_canceled_or_expired(
                assignment.batch
            )
            # With a `prior_failure`, the child only decided the outcome of a failure, and ran no handler.
            if (
                interrupted
                and assignment.prior_failure is None
                and self._left_work_running(assignment, report)
            ):
                # The handler has returned, so only a kill stops what it left running. An `grace_deadline_ms`
                # of 0 makes it overdue at once. The report is applied when the child has ended.
                assignment.deferred_report, assignment.grace_deadline_ms = report, 0
                self.wake()
                return
            self._pool.on_attempt_report(assignment, report)
        child.shared_records.free(report.ticket)
        if child.retired and not child.assignments:
            self.wake()

    def _left_work_running(self, assignment: Assignment, report: protocol.DoneFrame) -> bool:
        """Returns whether an interrupted handler might have left threads or processes running."""
        child = assignment.child
        took_s = (self._now() - child.shared_records.started_at(assignment.slot_index)) / 1000
        # A new process can be attributed to this handler only if no other handler is running.
        alone = len(child.running_assignments()) == 1
        return report.leftover or (alone and child.process.has_descendants_since(took_s))

    def _check_all(self, now: int) -> None:
        for child in [*self.children]:
            if (code := child.process.poll()) is not None:
                self._reap(child, code, now)
            else:
                self._check_child(child, now)
        reap_orphans()
        self._check_login(now)
        if self.main is not None and self.main.retired:
            self.main = None
        self._update_claim_pause()  # pause first, because starting a process takes a while
        self._check_starts(now)
        self._pool.decide_overdue_outcomes(
            now
        )  # decides the failures that no child has decided in time
        if not self.stopped and now >= self._start_watch.next_start_at_ms:
            self._spawn_missing(now)

    def _check_interval_ms(self, now: int) -> int:
        pool = self._pool
        busy = any(c.assignments or not c.available for c in self.children)
        if (
            busy
            or pool.waiting_for_main
            or pool.waiting_for_isolation
            or self.main is None
            or self._relay.has_held_records
        ):
            return _BUSY_MS
        recent = any(now - child.last_batch_ended_at_ms < _RECENT_MS for child in self.children)
        return _RECENT_MS if recent else _IDLE_MS

    def _check_starts(self, now: int) -> None:
        """Updates the pool's `problem`, which says why it has no ready main child."""
        if self._pool.dispatcher.stopping or (
            self.main is not None and self.main.hello is not None
        ):
            self._start_watch.record_ready()
            self._pool.group.unavailable_reason = ""
        else:
            self._pool.group.unavailable_reason = self._start_watch.check_start_problem(now)

    def _check_login(self, now: int) -> None:
        """Replaces the main child while the login is refused, because only a new child reads new
        credentials."""
        main = self.main
        if (
            self._pool.shared.login_watch.refused_since_ms is None
            or main is None
            or main.ready_at is None
        ):
            return
        if not main.retired and now - main.ready_at >= _NEW_LOGIN_MS:
            self.retire(main, "the database refuses the login")

    def _check_child(self, child: ChildHandle, now: int) -> None:
        """Checks a live child for overdue handlers, excess memory and stalls, and ends it if
        necessary."""
        self._read(child)
        # Check only batches that were sent a while ago. Most quick jobs end before that.
        aged_assignments = [
            *takewhile(
                lambda assignment: now - assignment.sent_at_ms >= _BUSY_MS,
                child.assignments.values(),
            )
        ]
        for assignment in aged_assignments:
            self._pool.note_start(assignment)
            # Let the child see any renewal of the leases.
            child.shared_records.set_lease_deadline(
                assignment.slot_index, lease_deadline(assignment.batch)
            )
            if assignment.grace_deadline_ms == NEVER and is_canceled_or_expired(assignment.batch):
                assignment.grace_deadline_ms = now + assignment.batch.lane.settings.grace_ms
        running = child.running_assignments() if aged_assignments or not child.available else []
        # A handler is overdue if it was asked to stop and its grace period (`grace_deadline_ms`) is over.
        if overdue := [assignment for assignment in running if assignment.is_overdue(now)]:
            self._end_overdue(
                child, overdue, [other for other in running if other not in overdue], now
            )
        child.note_overdue(bool(overdue), may_cancel_kill=not self.killing_all)
        if self._options.max_memory_bytes and running:
            self._check_memory(child, running, now)
        self._take_back_late(child, aged_assignments, now)
        is_idle_isolated = (
            child.isolated and child.hello and now - child.last_message_at > _ISOLATED_IDLE_MS
        )
        if self.stopped or (
            is_idle_isolated and not child.assignments and not self._pool.waiting_for_isolation
        ):
            child.retire()
        is_needed = child.assignments or self._relay.needs_child(
            child, now, is_last_child=self.stopped
        )
        order = child.next_action(
            now, is_running_handler=bool(running), has_pending_work=bool(is_needed)
        )
        if order == "exit":
            self.send(child, protocol.Exit())
        elif order == "kill":
            if child.hello is not None:
                log.warning("killing process %d: %s", child.process.pid, child.kill_reason)
            child.process.kill()

    def _end_overdue(
        self, child: ChildHandle, overdue: list[Assignment], others: list[Assignment], now: int
    ) -> None:
        """Retires a child in which a handler has not stopped within its grace period, and schedules
        its kill. The other jobs get their drain timeout to finish, as at a shutdown."""
        reason = describe_overdue(child, overdue, now)
        # A child that is already retired may still have assignments that have not started. Retiring
        # it again withdraws them.
        if not child.retired or len(child.assignments) > len(overdue) + len(others):
            self.retire(child, reason)
        # Bystanders are healthy jobs that share the child with an overdue one.
        child.had_other_jobs_when_overdue |= any(_runs_normally(each, now) for each in others)
        if others and not child.has_overdue_handler:
            # The handler has only now become overdue. Find out once whether the database is locked.
            # That can take seconds, so it is not done on the watchdog thread.
            self._pool.dispatcher.loop.call_soon(partial(self._kill_if_locking, child, reason))
        wait_ms = max((each.batch.lane.settings.drain_ms for each in others), default=0)
        # Schedule the kill, unless it would be immediate and the child has further assignments,
        # such as a request to decide the outcome of a failed attempt.
        if others or len(child.assignments) == len(overdue):
            child.schedule_kill(now + wait_ms, reason)

    def _kill_if_locking(self, child: ChildHandle, reason: str) -> None:
        """Kills the child immediately if the database is locked.

        The overdue job might hang in a transaction. It then blocks every writer of the file,
        including the other jobs in its process, so waiting for those jobs would be useless.
        """
        if self._pool.is_write_locked():
            with self._pool.lock:
                if child.has_overdue_handler:
                    child.schedule_kill(0, f"{reason}, and the database is locked")

    def _check_memory(self, child: ChildHandle, running: list[Assignment], now: int) -> None:
        memory_limit = self._options.max_memory_bytes
        memory = child.process.resident_memory_bytes()
        if memory <= memory_limit:
            return
        if not child.retired:
            self.retire(child, "it uses more than --max-memory-per-child")
        # Estimate what the running jobs would use in a new child: its initial size, plus the growth
        # since they started.
        needed = (
            child.initial_memory_bytes
            + memory
            - min(child.shared_records.memory_bytes_at_start(e.slot_index) for e in running)
        )
        grace_ms = max(each.batch.lane.settings.grace_ms for each in running)
        child.schedule_kill_if_over_memory(now, memory, needed, memory_limit, grace_ms)

    def _take_back_late(
        self, child: ChildHandle, aged_assignments: list[Assignment], now: int
    ) -> None:
        """Releases the batches that the child has not started in time, for example because a job
        holds the GIL. Other workers can then run them."""
        late = [
            assignment
            for assignment in aged_assignments
            if now - assignment.sent_at_ms > _STALLED_MS
            and assignment.slot_index in child.assignments
        ]
        if batches := self._pool.revoke_unstarted(late):
            child.record_stall(now)
            self._update_claim_pause()
            self._pool.dispatcher.release_batches(batches)

    def _reap(self, child: ChildHandle, code: int, now: int) -> None:
        """Cleans up after a child has exited, and lets the pool deal with its batches."""
        self._read(child)
        child.connected = False
        del self._selector.read_callbacks[child]
        self._selector.polled_children.discard(child)
        self._selector.request_update()
        child.process.close()
        self.children.remove(child)
        self._relay.record_acknowledgement(
            child, 0
        )  # its unacknowledged log records go to another child
        if child is self.main:
            self.main = None
        if not child.is_exiting_or_killed or (child.hello is None and not self.stopped):
            self._on_unexpected_exit(child, code, now)
        self._pool.on_child_exit(child, code)

    def _on_unexpected_exit(self, child: ChildHandle, code: int, now: int) -> None:
        if child.hello is None:
            failure = child.startup_failure or protocol.Failed(f"it {describe_exit(code)}")
            self._on_start_failure(failure, now)
            return
        worked = bool(child.last_batch_ended_at_ms or child.running_assignments())
        pause_ms = self._start_watch.record_crash(now, child.started_at, started_any_job=worked)
        text = "a process exited with code %d; restarting it in %g s; process %d %s"
        log.warning(text, code, pause_ms / 1000, child.process.pid, describe_exit(code))

    def _on_start_failure(self, failure: protocol.Failed, now: int) -> None:
        """Delays the next start, and releases the batches that have no child to run them."""
        pause_ms = self._start_watch.record_start_failure(
            failure.reason, now, database_unavailable=bool(failure.unavailable)
        )
        text = "a process failed to start; retrying in %g s: %s"
        log.error(text, pause_ms / 1000, failure.reason)
        self._relay.shorten_hold(now)
        pool = self._pool
        pool.dispatcher.release_batches(
            [*pool.waiting_for_isolation, *(() if self.main else pool.waiting_for_main)]
        )
        pool.waiting_for_isolation.clear()
        if self.main is None:
            pool.waiting_for_main.clear()

    def _spawn_missing(self, now: int) -> None:
        """Starts a main child if there is none, and an isolated child if suspects are waiting."""
        pool = self._pool
        isolated = [child for child in self.children if child.isolated and not child.retired]
        spare = [child for child in isolated if not child.assignments]
        try:
            # Even during a shutdown, failed attempts (`awaiting_outcome`) need a child to decide them.
            if self.main is None and (pool.awaiting_outcome or not pool.dispatcher.stopping):
                self.main = self._add(ChildHandle(self._options, now))
            if (
                len(spare) < min(len(pool.waiting_for_isolation), _MAX_SPARE_ISOLATED)
                and len(isolated) < _MAX_ISOLATED
            ):
                self._add(ChildHandle(self._options, now, isolated=True))
        except OSError as error:
            self._on_start_failure(protocol.Failed(str(error)), now)

    def _add(self, child: ChildHandle) -> ChildHandle:
        self.children.append(child)
        self._selector.read_callbacks[child] = self._on_readable
        self._selector.request_update()
        return child


def _has_prefetched(child: ChildHandle) -> bool:
    """Returns whether the child has batches that wait for a running one to end, judging by its
    newest assignment."""
    last = next(reversed(child.assignments.values()), None)
    if last is None or child.shared_records.started_at(last.slot_index):
        return False
    return len(child.assignments) > last.batch.lane.concurrency


def _runs_normally(assignment: Assignment, now: int) -> bool:
    """Returns whether the job is neither interrupted nor about to time out."""
    batch = assignment.batch
    left_ms = (batch.began_at or now) + (batch.timeout_ms or NEVER) - now
    return assignment.grace_deadline_ms == NEVER and left_ms > _STALLED_MS
