"""Works out which jobs caused a worker's child process to die or to be killed.

The child can no longer report, so its parent, the supervisor, relies on its own records and on the
memory that it shared with the child. This module only classifies the jobs that were running, and
`crash_recovery` acts on the result. A "job" here is one handler call. A `Batch` has the messages of
that call, and an `Assignment` is the supervisor's record that the child runs it.

A job is blamed in two cases:

- It timed out by its own fault. The fault may be another job's if that job blocked the event loop
  or held the GIL.
- It was the only running job, and the child ended in a way that a job can cause, such as a crash.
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
    """The batches that were running when a child ended."""

    failed: list[BatchWithError]
    """The batches that timed out by their own fault, or caused the child's end."""
    canceled: list[Batch]
    """The batches whose job was canceled or whose lease has expired."""
    interrupted: list[BatchWithError]
    """All other batches, which are not blamed. They can normally run again. A batch that must not
    be started twice fails instead, with the error given here."""
    job_may_be_cause: bool
    """Whether one of the interrupted batches might have caused the child's end."""
    exit_description: str


def analyze_crash(child: ChildHandle, exit_code: int, now: int) -> CrashAnalysis:
    """Classifies the batches that were running in a child that has ended. If one job may have
    blocked another, it also sets `child.overdue_handler_affected_others`."""
    # A handler with a `deferred_report` had already returned, so its outcome is known.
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

    While a job holds the GIL, the child cannot acknowledge any timeout. If only one timeout is
    unacknowledged, that job is assumed to be the holder. If there are several, it could be any.
    """
    unacknowledged = [
        assignment for assignment in running if assignment.timeout_ack_deadline_ms <= now
    ]
    return unacknowledged if len(unacknowledged) > 1 else []


def _another_job_may_have_used_the_memory(child: ChildHandle, batch: Batch) -> bool:
    """Returns whether the child exceeded its memory limit, and another batch ended after this one
    began. That other batch may have allocated the memory."""
    return child.exceeded_memory_limit and child.last_batch_ended_at_ms > (batch.began_at or 0)


def describe_overdue(child: ChildHandle, overdue: Sequence[Assignment], now: int) -> str:
    """Returns the reason for ending a child. `overdue` has the jobs that were asked to stop, and
    are still running after their grace period."""
    was_blocked = child.shared_slots.was_event_loop_blocked
    # If possible, name a job that was not blocked by another.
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
    """Returns whether each message of the batch was canceled or has an expired lease.

    A lost lease does not count as expired if the database refused to renew it. The database also
    refuses when the handler has already completed the message in its own transaction.
    """
    auto_renew = batch.lane.settings.auto_renew
    return all(
        claim.canceled
        or (auto_renew and claim.state is ClaimState.LOST and not claim.renewal_refused)
        for claim in batch.claims
    )
