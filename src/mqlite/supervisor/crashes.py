"""Decides what happens to the jobs that a child process was running when it died or was killed.

A job that caused the child's end fails, and so does one that must not start twice. If one of the
others might be the cause, each reruns in its own process. Otherwise they return to their queues.

A *batch* is the *claims* (leased messages) of one handler call. An *assignment* is a batch that was
sent to a child.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from mqlite.errors import LockLost, MqliteError, WorkerCrashed
from mqlite.receiver.attempt_reports import build_attempt_report
from mqlite.receiver.dispatcher.lease_renewal import Renewer
from mqlite.receiver.state import Batch, Claim, ClaimState
from mqlite.requests.receiving import WaitForMessages
from mqlite.requests.settling import Renew
from mqlite.supervisor.children import Assignment, ChildHandle
from mqlite.supervisor.processes import describe_exit
from mqlite.types.limits import MAX_RENEW_BATCH

if TYPE_CHECKING:
    from mqlite.api.operations import BaseMQ

_KEEPS_GIL: Final = "it or another job in its process kept the GIL"


class InterruptedBatch(NamedTuple):
    """A batch that is not known to have caused the end of its child. If it must not be started
    again, it fails with `error`."""

    batch: Batch
    error: Exception


class CrashAnalysis(NamedTuple):
    """The batches of a dead child, grouped by what happens to them.

    - `failed`: the batches that fail, each with its error.
    - `canceled`: the batches whose job was canceled or whose lease has expired.
    - `interrupted`: all other batches that were running.
    - `job_may_be_cause`: whether one of the interrupted batches might have caused the child's end.
    - `cause`: a description of how the process ended.
    """

    failed: list[tuple[Batch, Exception]]
    canceled: list[Batch]
    interrupted: list[InterruptedBatch]
    job_may_be_cause: bool
    exit_description: str


def analyze_crash(child: ChildHandle, code: int, now: int) -> CrashAnalysis:
    """Classifies the batches that were running in a child that has ended with this exit code."""
    # An assignment with a `report` has already ended, and its outcome is known.
    running = [
        assignment
        for assignment in child.running_assignments()
        if assignment.deferred_report is None
    ]
    cause = f"was killed: {child.kill_reason}" if child.killed else describe_exit(code)
    # A job is starved if another job was blocking the event loop when it timed out. It had no
    # chance to stop, so its timeout does not prove it guilty.
    starved = [
        assignment
        for assignment in running
        if child.shared_records.was_event_loop_blocked(assignment.slot_index) and len(running) > 1
    ]
    # Likewise, no job can stop while one holds the GIL. The child then fails to acknowledge a
    # timeout before `response_deadline_ms`. If that happened to only one job, that job is assumed to hold
    # the GIL. If it happened to several, the culprit is unknown.
    unresponsive = [assignment for assignment in running if assignment.response_deadline_ms <= now]
    gil_blocked = unresponsive if len(unresponsive) > 1 else []
    # Bystanders are jobs that were held up by another job.
    child.had_other_jobs_when_overdue |= bool(starved or gil_blocked)
    may_be_caused_by_job = (
        child.jobs_may_have_caused_kill or bool(starved or gil_blocked) or not child.killed
    )
    findings = CrashAnalysis([], [], [], may_be_caused_by_job, f"its process {cause}")
    for assignment in running:
        batch = assignment.batch
        if is_canceled_or_expired(batch):
            findings.canceled.append(batch)
        elif assignment in gil_blocked:
            timeout = TimeoutError(f"{batch.forced_error}; {_KEEPS_GIL}")
            findings.interrupted.append(InterruptedBatch(batch, timeout))
        elif batch.forced_error is not None and assignment not in starved:
            # The job timed out by its own fault.
            findings.failed.append((batch, batch.forced_error))
        elif findings.job_may_be_cause and len(running) == 1 and not _may_share_blame(child, batch):
            # A job might have caused the end, and this one was running alone.
            findings.failed.append((batch, WorkerCrashed(f"the job's process {cause}")))
        else:
            error = WorkerCrashed(
                f"the process that ran this job and others {cause}; the job may not"
                " be the cause, but it has only one attempt"
            )
            findings.interrupted.append(InterruptedBatch(batch, error))
    return findings


def describe_overdue(child: ChildHandle, overdue: Sequence[Assignment], now: int) -> str:
    """Returns the reason for ending a child whose `overdue` jobs did not stop in time. It
    preferably names a job that was not blocked by another."""
    culprit = min(
        overdue,
        key=lambda assignment: child.shared_records.was_event_loop_blocked(assignment.slot_index),
    )
    claim = culprit.batch.claims[0]
    other_cause = "its cancellation" if claim.canceled else "the loss of its lease"
    reason = f"{claim} has not stopped after {'a timeout' if culprit.batch.forced_error else other_cause}"
    if child.shared_records.was_event_loop_blocked(culprit.slot_index):
        return f"{reason}, because another job blocks the event loop"
    if culprit.response_deadline_ms <= now and len(child.running_assignments()) > 1:
        return f"{reason}; {_KEEPS_GIL}"
    return reason


def _may_share_blame(child: ChildHandle, batch: Batch) -> bool:
    """Returns whether the child was killed for memory use that might be due to another job, one
    that ended after this batch started."""
    return child.exceeded_memory_limit and child.last_batch_ended_at_ms > (batch.began_at or 0)


def find_single_attempt_queues(mq: BaseMQ, queues: Collection[str]) -> Collection[str]:
    """Returns those of the named queues that never deliver a message twice. It sends a
    `WaitForMessages` request only because the response lists them.

    If the request fails, all the names are returned. An interrupted attempt then counts as a
    failure, and the queue's own settings decide whether it is retried.
    """
    try:
        return mq.do(WaitForMessages(queues=[*queues])).single_attempt
    except MqliteError:
        return queues


def refresh_leases(renewer: Renewer, batches: Sequence[Batch]) -> bool:
    """Renews the leases to detect those that are gone, for example because a handler finished its
    message in its own transaction. Returns whether every renewal got a response."""
    by_queue: dict[str, list[Claim]] = defaultdict(list)
    for batch in batches:
        by_queue[batch.lane.queue] += held_claims(batch)
    return all(
        renewer.renew(claims[at : at + MAX_RENEW_BATCH])
        for claims in by_queue.values()
        for at in range(0, len(claims), MAX_RENEW_BATCH)
    )


def record_interrupted(mq: BaseMQ, batches: Sequence[Batch], reason: str) -> None:
    """Adds the interrupted attempts to the history of their jobs, which will rerun under the same
    lease.

    Each attempt is reported as part of a lease renewal, because the lease continues.
    Errors are ignored, so that they cannot prevent the rerun.
    """
    with suppress(MqliteError):
        for batch in batches:
            for claim in [claim for claim in held_claims(batch) if claim.message.job_id]:
                report = build_attempt_report(batch, claim.message, batch.ended_at_ms, None)
                report.reason = reason
                seq, token = claim.lease
                with suppress(LockLost):
                    mq.do(
                        Renew(queue=claim.queue, seq_number=seq, lock_token=token, attempt=report)
                    )


def is_canceled_or_expired(batch: Batch) -> bool:
    """Returns whether the handler must stop, because its job was canceled or its lease has expired.

    A lease that the database refused to renew does not count: the handler may have completed the
    message in its own transaction.
    """
    auto_renew = batch.lane.settings.auto_renew
    return all(
        claim.canceled
        or (auto_renew and claim.state is ClaimState.LOST and not claim.renewal_refused)
        for claim in batch.claims
    )


def held_claims(batch: Batch) -> list[Claim]:
    """Returns the batch's claims that are still leased and unfinished."""
    return [claim for claim in batch.claims if claim.state is ClaimState.HELD]
