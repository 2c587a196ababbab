"""Detects deadlocks when tasks call `job.result()`, which occupies a worker's slot while it waits.

A task that waits without a timeout keeps refreshing a marker, a stored value named after its job.
The workers' heartbeats list the running jobs. If every slot holds a marked job, none is left to run
the awaited job, and the wait fails.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from mqlite.errors import MqliteError, PermissionDenied, Unavailable, Unsupported
from mqlite.receiver.reports import log
from mqlite.requests import activity, jobs, values
from mqlite.requests.base import RequestSteps
from mqlite.runtime.lazy_imports import hashlib
from mqlite.tasks.context import current_task
from mqlite.types.activity import WorkerInfo
from mqlite.types.jobs import Job

_CHECK_S: Final = 1
_MARK_S: Final = 5


def guarded(job_id: str, *, forever: bool) -> RequestSteps[Job] | None:
    """Warns if it is called inside a task. Returns a wait that detects deadlocks if a plain wait
    could hang, and otherwise None."""
    task = current_task()
    message: Any = task.message
    if message is None:
        return None
    if not task._has_warned:
        task._has_warned = True
        log.warning(
            "task %s waits for a job's result and holds a worker's slot meanwhile; use"
            " current_task().gather, which frees it",
            message.subject,
        )
    batch = message.claim.batch
    if not (forever and batch and batch.lane.worker.id and message.job_id):
        return None
    return _wait(job_id, message.job_id, batch.lane.worker.id)


def _wait(job_id: str, own_id: str, worker_id: str) -> RequestSteps[Job]:
    job = yield from jobs.get_job(job_id, wait=_CHECK_S)
    if job.finished:
        return job
    is_stuck = False
    while not (job.finished or is_stuck):
        with suppress(Unavailable, PermissionDenied, Unsupported):
            yield values.set_value(_key(own_id), b"", ttl=_MARK_S)
            is_stuck = yield from _all_slots_wait(job, own_id, worker_id)
        job = yield from jobs.get_job(job_id, wait=0 if is_stuck else _CHECK_S)
    with suppress(MqliteError):
        yield values.delete_values([_key(own_id)])
    if job.finished:
        return job
    raise Unavailable(
        f"job {job_id} cannot run: every worker slot for queue {job.queue!r} waits in result(); use"
        " current_task().gather, which frees the slot",
        reason="overloaded",
    )


def _all_slots_wait(job: Job, own_id: str, worker_id: str) -> RequestSteps[bool]:
    """Returns whether every slot of the workers that serve the job's queue holds a waiting task."""
    workers: list[WorkerInfo] = yield activity.list_workers()
    draining = [each for each in workers if each.state == "draining"]
    if any(other.job_id == job.id for each in draining for other in each.running):
        return False
    serving = [each for each in workers if job.queue in each.queues and each.state == "running"]
    for worker in serving:
        ids = {other.job_id for other in worker.running} - {own_id}
        needed = worker.capacity - (worker.id == worker_id)
        if len(ids) < needed:
            return False
        if needed > 0:
            marks = yield from values.get_values(map(_key, ids))
            if len(marks) < needed:
                return False
    return bool(serving)


def _key(job_id: str) -> str:
    return f"mqlite.waits-for-result.{hashlib.sha256(job_id.encode()).hexdigest()[:32]}"
