"""Decides which jobs to blame when a worker's child process dies or is killed.

A child can run several jobs at a time, and one bad job can end them all. Only the bad job should
fail. The dead child cannot say what happened, so its parent, the supervisor, relies on its own
records and on the memory that it shared with the child.

In this module, a *job* is one call of a handler.

A job is blamed in two cases:

- The job timed out, and no other job was blocking it. A job can block other jobs by occupying the
  event loop or by holding the GIL.
- The job was running alone, and the child ended in a way that a job can cause, such as a crash.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from mqlite.errors import WorkerCrashed
from mqlite.receiver.state import Batch
from mqlite.supervisor.children import Assignment, ChildHandle, is_canceled_or_expired
from mqlite.supervisor.processes import describe_exit

GIL_EXPLANATION: Final = "it or another job in its process kept the GIL"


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
    """All other jobs. They are not blamed, and can normally run again. The exception is a job that
    allows only one attempt: it must not start twice, so it fails with the given error."""
    suspects_a_job: bool
    """Whether the child ended in a way that a job can cause. This is true after a crash, for
    example, and normally false after a kill for a shutdown."""
    any_job_was_blocked: bool
    """Whether a job may have timed out only because another job was blocking it."""
    exit_description: str


def analyze_crash(child: ChildHandle, exit_code: int, now: int) -> CrashAnalysis:
    """Classifies the jobs that were running in a child that has ended."""
    # Leave out the jobs whose outcome the child has already reported. The supervisor keeps such a
    # report in `deferred_report`.
    running = [
        assignment
        for assignment in child.running_assignments()
        if assignment.deferred_report is None
    ]
    how_it_ended = f"was killed: {child.kill_reason}" if child.killed else describe_exit(exit_code)
    # The supervisor kills a child if a job has timed out and does not stop. That job is not at
    # fault if another job was blocking it.
    blocked_by_event_loop = _find_blocked_by_event_loop(child, running)
    blocked_by_gil = _find_blocked_by_gil(running, now)
    any_job_was_blocked = bool(blocked_by_event_loop or blocked_by_gil)
    suspects_a_job = (
        child.jobs_may_have_caused_kill  # for example, by using too much memory
        or any_job_was_blocked
        or not child.killed  # the child died by itself
    )

    failed, canceled, interrupted = [], [], []
    for assignment in running:
        batch = assignment.batch
        timeout_error = batch.timeout_error  # None unless the batch has timed out
        ran_alone = len(running) == 1 and not _another_job_may_have_used_the_memory(child, batch)
        if is_canceled_or_expired(batch):
            canceled.append(batch)
        elif assignment in blocked_by_gil:
            gil_error = TimeoutError(f"{timeout_error}; {GIL_EXPLANATION}")
            interrupted.append(BatchWithError(batch, gil_error))
        elif timeout_error is not None and assignment not in blocked_by_event_loop:
            failed.append(BatchWithError(batch, timeout_error))
        elif suspects_a_job and ran_alone:
            crash_error = WorkerCrashed(f"the job's process {how_it_ended}")
            failed.append(BatchWithError(batch, crash_error))
        else:
            crash_error = WorkerCrashed(
                f"the process that ran this job and others {how_it_ended}; the job may not"
                " be the cause, but it has only one attempt"
            )
            interrupted.append(BatchWithError(batch, crash_error))
    return CrashAnalysis(
        failed,
        canceled,
        interrupted,
        suspects_a_job,
        any_job_was_blocked,
        f"its process {how_it_ended}",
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
