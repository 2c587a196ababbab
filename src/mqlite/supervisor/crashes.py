"""Decides which jobs to blame when a worker's child process dies or is killed.

A child can run several jobs at a time, and one bad job can end them all. Only the bad job should
fail. The dead child cannot say what happened, so its parent, the supervisor, relies on its own
records and on the memory that it shared with the child.

In this module, a *job* is one call of a handler. Two objects describe each job: a `Batch` holds the
messages of the call, and an `Assignment` records that the batch was given to the child.

A job is blamed in two cases:

- The job timed out, and no other job was blocking it. A job can block other jobs by occupying the
  event loop or by holding the GIL.
- The job was running alone, and the child ended in a way that a job can cause, such as a crash.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from mqlite.errors import WorkerCrashed
from mqlite.receiver.state import Batch, ClaimState
from mqlite.supervisor.children import Assignment, ChildHandle
from mqlite.supervisor.processes import describe_exit

_GIL_EXPLANATION: Final = "it or another job in its process kept the GIL"


class BatchWithError(NamedTuple):
    batch: Batch
    error: Exception


class CrashAnalysis(NamedTuple):
    """The jobs that were running when a child ended, sorted by whether they are blamed."""

    failed: list[BatchWithError]
    """The jobs that are blamed, each with its error."""
    canceled: list[Batch]
    """The jobs that were canceled or whose leases have expired."""
    interrupted: list[BatchWithError]
    """All other jobs. They are not blamed, and can normally run again. The error is used only for a
    job that must not be started twice, and that therefore fails."""
    job_may_be_cause: bool
    """Whether one of the interrupted jobs might have caused the child's end."""
    exit_description: str


def analyze_crash(child: ChildHandle, exit_code: int, now: int) -> CrashAnalysis:
    """Classifies the jobs that were running in a child that has ended. Also sets
    `child.overdue_handler_affected_others` if one job may have blocked another."""
    # Leave out the jobs whose outcome the child has already reported. The supervisor keeps such a
    # report in `deferred_report`.
    running = [
        assignment
        for assignment in child.running_assignments()
        if assignment.deferred_report is None
    ]
    how_it_ended = f"was killed: {child.kill_reason}" if child.killed else describe_exit(exit_code)
    # If job A blocks job B, then B can time out and fail to stop through no fault of its own.
    blocked_by_event_loop = _find_blocked_by_event_loop(child, running)
    blocked_by_gil = _find_blocked_by_gil(running, now)
    any_job_was_blocked = bool(blocked_by_event_loop or blocked_by_gil)
    child.overdue_handler_affected_others |= any_job_was_blocked
    died_by_itself = not child.killed
    job_may_be_cause = child.jobs_may_have_caused_kill or any_job_was_blocked or died_by_itself

    failed, canceled, interrupted = [], [], []
    for assignment in running:
        batch = assignment.batch
        timeout_error = batch.forced_error  # None unless the batch has timed out
        ran_alone = len(running) == 1 and not _another_job_may_have_used_the_memory(child, batch)
        if is_canceled_or_expired(batch):
            canceled.append(batch)
        elif assignment in blocked_by_gil:
            gil_error = TimeoutError(f"{timeout_error}; {_GIL_EXPLANATION}")
            interrupted.append(BatchWithError(batch, gil_error))
        elif timeout_error is not None and assignment not in blocked_by_event_loop:
            failed.append(BatchWithError(batch, timeout_error))
        elif job_may_be_cause and ran_alone:
            crash_error = WorkerCrashed(f"the job's process {how_it_ended}")
            failed.append(BatchWithError(batch, crash_error))
        else:
            crash_error = WorkerCrashed(
                f"the process that ran this job and others {how_it_ended}; the job may not"
                " be the cause, but it has only one attempt"
            )
            interrupted.append(BatchWithError(batch, crash_error))
    return CrashAnalysis(
        failed, canceled, interrupted, job_may_be_cause, f"its process {how_it_ended}"
    )


def _find_blocked_by_event_loop(
    child: ChildHandle, running: Sequence[Assignment]
) -> list[Assignment]:
    """Returns the jobs that timed out while another job was blocking the event loop."""
    if len(running) <= 1:
        return []
    return [
        assignment
        for assignment in running
        if child.shared_slots.was_event_loop_blocked(assignment.slot_index)
    ]


def _find_blocked_by_gil(running: Sequence[Assignment], now: int) -> list[Assignment]:
    """Returns the jobs that timed out while another job might have held the GIL.

    When a job times out, the child must acknowledge the timeout to the supervisor. The child cannot
    do so while any job holds the GIL. If only one job has an unacknowledged timeout, that job is
    assumed to hold the GIL. If several jobs have one, the holder is unknown, so all of them count
    as blocked.
    """
    unacknowledged = [
        assignment for assignment in running if assignment.timeout_ack_deadline_ms <= now
    ]
    return unacknowledged if len(unacknowledged) > 1 else []


def _another_job_may_have_used_the_memory(child: ChildHandle, batch: Batch) -> bool:
    """Returns whether the child exceeded its memory limit, and another job ended after this job
    began. The other job may have allocated the memory."""
    return child.exceeded_memory_limit and child.last_batch_ended_at_ms > (batch.began_at or 0)


def describe_overdue(child: ChildHandle, overdue: Sequence[Assignment], now: int) -> str:
    """Returns the reason for ending a child. `overdue` has the jobs that were asked to stop, and
    are still running after their grace period."""
    was_blocked = child.shared_slots.was_event_loop_blocked
    # If possible, name a job that was not blocked by another (False sorts before True).
    named_job = min(overdue, key=lambda assignment: was_blocked(assignment.slot_index))
    claim = named_job.batch.claims[0]
    if named_job.batch.forced_error:
        stop_cause = "a timeout"
    elif claim.canceled:
        stop_cause = "its cancellation"
    else:
        stop_cause = "the loss of its lease"
    reason = f"{claim} has not stopped after {stop_cause}"
    if was_blocked(named_job.slot_index):
        return f"{reason}, because another job blocks the event loop"
    if named_job.timeout_ack_deadline_ms <= now and len(child.running_assignments()) > 1:
        return f"{reason}; {_GIL_EXPLANATION}"
    return reason


def is_canceled_or_expired(batch: Batch) -> bool:
    """Returns whether each message of the batch was canceled or has an expired lease. The
    supervisor forces the handler of such a batch to stop.

    A lost lease does not count as expired in two cases, where the loss can be normal:

    - The queue has no `auto_renew`, so any long handler outlives its lease.
    - The database refused a renewal. The handler may have completed the message in its own
      transaction, which leaves no lease to renew.
    """
    auto_renew = batch.lane.settings.auto_renew
    return all(
        claim.canceled
        or (auto_renew and claim.state is ClaimState.LOST and not claim.renewal_refused)
        for claim in batch.claims
    )
