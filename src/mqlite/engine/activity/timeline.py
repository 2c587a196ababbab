"""Lists the attempts of a job or message: the failed ones, followed by the running or final one.

A *report* has a worker's details of an attempt, such as its number and timing. A message's
*history* is its rows in `mqlite_failures`. A job and its message share one sequence number, `seq`.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `create_steps()` runs another operation within the current transaction.
"""

from __future__ import annotations

from typing import Final

from mqlite.engine.activity.uncounted_starts import UNCOUNTED_OUTCOME_BY_CODE
from mqlite.engine.activity.workers import list_workers
from mqlite.engine.catalog import Queue, require_queue
from mqlite.engine.jobs.job_tracking import job_not_found_error
from mqlite.engine.messages.receive import UNLIMITED_DELIVERIES
from mqlite.engine.names import check_name
from mqlite.engine.state import failure_history, removal
from mqlite.engine.statements import Sql
from mqlite.engine.steps import GET_TIME, GetQueueById, OperationSteps, Statement, operation
from mqlite.errors import InvalidArgument, NotFound
from mqlite.types.activity import AttemptOutcome, AttemptReport, JobAttempt

_NON_REJECTION_REASONS: Final = (None, removal.REASON_MAX_DELIVERIES, removal.REASON_TTL_EXPIRED)
"""The dead-letter reasons that do not come from a rejection."""
_JOB: Final = """
    SELECT seq, queue_id, subject, phase, attempts, finished_at, lease_until, last_attempt
      FROM mqlite_jobs
"""
SELECT_JOB: Final = Sql.no_lock(f"{_JOB} WHERE job_id = ?")
SELECT_JOB_OF_MESSAGE: Final = Sql.no_lock(f"{_JOB} WHERE seq = ? AND queue_id = ?")
SELECT_MESSAGE: Final = Sql.no_lock("""
    SELECT state, delivery_count, failure_count, dead_lettered_at, dead_letter_reason,
           dead_letter_description
      FROM mqlite_messages WHERE seq = ?1 AND queue_id = ?2
    UNION ALL
    SELECT outcome, delivery_count, failure_count, finished_at, NULL, NULL
      FROM mqlite_finished WHERE seq = ?1 AND queue_id = ?2
""")
SELECT_FAILURES: Final = Sql.no_lock("""
    SELECT rejected, delivery_count, failure_count, failed_at, attempt, error, error_type, location,
           traceback
      FROM mqlite_failures WHERE seq = ? ORDER BY id
""")
"""Selects a message's history, oldest first. The `rejected` column is the kind of the row: 0 for a
failure, 1 for a rejection (which dead-letters the message), and a key of `UNCOUNTED_OUTCOME_BY_CODE` for a run that
did not count as an attempt, such as a snooze. The `attempt` column is the report as JSON."""


class _Timeline:
    """Collects attempts. If a worker did not report an attempt's number, it is derived from the
    message's delivery or failure count."""

    def __init__(self, queue: Queue | None, of_task: bool, reported_max: int) -> None:
        """`reported_max` is the maximum number of attempts that a worker reported, or 0 if none
        did. In that case the queue's delivery limit is used, unless `of_task` says that the job
        may run a task. A task has its own maximum, which only the workers know."""
        self.attempts: list[JobAttempt] = []
        self._limit_counts_failures = queue is not None and queue.config.max_counts == "failures"
        self._max_attempts = reported_max or (
            queue.config.max_delivery_count if queue and not of_task else 0
        )

    def add(
        self,
        outcome: AttemptOutcome,
        deliveries: int,
        failures: int,
        at: int,
        report: AttemptReport,
    ) -> JobAttempt:
        """Adds an attempt that ended at the time `at`. `failures` is the number of failures before
        it."""
        self._max_attempts = report.max_attempts or self._max_attempts
        number = report.number or (failures + 1 if self._limit_counts_failures else deliveries)
        # After a crash, a job may get more attempts than its maximum. So show 0, meaning no
        # maximum, if this attempt or the next exceeds it. A task's "failed" attempt always has a
        # next one, because the worker reports the last failure as a rejection.
        has_next_attempt = bool(report.max_attempts) and outcome == "failed"
        attempt = JobAttempt(
            number=number,
            max_attempts=self._max_attempts
            if number + has_next_attempt <= self._max_attempts < UNLIMITED_DELIVERIES
            else 0,
            outcome=outcome,
            worker=report.worker,
            started_at_ms=0 if report.ran_ms is None else max(at - report.ran_ms, 0),
            finished_at_ms=0 if outcome == "running" else at,
            waited_ms=report.waited_ms,
            ran_ms=report.ran_ms,
        )
        self.attempts.append(attempt)
        return attempt


@operation(read_only=True)
def attempts(
    job_id: str, queue_name: str, seq: int, uncounted: bool = False
) -> OperationSteps[list[JobAttempt]]:
    """Returns the attempts of a job or message, oldest first. With `uncounted`, it includes the
    runs that did not count as attempts. Raises InvalidArgument, NotFound."""
    if bool(job_id) == bool(queue_name or seq):
        raise InvalidArgument("give either a job's id, or a queue and a seq_number")
    queue: Queue | None
    if job_id:
        check_name(job_id, "id")
        if not (jobs := (yield Statement(SELECT_JOB, (job_id,)))):
            raise job_not_found_error(job_id)
        seq, queue_id = jobs[0][:2]
        queue = yield GetQueueById(queue_id)
    else:
        queue = yield from require_queue(queue_name)
        queue_id = queue.id
        jobs = yield Statement(SELECT_JOB_OF_MESSAGE, (seq, queue_id))
    messages, history_rows = yield (
        Statement(SELECT_MESSAGE, (seq, queue_id)),
        Statement(SELECT_FAILURES, (seq,)),
    )
    if not (jobs or messages):
        raise NotFound(f"queue {queue_name!r} has no message {seq}")
    # Decode the `attempt` column of each history row, and the job's `last_attempt`.
    reports = [
        *map(
            failure_history.report_from_json,
            [row[4] for row in history_rows] + [row[-1] for row in jobs],
        )
    ]
    max_attempts = next((report.max_attempts for report in reports if report.max_attempts), 0)
    # If no worker has reported an attempt, guess that a job with a subject (`row[2]`) runs a task,
    # because a task stores its name there.
    maybe_task = any(row[2] for row in jobs) and not any(report.worker for report in reports)
    timeline, failures, last_rejection = _Timeline(queue, maybe_task, max_attempts), 0, None
    # Add the history, and then the job's final attempt or else the message's current state. `jobs`
    # and `messages` have at most one row each.
    for kind, deliveries, failures, at, report_json, *error_fields in history_rows:
        if kind in UNCOUNTED_OUTCOME_BY_CODE:
            if uncounted:
                report = failure_history.report_from_json(report_json)
                timeline.add(
                    UNCOUNTED_OUTCOME_BY_CODE[kind], deliveries, failures, at, report
                ).error = error_fields[0]
            continue
        outcome: AttemptOutcome = "rejected" if kind else "failed"
        last_rejection = error_fields[0] if kind else None
        # A failure's row includes that failure in its count. A rejection does not raise the count.
        failures_before = failures if kind else failures - 1
        attempt = timeline.add(
            outcome, deliveries, failures_before, at, failure_history.report_from_json(report_json)
        )
        attempt.error, attempt.error_type, attempt.location, attempt.traceback = error_fields
    for _, _, _, phase, deliveries, at, lease_until, report_json in jobs:
        # `lease_until` is above 0 only if the job was canceled while it was running.
        if phase == "completed" or (phase == "canceled" and lease_until):
            # `failures` comes from the last history row. Retrying a dead letter resets the
            # message's counts, so cap it at the number of earlier deliveries.
            failures = min(failures, deliveries - 1)
            timeline.add(
                phase, deliveries, failures, at, failure_history.report_from_json(report_json)
            )
            return timeline.attempts
    for state, deliveries, failures, at, reason, description in messages:
        if state == "locked" and queue is not None:
            now: int = yield GET_TIME
            timeline.add(
                "running",
                deliveries,
                failures,
                now,
                (yield from _running_report(seq, deliveries, now)),
            )
        elif state == "completed":
            timeline.add("completed", deliveries, failures, at, AttemptReport())
        elif reason not in _NON_REJECTION_REASONS:
            error = f"{reason}: {description}" if description else reason
            # A rejection without a report leaves no row in the history. Add this one, unless the
            # history already ends with it.
            if failure_history.truncate_for_storage(error) != last_rejection:
                timeline.add("rejected", deliveries, failures, at, AttemptReport()).error = error
    return timeline.attempts


def _running_report(seq: int, deliveries: int, now: int) -> OperationSteps[AttemptReport]:
    """Returns a report of this delivery, built from the workers' latest heartbeats."""
    for worker in (yield from list_workers().create_steps()):
        for job in worker.running:
            if (job.seq_number, job.delivery_count) == (seq, deliveries):
                return AttemptReport(
                    worker=worker.id,
                    waited_ms=job.waited_ms,
                    ran_ms=max(now - job.started_at_ms, 0),
                    number=job.number,
                    max_attempts=job.max_attempts,
                )
    return AttemptReport()
