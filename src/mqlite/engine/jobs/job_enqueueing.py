"""Enqueues jobs, with idempotent ids, unique keys and dependencies.

A job's *predecessors* are the jobs named in its `after`. Jobs that are connected in this way form a
*workflow*. A *failure handler* (`if_failed`) runs only if one of its predecessors failed. A job and
its message share one sequence number, `seq`.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `MARK_SAFE_TO_RETRY` lets the store rerun an operation whose commit has an unknown
outcome. `IN_APP_TRANSACTION` is true inside an application's own PostgreSQL transaction, which may stay open
for long and so must not lock rows that others need.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import astuple, replace

from mqlite.engine import content
from mqlite.engine.catalog import Queue, require_queue
from mqlite.engine.jobs import job_tracking, unique_jobs
from mqlite.engine.messages import send
from mqlite.engine.names import check_name, check_range
from mqlite.engine.state import follow_ups, job_state, removal, superseded, workflows
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    IN_APP_TRANSACTION,
    MARK_SAFE_TO_RETRY,
    RUNS_WITHOUT_WRITE_LOCK,
    ExecuteMany,
    Operation,
    OperationSteps,
    Statement,
)
from mqlite.errors import GroupRequired, InvalidArgument, MessageTooLarge, NotFound, Unavailable
from mqlite.runtime.uuids import new_uuid
from mqlite.types.jobs import (
    DEFAULT_RETAIN_MS,
    MAX_CONCURRENCY_OR_RATE,
    MAX_DEPENDENCIES,
    MAX_JOBS_PER_ENQUEUE,
    Job,
    Limit,
    OutJob,
    new_call_id,
)

_LONGEST_MS: Final = 2**60
"""Small enough that a sum of several times and durations fits into 64 bits."""
_SUBJECT_CHARS: Final = 255
_TIME_FIELDS: Final = [name for name in OutJob.__struct_fields__ if name.endswith("_ms")]
_times_of: Final = attrgetter(*_TIME_FIELDS)
_id_of: Final = attrgetter("id")

INSERT_JOB: Final = Sql.write("""
    INSERT INTO mqlite_jobs (
        seq, job_id, queue_id, queue_name, subject, priority, unique_key, limit_key, concurrency,
        rate, per_ms, workflow, step, waiting_for, followed, enqueued_at, retain_ms, if_failed,
        expire_running, debounce_key, call_id, keep_arguments)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
""")
SELECT_CALL_IDS: Final = Sql.no_lock(
    "SELECT job_id, call_id FROM mqlite_jobs WHERE job_id IN (SELECT value FROM json_each(?))"
)
SUSPEND_EXPIRY: Final = Sql.write("""
    UPDATE mqlite_messages SET expires_at = 0
     WHERE seq IN (SELECT value FROM json_each(?)) AND expires_at > 0
""")
"""Suspends the expiry of jobs that wait for other jobs. Their time to live starts when they are
unblocked."""
MARK_FOLLOWED: Final = Sql.write("""
    UPDATE mqlite_jobs SET followed = 1 WHERE job_id IN (SELECT value FROM json_each(?))
    RETURNING job_id, phase, workflow, step
""")
"""Marks predecessors as `followed`, so that their end starts or cancels the jobs after them. This
also locks them. It returns each id with its `_Position`."""
PROTECT_PREDECESSORS: Final = Sql.for_key_share("""
    SELECT job_id, phase, workflow, step FROM mqlite_jobs
     WHERE job_id IN (SELECT value FROM json_each(?))
""")
"""Returns the same rows as `MARK_FOLLOWED`, but only protects the jobs from deletion. An
application's transaction uses this instead, because it must not stop these jobs from ending."""
INSERT_DEPENDENCY: Final = Sql.write("""
    INSERT INTO mqlite_dependencies (job_id, place, after_id) VALUES (?, ?, ?)
""")


class _Position(NamedTuple):
    """A job's place in its workflow."""

    phase: str
    """The job's own state, such as "open", "completed" or "failed"."""
    workflow: int
    """The number that all jobs of the workflow share. A job on its own uses its sequence number."""
    step: int
    """The job's depth: 0 without predecessors, otherwise one more than its deepest predecessor."""
    waiting_for: int = 0
    """How many predecessors still block the job."""


def enqueue(jobs: Sequence[OutJob], max_bytes: int, call_id: int = 0) -> Operation[list[Job]]:
    """Enqueues jobs in one transaction. For each, it returns the new job, or the existing job that
    it duplicates.

    A job that an earlier try of the same request (the same `call_id`) enqueued is not marked as a
    duplicate. Raises InvalidArgument, MessageTooLarge, NotFound, GroupRequired.
    """
    size = send.estimate_bytes([job.message for job in jobs])
    plain = len(jobs) == 1 and _is_plain(jobs[0])
    steps = partial(_enqueue, jobs, max_bytes, call_id or new_call_id())
    return Operation("enqueue", steps, estimated_bytes=size, try_without_write_lock=plain)


def _is_plain(job: OutJob) -> bool:
    """Whether `_append` can write this job with a single statement."""
    return job.expire_running and job.keep_arguments and not (job.unique or job.limit or job.after)


def _enqueue(jobs: Sequence[OutJob], max_bytes: int, call_id: int) -> OperationSteps[list[Job]]:
    check_jobs(jobs, max_bytes)
    now: int = yield GET_TIME
    if all(map(_id_of, jobs)):
        # Every job has an id, so a second run finds the jobs instead of enqueueing them again.
        yield MARK_SAFE_TO_RETRY
    else:
        jobs = [job if job.id else replace(job, id=new_uuid(now)) for job in jobs]
    # The store first tries an `try_without_write_lock` operation without the database's write lock, and only
    # then is `RUNS_WITHOUT_WRITE_LOCK` true. `enqueue` asks for that only for a single plain job.
    if (yield RUNS_WITHOUT_WRITE_LOCK):
        try:
            return [(yield from _append(jobs[0], now, call_id))]
        # These errors do not matter if a job with this id already exists. The general path below
        # returns that job, or else raises the error again.
        except (NotFound, GroupRequired):
            pass
    stored_call_ids = dict(
        (yield Statement(SELECT_CALL_IDS, (json.dumps([job.id for job in jobs]),)))
    )
    with_new_ids = [job for job in jobs if job.id not in stored_call_ids]
    queues: dict[str, Queue] = {}
    for name in dict.fromkeys(job.queue for job in with_new_ids):
        queues[name] = yield from require_queue(name)
    # Filter out the jobs whose unique key is taken. `stand_ins` maps the id of each such duplicate
    # to the id of the job that is returned in its place.
    new_jobs, stand_ins, maybe_superseded = yield from unique_jobs.deduplicate_jobs(
        with_new_ids, queues, now
    )
    yield from _insert(new_jobs, queues, now, call_id)
    yield from superseded.cancel_after_enqueue(maybe_superseded)
    ids = [stand_ins.get(job.id, job.id) for job in jobs]
    stored_jobs = yield from job_tracking.find_jobs(ids)
    # Another transaction has deleted a finished job since its id was read.
    if len(stored_jobs) < len({*ids}):
        raise Unavailable("a job with this id was being deleted; retry", reason="database_locked")
    duplicates = stand_ins.keys() | {
        id_ for id_, stored_call_id in stored_call_ids.items() if stored_call_id != call_id
    }
    return [
        replace(stored_jobs[id_], duplicate=True) if job.id in duplicates else stored_jobs[id_]
        for job, id_ in zip(jobs, ids, strict=True)
    ]


def _append(job: OutJob, now: int, call_id: int) -> OperationSteps[Job]:
    """Writes a job that has no unique key, limit or dependencies, in a single statement."""
    queue = yield from require_queue(job.queue)
    send.check_group_ids(queue, [job.message])
    send_times, subject = _send_times(job, now), job.message.subject[:_SUBJECT_CHARS]
    job_columns = job.id, subject, job.retain_ms or DEFAULT_RETAIN_MS, call_id
    is_scheduled = send_times.visible_at > now
    return Job(
        id=job.id,
        queue=job.queue,
        seq_number=(
            yield from send.insert_without_write_lock(queue, job.message, send_times, job_columns)
        ),
        state="scheduled" if is_scheduled else "queued",
        subject=subject,
        enqueued_at_ms=now,
        due_at_ms=send_times.visible_at if is_scheduled else 0,
    )


def _insert(
    new_jobs: Sequence[OutJob], queues: Mapping[str, Queue], now: int, call_id: int
) -> OperationSteps[None]:
    """Writes new jobs, with a few statements for the whole batch."""
    if not new_jobs:
        return
    # Insert the messages first. That can wait for a FIFO group's lock, and we must not hold a
    # predecessor's lock while we wait.
    seqs = yield from _insert_messages(new_jobs, queues, now)
    predecessors = yield from _mark_predecessors(new_jobs)
    positions = yield from _positions(new_jobs, seqs, predecessors)
    followed_ids = {id_ for job in new_jobs for id_ in job.after}
    rows = []
    to_defer: list[int] = []
    for seq, job in zip(seqs, new_jobs, strict=True):
        position = positions[job.id]
        rows.append(
            (
                *(seq, job.id, queues[job.queue].id, job.queue),
                *(job.message.subject[:_SUBJECT_CHARS], job.message.priority, job.unique),
                *astuple(job.limit or Limit()),
                *(
                    position.workflow,
                    position.step,
                    position.waiting_for,
                    int(job.id in followed_ids),
                ),
                *(now, job.retain_ms or DEFAULT_RETAIN_MS, int(job.if_failed)),
                int(job.expire_running),
                *(
                    unique_jobs.key_without_debounce_suffix(job.unique) if job.debounce_ms else "",
                    call_id,
                ),
                int(job.keep_arguments),
            )
        )
        if (position.waiting_for or job.limit) and _send_times(job, now).visible_at == now:
            to_defer.append(seq)
    yield ExecuteMany(INSERT_JOB, rows)
    jobs = dict(zip(seqs, new_jobs, strict=True))
    if waiting := [seq for seq, job in jobs.items() if positions[job.id].waiting_for]:
        yield ExecuteMany(SUSPEND_EXPIRY, [(json.dumps(waiting),)])
    if followed_ids:
        yield ExecuteMany(
            INSERT_DEPENDENCY, [(j.id, *each) for j in new_jobs for each in enumerate(j.after)]
        )
    # Defer the due jobs that wait for a predecessor or a limit. Any that their limit allows start.
    yield from job_state.set_phases_of_due_jobs(to_defer)
    # A failure handler whose predecessors have all ended is canceled, unless one of them failed.
    ready_handlers = [
        s for s, job in jobs.items() if job.if_failed and not positions[job.id].waiting_for
    ]
    yield from removal.delete_canceled_job_messages(
        (yield from job_state.cancel_unneeded_failure_handlers(ready_handlers))
    )
    # A predecessor might already have failed or been canceled. `recount_predecessors` cancels the new jobs that
    # therefore cannot run.
    unsuccessful_ids = {
        id_ for id_, position in predecessors.items() if position.phase in ("failed", "canceled")
    }
    canceled, _ = yield from job_state.recount_predecessors(
        [seq for seq, job in jobs.items() if not unsuccessful_ids.isdisjoint(job.after)]
    )
    yield from removal.delete_canceled_job_messages(canceled)


def _send_times(job: OutJob, now: int) -> send.SendTimes:
    due = max(job.scheduled_at_ms, now + job.delay_ms + unique_jobs.debounce_delay_ms(job))
    return send.SendTimes(now, due, job.ttl_ms)


def _insert_messages(
    new_jobs: Sequence[OutJob], queues: Mapping[str, Queue], now: int
) -> OperationSteps[list[int]]:
    """Writes the jobs' messages in order, and returns their sequence numbers."""
    for job in new_jobs:
        queue = queues[job.queue]
        send.check_group_ids(queue, [job.message])
        if job.limit and queue.fifo_group_of(job.message.group_id) is not None:
            raise InvalidArgument(
                "limit cannot be combined with a group_id or a strict_fifo queue, which already "
                "run one job at a time"
            )
    messages = [
        send.JobMessage(queues[j.queue], j.message, _send_times(j, now), j.id) for j in new_jobs
    ]
    contents = yield from content.store_contents([job.message for job in new_jobs])
    return (yield from send.insert_job_messages(messages, contents))


def _mark_predecessors(new_jobs: Sequence[OutJob]) -> OperationSteps[dict[str, _Position]]:
    """Marks the stored predecessors of these jobs as followed, and returns their positions by id.
    An application's transaction leaves the marking until after its commit. Raises NotFound."""
    batch_ids: set[str] = set()
    predecessor_ids: dict[str, None] = {}
    for job in new_jobs:
        predecessor_ids.update((id_, None) for id_ in job.after if id_ not in batch_ids)
        batch_ids.add(job.id)
    if not predecessor_ids:
        return {}
    rows = yield Statement(
        PROTECT_PREDECESSORS if (yield IN_APP_TRANSACTION) else MARK_FOLLOWED,
        (json.dumps([*predecessor_ids]),),
    )
    positions = {id_: _Position(*position) for id_, *position in rows}
    if missing := [id_ for id_ in predecessor_ids if id_ not in positions]:
        raise job_tracking.job_not_found_error(missing[0])
    return {id_: positions[id_] for id_ in predecessor_ids}


def _positions(
    new_jobs: Sequence[OutJob], seqs: Sequence[int], predecessors: Mapping[str, _Position]
) -> OperationSteps[dict[str, _Position]]:
    """Returns the positions of the new jobs and their stored `predecessors` by id, and merges the
    workflows that the new jobs connect."""
    if not any(job.after for job in new_jobs):
        return {job.id: _Position("open", seq, 0) for seq, job in zip(seqs, new_jobs, strict=True)}
    positions, union = {**predecessors}, workflows.WorkflowUnion()
    for seq, job in zip(seqs, new_jobs, strict=True):
        step = waiting_for = 0
        if own_predecessors := [positions[id_] for id_ in job.after]:
            union.merge(seq, *(each.workflow for each in own_predecessors))
            step = 1 + max(each.step for each in own_predecessors)
            unblocking_phases = job_state.FINAL_PHASES if job.if_failed else ("completed",)
            waiting_for = sum(each.phase not in unblocking_phases for each in own_predecessors)
        positions[job.id] = _Position("open", seq, step, waiting_for)
    stored_workflows = {each.workflow for each in predecessors.values()}
    # Merging workflows renumbers their stored jobs, which locks them. An application's transaction
    # must not take those locks, and `try_renumber` returns False if another transaction holds one. In
    # both cases, record a follow-up: work that runs after the commit, here the merge.
    if (yield IN_APP_TRANSACTION) or not (yield from union.try_renumber(stored_workflows)):
        unlinked = [job.id for job in new_jobs if not predecessors.keys().isdisjoint(job.after)]
        yield from follow_ups.record("link", unlinked)
    return {
        id_: each._replace(workflow=union.find(each.workflow)) for id_, each in positions.items()
    }


def check_jobs(jobs: Sequence[OutJob], max_bytes: int) -> None:
    """Validates the jobs of one request. Raises InvalidArgument, MessageTooLarge."""
    if len(jobs) > MAX_JOBS_PER_ENQUEUE:
        raise MessageTooLarge(
            f"{len(jobs)} jobs in one request, the limit is {MAX_JOBS_PER_ENQUEUE}"
        )
    if (number := sum([len(job.after) for job in jobs])) > MAX_DEPENDENCIES:
        raise MessageTooLarge(
            f"after names {number} jobs in one request, the limit is {MAX_DEPENDENCIES}; put a"
            " single job between two large groups"
        )
    error_prefix = "jobs[{}]." if len(jobs) > 1 else ""
    send.check_messages([job.message for job in jobs], max_bytes, error_prefix)
    ids: set[str] = set()
    for index, job in enumerate(jobs):
        try:
            _check_job(job)
            if job.id and job.id in ids:
                raise InvalidArgument(f"id {job.id!r} is given twice")
        except InvalidArgument as error:
            raise InvalidArgument(f"{error_prefix.format(index)}{error}") from None
        ids.add(job.id)


def _check_job(job: OutJob) -> None:
    if job.id:
        check_name(job.id, "id")
    if job.unique:
        check_name(job.unique, "unique")
    for id_ in job.after:
        check_name(id_, "after")
    if any(times := _times_of(job)):
        for field, value in zip(_TIME_FIELDS, times, strict=True):
            check_range(field, value, 0, _LONGEST_MS)
    if job.scheduled_at_ms and job.delay_ms:
        raise InvalidArgument("delay_ms cannot be combined with scheduled_at_ms")
    if job.debounce_ms and (job.scheduled_at_ms or job.delay_ms or job.after):
        raise InvalidArgument("debounce cannot be combined with a time, a delay or after")
    if job.if_failed and not job.after:
        raise InvalidArgument("if_failed needs after, the jobs whose failure it handles")
    if job.debounce_ms and not job.unique:
        raise InvalidArgument("debounce needs unique, the key that identifies duplicates")
    if job.max_debounce_ms and not job.debounce_ms:
        raise InvalidArgument("max_debounce needs debounce")
    if limit := job.limit:
        check_name(limit.key, "limit.key")
        check_range("limit.concurrency", limit.concurrency, 0, MAX_CONCURRENCY_OR_RATE)
        check_range("limit.rate", limit.rate, 0, MAX_CONCURRENCY_OR_RATE)
        check_range("limit.per_ms", limit.per_ms, 0, _LONGEST_MS)
        if not (limit.concurrency or limit.rate) or bool(limit.rate) != bool(limit.per_ms):
            raise InvalidArgument("limit needs a concurrency, or a rate and its period, or both")
