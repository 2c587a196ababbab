"""Enqueues jobs, with idempotent ids, unique keys and dependencies."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import astuple, replace

from mqlite.engine import content
from mqlite.engine.catalog import Queue, existing_queue
from mqlite.engine.jobs import job_tracking
from mqlite.engine.messages import send
from mqlite.engine.names import check_name, check_range
from mqlite.engine.state import job_limits, job_state, removal
from mqlite.engine.statements import LockKey, Sql
from mqlite.engine.steps import (
    ACTIVATION_DUE,
    EXPIRY_DUE,
    NOW,
    REPEATABLE,
    UNLOCKED,
    Due,
    Event,
    Many,
    Operation,
    Statement,
    Steps,
)
from mqlite.errors import GroupRequired, InvalidArgument, MessageTooLarge, NotFound
from mqlite.jobs import (
    DEFAULT_RETAIN_MS,
    MAX_DEPENDENCIES,
    MAX_ENQUEUE,
    MAX_LIMIT,
    Job,
    Limit,
    OutJob,
)
from mqlite.runtime.uuids import new_uuid

_LONGEST_MS: Final = 2**60
"""Small enough that a sum of several times and durations fits into 64 bits."""
_SUBJECT_CHARS: Final = 255
_TIMES: Final = [name for name in OutJob.__struct_fields__ if name.endswith("_ms")]
_times_of: Final = attrgetter(*_TIMES)
_id_of: Final = attrgetter("id")

INSERT_JOB: Final = Sql.write("""
    INSERT INTO mqlite_jobs (
        seq, job_id, queue_id, queue_name, subject, priority, unique_key, limit_key, concurrency,
        rate, per_ms, workflow, step, waiting_for, followed, enqueued_at, retain_ms)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
""")
HOLD_EXPIRY: Final = Sql.write("""
    UPDATE mqlite_messages SET expires_at = 0
     WHERE seq IN (SELECT value FROM json_each(?)) AND expires_at > 0
""")
"""The life of a job that waits for others begins when they are done."""
SET_RULES: Final = Sql.write(
    "UPDATE mqlite_jobs SET if_failed = ?, expire_running = ? WHERE seq = ?"
)
FOLLOW: Final = Sql.write("""
    UPDATE mqlite_jobs SET followed = 1 WHERE job_id IN (SELECT value FROM json_each(?))
    RETURNING job_id, phase, workflow, step
""")
JOIN_WORKFLOW: Final = Sql.write("""
    UPDATE mqlite_jobs SET workflow = ?
     WHERE workflow IN (SELECT value FROM json_each(?)) AND followed + step > 0 RETURNING 1
""")
INSERT_DEPENDENCY: Final = Sql.write("""
    INSERT INTO mqlite_dependencies (job_id, place, after_id) VALUES (?, ?, ?)
""")
SELECT_HOLDER: Final = Sql.advisory(
    """
    SELECT seq, job_id FROM mqlite_jobs WHERE queue_id = ? AND unique_key = ? AND unique_key <> ''
    """,
    key=LockKey((0, 1)),
)
GIVE_UP_KEY: Final = Sql.write("UPDATE mqlite_jobs SET unique_key = '' WHERE seq = ?")
SELECT_UNSTARTED: Final = Sql.for_update("""
    SELECT payload_id FROM mqlite_messages
     WHERE seq = ? AND delivery_count = 0 AND state <> 'dead_lettered'
""")
PUT_OFF: Final = Sql.write("""
    UPDATE mqlite_messages
       SET state = 'scheduled', visible_at = ?1, sort_at = ?1,
           expires_at = CASE WHEN expires_at > 0 THEN ?1 + ttl_ms ELSE 0 END,
           content_type = ?2, body_size = ?3, payload_id = ?4, properties = ?5, body = ?6
     WHERE seq = ?7 RETURNING expires_at
""")
WAIT_FOR_TIME: Final = Sql.write(
    "UPDATE mqlite_jobs SET phase = 'open' WHERE seq = ? RETURNING seq, limit_key"
)


class _Position(NamedTuple):
    """Where a job stands among others."""

    phase: str
    workflow: int
    step: int
    waiting_for: int = 0


class _Workflows:
    """Workflows that become one, under the smallest of their numbers (a union-find)."""

    def __init__(self) -> None:
        self._joined_to: dict[int, int] = {}

    def find(self, workflow: int) -> int:
        path = []
        while workflow in self._joined_to:
            path.append(workflow)
            workflow = self._joined_to[workflow]
        self._joined_to.update(dict.fromkeys(path, workflow))
        return workflow

    def join(self, *workflows: int) -> None:
        first, *others = sorted({*map(self.find, workflows)})
        self._joined_to.update(dict.fromkeys(others, first))


def enqueue(wanted: Sequence[OutJob], max_bytes: int) -> Operation[list[Job]]:
    """Enqueue jobs in one transaction; answers each, or the one that stands in for it. Raises
    InvalidArgument, MessageTooLarge, NotFound, GroupRequired."""
    size = send.weight([job.message for job in wanted])
    plain = len(wanted) == 1 and _is_plain(wanted[0])
    return Operation("enqueue", partial(_enqueue, wanted, max_bytes), size=size, optimistic=plain)


def _is_plain(job: OutJob) -> bool:
    return job.expire_running and not (job.unique or job.limit or job.after)


def _enqueue(wanted: Sequence[OutJob], max_bytes: int) -> Steps[list[Job]]:
    check_jobs(wanted, max_bytes)
    now: int = yield NOW
    if all(map(_id_of, wanted)):
        yield REPEATABLE
    else:
        wanted = [job if job.id else replace(job, id=new_uuid(now)) for job in wanted]
    if (yield UNLOCKED):
        try:
            return [(yield from _append(wanted[0], now))]
        except (NotFound, GroupRequired):  # a job of this id may exist, which is the answer
            pass
    known = yield from job_tracking.find([job.id for job in wanted])
    stand_ins: dict[str, str] = {}
    new: list[OutJob] = []
    for job in (job for job in wanted if job.id not in known):
        if job.unique:
            yield from _insert(new, now)  # one of them may have its key
            new = []
            queue = yield from existing_queue(job.queue)
            if holder := (yield from _stand_in(queue, job, now)):
                stand_ins[job.id] = holder
                yield Event("deduplicated", queue.id)
                continue
        new.append(replace(job, after=[stand_ins.get(id_, id_) for id_ in job.after]))
    yield from _insert(new, now)
    found = yield from job_tracking.find([stand_ins.get(job.id, job.id) for job in wanted])
    found |= {id_: replace(found[holder], duplicate=True) for id_, holder in stand_ins.items()}
    return [found.get(job.id) or known[job.id] for job in wanted]


def _append(job: OutJob, now: int) -> Steps[Job]:
    """Write a job without key, limit or dependencies by a single statement."""
    queue = yield from existing_queue(job.queue)
    send.check_groups(queue, [job.message])
    shape, subject = _shape(job, now), job.message.subject[:_SUBJECT_CHARS]
    tracked = job.id, subject, job.retain_ms or DEFAULT_RETAIN_MS
    later = shape.visible_at > now
    return Job(
        id=job.id,
        queue=job.queue,
        seq_number=(yield from send.append(queue, job.message, shape, tracked)),
        state="scheduled" if later else "queued",
        subject=subject,
        enqueued_at_ms=now,
        due_at_ms=shape.visible_at if later else 0,
    )


def _insert(new: Sequence[OutJob], now: int) -> Steps[None]:
    """Write jobs, with the same few statements however they depend on each other."""
    if not new:
        return
    earlier = yield from _follow(new)
    queues, seqs = yield from _insert_messages(new, now)
    positions = yield from _positions(new, seqs, earlier)
    followed = {id_ for job in new for id_ in job.after}
    rows = []
    held: list[int] = []
    for seq, job in zip(seqs, new, strict=True):
        position = positions[job.id]
        rows.append(
            (
                *(seq, job.id, queues[job.queue].id, job.queue),
                *(job.message.subject[:_SUBJECT_CHARS], job.message.priority, job.unique),
                *astuple(job.limit or Limit()),
                *(position.workflow, position.step, position.waiting_for, int(job.id in followed)),
                *(now, job.retain_ms or DEFAULT_RETAIN_MS),
            )
        )
        if (position.waiting_for or job.limit) and _shape(job, now).visible_at == now:
            held.append(seq)
    yield Many(INSERT_JOB, rows)
    if waiting := [
        seq for seq, job in zip(seqs, new, strict=True) if positions[job.id].waiting_for
    ]:
        yield Many(HOLD_EXPIRY, [(json.dumps(waiting),)])
    if followed:
        yield Many(INSERT_DEPENDENCY, [(j.id, *each) for j in new for each in enumerate(j.after)])
    special = [
        (seq, j) for seq, j in zip(seqs, new, strict=True) if j.if_failed or not j.expire_running
    ]
    if special:
        yield Many(
            SET_RULES, [(int(j.if_failed), int(j.expire_running), seq) for seq, j in special]
        )
    yield from job_state.fall_due(held)
    decided = [seq for seq, job in special if job.if_failed and not positions[job.id].waiting_for]
    yield from removal.remove_canceled((yield from job_state.cancel_unneeded(decided)))
    for id_, position in earlier.items():
        if position.phase in ("failed", "canceled"):
            canceled = yield from job_state.cancel_followers([id_], position.phase)
            yield from removal.remove_canceled(canceled)


def _shape(job: OutJob, now: int) -> send.Shape:
    due = max(job.scheduled_at_ms, now + job.delay_ms + job.debounce_ms)
    return send.Shape(now, due, job.ttl_ms)


def _insert_messages(new: Sequence[OutJob], now: int) -> Steps[tuple[dict[str, Queue], list[int]]]:
    """Write the messages of jobs, in order; answers their queues by name, and their numbers."""
    queues: dict[str, Queue] = {}
    seqs: list[int] = []
    for (name, shape), neighbours in groupby(new, lambda job: (job.queue, _shape(job, now))):
        queue = queues[name] = queues.get(name) or (yield from existing_queue(name))
        alike = [*neighbours]
        messages = [job.message for job in alike]
        send.check_groups(queue, messages)
        if any(job.limit and queue.line_of(job.message.group_id) is not None for job in alike):
            raise InvalidArgument(
                "limit cannot be combined with a group_id or a strict_fifo queue, which already "
                "run one job at a time"
            )
        contents = yield from content.place(messages)
        seqs += yield from send.insert(
            queue, messages, contents, shape, job_ids=[j.id for j in alike]
        )
    return queues, seqs


def _follow(new: Sequence[OutJob]) -> Steps[dict[str, _Position]]:
    """Mark the stored jobs that these come after, and answer them. Raises NotFound."""
    own: set[str] = set()
    ids: dict[str, None] = {}
    for job in new:
        ids.update((id_, None) for id_ in job.after if id_ not in own)
        own.add(job.id)
    rows = (yield Statement(FOLLOW, (json.dumps([*ids]),))) if ids else []
    found = {id_: _Position(*position) for id_, *position in rows}
    if missing := [id_ for id_ in ids if id_ not in found]:
        raise job_tracking.no_job(missing[0])
    return {id_: found[id_] for id_ in ids}


def _positions(
    new: Sequence[OutJob], seqs: Sequence[int], earlier: Mapping[str, _Position]
) -> Steps[dict[str, _Position]]:
    """Where the new jobs stand. Makes one workflow of the `earlier` ones that they connect."""
    positions, workflows = {**earlier}, _Workflows()
    for seq, job in zip(seqs, new, strict=True):
        step = waiting_for = 0
        if before := [positions[id_] for id_ in job.after]:
            workflows.join(seq, *(each.workflow for each in before))
            step = 1 + max(each.step for each in before)
            over = job_state.ENDINGS if job.if_failed else ("completed",)
            waiting_for = sum(each.phase not in over for each in before)
        positions[job.id] = _Position("open", seq, step, waiting_for)
    joined: dict[int, list[int]] = defaultdict(list)
    for old in sorted({each.workflow for each in earlier.values()}):
        if (workflow := workflows.find(old)) != old:
            joined[workflow].append(old)
    for workflow, others in joined.items():
        while (yield Statement(JOIN_WORKFLOW, (workflow, json.dumps(others)))):
            pass  # a transaction that this has waited for may have added to them
    return {
        id_: each._replace(workflow=workflows.find(each.workflow))
        for id_, each in positions.items()
    }


def _stand_in(queue: Queue, job: OutJob, now: int) -> Steps[str]:
    """The id of the job that does this one's work, if there is one. Otherwise its key is free."""
    for seq, holder in (yield Statement(SELECT_HOLDER, (queue.id, job.unique))):
        if not job.debounce_ms or (yield from _put_off(seq, job, now + job.debounce_ms)):
            return str(holder)
        yield Many(GIVE_UP_KEY, [(seq,)])
    return ""


def _put_off(seq: int, later: OutJob, due: int) -> Steps[bool]:
    """Give a job the content and time of a later one, unless it has started."""
    unstarted = yield Statement(SELECT_UNSTARTED, (seq,))
    if not unstarted:
        return False
    message = later.message
    [placed] = yield from content.place([message])
    said = (message.content_type, len(message.body), *placed)
    [(expires_at,)] = yield Statement(PUT_OFF, (due, *said, seq))
    yield from content.drop(unstarted[0])
    keys = yield Statement(WAIT_FOR_TIME, (seq,))
    yield from job_limits.vacate(dict(keys))
    yield Due(ACTIVATION_DUE, due)
    if expires_at:
        yield Due(EXPIRY_DUE, expires_at)
    return True


def check_jobs(wanted: Sequence[OutJob], max_bytes: int) -> None:
    """Raises InvalidArgument, MessageTooLarge."""
    if len(wanted) > MAX_ENQUEUE:
        raise MessageTooLarge(f"{len(wanted)} jobs in one request, the limit is {MAX_ENQUEUE}")
    if (number := sum([len(job.after) for job in wanted])) > MAX_DEPENDENCIES:
        raise MessageTooLarge(
            f"after names {number} jobs in one request, the limit is {MAX_DEPENDENCIES}; put a"
            " single job between two large groups"
        )
    place = "jobs[{}]." if len(wanted) > 1 else ""
    send.check_messages([job.message for job in wanted], max_bytes, place)
    ids: set[str] = set()
    for index, job in enumerate(wanted):
        try:
            _check(job)
            if job.id and job.id in ids:
                raise InvalidArgument(f"id {job.id!r} is given twice")
        except InvalidArgument as error:
            raise InvalidArgument(f"{place.format(index)}{error}") from None
        ids.add(job.id)


def _check(job: OutJob) -> None:
    if job.id:
        check_name(job.id, "id")
    if job.unique:
        check_name(job.unique, "unique")
    for id_ in job.after:
        check_name(id_, "after")
    if any(times := _times_of(job)):
        for field, value in zip(_TIMES, times, strict=True):
            check_range(field, value, 0, _LONGEST_MS)
    if job.scheduled_at_ms and job.delay_ms:
        raise InvalidArgument("delay_ms cannot be combined with scheduled_at_ms")
    if job.debounce_ms and (job.scheduled_at_ms or job.delay_ms or job.after):
        raise InvalidArgument("debounce cannot be combined with a time, a delay or after")
    if job.if_failed and not job.after:
        raise InvalidArgument("if_failed needs after, the jobs whose failure it handles")
    if job.debounce_ms and not job.unique:
        raise InvalidArgument("debounce needs unique, the key that identifies duplicates")
    if limit := job.limit:
        check_name(limit.key, "limit.key")
        check_range("limit.concurrency", limit.concurrency, 0, MAX_LIMIT)
        check_range("limit.rate", limit.rate, 0, MAX_LIMIT)
        check_range("limit.per_ms", limit.per_ms, 0, _LONGEST_MS)
        if not (limit.concurrency or limit.rate) or bool(limit.rate) != bool(limit.per_ms):
            raise InvalidArgument("limit needs a concurrency, or a rate and its period, or both")
