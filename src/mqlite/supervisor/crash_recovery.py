"""Deals with the jobs of a worker's child process that has died or was killed.

The supervisor is the worker's main process. It sends *batches* to its children. A batch holds the
leased messages (`claims`) for one handler call. When a child dies, each of its batches is in one of
these cases:

- The handler had not started. The batch waits for another child.
- The handler had ended, and the child had sent a *report* of the outcome. But the handler left
  threads or processes running, so the supervisor deferred the report. It now applies the report.
- The handler timed out or caused the crash. The attempt fails.
- The job was canceled or its lease has expired. The attempt ends without a failure.
- Otherwise the batch was merely *interrupted*.

An interrupted batch is recovered in one of three ways:

1. If its job must never start twice, the attempt fails.
2. If one of the child's jobs may have caused the crash, but it is unknown which, the batch reruns
   in *isolation*: in a process of its own. Another crash then shows which job is at fault.
3. Otherwise the batch is *released*, which returns its messages to their queue.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from mqlite.errors import LockLost, MqliteError
from mqlite.receiver.attempt_reports import build_attempt_report
from mqlite.receiver.dispatcher.renewer import Renewer
from mqlite.receiver.outcomes import release_with_reason
from mqlite.receiver.reports import log
from mqlite.receiver.state import Batch, Claim
from mqlite.requests.receiving import WaitForMessages
from mqlite.requests.settling import Renew
from mqlite.supervisor.child_reports import apply_attempt_report
from mqlite.supervisor.children import ChildHandle
from mqlite.supervisor.crashes import CrashAnalysis, analyze_crash
from mqlite.supervisor.pool import ChildPool, held_claims
from mqlite.types.limits import MAX_RENEW_BATCH

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_MAX_MESSAGES_TO_ISOLATE: Final = 10_000
"""How many messages are remembered as needing a process of their own."""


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
    # Find out which handlers had started. An *assignment* tracks one batch that the child holds.
    for assignment in child.assignments.values():
        pool.record_start_if_started(assignment)
    # Sort the batches that were running into canceled, failed and interrupted ones.
    analysis = analyze_crash(child, exit_code, now())

    _end_assignments(pool, child)
    for batch in analysis.canceled:
        pool.settle_batch(batch, outcomes={})  # ends the attempt without a failure
    for batch, error in analysis.failed:
        _isolate_from_now_on(pool, batch, child)
        pool.fail_attempt(batch, error)
    for batch, _ in analysis.interrupted:
        batch.ended_at = now()
    # A shutdown that has killed the busy children deals with their interrupted batches itself.
    if analysis.interrupted and not pool.monitor.killing_for_shutdown:
        # The recovery needs database requests, which can be slow, and this thread must keep
        # watching the other children. So use the thread that receives messages: the dispatcher's.
        pool.dispatcher.loop.call_soon(partial(_recover_interrupted, pool, analysis))


def _end_assignments(pool: ChildPool, child: ChildHandle) -> None:
    """Takes all batches away from the dead child. Applies the reports of those that had ended, and
    requeues those that had not started. The caller deals with those that were running."""
    unstarted = []
    for assignment in [*child.assignments.values()]:
        if assignment.deferred_report is not None:
            assignment.deferred_report.ended_at_ms = pool.mq.clock.elapsed()
            _isolate_from_now_on(pool, assignment.batch, child)
            apply_attempt_report(pool, assignment, assignment.deferred_report)
            continue
        pool.unassign(assignment)
        if assignment.is_waiting_for_handler():
            unstarted.append(assignment.batch)
    pool.requeue_or_release(unstarted, isolated=child.isolated)


def _isolate_from_now_on(pool: ChildPool, batch: Batch, child: ChildHandle) -> None:
    """Marks the batch's messages, so that their later attempts run in a process of their own."""
    timed_out = batch.forced_error is not None
    if timed_out and not child.overdue_handler_affected_others:
        # Isolation exists to protect other jobs, and this timeout was harmless to them: no other
        # job was blocked, and none was in danger of being killed with the child.
        return
    messages_to_isolate = pool.shared.messages_to_isolate  # a dict used as an ordered set
    for claim in batch.claims:
        seq_number, _ = claim.lease
        messages_to_isolate[claim.queue, seq_number] = None
    # Keep only the newest entries.
    for oldest in [*messages_to_isolate][:-_MAX_MESSAGES_TO_ISOLATE]:
        messages_to_isolate.pop(oldest, None)


def _recover_interrupted(pool: ChildPool, analysis: CrashAnalysis) -> None:
    """Fails, reruns or releases the interrupted batches."""
    restartable = _select_restartable(pool.mq, [batch for batch, _ in analysis.interrupted])
    rerun_in_isolation = False
    if analysis.job_may_be_cause and restartable:
        # A rerun keeps the current leases. If renewing them fails, release the batches instead.
        rerun_in_isolation = _try_renew_leases(pool.dispatcher.renewer, restartable)
    if rerun_in_isolation:
        _record_interrupted_attempts(pool.mq, restartable, analysis.exit_description)
    with pool.lock:
        for batch, error in analysis.interrupted:
            if batch not in restartable:
                pool.fail_attempt(batch, error)
        if rerun_in_isolation:
            log.warning("rerunning %d jobs, each in a process of its own", len(restartable))
            pool.requeue_or_release(restartable, isolated=True)
        else:
            pool.dispatcher.release_batches(
                restartable, release_with_reason(analysis.exit_description)
            )
    pool.monitor.wake()


def _select_restartable(mq: BaseMQ, batches: Sequence[Batch]) -> list[Batch]:
    """Returns the batches that may start a second time. Either the job or its queue can forbid
    that."""
    single_attempt_queues = _find_single_attempt_queues(mq, {batch.lane.queue for batch in batches})
    return [
        batch
        for batch in batches
        if not (batch.at_most_once or batch.lane.queue in single_attempt_queues)
    ]


def _find_single_attempt_queues(mq: BaseMQ, queues: Collection[str]) -> Collection[str]:
    """Returns those of the named queues that never deliver a message twice.

    If the request fails, this returns all the queues, to be safe. The caller then fails the
    interrupted attempts, and each queue's own settings decide whether they are retried.
    """
    try:
        # Despite its name, this request does not wait here. Only `single_attempt` is needed.
        return mq.do(WaitForMessages(queues=[*queues])).single_attempt
    except MqliteError:
        return queues


def _try_renew_leases(renewer: Renewer, batches: Sequence[Batch]) -> bool:
    """Renews the batches' leases. Returns False if a request failed.

    A renewal also reveals which messages this worker no longer holds, and must not rerun. For
    example, a handler may have completed its message just before the crash.
    """
    claims_by_queue: dict[str, list[Claim]] = defaultdict(list)
    for batch in batches:
        claims_by_queue[batch.lane.queue] += held_claims(batch)
    return all(
        renewer.renew(claims[start : start + MAX_RENEW_BATCH])
        for claims in claims_by_queue.values()
        for start in range(0, len(claims), MAX_RENEW_BATCH)
    )


def _record_interrupted_attempts(mq: BaseMQ, batches: Sequence[Batch], reason: str) -> None:
    """Adds the interrupted attempts to the history of their jobs.

    An attempt is normally recorded when its lease ends. These jobs keep their leases for the rerun,
    so a lease renewal carries the record instead. Errors are ignored, so that they cannot prevent
    the rerun.
    """
    with suppress(MqliteError):
        for batch in batches:
            job_claims = [claim for claim in held_claims(batch) if claim.message.job_id]
            for claim in job_claims:
                report = build_attempt_report(
                    batch, claim.message, batch.ended_at, error_details=None
                )
                report.reason = reason
                seq_number, lock_token = claim.lease
                with suppress(LockLost):
                    mq.do(
                        Renew(
                            queue=claim.queue,
                            seq_number=seq_number,
                            lock_token=lock_token,
                            attempt=report,
                        )
                    )
