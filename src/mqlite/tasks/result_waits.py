"""Detects deadlocks when tasks call `job.result()`.

A worker has one *slot* for each job that it can run concurrently. A job that calls `result()` keeps
its slot while it waits for the other job. If every slot holds such a waiting job, no slot is left
to run the awaited job.

To detect this deadlock, each waiting job keeps writing a *marker*: a short-lived entry in the
database's key-value store, which holds the id of the awaited job. Workers list their running jobs
in their heartbeats. From both, `result()` finds out whether any slot will become free, and raises
an error if none will.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from mqlite.errors import MqliteError, NotFound, PermissionDenied, Unavailable
from mqlite.receiver.reports import log
from mqlite.requests import activity, jobs, values
from mqlite.requests.base import RequestGenerator
from mqlite.runtime.lazy_imports import hashlib
from mqlite.tasks.context import current_task
from mqlite.types.activity import WorkerInfo, served_queues
from mqlite.types.jobs import Job
from mqlite.types.values import RESULT_WAIT_PREFIX

if TYPE_CHECKING:
    from mqlite.receiver.deliveries import AnyDelivery

_CHECK_INTERVAL_S: Final = 1
_MARKER_TTL_S: Final = 5
_WarnOfObstacle = Callable[[Job], RequestGenerator[bool]]


def deadlock_detecting_wait(
    job_id: str, warn: _WarnOfObstacle, *, has_no_timeout: bool
) -> RequestGenerator[Job] | None:
    """Returns a generator that waits for the job and detects deadlocks. The generator yields
    requests, which the caller must run.

    Returns None if the caller should wait without deadlock detection. Detection is used only if the
    caller is a job, the wait has no timeout, and the job's worker sends heartbeats.

    If the caller is a job, this also logs a warning, once per run, that waiting occupies a slot.
    """
    context = current_task()
    message = context.message
    if message is None:  # the caller is not a job
        return None
    if not context._has_warned_of_blocking_result:
        context._has_warned_of_blocking_result = True
        log.warning(
            "task %s waits for a job's result and holds a worker's slot meanwhile; use"
            " current_task().gather, which frees it",
            message.subject,
        )
    worker_id = _heartbeat_worker_id(message)
    if has_no_timeout and worker_id and message.job_id:
        return _wait_unless_deadlocked(job_id, warn, caller_id=message.job_id, worker_id=worker_id)
    return None


def _heartbeat_worker_id(message: AnyDelivery) -> str:
    """Returns the id of the worker that runs this message, or "" if it sends no heartbeats."""
    batch = message.claim and message.claim.batch
    return batch.lane.worker_stamp.id if batch else ""


def _wait_unless_deadlocked(
    awaited_id: str, warn: _WarnOfObstacle, caller_id: str, worker_id: str
) -> RequestGenerator[Job]:
    """Returns the awaited job when it has finished. Raises Unavailable in a deadlock. `caller_id`
    is the job that waits, and `worker_id` is its worker."""
    read = jobs.GetJob(id=awaited_id, with_type_notes=True)
    wait = replace(read, wait_time_ms=_CHECK_INTERVAL_S * 1000)
    job: Job = yield wait
    if job.finished:  # a short wait needs no marker
        return job
    deadlocked = False
    while not (job.finished or deadlocked):
        yield from warn(job)
        # If the check cannot be made, just keep waiting.
        with suppress(Unavailable, NotFound, PermissionDenied):
            yield values.set_value(_marker_key(caller_id), awaited_id.encode(), ttl=_MARKER_TTL_S)
            deadlocked = yield from _is_deadlocked(job, caller_id, worker_id)
        # Fetch the job even after finding a deadlock, because it may have finished meanwhile.
        job = yield read if deadlocked else wait
    with suppress(MqliteError):
        yield values.delete_values([_marker_key(caller_id)])
    if job.finished:
        return job
    raise Unavailable(
        f"job {awaited_id} cannot run: every worker slot for queue {job.queue!r} waits in result();"
        " use current_task().gather, which frees the slot",
        reason="overloaded",
    )


def _is_deadlocked(awaited: Job, caller_id: str, worker_id: str) -> RequestGenerator[bool]:
    """Returns whether the awaited job can never finish.

    It is not enough that waiting jobs fill all slots of its queue. One of them may wait for a job
    in another queue, and free its slot when that job finishes. So this follows each such wait.
    """
    workers: list[WorkerInfo] = yield activity.list_workers()
    unchecked_ids = {awaited.id}
    checked_ids = set()
    while unchecked_ids:
        job_id = unchecked_ids.pop()
        checked_ids.add(job_id)
        job = awaited if job_id == awaited.id else (yield from jobs.get_job(job_id))
        if job.finished:
            return False
        next_ids = yield from _awaited_by_slot_holders(job, workers, caller_id, worker_id)
        if next_ids is None:
            return False
        unchecked_ids |= next_ids - checked_ids
    return True


def _awaited_by_slot_holders(
    job: Job, workers: list[WorkerInfo], caller_id: str, worker_id: str
) -> RequestGenerator[set[str] | None]:
    """If waiting jobs fill every slot that could run `job`, returns the ids of the jobs that they
    wait for. Otherwise returns None, because `job` may still finish."""
    draining = [each for each in workers if each.state == "draining"]
    # A worker that is shutting down takes no new jobs, but may still finish this one.
    if any(other.job_id == job.id for each in draining for other in each.running):
        return None
    serving = [each for each in workers if job.queue in served_queues([each])]
    if not serving:
        return None  # a worker for the queue may start later
    awaited_ids: set[str] = set()
    for worker in serving:
        other_job_ids = {other.job_id for other in worker.running} - {caller_id}
        # The caller is known to be waiting, so leave out its slot on its own worker.
        other_slots = worker.capacity - 1 if worker.id == worker_id else worker.capacity
        if len(other_job_ids) < other_slots:
            return None  # a slot is free
        if other_slots > 0:
            markers = yield from values.get_values(map(_marker_key, other_job_ids))
            if len(markers) < other_slots:
                return None  # some job is not waiting, so its slot will become free
            awaited_ids.update(each.data.decode() for each in markers.values())
    return awaited_ids


def _marker_key(job_id: str) -> str:
    return f"{RESULT_WAIT_PREFIX}{hashlib.sha256(job_id.encode()).hexdigest()[:32]}"
