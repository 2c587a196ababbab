"""Builds Django's `TaskResult` from an mqlite job, and defines what a job stores for that.

- The job's `subject` is the task's import path.
- The body of its message is a `TaskCall`, with the arguments.
- Its `note`, a free-text field for progress reports, is the latest `TaskAttempt`, until the task
  reports progress.
- Its `result`, once it has completed, is a `TaskRecord`, with the return value.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final

import msgspec
from django.conf import settings
from django.utils import timezone

from mqlite.engine.state.removal import REASON_TTL_EXPIRED
from mqlite.errors import JobFailed
from mqlite.integrations.django.compat import base, normalize_json
from mqlite.integrations.django.importing import import_task
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.tasks.context import current_task
from mqlite.types.activity import JobAttempt
from mqlite.types.jobs import MIN_CONFIGURABLE_RESULT_BYTES, Job
from mqlite.types.messages import MessageData
from mqlite.types.stored_errors import had_no_attempts_left
from mqlite.types.times import from_epoch_ms

_EXCEPTION_PATH_AND_TRACE: Final = lazy_regex(r"(\w+\.[\w.<>]+): (.*)", re.DOTALL)
_UNKNOWN_WORKER: Final = "unknown"


class TaskCall(msgspec.Struct, omit_defaults=True):
    """The arguments and options with which a task was enqueued."""

    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    priority: int = 0
    run_after: datetime | None = None


class TaskAttempt(msgspec.Struct):
    """Which worker started an attempt, and when."""

    worker: str
    started_at_ms: int


class TaskRecord(msgspec.Struct, omit_defaults=True):
    """The data that Django's `TaskResult` needs besides the job's own fields."""

    call: TaskCall = msgspec.field(default_factory=TaskCall)
    """A copy of the message's body, because the message is deleted when the job completes."""
    errors: list[str] = []
    return_value: Any = None

    def for_storage(self) -> TaskRecord:
        """Returns the record to store as the job's `result`.

        It omits the errors, which the job's attempt history already has. It also omits the call if
        that would make the record too large.
        """
        record = TaskRecord(self.call, return_value=self.return_value)
        if len(msgspec.json.encode(record)) <= MIN_CONFIGURABLE_RESULT_BYTES:
            return record
        return TaskRecord(return_value=self.return_value)


def round_trip_json(value: Any) -> Any:
    """Returns the value as it will be read back from JSON. NaN is rejected, because it would become
    None."""
    try:
        plain = normalize_json(value)
    except TypeError:
        # A task may pass on what a step has returned, such as a `Decimal`, which Django refuses.
        if not current_task()._cached_job_run:
            raise
        plain = normalize_json(msgspec.to_builtins(value, str_keys=True, builtin_types=[bytes]))
    return json.loads(json.dumps(plain, allow_nan=False))


def decode_task_call(message: MessageData) -> TaskCall:
    """Decodes a message's body. Raises msgspec.DecodeError."""
    return msgspec.json.decode(message.body or b"{}", type=TaskCall)


def build_task_record(
    job: Job, message: MessageData | None, attempts: list[JobAttempt]
) -> TaskRecord:
    """Builds the record of a job in any state. Raises msgspec.DecodeError."""
    errors = attempt_errors(attempts)
    if job.state == "completed":
        record = msgspec.convert(job.result, TaskRecord)
        record.errors = record.errors or errors
        return record
    if job.state == "canceled":
        errors = [str(JobFailed(job))]
    elif job.finished and (not errors or job.error == REASON_TTL_EXPIRED):
        # The job has failed for a reason that no attempt records, such as its expiry.
        errors.append(job.error)
    return TaskRecord(decode_task_call(message) if message else TaskCall(), errors)


def attempt_errors(attempts: list[JobAttempt]) -> list[str]:
    """Returns the error of each failed attempt since the job was last redriven (requeued after
    it had failed).

    A delivery that was rejected because no attempts were left does not count as an attempt.
    """
    # A redrive restarts the numbering of attempts at 1.
    latest_restart = max(
        (index for index, each in enumerate(attempts) if each.number == 1), default=0
    )
    return [
        _error_text_of(each)
        for each in attempts[latest_restart:]
        if each.outcome in ("failed", "rejected") and not had_no_attempts_left(each.error)
    ]


def _error_text_of(attempt: JobAttempt) -> str:
    if not attempt.error_type:
        return attempt.error
    return format_error(attempt.error_type, attempt.traceback or attempt.error)


def format_error(error_type: str, traceback: str) -> str:
    """Returns "module.ExceptionClass: traceback", the format that `_parse_task_error` parses."""
    class_path = error_type if "." in error_type else f"builtins.{error_type}"
    return f"{class_path}: {traceback}"


def build_task_result(
    backend_alias: str, job: Job, record: TaskRecord, attempts: Sequence[JobAttempt] = ()
) -> base.TaskResult[Any]:
    """Builds Django's result object for a job. Raises ImportError or msgspec.DecodeError.

    If a progress report has replaced the job's note, the worker and the start time come from the
    last of `attempts`.
    """
    call = record.call
    attempt = attempt_in_note(job)
    if attempt is None and attempts:
        attempt = TaskAttempt(attempts[-1].worker or _UNKNOWN_WORKER, attempts[-1].started_at_ms)
    started_at = _to_datetime(attempt.started_at_ms if attempt else 0)
    # Django expects one worker id for each attempt, but the note has only the latest.
    workers = [_UNKNOWN_WORKER] * job.attempts
    if attempt:
        workers = [*workers[:-1], attempt.worker]
    result: base.TaskResult[Any] = base.TaskResult(
        task=import_task(job.subject).using(
            backend=backend_alias,
            queue_name=job.queue,
            priority=call.priority,
            run_after=call.run_after,
        ),
        id=job.id,
        status=_django_status(job),
        enqueued_at=_to_datetime(job.enqueued_at_ms),
        started_at=started_at,
        last_attempted_at=started_at,
        finished_at=_to_datetime(job.finished_at_ms),
        args=call.args,
        kwargs=call.kwargs,
        backend=backend_alias,
        errors=[*map(_parse_task_error, record.errors)],
        worker_ids=workers,
    )
    object.__setattr__(result, "_return_value", record.return_value)  # as Django's backends do
    return result


def attempt_in_note(job: Job) -> TaskAttempt | None:
    """Reads the latest attempt from the job's note. Returns None before the first attempt, or if a
    progress report has replaced the note."""
    try:
        return msgspec.json.decode(job.note, type=TaskAttempt)
    except msgspec.DecodeError:
        return None


def _django_status(job: Job) -> base.TaskResultStatus:
    if job.finished:
        return base.TaskResultStatus("SUCCESSFUL" if job.state == "completed" else "FAILED")
    # A worker may have claimed the job without starting it; starting sets the note.
    started = job.state == "running" and (job.note or job.progress)
    return base.TaskResultStatus("RUNNING" if started else "READY")


def _parse_task_error(text: str) -> base.TaskError:
    """Converts an error text. A failure without an exception from the task, such as a lost worker,
    is shown as JobFailed."""
    error_match = _EXCEPTION_PATH_AND_TRACE.fullmatch(text)
    path, trace = error_match.groups() if error_match else ("mqlite.JobFailed", text)
    return base.TaskError(exception_class_path=path, traceback=trace)


def _to_datetime(ms: int) -> datetime | None:
    """Converts epoch milliseconds according to Django's USE_TZ. 0 means that there is no time."""
    if not ms:
        return None
    return from_epoch_ms(ms) if settings.USE_TZ else timezone.make_naive(from_epoch_ms(ms))
