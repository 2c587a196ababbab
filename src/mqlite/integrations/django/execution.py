"""Runs one attempt of a Django task, and sends Django's task signals."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from traceback import format_exception
from typing import Any, Final

import msgspec
from django.db import close_old_connections, connections, reset_queries

import mqlite
from mqlite.integrations.django import database, results
from mqlite.integrations.django.compat import base, signals
from mqlite.integrations.django.results import TaskAttempt, TaskRecord
from mqlite.integrations.django.task_class import DjangoTask
from mqlite.receiver.execution.results import encode_result
from mqlite.receiver.outcomes import InvalidPayload
from mqlite.requests.jobs import report_progress
from mqlite.runtime.safe_logging import get_logger
from mqlite.tasks.resumable import is_only_parked
from mqlite.tasks.retries import RetryPolicy, error_type_and_text
from mqlite.types.jobs import JobState

_log: Final = get_logger("mqlite.receiver")


def run_task(backend: Any, retry: RetryPolicy, message: mqlite.Delivery) -> None:
    """Runs one attempt of a task. Old database connections are closed before and after it, as
    Django does for a request."""
    reset_queries()
    close_old_connections()
    _ProgressAfterCommit(backend.config.database, message).install(mqlite.current_task())
    try:
        _Execution(backend, retry, message).run()
    finally:
        close_old_connections()


class _ProgressAfterCommit:
    """Defers progress reports inside `atomic` on SQLite, where they would wait for the task's own
    write lock. The latest report is stored after the commit."""

    def __init__(self, alias: str, message: mqlite.Delivery) -> None:
        self._alias = alias
        self._message = message

    def install(self, context: mqlite.TaskContext) -> None:
        """Replaces the `report_progress` method of this one task context."""
        vars(context)["report_progress"] = self._report

    def _report(self, progress: float, note: str = "") -> None:
        message = self._message
        if not database.may_hold_sqlite_write_lock(self._alias):
            message.report_progress(progress, note)
            return
        # Only validate the arguments: unlike the method above, this function sends nothing.
        report_progress(message.queue, *message.lease, progress, note)
        if message.lost:
            raise mqlite.LockLost("the task was canceled, has timed out, or has lost its lease")
        self._latest_report = progress, note
        connection = connections[self._alias]
        # Register `_store` only once per transaction.
        if all(callback != self._store for _, callback, _ in connection.run_on_commit):
            connection.on_commit(self._store)

    def _store(self) -> None:
        # The task's transaction has committed, so a failed report must not fail the task.
        with suppress(mqlite.LockLost, mqlite.Unavailable):
            self._message.report_progress(*self._latest_report)


class _Execution:
    """One attempt. It settles the message itself, so that `task_finished` is sent only after the
    outcome is committed."""

    def __init__(self, backend: Any, retry: RetryPolicy, message: mqlite.Delivery) -> None:
        self._backend = backend
        self._retry = retry
        self._message = message
        self._attempt = TaskAttempt(f"{socket.gethostname()}:{os.getpid()}", message.mq.clock.now())
        self._job = mqlite.Job(
            # a message from a plain schedule has no job id
            id=message.job_id or str(message.seq_number),
            queue=message.queue,
            seq_number=message.seq_number,
            state="running",
            subject=message.subject,
            attempts=message.delivery_count,
            enqueued_at_ms=message.enqueued_at_ms,
            # We keep the attempt's worker and start time in the job's progress note, from which
            # `results.build_task_result` reads them.
            note=msgspec.json.encode(self._attempt).decode(),
        )
        self._record = TaskRecord()

    def run(self) -> None:
        """Calls the task, and settles its message unless the task snoozes or parks.

        A task *parks* when it gives up its worker to wait for a time, a signal or child jobs. It
        does so by raising an internal exception, and is run again later.
        """
        task_result, pid, mqlite_context = self._start(), os.getpid(), mqlite.current_task()
        context_args = (
            [base.TaskContext(task_result=task_result)] if task_result.task.takes_context else []
        )
        try:
            task_return_value = _original_call_method(task_result.task)(
                *context_args, *task_result.args, **task_result.kwargs
            )
            if mqlite_context._park_request:  # the task caught the exception that parks it
                return
            self._record.return_value = results.round_trip_json(task_return_value)
            encoded_result = encode_result(self._message, self._record.for_storage())
        except mqlite.Snooze:
            raise
        except BaseException as error:  # a task that calls sys.exit must not end the worker
            # Record no failure in a process that the task has forked, or if the task is only
            # parking.
            if os.getpid() != pid or (mqlite_context._park_request and is_only_parked(error)):
                raise
            # If a timed-out wait, a signal or failed child jobs caused the error, mark them, so
            # that a retry of the job or a new signal can replace them.
            mqlite_context._mark_records_that_caused(error)
            # A step is a call whose result is saved for later attempts. If that result could not be
            # stored, a retry would fail too, so `_rejection_for_unstorable_result` returns a `Reject` to prevent it.
            raise self._fail(
                mqlite_context._rejection_for_unstorable_result(error) or error
            ) from error
        if os.getpid() == pid:  # if the task forked, only the original process settles
            self._message.complete(result=encoded_result)
            self._finish("completed")

    def _start(self) -> base.TaskResult[Any]:
        """Reads the call and the errors of earlier attempts, sends `task_started`, and returns
        Django's result object for the running task."""
        message = self._message
        if message.delivery_count > 1:
            earlier_attempts = message.mq.attempts(
                queue=message.queue, seq_number=message.seq_number
            )
            self._record.errors = results.attempt_errors(earlier_attempts)
        try:
            self._record.call = results.decode_task_call(message)
            task_result = results.build_task_result(self._backend.alias, self._job, self._record)
        except Exception as error:
            raise InvalidPayload(": ".join(error_type_and_text(error))) from error
        # Store the note, so that Django shows the task as running.
        message.report_progress(0, self._job.note)
        signals.task_started.send_robust(type(self._backend), task_result=task_result)
        return task_result

    def _fail(self, error: BaseException) -> mqlite.Outcome:
        """Settles a failed attempt, and returns its outcome: `Abandon` retries the task, and
        `Reject` fails it permanently.

        Call this inside the `except` block, because mqlite's attempt history and Django's logging
        read the current exception.
        """
        message = self._message
        outcome: mqlite.Abandon | mqlite.Reject
        if isinstance(error, mqlite.Reject):
            outcome = mqlite.Reject(error.reason, error.description)
        elif isinstance(error, mqlite.Abandon):
            outcome = self._retry.outcome_of_requested_retry(message, error)
        else:
            outcome = self._retry.outcome_of_failure(message, error)
        if isinstance(outcome, mqlite.Abandon):
            text = "%s failed, and is retried (job %s)"
            _log.warning(text, message.subject, message.job_id, exc_info=error)
            message.abandon(outcome.delay, error=outcome.error)
            return outcome
        message.reject(outcome.reason, outcome.description)
        self._record.errors.append(
            results.format_error(error_type_and_text(error)[0], "".join(format_exception(error)))
        )
        self._finish("failed")
        return outcome

    def _finish(self, state: JobState) -> None:
        self._job.state, self._job.finished_at_ms = state, self._message.mq.clock.now()
        task_result = results.build_task_result(self._backend.alias, self._job, self._record)
        signals.task_finished.send_robust(type(self._backend), task_result=task_result)


def _original_call_method(task: Any) -> Any:
    """Returns Django's original `call` method. `DjangoTask.call` would treat this run as a direct
    call from another task."""
    return super(DjangoTask, task).call if isinstance(task, DjangoTask) else task.call
