"""Recovers the jobs that were interrupted, but not blamed, when a worker's child process died.

Each interrupted batch is recovered in one of three ways:

1. If its job must never start twice, the attempt fails.
2. If one of the child's jobs may have caused the crash, but it is unknown which, the batch reruns
   in *isolation*: in a process of its own. Another crash then shows which job is at fault.
3. Otherwise the batch is *released*, which returns its messages to their queue.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from mqlite.errors import LockLost, MqliteError
from mqlite.receiver.attempt_reports import build_attempt_report
from mqlite.receiver.dispatcher.renewer import Renewer
from mqlite.receiver.outcomes import release_with_reason
from mqlite.receiver.reports import log
from mqlite.receiver.state import Batch, Claim
from mqlite.requests.receiving import WaitForMessages
from mqlite.requests.settling import Renew
from mqlite.supervisor.crashes import CrashAnalysis
from mqlite.supervisor.pool import ChildPool, held_claims
from mqlite.types.limits import MAX_RENEW_BATCH

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ


def recover_interrupted(pool: ChildPool, analysis: CrashAnalysis) -> None:
    """Fails, reruns or releases the interrupted batches."""
    restartable = _select_restartable(pool.mq, [batch for batch, _ in analysis.interrupted])
    rerun_in_isolation = False
    if analysis.suspects_a_job and restartable:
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
        # Without a wait time, this request returns at once. Its response lists such queues.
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
