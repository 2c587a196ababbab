"""Lets Django's tasks use more of mqlite: child jobs, signals, events and reruns.

A running job can start other jobs, its *children*, and wait for their results. A job can also wait
for a *signal*: a named value, such as an approval, that the application sends to the job. These
signals are unrelated to `django.dispatch`.

Django's task classes have no methods for these features, so this module provides functions.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, cast

from asgiref.sync import sync_to_async

import mqlite
from mqlite.requests import checks, task_facts


def job(task: Any, /, *args: Any, **kwargs: Any) -> mqlite.OutJob:
    """Build a job that calls `task` with these arguments, without enqueuing the job.

    To run such jobs as children of the current job, pass a list of them to
    `mqlite.current_task().gather`.
    """
    # The channel layer imports this package, and must work without Django's task framework.
    from mqlite.integrations.django.importing import import_task

    new_job, _call = _backend_of(task)._build_job(task, args, kwargs, may_be_child=True)
    # A task from `using` may have another queue than the one that it declares.
    with suppress(ImportError):
        task_facts.QUEUES[task.module_path] = import_task(task.module_path).queue_name
    return cast("mqlite.OutJob", new_job)


def signal(task: Any, result_id: str, name: str, value: Any = None) -> mqlite.Job:
    """Send a signal to a job of `task`, and return the job.

    `result_id` identifies the job: it is the `id` of the result that `task.enqueue()` returned. The
    job receives `value` by calling `mqlite.current_task().wait_signal(name)`.

    Sending the signal is part of the caller's database transaction, just as enqueuing a task is. A
    repeated or late signal raises no error, so check the returned job's `duplicate` and `finished`.
    See `mqlite.TaskJob.signal` for details.
    """
    # The outbox writes to mqlite's tables through Django's database connection.
    with _backend_of(task)._open_outbox() as outbox:
        signaled_job: mqlite.Job = outbox.signal_job(str(result_id), name, value)
    return signaled_job


async def asignal(task: Any, result_id: str, name: str, value: Any = None) -> mqlite.Job:
    """The async version of `signal`. Check the returned job's `duplicate` and `finished`."""
    return await sync_to_async(signal)(task, result_id, name, value)


def get_job(task: Any, result_id: str) -> mqlite.TaskJob[Any]:
    """Return the `TaskJob` of a result of `task`, for example for its `events` or `rerun`.

    It uses a connection of mqlite's own, which does not take part in Django's transactions.
    """
    backend = _backend_of(task)
    return mqlite.TaskJob(backend, checks.validate_job_id(result_id, "result_id"))


def _backend_of(task: Any) -> Any:
    """Returns the task's `MqliteBackend`. Raises InvalidArgument if the task has another
    backend."""
    backend = task.get_backend() if hasattr(task, "get_backend") else None
    if not hasattr(backend, "_open_outbox"):
        raise mqlite.InvalidArgument("task must be a Django task whose backend is mqlite's")
    return backend
