"""Enqueues jobs, without creating duplicates.

A new job is a *duplicate* if a stored job has the same id, or the same unique key (an optional
text that identifies the work to do). The caller then gets the stored job instead of a new job.

There are two ways to enqueue:

- The *fast path* is for a single job without special options. It writes the job in one statement,
  so the store need not take the database's write lock in advance.
- The *general path* is for all other requests. It skips the duplicates, and inserts the other jobs.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from mqlite.engine.catalog import Queue, require_queue
from mqlite.engine.jobs import cancel_call_storing, job_tracking, old_workers, unique_jobs
from mqlite.engine.jobs.job_insertion import MAX_SUBJECT_CHARS, insert_jobs, job_send_times
from mqlite.engine.jobs.job_validation import check_jobs
from mqlite.engine.messages import insertion, send
from mqlite.engine.state import superseded
from mqlite.engine.state.jobs import held_jobs, job_properties
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    MARK_SAFE_TO_RETRY,
    RUNS_WITHOUT_WRITE_LOCK,
    Operation,
    OperationSteps,
    Statement,
)
from mqlite.errors import GroupRequired, NotFound, Unavailable
from mqlite.runtime.uuids import new_uuid
from mqlite.types.integers import MAX_INT64
from mqlite.types.jobs import (
    DEFAULT_RETAIN_MS,
    Job,
    OutJob,
    new_call_id,
)

_get_id: Final = attrgetter("id")

SELECT_CALL_IDS: Final = Sql.no_lock(
    "SELECT job_id, call_id FROM mqlite_jobs WHERE job_id IN (SELECT value FROM json_each(?))"
)


def enqueue(jobs: Sequence[OutJob], max_bytes: int, call_id: int = 0) -> Operation[list[Job]]:
    """Returns an operation that enqueues the jobs in one transaction. For each job, the result has
    the new job, or the stored job that it duplicates.

    A request may be retried after it has already stored its jobs, for example if the response was
    lost. The retry must not report these jobs as duplicates. So the request and its retries share a
    random number, `call_id`, which is stored with each job and lets a retry recognize its own jobs.

    The operation raises InvalidArgument, MessageTooLarge, NotFound or GroupRequired.
    """
    estimated_bytes = send.estimate_bytes([job.message for job in jobs])
    try_fast_path = len(jobs) == 1 and _fits_fast_path(jobs[0])
    # The negative sign records that the job's properties are indexed; see `job_properties`.
    create_steps = partial(
        _enqueue, jobs, max_bytes, -min(abs(call_id or new_call_id()), MAX_INT64)
    )
    return Operation(
        "enqueue",
        create_steps,
        estimated_bytes=estimated_bytes,
        try_without_write_lock=try_fast_path,
    )


def _fits_fast_path(job: OutJob) -> bool:
    """Whether the job uses only the options that `_insert_in_one_statement` can write."""
    return (
        job.expire_running
        and job.keep_arguments
        and not (job.unique or job.limit or job.after or job.on_cancel)
    )


def _enqueue(jobs: Sequence[OutJob], max_bytes: int, call_id: int) -> OperationSteps[list[Job]]:
    check_jobs(jobs, max_bytes)
    now: int = yield GET_TIME
    if all(map(_get_id, jobs)):
        # The caller has given every job an id. So a retry would find the stored jobs by their ids,
        # and would not enqueue them again.
        yield MARK_SAFE_TO_RETRY
    else:
        jobs = [job if job.id else replace(job, id=new_uuid(now)) for job in jobs]

    # This is true only if `enqueue` chose the fast path. If the insert turns out to need the write
    # lock, the store takes the lock and restarts this generator, which then takes the general path.
    if (yield RUNS_WITHOUT_WRITE_LOCK):
        try:
            return [(yield from _insert_in_one_statement(jobs[0], now, call_id))]
        except (NotFound, GroupRequired):
            # The queue is missing, or requires a group id that the job lacks. Neither matters if a
            # job with this id already exists. The general path below returns that job, or else
            # raises the error again.
            pass

    # The general path: skip the jobs whose id or unique key is taken, and insert the other jobs.
    existing_rows = yield Statement(SELECT_CALL_IDS, (json.dumps([job.id for job in jobs]),))
    call_id_by_existing_id = dict(existing_rows)
    jobs_with_new_ids = [job for job in jobs if job.id not in call_id_by_existing_id]
    queues: dict[str, Queue] = {}
    for name in dict.fromkeys(job.queue for job in jobs_with_new_ids):
        queues[name] = yield from require_queue(name)
    deduplicated = yield from unique_jobs.deduplicate_jobs(jobs_with_new_ids, queues, now)
    yield from insert_jobs(deduplicated.new_jobs, queues, now, call_id)
    if any(job.on_cancel for job in jobs):
        new_ids = {job.id for job in deduplicated.new_jobs}
        yield from cancel_call_storing.store(
            jobs, new_ids, deduplicated.original_id_by_duplicate_id
        )
    # A new job can make an older job obsolete. This happens with *debouncing*, which merges
    # repeated enqueues with the same unique key into one waiting job. If that job has already
    # started, a new job is inserted instead, and the older job must not be retried.
    yield from superseded.cancel_after_enqueue(deduplicated.supersedable_ids)

    # For a job whose unique key was taken, the result is the job that has the key.
    original_id_by_duplicate_id = deduplicated.original_id_by_duplicate_id
    result_ids = [original_id_by_duplicate_id.get(job.id, job.id) for job in jobs]
    stored_jobs = yield from job_tracking.find_jobs(result_ids)
    if len(stored_jobs) < len({*result_ids}):
        # `SELECT_CALL_IDS` found a finished job, but another transaction has since deleted it.
        raise Unavailable("a job with this id was being deleted; retry", reason="database_locked")
    inserted = (stored_jobs[job.id] for job in deduplicated.new_jobs)
    if paused := [job for job in inserted if job.paused and job.state == "queued"]:
        yield from held_jobs.apply_controls([job.seq_number for job in paused])
        stored_jobs |= yield from job_tracking.find_jobs([job.id for job in paused])
    yield from old_workers.add_warnings(deduplicated.new_jobs, stored_jobs)
    # A job is reported as a duplicate if its unique key was taken, or if another request has
    # already used its id.
    ids_from_other_requests = {
        id_
        for id_, stored_call_id in call_id_by_existing_id.items()
        if abs(stored_call_id) != abs(call_id)
    }
    duplicate_ids = original_id_by_duplicate_id.keys() | ids_from_other_requests
    return [
        replace(stored_jobs[id_], duplicate=True) if job.id in duplicate_ids else stored_jobs[id_]
        for job, id_ in zip(jobs, result_ids, strict=True)
    ]


def _insert_in_one_statement(job: OutJob, now: int, call_id: int) -> OperationSteps[Job]:
    """Implements the fast path: writes a job together with its message, and returns the new job.
    Duplicates are left to the general path."""
    queue = yield from require_queue(job.queue)
    send.check_group_ids(queue, [job.message])
    send_times = job_send_times(job, now)
    subject = job.message.subject[:MAX_SUBJECT_CHARS]
    property_rows = job.message.properties and job_properties.text_by_digest(job)
    properties_json = json.dumps(property_rows, ensure_ascii=False) if property_rows else ""
    job_columns = (job.id, subject, job.retain_ms or DEFAULT_RETAIN_MS, call_id, properties_json)
    seq = yield from insertion.insert_without_write_lock(
        queue, job.message, send_times, job_columns
    )
    is_scheduled = send_times.visible_at > now
    return Job(
        id=job.id,
        queue=job.queue,
        seq_number=seq,
        state="scheduled" if is_scheduled else "queued",
        subject=subject,
        enqueued_at_ms=now,
        due_at_ms=send_times.visible_at if is_scheduled else 0,
    )
