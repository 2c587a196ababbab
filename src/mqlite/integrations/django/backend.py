"""A backend for Django's Tasks: each is a job in Django's own database."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Annotated, Any, Final, cast

import msgspec
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import close_old_connections, reset_queries
from django.utils import timezone

import mqlite
from mqlite.integrations.django import database, results
from mqlite.integrations.django.compat import (
    BaseTaskBackend,
    base,
    exceptions,
    normalize_json,
    signals,
)
from mqlite.integrations.django.results import TaskAttempt, TaskCall, TaskRecord
from mqlite.jobs import JobState
from mqlite.receiver.options import ReceiverOptions, read_options
from mqlite.requests.checks import positive_ms, result as encode_result
from mqlite.requests.queues import create_queue
from mqlite.runtime.safe_logging import get_logger

_APP: Final = "mqlite.integrations.django"
_SPARE_DELIVERIES: Final = 2
"""A task outlives so many workers that die, even if it has one attempt."""
_log: Final = get_logger("mqlite.receiver")


class BackendOptions(msgspec.Struct, rename="upper", forbid_unknown_fields=True):
    """The OPTIONS of the backend."""

    database: str = "default"
    schema: str = "public"
    attempts: Annotated[int, msgspec.Meta(ge=1)] = 1
    retain: Any = "1d"
    queue: dict[str, Any] = {}
    worker: dict[str, Any] = {}


class MqliteBackend(BaseTaskBackend):
    """The BACKEND for the setting TASKS. Raises ImproperlyConfigured."""

    supports_async_task = True
    supports_defer = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        where = f"TASKS[{alias!r}]"
        try:
            self.config = msgspec.convert(self.options, BackendOptions)
        except msgspec.ValidationError as error:
            known = ", ".join(BackendOptions.__struct_fields__).upper()
            raise ImproperlyConfigured(f"OPTIONS of {where}: {error}; known are {known}") from None
        try:
            positive_ms(self.config.retain, "RETAIN")
            create_queue(alias, **self.config.queue)  # only makes the request, which checks them
            read_options(alias, cast(ReceiverOptions, self.config.worker))
        except mqlite.InvalidArgument as error:
            raise ImproperlyConfigured(f"OPTIONS of {where}: {error}") from None
        if not self.queues:
            raise ImproperlyConfigured(f"QUEUES of {where} must name the queues to create")
        if self.config.queue.get("max_delivery_count", self.config.attempts) < self.config.attempts:
            raise ImproperlyConfigured(f"max_delivery_count of {where} must be at least ATTEMPTS")

    def check(self, **kwargs: Any) -> Iterator[checks.CheckMessage]:
        if not apps.is_installed(_APP):
            yield checks.Error(f"add {_APP!r} to INSTALLED_APPS", id="mqlite.E001")

    def enqueue(self, task: base.Task[..., Any], args: Any, kwargs: Any) -> base.TaskResult[Any]:
        """In the caller's transaction, if there is one: workers see the task with its commit, and
        never after a rollback. Raises TypeError or ValueError for arguments that are no JSON."""
        self.validate_task(task)
        results.find_task(task.module_path)  # as the worker will
        due = task.run_after
        call = TaskCall(_as_json(args), _as_json(kwargs), int(task.priority), due)
        with (
            database.advising_migrate(mqlite.NotFound, mqlite.SchemaMismatch),
            database.in_transaction(self.config.database) as connection,
        ):
            outbox: mqlite.Outbox = mqlite.outbox(connection, schema=self.config.schema)
            job = outbox.enqueue(
                task.queue_name,
                json=call,
                subject=task.module_path,
                priority=call.priority,
                at=timezone.make_aware(due) if due and timezone.is_naive(due) else due,
                retain=self.config.retain,
            )
        result = results.task_result(self.alias, job, TaskRecord(call))
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> base.TaskResult[Any]:
        """Raises TaskResultDoesNotExist, also once it is no longer retained."""
        try:
            stored = database.read_job(self.config.database, self.config.schema, str(result_id))
            return results.task_result(self.alias, stored[0], results.record_of(*stored))
        except (mqlite.NotFound, ImportError, msgspec.DecodeError) as error:
            raise exceptions.TaskResultDoesNotExist(result_id) from error

    def open(self) -> mqlite.Embedded:
        """The queue, to be closed by the caller, with a worker declared for each of QUEUES. Creates
        or updates the tables and queues, so call it outside of transactions."""
        config = self.config
        settings: Any = {
            "max_delivery_count": config.attempts + _SPARE_DELIVERIES,
            "claim_order": "due_time",
        }
        options: Any = {"prefetch": 0}  # short and long tasks share a queue
        with database.advising_commit(config.database), ExitStack() as on_failure:
            mq = mqlite.open(database.location(config.database, config.schema))
            on_failure.callback(mq.close)
            for queue in sorted(self.queues):
                mq.create_queue(queue, **settings | config.queue)
                mq.worker(queue, **options | config.worker)(self.run_task)
            on_failure.pop_all()
        return mq

    def run_task(self, message: mqlite.Delivery) -> None:
        """The handler of all queues. Connections are looked after as around a request."""
        reset_queries()
        close_old_connections()
        try:
            _Execution(self, message).run()
        finally:
            close_old_connections()


class _Execution:
    """One attempt. It settles the message itself, so that `task_finished` tells what is committed."""

    def __init__(self, backend: MqliteBackend, message: mqlite.Delivery) -> None:
        self._backend = backend
        self._message = message
        attempt = TaskAttempt(f"{socket.gethostname()}:{os.getpid()}", message.mq.clock.now())
        self._job = mqlite.Job(
            id=message.job_id or str(message.seq_number),  # what a schedule sends is no job
            queue=message.queue,
            seq_number=message.seq_number,
            state="running",
            subject=message.subject,
            attempts=message.delivery_count,
            enqueued_at_ms=message.enqueued_at_ms,
            note=msgspec.json.encode(attempt).decode(),
        )
        self._record = TaskRecord()

    def run(self) -> None:
        result = self._start()
        context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
        try:
            returned = result.task.call(*context, *result.args, **result.kwargs)
            self._record.return_value = _as_json(returned)
            kept = encode_result(self._record.fitted())
        except BaseException as error:  # a task that calls sys.exit ends no worker
            raise self._fail(error) from error
        self._message.complete(result=kept)
        self._finish("completed")

    def _start(self) -> base.TaskResult[Any]:
        message = self._message
        if message.delivery_count > 1:
            failures = message.mq.failures(message.queue, message.seq_number)
            self._record.errors = [failure.error for failure in reversed(failures)]
        try:
            self._record.call = results.call_of(message)
            result = results.task_result(self._backend.alias, self._job, self._record)
        except Exception as error:
            raise mqlite.Reject(*results.describe(error)) from error
        message.report_progress(0, self._job.note)
        signals.task_started.send_robust(type(self._backend), task_result=result)
        return result

    def _fail(self, error: BaseException) -> Exception:
        """Answers the outcome. Called while the exception is handled: Django's log looks for it."""
        path, trace = results.describe(error)
        text = f"{path}: {trace}"
        gave_up = isinstance(error, mqlite.Reject)
        if not gave_up and self._job.attempts < self._backend.config.attempts:
            _log.warning("%s has failed, and is retried", self._job.subject, exc_info=error)
            return mqlite.Abandon(error=text)
        self._message.reject(path, trace)
        self._record.errors.append(text)
        self._finish("failed")
        return mqlite.Reject(path)

    def _finish(self, state: JobState) -> None:
        self._job.state, self._job.finished_at_ms = state, self._message.mq.clock.now()
        result = results.task_result(self._backend.alias, self._job, self._record)
        signals.task_finished.send_robust(type(self._backend), task_result=result)


def _as_json(value: Any) -> Any:
    """As it will be read back. NaN is refused: it would become None."""
    return json.loads(json.dumps(normalize_json(value), allow_nan=False))
