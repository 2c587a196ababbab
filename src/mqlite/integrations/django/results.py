"""How a job holds what Django wants to know of a task.

Its subject is the task's path, its body a `TaskCall`, its note the latest `TaskAttempt`, and its
result a `TaskRecord`, since the message is deleted when the job is completed.
"""

from __future__ import annotations

import json
import re
from datetime import datetime
from typing import Any, Final

import msgspec
from django.conf import settings
from django.utils import timezone
from django.utils.module_loading import import_string

from mqlite.engine.state.removal import TTL_EXPIRED
from mqlite.errors import JobFailed
from mqlite.integrations.django.compat import base, normalize_json
from mqlite.tasks.retries import NO_ATTEMPTS_LEFT
from mqlite.types.activity import JobAttempt
from mqlite.types.jobs import MAX_RESULT_BYTES, Job
from mqlite.types.messages import MessageData
from mqlite.types.times import from_epoch_ms

_ERROR: Final = re.compile(r"(\w+\.[\w.<>]+): (.*)", re.DOTALL)
_UNKNOWN_WORKER: Final = "unknown"


class TaskCall(msgspec.Struct, omit_defaults=True):
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    priority: int = 0
    run_after: datetime | None = None


class TaskAttempt(msgspec.Struct):
    worker: str
    started_at_ms: int


class TaskRecord(msgspec.Struct, omit_defaults=True):
    """Only earlier versions stored `errors`; now they are read from the job's attempts."""

    call: TaskCall = msgspec.field(default_factory=TaskCall)
    errors: list[str] = []
    return_value: Any = None

    def fitted(self) -> TaskRecord:
        """What is stored: without the arguments where they would fail the job."""
        record = TaskRecord(self.call, return_value=self.return_value)
        if len(msgspec.json.encode(record)) <= MAX_RESULT_BYTES:
            return record
        return TaskRecord(return_value=self.return_value)


class NotATask(ImportError):
    """A path names something that no release could run."""


def as_json(value: Any) -> Any:
    """As it will be read back. NaN is refused: it would become None."""
    return json.loads(json.dumps(normalize_json(value), allow_nan=False))


def call_of(message: MessageData) -> TaskCall:
    """Raises msgspec.DecodeError."""
    return msgspec.json.decode(message.body or b"{}", type=TaskCall)


def record_of(job: Job, message: MessageData | None, attempts: list[JobAttempt]) -> TaskRecord:
    """Raises msgspec.DecodeError."""
    errors = errors_of(attempts)
    if job.state == "completed":
        record = msgspec.convert(job.result, TaskRecord)
        record.errors = record.errors or errors
        return record
    if job.state == "canceled":
        errors = [str(JobFailed(job))]
    elif job.finished and (not errors or job.error == TTL_EXPIRED):
        errors.append(job.error)
    return TaskRecord(call_of(message) if message else TaskCall(), errors)


def errors_of(attempts: list[JobAttempt]) -> list[str]:
    """One text for each failed attempt since the last redrive. Refusing a task without attempts left
    is no attempt."""
    first = max((place for place, each in enumerate(attempts) if each.number == 1), default=0)
    return [
        error_text(each.error_type, each.traceback or each.error) if each.error_type else each.error
        for each in attempts[first:]
        if each.outcome in ("failed", "rejected") and NO_ATTEMPTS_LEFT not in each.error
    ]


def error_text(kind: str, traceback: str) -> str:
    return f"{kind if '.' in kind else f'builtins.{kind}'}: {traceback}"


def find_task(path: str) -> base.Task[..., Any]:
    """Raises ImportError, also for what is no task: a message must not call just any function."""
    if not all(part.isidentifier() for part in path.split(".")) or "." not in path:
        raise NotATask(f"{path[:255]!r} is not the path of a task")
    found = import_string(path)
    if not isinstance(found, base.Task):
        raise NotATask(f"{path} is not declared with @task")
    return found


def task_result(backend: str, job: Job, record: TaskRecord) -> base.TaskResult[Any]:
    """Raises ImportError, msgspec.DecodeError."""
    call = record.call
    attempt = _attempt_of(job)
    started_at = _time(attempt.started_at_ms if attempt else 0)
    workers = [_UNKNOWN_WORKER] * job.attempts
    if attempt:
        workers[-1:] = [attempt.worker]
    result: base.TaskResult[Any] = base.TaskResult(
        task=find_task(job.subject).using(
            backend=backend, queue_name=job.queue, priority=call.priority, run_after=call.run_after
        ),
        id=job.id,
        status=_status(job),
        enqueued_at=_time(job.enqueued_at_ms),
        started_at=started_at,
        last_attempted_at=started_at,
        finished_at=_time(job.finished_at_ms),
        args=call.args,
        kwargs=call.kwargs,
        backend=backend,
        errors=[*map(_task_error, record.errors)],
        worker_ids=workers,
    )
    object.__setattr__(result, "_return_value", record.return_value)  # as Django's backends do
    return result


def _attempt_of(job: Job) -> TaskAttempt | None:
    """None before an attempt, and once the task has replaced the note by reporting progress."""
    try:
        return msgspec.json.decode(job.note, type=TaskAttempt)
    except msgspec.DecodeError:
        return None


def _status(job: Job) -> base.TaskResultStatus:
    if job.finished:
        return base.TaskResultStatus("SUCCESSFUL" if job.state == "completed" else "FAILED")
    started = job.state == "running" and (job.note or job.progress)
    return base.TaskResultStatus("RUNNING" if started else "READY")


def _task_error(text: str) -> base.TaskError:
    """What no exception of the task has caused, such as a lost worker, is a JobFailed."""
    raised = _ERROR.fullmatch(text)
    path, trace = raised.groups() if raised else ("mqlite.JobFailed", text)
    return base.TaskError(exception_class_path=path, traceback=trace)


def _time(ms: int) -> datetime | None:
    if not ms:
        return None
    return from_epoch_ms(ms) if settings.USE_TZ else timezone.make_naive(from_epoch_ms(ms))
