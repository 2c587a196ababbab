"""How a job holds what Django wants to know of a task.

Its subject is the task's path, its body a `TaskCall`, its note the latest `TaskAttempt`, and its
result a `TaskRecord`, since the message and its failures go when it is completed.
"""

from __future__ import annotations

import re
from datetime import datetime
from traceback import format_exception
from typing import Any, Final

import msgspec
from django.conf import settings
from django.utils import timezone
from django.utils.module_loading import import_string

from mqlite.durations import from_epoch_ms
from mqlite.engine.state.removal import MAX_DELIVERIES
from mqlite.errors import JobFailed
from mqlite.integrations.django.compat import base
from mqlite.jobs import MAX_RESULT_BYTES, Job
from mqlite.model import MAX_ERROR_BYTES, MessageData

_ERROR: Final = re.compile(r"(\w+\.[\w.<>]+): (.*)", re.DOTALL)
_TRACEBACK_BYTES: Final = MAX_ERROR_BYTES - 1024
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
    call: TaskCall = msgspec.field(default_factory=TaskCall)
    errors: list[str] = []
    return_value: Any = None

    def fitted(self) -> TaskRecord:
        """Without old errors, and then without the arguments, where they would fail the job."""
        for record in (self, msgspec.structs.replace(self, errors=[])):
            if len(msgspec.json.encode(record)) <= MAX_RESULT_BYTES:
                return record
        return TaskRecord(return_value=self.return_value)


def call_of(message: MessageData) -> TaskCall:
    """Raises msgspec.DecodeError."""
    return msgspec.json.decode(message.body or b"{}", type=TaskCall)


def record_of(job: Job, message: MessageData | None, errors: list[str]) -> TaskRecord:
    """Raises msgspec.DecodeError."""
    if job.state == "completed":
        return msgspec.convert(job.result, TaskRecord)
    if job.state == "canceled":
        errors = [str(JobFailed(job))]
    elif job.finished and not (message and message.dead_letter_reason == MAX_DELIVERIES):
        errors = [*errors, job.error]  # a rejection or an expiry, which is not among the failures
    return TaskRecord(call_of(message) if message else TaskCall(), errors)


def find_task(path: str) -> base.Task[..., Any]:
    """Raises ImportError, also for what is no task: a message must not call just any function."""
    found = import_string(path)
    if not isinstance(found, base.Task):
        raise ImportError(f"{path} is not declared with @task")
    return found


def describe(error: BaseException) -> tuple[str, str]:
    """The path of its class and its traceback; of a long one the end, which says the most."""
    trace = "".join(format_exception(error)).encode(errors="replace")[-_TRACEBACK_BYTES:]
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    return path, trace.decode(errors="ignore").replace("\0", "\ufffd")


def task_result(backend: str, job: Job, record: TaskRecord) -> base.TaskResult[Any]:
    """Raises ImportError, msgspec.DecodeError."""
    call = record.call
    attempt = msgspec.json.decode(job.note, type=TaskAttempt) if job.note else None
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


def _status(job: Job) -> base.TaskResultStatus:
    if job.finished:
        return base.TaskResultStatus("SUCCESSFUL" if job.state == "completed" else "FAILED")
    return base.TaskResultStatus("RUNNING" if job.state == "running" and job.note else "READY")


def _task_error(text: str) -> base.TaskError:
    """What no exception of the task has caused, such as a lost worker, is a JobFailed."""
    raised = _ERROR.fullmatch(text)
    path, trace = raised.groups() if raised else ("mqlite.JobFailed", text)
    return base.TaskError(exception_class_path=path, traceback=trace)


def _time(ms: int) -> datetime | None:
    if not ms:
        return None
    return from_epoch_ms(ms) if settings.USE_TZ else timezone.make_naive(from_epoch_ms(ms))
