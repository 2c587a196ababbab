"""Detects deadlocks when tasks call `job.result()`.

A worker has one slot for each job that it can run concurrently. The *caller*, the job that calls
`result()`, keeps its slot while it waits for the *awaited* job. Without a timeout, it keeps
refreshing a marker: an expiring entry for its id in the database's key-value store. The workers'
heartbeats list the running jobs. If every slot holds a marked job, no slot is left to run the
awaited job, and the wait fails.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from mqlite.errors import MqliteError, PermissionDenied, Unavailable, Unsupported
from mqlite.receiver.reports import log
from mqlite.requests import activity, jobs, values
from mqlite.requests.base import RequestGenerator
from mqlite.runtime.lazy_imports import hashlib
from mqlite.tasks.context import current_task
from mqlite.types.activity import WorkerInfo
from mqlite.types.jobs import Job

_CHECK_INTERVAL_S: Final = 1
_MARKER_TTL_S: Final = 5


def deadlock_detecting_wait(job_id: str, *, has_no_timeout: bool) -> RequestGenerator[Job] | None:
    """Returns the requests of a wait that detects deadlocks, or None if a plain wait will do.

    Detection needs a wait without a timeout (`has_no_timeout`), in a job whose worker sends heartbeats.
    Any call inside a task also logs a warning, once per attempt.
    """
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
    # The worker's id is empty if it sends no heartbeats.
    if not (has_no_timeout and batch and batch.lane.worker_stamp.id and message.job_id):
        return None
    return _wait_unless_deadlocked(job_id, message.job_id, batch.lane.worker_stamp.id)


def _wait_unless_deadlocked(
    awaited_id: str, caller_id: str, worker_id: str
) -> RequestGenerator[Job]:
    job = yield from jobs.get_job(awaited_id, wait=_CHECK_INTERVAL_S)
    if job.finished:
        return job
    deadlocked = False
    while not (job.finished or deadlocked):
        with suppress(Unavailable, PermissionDenied, Unsupported):
            yield values.set_value(_marker_key(caller_id), b"", ttl=_MARKER_TTL_S)
            deadlocked = yield from _is_deadlocked(job, caller_id, worker_id)
        job = yield from jobs.get_job(awaited_id, wait=0 if deadlocked else _CHECK_INTERVAL_S)
    with suppress(MqliteError):
        yield values.delete_values([_marker_key(caller_id)])
    if job.finished:
        return job
    raise Unavailable(
        f"job {awaited_id} cannot run: every worker slot for queue {job.queue!r} waits in result(); use"
        " current_task().gather, which frees the slot",
        reason="overloaded",
    )


def _is_deadlocked(awaited: Job, caller_id: str, worker_id: str) -> RequestGenerator[bool]:
    """Returns whether marked jobs fill every slot of the workers that serve the awaited job's
    queue. `worker_id` is the caller's worker."""
    workers: list[WorkerInfo] = yield activity.list_workers()
    draining = [each for each in workers if each.state == "draining"]
    # A worker that is shutting down takes no new jobs, but may still finish the awaited one.
    if any(other.job_id == awaited.id for each in draining for other in each.running):
        return False
    serving = [each for each in workers if awaited.queue in each.queues and each.state == "running"]
    for worker in serving:
        other_job_ids = {other.job_id for other in worker.running} - {caller_id}
        # In the caller's own worker, leave out the caller's slot, which is known to wait.
        other_slots = worker.capacity - (worker.id == worker_id)
        if len(other_job_ids) < other_slots:
            return False
        if other_slots > 0:
            markers = yield from values.get_values(map(_marker_key, other_job_ids))
            if len(markers) < other_slots:
                return False
    return bool(serving)


def _marker_key(job_id: str) -> str:
    return f"mqlite.waits-for-result.{hashlib.sha256(job_id.encode()).hexdigest()[:32]}"
