"""Deals with the jobs of a worker's child process that has died or was killed.

When a child dies, each of its batches is in one of these cases:

- The handler had not started. The batch waits for another child.
- The handler had ended, and the child had sent a *report* of the outcome. But the handler left
  threads or processes running, so the supervisor deferred the report. It now applies the report.
- The handler timed out or caused the crash. The attempt fails.
- The job was canceled or its lease has expired. The attempt ends without a failure.
- Otherwise the batch was merely *interrupted*, and can normally run again.
"""

from __future__ import annotations

from functools import partial

from mqlite.receiver.state import Batch
from mqlite.supervisor.child_reports import apply_attempt_report
from mqlite.supervisor.children import ChildHandle
from mqlite.supervisor.crashes import analyze_crash
from mqlite.supervisor.interrupted_jobs import recover_interrupted
from mqlite.supervisor.pool import ChildPool


def recover_batches(pool: ChildPool, child: ChildHandle, exit_code: int) -> None:
    """Fails, reruns or releases the batches of a dead child. The caller holds the pool's lock.

    Before this call, all processes that the child started must have ended. The supervisor must also
    have read every report that the child sent.
    """
    now = pool.mq.clock.elapsed
    # A handler can settle its own message, for example by completing it. The dead child will never
    # confirm the settlements that were in progress, so the supervisor takes them over.
    for claim in child.claims_being_settled.values():
        claim.abort_settlement()
    # Find out which handlers had started.
    for assignment in child.assignments.values():
        pool.record_start_if_started(assignment)
    # Sort the batches that were running into canceled, failed and interrupted ones.
    analysis = analyze_crash(child, exit_code, now())
    child.overdue_handler_affected_others |= analysis.any_job_was_blocked

    _end_assignments(pool, child)
    for batch in analysis.canceled:
        pool.settle_batch(batch, outcomes={})  # ends the attempt without a failure
    for batch, error in analysis.failed:
        _isolate_unless_harmless(pool, batch, child)
        pool.fail_attempt(batch, error)
    for batch, _ in analysis.interrupted:
        batch.ended_at = now()
    # A shutdown that has killed the busy children deals with their interrupted batches itself.
    if analysis.interrupted and not pool.monitor.killing_for_shutdown:
        # The recovery needs database requests, which can be slow, and this thread must keep
        # watching the other children. So use the thread that receives messages: the dispatcher's.
        pool.dispatcher.loop.call_soon(partial(recover_interrupted, pool, analysis))


def _end_assignments(pool: ChildPool, child: ChildHandle) -> None:
    """Takes all batches away from the dead child. Applies the reports of those that had ended, and
    requeues those that had not started. The caller deals with those that were running."""
    unstarted = []
    for assignment in [*child.assignments.values()]:
        if assignment.deferred_report is not None:
            assignment.deferred_report.ended_at_ms = pool.mq.clock.elapsed()
            _isolate_unless_harmless(pool, assignment.batch, child)
            apply_attempt_report(pool, assignment, assignment.deferred_report)
            continue
        pool.unassign(assignment)
        if assignment.is_waiting_for_handler():
            unstarted.append(assignment.batch)
    pool.requeue_or_release(unstarted, isolated=child.isolated)


def _isolate_unless_harmless(pool: ChildPool, batch: Batch, child: ChildHandle) -> None:
    """Protects other jobs by making the batch's later attempts run in a process of their own.

    That is needless after a timeout that neither blocked another job, nor put one in danger of
    being killed with the child.
    """
    timed_out = batch.timeout_error is not None
    was_harmless = timed_out and not child.overdue_handler_affected_others
    if not was_harmless:
        pool.shared.isolate_from_now_on(batch)
