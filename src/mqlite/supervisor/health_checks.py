"""The checks that a worker's supervisor makes periodically on each live child process.

The checks look for three problems:

- An *overdue* handler. A handler is asked to stop when, for example, its job times out or is
  canceled. The handler is overdue if it is still running after a grace period.
- A child that uses too much memory.
- An assignment that the child does not start in time. Its messages return to their queue.

For the first two problems, the supervisor *retires* the child, which means that the child gets no
new work. A retired child exits after its last job, or is killed at a deadline.
"""

from __future__ import annotations

from itertools import takewhile
from typing import Final

from mqlite.receiver.backoff import NEVER
from mqlite.receiver.reports import log
from mqlite.supervisor import protocol
from mqlite.supervisor.child_state import ChildState
from mqlite.supervisor.children import (
    START_TIMEOUT_MS,
    Assignment,
    ChildHandle,
    is_canceled_or_expired,
    lease_deadline,
)
from mqlite.supervisor.overdue_handlers import OverdueHandlerChecker
from mqlite.supervisor.pool import ChildPool
from mqlite.supervisor.pool_context import ChildControl

_MIN_AGE_TO_CHECK_MS: Final = 25
"""An assignment counts as *old* from this age. Most checks skip the younger ones, because quick
jobs end before they get old."""
_ISOLATED_IDLE_TIMEOUT_MS: Final = 1000
"""A job that is suspected of crashing its process runs alone, in an *isolated* child. Such a child
is retired after this long without work."""


class ChildHealthChecker:
    """Checks the children of one pool. Times are milliseconds of the monotonic clock."""

    def __init__(self, pool: ChildPool, child_control: ChildControl, max_memory_bytes: int) -> None:
        self._pool = pool
        self._child_control = child_control
        self._max_memory_bytes = max_memory_bytes  # 0 for no limit
        self._overdue_handlers = OverdueHandlerChecker(pool, child_control)

    def check(self, child: ChildHandle, now: int) -> None:
        """Checks a child, and ends it if necessary. The caller holds the pool's lock.

        The individual checks never end the process. They only retire the child or set a time for
        killing it. The last step, `_exit_or_kill_if_due`, ends the process.
        """
        old_assignments = _old_enough_to_check(child, now)
        self._sync_starts_and_leases(child, old_assignments, now)
        # A child that accepts work, and has no old assignments, is idle or running quick jobs. To
        # save time, its handlers are not checked.
        is_keeping_up = not old_assignments and child.available
        running = [] if is_keeping_up else child.running_assignments()
        self._overdue_handlers.check(child, running, now)
        if self._max_memory_bytes and running:
            self._check_memory(child, running, now)
        self._release_if_not_started(child, old_assignments, now)
        pool_has_shut_down = self._child_control.stopped
        if pool_has_shut_down or self._is_unneeded_isolated_child(child, now):
            child.retire()
        self._exit_or_kill_if_due(child, now, is_running_handler=bool(running))

    def _sync_starts_and_leases(
        self, child: ChildHandle, assignments: list[Assignment], now: int
    ) -> None:
        """Exchanges information with the child through shared memory.

        The supervisor reads which handlers have started, and writes the current deadline of each
        lease. If a job was canceled or its lease has expired, this method also starts the grace
        period in which the handler must stop.
        """
        for assignment in assignments:
            batch = assignment.batch
            self._pool.record_start_if_started(assignment)
            child.shared_slots.set_lease_deadline(assignment.slot_index, lease_deadline(batch))
            has_grace_deadline = assignment.grace_deadline_ms != NEVER
            if not has_grace_deadline and is_canceled_or_expired(batch):
                assignment.grace_deadline_ms = now + batch.lane.settings.grace_ms

    def _check_memory(self, child: ChildHandle, running: list[Assignment], now: int) -> None:
        """Retires a child that uses too much memory. If its running jobs would exceed the limit
        even in a new child, this also schedules a kill."""
        used_bytes = child.process.resident_memory_bytes()
        if used_bytes <= self._max_memory_bytes:
            return
        if not child.retired:
            self._child_control.retire(child, "it uses more than --max-memory-per-child")
        # The memory may have been leaked by earlier jobs. So estimate what the running jobs would
        # use in a new child: the size of a new child, plus the growth since these jobs started.
        bytes_before_jobs = min(
            child.shared_slots.memory_bytes_at_start(assignment.slot_index)
            for assignment in running
        )
        growth_bytes = used_bytes - bytes_before_jobs
        bytes_in_new_child = child.initial_memory_bytes + growth_bytes
        grace_ms = max(assignment.batch.lane.settings.grace_ms for assignment in running)
        child.schedule_kill_if_over_memory(
            now, used_bytes, bytes_in_new_child, self._max_memory_bytes, grace_ms
        )

    def _release_if_not_started(
        self, child: ChildHandle, assignments: list[Assignment], now: int
    ) -> None:
        """Returns messages to their queue if the child has not started them in time, so that other
        workers can run them. A child can be late because a running job holds the GIL.

        The time does not count while the messages are still being transferred. It doubles after
        each release until the child has run out of work, so that a slow child does start them.
        """
        if not child.assignments and child.last_batch_ended_at_ms > child.last_stalled_at:
            child.start_timeout_ms = START_TIMEOUT_MS
        timeout_ms = child.start_timeout_ms
        late = [
            assignment
            for assignment in assignments
            if now - max(assignment.sent_at_ms, child.last_transfer_at_ms) > timeout_ms
            and assignment.slot_index in child.assignments  # `retire` has not taken it back
        ]
        if batches := self._pool.revoke_unstarted(late):
            if child.state is not ChildState.STALLED:
                child.start_timeout_ms *= 2
                log.warning(
                    "process %d has not started a job within %d s, so its waiting jobs return to"
                    " their queue; a running job may be holding the GIL or blocking the event loop",
                    child.process.pid,
                    timeout_ms // 1000,
                )
            child.record_stall(now)  # the child gets no new work until it responds
            self._child_control.update_receive_pause()  # stop receiving messages for it
            self._pool.dispatcher.release_batches(batches)

    def _is_unneeded_isolated_child(self, child: ChildHandle, now: int) -> bool:
        is_ready = child.hello is not None  # a child sends `hello` once it has started up
        is_idle = not child.assignments and now - child.last_heard_at > _ISOLATED_IDLE_TIMEOUT_MS
        return child.isolated and is_ready and is_idle and not self._pool.waiting_for_isolation

    def _exit_or_kill_if_due(
        self, child: ChildHandle, now: int, *, is_running_handler: bool
    ) -> None:
        """Orders the child to exit, or kills it, if the time for either has come."""
        # Only the children have the application's logging configuration. So the supervisor passes
        # its own log records to a child, which must stay alive until it has written them.
        log_relay = self._pool.shared.log_relay
        has_pending_work = bool(child.assignments) or log_relay.needs_child(
            child, now, is_last_child=self._child_control.stopped
        )
        action = child.next_action(
            now, is_running_handler=is_running_handler, has_pending_work=has_pending_work
        )
        if action == "exit":
            self._child_control.send(child, protocol.Exit())
        elif action == "kill":
            if child.hello is not None:
                log.warning("killing process %d: %s", child.process.pid, child.kill_reason)
            child.process.kill()


def _old_enough_to_check(child: ChildHandle, now: int) -> list[Assignment]:
    oldest_first = child.assignments.values()
    return [*takewhile(lambda each: now - each.sent_at_ms >= _MIN_AGE_TO_CHECK_MS, oldest_first)]
