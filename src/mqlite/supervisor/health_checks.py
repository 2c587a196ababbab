"""The checks that a worker's supervisor makes periodically on each live child process.

The supervisor receives messages, and sends them to child processes that run the handlers. The
messages for one handler call form a batch. An `Assignment` is a batch that was sent to a child. The
checks look for three problems:

- An *overdue* handler: it was asked to stop, and is still running after a grace period.
- A child that uses too much memory.
- An assignment that the child does not start in time. Its messages return to their queue.

For the first two, the child is *retired*, which means that it gets no new work. It then exits after
its last job, or is killed at a deadline.
"""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from mqlite.errors import MqliteError, Unavailable
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.reports import log
from mqlite.supervisor import protocol
from mqlite.supervisor.children import Assignment, ChildHandle, lease_deadline
from mqlite.supervisor.crashes import describe_overdue, is_canceled_or_expired
from mqlite.supervisor.pool import ChildPool
from mqlite.supervisor.pool_context import ChildControl

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_MIN_AGE_TO_CHECK_MS: Final = 25
"""Younger assignments are not checked. Most quick jobs end before they reach this age."""
_START_TIMEOUT_MS: Final = 1000
"""An assignment that the child has not started within this time returns to its queue."""
_ABOUT_TO_TIME_OUT_MS: Final = 1000
"""Killing a child also ends the handlers that are not overdue. If such a handler is this close to
its own timeout, it was about to fail anyway, and does not count as harmed by the kill."""
_ISOLATED_IDLE_TIMEOUT_MS: Final = 1000
"""A job that is suspected of crashing its process runs alone, in an *isolated* child. Such a child
is retired after this long without work."""


class ChildHealthChecker:
    """Checks the children of one pool. Times are milliseconds of the monotonic clock."""

    def __init__(self, pool: ChildPool, monitor: ChildControl, max_memory_bytes: int) -> None:
        self._pool = pool
        self._monitor = monitor
        """The object that starts, retires and stops the pool's children."""
        self._max_memory_bytes = max_memory_bytes

    def check(self, child: ChildHandle, now: int) -> None:
        """Checks a child, and ends it if necessary. The caller holds the pool's lock.

        The individual checks only retire the child or schedule a kill. `_exit_or_kill_if_due` then
        ends the process when its time has come.
        """
        # The assignments are in the order in which they were sent, so the old ones come first.
        old_assignments = [
            *takewhile(
                lambda assignment: now - assignment.sent_at_ms >= _MIN_AGE_TO_CHECK_MS,
                child.assignments.values(),
            )
        ]
        self._sync_starts_and_leases(child, old_assignments, now)
        # To save time, look at the running handlers only if an assignment is old enough, or if the
        # child has stopped taking new work.
        needs_handler_checks = old_assignments or not child.available
        running = child.running_assignments() if needs_handler_checks else []
        self._check_overdue_handlers(child, running, now)
        if self._max_memory_bytes and running:
            self._check_memory(child, running, now)
        self._release_if_not_started(child, old_assignments, now)
        if self._monitor.stopped or self._is_unneeded_isolated_child(child, now):
            child.retire()
        self._exit_or_kill_if_due(child, now, is_running_handler=bool(running))

    def _sync_starts_and_leases(
        self, child: ChildHandle, assignments: list[Assignment], now: int
    ) -> None:
        """Reads from shared memory which handlers have started, and writes there when their leases
        end. If a job was canceled or its lease has expired, this also starts the grace period in
        which its handler must stop."""
        for assignment in assignments:
            batch = assignment.batch
            self._pool.record_start_if_started(assignment)
            child.shared_slots.set_lease_deadline(assignment.slot_index, lease_deadline(batch))
            if assignment.grace_deadline_ms == NEVER and is_canceled_or_expired(batch):
                # The batch's `lane` holds the state and settings of its queue.
                assignment.grace_deadline_ms = now + batch.lane.settings.grace_ms

    def _check_overdue_handlers(
        self, child: ChildHandle, running: list[Assignment], now: int
    ) -> None:
        """Retires a child that has overdue handlers, and schedules its kill. If those handlers stop
        before then, the kill is canceled."""
        overdue = [assignment for assignment in running if assignment.is_overdue(now)]
        if overdue:
            other_running = [assignment for assignment in running if assignment not in overdue]
            self._retire_and_schedule_kill(child, overdue, other_running, now)
        child.note_overdue(bool(overdue), may_cancel_kill=not self._monitor.killing_all)

    def _retire_and_schedule_kill(
        self,
        child: ChildHandle,
        overdue: list[Assignment],
        other_running: list[Assignment],
        now: int,
    ) -> None:
        """Retires a child that has overdue handlers, and sets the time of its kill. The child's
        other running jobs first get time to finish. That time is `drain_ms`, the setting that also
        limits the wait at a shutdown."""
        reason = describe_overdue(child, overdue, now)
        has_unstarted = len(child.assignments) > len(overdue) + len(other_running)
        if not child.retired or has_unstarted:
            self._monitor.retire(child, reason)  # also moves unstarted work to another child
        child.overdue_handler_affected_others |= any(
            _runs_normally(assignment, now) for assignment in other_running
        )
        newly_overdue = not child.has_overdue_handler
        if other_running and newly_overdue:
            # Testing the database lock can take seconds, so another thread does it.
            self._pool.dispatcher.loop.call_soon(
                partial(self._kill_if_database_locked, child, reason)
            )
        drain_ms = max(
            (assignment.batch.lane.settings.drain_ms for assignment in other_running), default=0
        )
        # There are three cases:
        # - Other jobs are running. Kill the child after `drain_ms`.
        # - The child has only overdue handlers. `drain_ms` is 0, so the kill is immediate.
        # - No other job is running, but the child still has other assignments. Schedule nothing
        #   yet; a later check decides.
        has_only_overdue = len(child.assignments) == len(overdue)
        if other_running or has_only_overdue:
            child.schedule_kill(now + drain_ms, reason)

    def _kill_if_database_locked(self, child: ChildHandle, reason: str) -> None:
        """Kills a child with an overdue handler at once if the database is locked.

        That handler might hang in a transaction, which blocks every writer of the file. The child's
        other jobs then cannot finish either, so waiting for them would be useless.
        """
        if _is_database_write_locked(self._pool.mq):
            with self._pool.lock:
                if child.has_overdue_handler:
                    child.schedule_immediate_kill(f"{reason}, and the database is locked")

    def _check_memory(self, child: ChildHandle, running: list[Assignment], now: int) -> None:
        """Retires a child that uses too much memory. If its running jobs would exceed the limit
        even in a new child, this also schedules a kill."""
        used_bytes = child.process.resident_memory_bytes()
        if used_bytes <= self._max_memory_bytes:
            return
        if not child.retired:
            self._monitor.retire(child, "it uses more than --max-memory-per-child")
        # Estimate what the running jobs would use in a new child: its initial size, plus the growth
        # since they started.
        bytes_before_jobs = min(
            child.shared_slots.memory_bytes_at_start(assignment.slot_index)
            for assignment in running
        )
        bytes_in_new_child = child.initial_memory_bytes + used_bytes - bytes_before_jobs
        grace_ms = max(assignment.batch.lane.settings.grace_ms for assignment in running)
        child.schedule_kill_if_over_memory(
            now, used_bytes, bytes_in_new_child, self._max_memory_bytes, grace_ms
        )

    def _release_if_not_started(
        self, child: ChildHandle, assignments: list[Assignment], now: int
    ) -> None:
        """Releases the messages that the child has not started in time, for example because a job
        holds the GIL. Other workers can then run them."""
        late = [
            assignment
            for assignment in assignments
            if now - assignment.sent_at_ms > _START_TIMEOUT_MS
            and assignment.slot_index in child.assignments
        ]
        if batches := self._pool.revoke_unstarted(late):
            child.record_stall(now)
            self._monitor.update_receive_pause()
            self._pool.dispatcher.release_batches(batches)

    def _is_unneeded_isolated_child(self, child: ChildHandle, now: int) -> bool:
        is_ready = child.hello is not None  # a child sends `hello` once it has started up
        is_idle = not child.assignments and now - child.last_heard_at > _ISOLATED_IDLE_TIMEOUT_MS
        return child.isolated and is_ready and is_idle and not self._pool.waiting_for_isolation

    def _exit_or_kill_if_due(
        self, child: ChildHandle, now: int, *, is_running_handler: bool
    ) -> None:
        """Tells the child to exit, or kills it, if the time for either has come."""
        # A child may write the supervisor's log records, and must stay alive until it has done so.
        log_relay = self._pool.shared.log_relay
        has_pending_work = bool(child.assignments) or log_relay.needs_child(
            child, now, is_last_child=self._monitor.stopped
        )
        action = child.next_action(
            now, is_running_handler=is_running_handler, has_pending_work=has_pending_work
        )
        if action == "exit":
            self._monitor.send(child, protocol.Exit())
        elif action == "kill":
            if child.hello is not None:
                log.warning("killing process %d: %s", child.process.pid, child.kill_reason)
            child.process.kill()


def _runs_normally(assignment: Assignment, now: int) -> bool:
    """Returns whether the handler was not asked to stop, and is not about to time out."""
    batch = assignment.batch
    times_out_at = (batch.began_at or now) + (batch.timeout_ms or NEVER)
    return assignment.grace_deadline_ms == NEVER and times_out_at - now > _ABOUT_TO_TIME_OUT_MS


def _is_database_write_locked(mq: BaseMQ) -> bool:
    """Returns whether a transaction blocks other writers of the database file.

    It finds out by opening a transaction itself, which can wait a few seconds for the lock. A
    broker's client has no transactions, so with a broker the result is False.
    """
    try:
        with getattr(mq, "transaction", nullcontext)():
            return False
    except MqliteError as error:
        return isinstance(error, Unavailable) and error.reason == "database_locked"
