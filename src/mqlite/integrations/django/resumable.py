"""Child jobs and signals for Django's tasks. These are functions, because Django's task classes
have no methods for them."""

from __future__ import annotations

from typing import Any, cast

from asgiref.sync import sync_to_async

import mqlite


def job(task: Any, /, *args: Any, **kwargs: Any) -> mqlite.OutJob:
    """A call of a task that is not enqueued yet, for `mqlite.current_task().gather`."""
    new_job, _call = _backend_of(task)._build_job(task, args, kwargs)
    return cast("mqlite.OutJob", new_job)


def signal(task: Any, result_id: str, name: str, value: Any = None) -> mqlite.Job:
    """Send the value that `wait_signal(name)` returns in the run of `task` with this result id.
    Like an enqueue, it is part of the caller's transaction. See `mqlite.TaskJob.signal`."""
    with _backend_of(task)._open_outbox() as outbox:
        signaled_job: mqlite.Job = outbox.signal_job(str(result_id), name, value)
    return signaled_job


async def asignal(task: Any, result_id: str, name: str, value: Any = None) -> mqlite.Job:
    """`signal` for async callers."""
    return await sync_to_async(signal)(task, result_id, name, value)


def _backend_of(task: Any) -> Any:
    """Returns the task's `MqliteBackend`. Raises InvalidArgument if it has another backend."""
    backend = task.get_backend() if hasattr(task, "get_backend") else None
    if not hasattr(backend, "_open_outbox"):
        raise mqlite.InvalidArgument("task must be a Django task whose backend is mqlite's")
    return backend
