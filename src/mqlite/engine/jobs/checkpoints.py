"""Stores and lists the checkpoints of resumable jobs.

A *checkpoint* is a row of `mqlite_checkpoints`. Its `kind` says which of these it is:
- "step": the result of a *step*, a part of a job that a later run can then skip;
- "checkpoint": a value that a later run can restore, which each save replaces;
- "signal": a named value that was sent to the job from outside;
- "sleep", "wait" or "gather": a *wait* for a time, for a signal, or for child jobs.

A job that is paused in a wait is *parked*, and its `parked_in` column has the wait's id. `parking`
starts waits, and `state/waits.py` ends them. A checkpoint is `fatal` if it made the job's attempt
fail; a retry may then reset or replace it.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py` (its `OperationSteps` type is unrelated to a job's steps). In SQL, no-ops such as `+ 0`
keep the planner from choosing a worse index.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

import msgspec

from mqlite.engine.catalog import require_queue
from mqlite.engine.jobs import job_tracking
from mqlite.engine.messages import settle
from mqlite.engine.names import check_choice, check_name, check_range
from mqlite.engine.state import follow_ups, job_state, waits
from mqlite.engine.state.failure_history import MAX_BYTES_ON_FULL_DISK
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    IN_APP_TRANSACTION,
    MARK_SAFE_TO_RETRY,
    ExecuteMany,
    FinalStatement,
    HasDiskSpace,
    OperationSteps,
    Row,
    Statement,
    operation,
)
from mqlite.errors import InvalidArgument, MessageTooLarge, Unavailable
from mqlite.types.job_steps import MAX_STEPS, ChildPage, JobStep, StepPage
from mqlite.types.jobs import MAX_JOBS_PER_ENQUEUE, MAX_JOBS_PER_PAGE, Job

_PAGE_BYTES: Final = 2 * 1024 * 1024
_SAVED_STATES: Final = {
    "step": "completed",
    "checkpoint": "completed",
    "signal": "completed",
    "wait": "timed_out",
    "gather": "failed",
}
"""The state that `save` stores for each kind of checkpoint. A worker saves the kind "wait" only to
record a timeout, and "gather" only to record a failure."""

_SELECT_LEASED: Final = (
    f"SELECT job_id, expires_at, {{}} FROM mqlite_messages WHERE {settle.HOLDS_LIVE_LEASE}"
)
"""Selects a message's job id and expiry time, if the worker still holds its lease (`settle.HOLDS_LIVE_LEASE`).
No code reads the third column; it only lets `CHECK_LEASED` call `set_config`."""
LOCK_LEASED: Final = Sql.for_key_share(_SELECT_LEASED.format("0"))
"""Checks the lease. Its row lock allows renewals, but stops the message from being claimed again
before the commit."""
CHECK_LEASED: Final = Sql.no_lock(
    _SELECT_LEASED.format("0"),
    postgres=_SELECT_LEASED.format("set_config('mqlite.lease', seq || ' ' || lock_token, true)"),
)
"""Checks the lease without a lock, for use in an application's own PostgreSQL transaction. That may
stay open for long, so it must not lock the message. `set_config` records the lease for a trigger,
which checks it again at the commit; see `stores/postgres/schema.py`."""
_SAVE: Final = """
    INSERT INTO mqlite_checkpoints (kind, name, state, saved_at, fatal, value, job_id) {}
    ON CONFLICT (job_id, name, kind) DO UPDATE
       SET state = excluded.state, saved_at = excluded.saved_at, fatal = excluded.fatal,
           value = CASE excluded.kind WHEN 'signal' THEN mqlite_checkpoints.value ELSE excluded.value END
     WHERE excluded.kind <> 'step'
    RETURNING id
"""
"""Inserts or updates a checkpoint, and returns its id. A stored step is never overwritten, and then
no row is returned.

A worker saves a signal only to change its `fatal` flag. The signal's stored value is left alone,
because a sender may just have replaced it.
"""
SAVE: Final = Sql.write(_SAVE.format("VALUES (?, ?, ?, ?, ?, ?, ?)"))
_ROW_IF_LEASED: Final = f"""
    SELECT ?, ?, ?, ?, ?, ?, job_id FROM mqlite_messages
     WHERE {settle.HOLDS_LIVE_LEASE} AND expires_at = 0 AND job_id <> ''
"""
SAVE_IF_LEASED: Final = Sql.write(
    _SAVE.format(_ROW_IF_LEASED),
    postgres=_SAVE.format(
        f"{_ROW_IF_LEASED} AND set_config('lock_timeout', '50', true) = '50ms' FOR KEY SHARE SKIP LOCKED"
    ),
)
"""Checks the lease and saves the checkpoint in one round trip, which covers the usual case. On
PostgreSQL it waits at most 50 ms for an open transaction of an earlier attempt."""
INSERT_SIGNAL: Final = Sql.write("""
    INSERT INTO mqlite_checkpoints (job_id, kind, name, state, saved_at, call_id, value)
    VALUES (?, 'signal', ?, 'completed', ?, ?, ?)
    ON CONFLICT (job_id, name, kind) DO NOTHING RETURNING id
""")
REPLACE_SIGNAL: Final = Sql.write("""
    UPDATE mqlite_checkpoints SET saved_at = ?3, call_id = ?4, value = ?5, fatal = 0
     WHERE job_id = ?1 AND name = ?2 AND kind = 'signal' AND fatal = 1 RETURNING id
""")
"""Replaces a `fatal` signal, whose value the task could not decode. Otherwise the first signal of a
name is final. This is not part of `INSERT_SIGNAL`, because PostgreSQL's upsert would lock the row for
every duplicate."""
SELECT_SIGNAL: Final = Sql.no_lock(
    "SELECT call_id FROM mqlite_checkpoints WHERE job_id = ? AND name = ? AND kind = 'signal'"
)
COUNT_SIGNALS: Final = Sql.no_lock(
    "SELECT count(*) FROM mqlite_checkpoints WHERE job_id = ? AND kind = 'signal'"
)
SELECT_WAIT_AND_ANY_CHECKPOINT: Final = Sql.no_lock("""
    SELECT CASE WHEN forget_at = 0 THEN parked_in ELSE 0 END,
           (SELECT c.id FROM mqlite_checkpoints AS c WHERE c.job_id = j.job_id LIMIT 1)
      FROM mqlite_jobs AS j WHERE job_id = ?
""")
"""Selects the id of the wait that the job was last parked in, and the id of any one of its
checkpoints. The first is 0 if the job has finished (`forget_at` is not 0)."""
_SIZES: Final = """
    SELECT id, coalesce(length(value), 0) FROM mqlite_checkpoints
     WHERE job_id = ? {} AND id + 0 > ? ORDER BY id + 0 LIMIT ?
"""
"""Selects the ids and value sizes of a job's checkpoints, so that a page can be limited in
bytes."""
SELECT_SIZES: Final = Sql.no_lock(_SIZES.format(""))
SELECT_NAMED_SIZES: Final = Sql.no_lock(_SIZES.format("AND name = ?"))
SELECT_STEPS: Final = Sql.no_lock(f"""
    SELECT c.id, c.kind, c.name,
           CASE WHEN c.state = 'waiting' AND {waits.WAIT_IS_OVER_SQL} THEN 'completed' ELSE c.state END,
           c.saved_at, c.due_at, c.children, c.fatal, c.value
      FROM mqlite_checkpoints AS c WHERE c.id IN (SELECT value FROM json_each(?))
""")
SELECT_GATHER: Final = Sql.no_lock(
    "SELECT id, children FROM mqlite_checkpoints WHERE job_id = ? AND name = ? AND kind = 'gather'"
)
SELECT_CHILD_SIZES: Final = Sql.no_lock("""
    SELECT a.seq, coalesce(length(a.result), 0), d.place
      FROM mqlite_dependencies AS d CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
     WHERE d.job_id = ? AND d.place >= ? AND d.place < ? ORDER BY d.place LIMIT ?
""")
"""Selects the sequence number, result size and `place` of a gather's children. Each child has a row
in `mqlite_dependencies`, whose `place` is `waits.first_child_place` plus the child's index."""
SELECT_CHILDREN: Final = Sql.no_lock(f"""
    SELECT j.seq, j.result, {job_tracking.JOB_COLUMNS} FROM {job_tracking.JOBS_WITH_MESSAGES}
     WHERE j.seq IN (SELECT value FROM json_each(?))
""")


def not_a_job_error(seq: int) -> InvalidArgument:
    return InvalidArgument(f"message {seq} is no job, so it has no steps; enqueue it instead")


@operation(is_settlement=True, is_quick=True)
def save(
    queue_name: str, seq: int, token: str, kind: str, name: str, value: bytes | None, fatal: bool
) -> OperationSteps[bool]:
    """Stores a checkpoint on behalf of the holder of the job's lease, and clears the job's time to
    live. Returns False if this step was already stored. Raises InvalidArgument, NotFound,
    LockLost."""
    check_choice("kind", kind, (*_SAVED_STATES,))
    check_name(name)
    queue = yield from require_queue(queue_name)
    now: int = yield GET_TIME
    if value and len(value) > MAX_BYTES_ON_FULL_DISK and not (yield HasDiskSpace(len(value))):
        raise Unavailable("the disk is full; the step cannot be stored", reason="disk_full")
    row, lease = (
        (kind, name, _SAVED_STATES[kind], now, int(fatal), value),
        (seq, queue.id, token, now),
    )
    # This is true inside an application's own PostgreSQL transaction; see `CHECK_LEASED`.
    in_app_transaction = yield IN_APP_TRANSACTION
    # Try the fast path. It stores nothing if the lease is lost or the step exists. It also stores
    # nothing if another transaction has locked the message, or if the message has a time to live or
    # no job. `FinalStatement` lets the store commit with the statement.
    if not in_app_transaction and (yield FinalStatement(Statement(SAVE_IF_LEASED, (*row, *lease)))):
        return True
    if not (
        message_rows := (
            yield Statement(CHECK_LEASED if in_app_transaction else LOCK_LEASED, lease)
        )
    ):
        raise settle.lock_lost_error(seq)
    [(job_id, expires_at, _)] = message_rows
    if not job_id:
        raise not_a_job_error(seq)
    stored = yield Statement(SAVE, (*row, job_id))
    # Clear the time to live. That update locks the message, so an application's transaction leaves
    # it to a follow-up, which runs after the commit.
    if expires_at and in_app_transaction:
        yield from follow_ups.record("waits", [job_id])
    elif expires_at:
        yield ExecuteMany(waits.CLEAR_TTL, [(json.dumps([seq]),)])
    return bool(stored)


@operation()
def signal(job_id: str, name: str, value: bytes | None, call_id: int) -> OperationSteps[Job]:
    """Stores a signal, and wakes the job if it is waiting for it. The signal is also stored for a
    failed or canceled job, because a retry may run that job again. Raises InvalidArgument,
    NotFound, MessageTooLarge. `call_id` identifies the request, so that its retry is not reported
    as a duplicate."""
    check_name(job_id, "id")
    check_name(name)
    yield MARK_SAFE_TO_RETRY  # the store may rerun this if the outcome of its commit is unknown
    if (job := (yield from job_tracking.find_jobs([job_id])).get(job_id)) is None:
        raise job_tracking.job_not_found_error(job_id)
    now: int = yield GET_TIME
    row = (job_id, name, now, call_id, value)
    if job.state == "completed" or not (
        (yield Statement(INSERT_SIGNAL, row)) or (yield Statement(REPLACE_SIGNAL, row))
    ):
        # Nothing was stored: the job has completed, or already has a signal of this name. Report a
        # duplicate only if another request stored that signal.
        earlier = yield Statement(SELECT_SIGNAL, (job_id, name))
        job.duplicate = any(
            not call_id or earlier_call_id != call_id for (earlier_call_id,) in earlier
        )
        return job
    [(signal_count,)] = yield Statement(COUNT_SIGNALS, (job_id,))
    if signal_count > MAX_STEPS:
        raise MessageTooLarge(f"job {job_id!r} already has {MAX_STEPS} signals, which is the limit")
    if (yield from job_state.resume_parked_jobs([job_id])):
        return (yield from job_tracking.find_jobs([job_id]))[job_id]
    return job


@operation(read_only=True)
def list_steps(job_id: str, name: str, after: int, limit: int) -> OperationSteps[StepPage]:
    """Returns a page of a job's checkpoints of all kinds, which the API calls steps, and the wait
    in which the job is parked. Raises InvalidArgument, NotFound."""
    check_name(job_id, "id")
    if name:
        check_name(name)
    if not (
        job_rows := (yield FinalStatement(Statement(SELECT_WAIT_AND_ANY_CHECKPOINT, (job_id,))))
    ):
        raise job_tracking.job_not_found_error(job_id)
    [(parked_in, any_checkpoint)] = job_rows
    now: int = yield GET_TIME
    if any_checkpoint is None:
        return StepPage(now_ms=now)
    limit = _page_size(limit)
    if name:
        sizes = yield Statement(SELECT_NAMED_SIZES, (job_id, name, after, limit + 1))
    else:
        sizes = yield Statement(SELECT_SIZES, (job_id, after, limit + 1))
    ids = _ids_on_page(sizes, limit)
    rows = yield Statement(SELECT_STEPS, (json.dumps([*ids, parked_in]),))
    steps = {row[0]: _step_from_row(row, parked_in, now) for row in rows}
    current_wait = steps.get(parked_in)
    return StepPage(
        steps=[steps[id_] for id_ in ids if id_ in steps],
        next_after=ids[-1] if len(ids) < len(sizes) else 0,
        waiting=current_wait if current_wait and current_wait.state == "waiting" else None,
        now_ms=now,
    )


def _step_from_row(row: Row, parked_in: int, now: int) -> JobStep:
    """Builds a `JobStep` from a row of `SELECT_STEPS`. The stored state of a wait remains "waiting"
    even after the wait has succeeded or the job has moved on, so this derives the real state."""
    id_, kind, name, state, saved_at, due_at, children, fatal, value = row
    if state == "waiting" and kind == "sleep" and due_at <= now:
        state = "completed"
    elif state == "waiting" and id_ != parked_in:
        state = "abandoned"
    return JobStep(
        number=id_,
        kind=kind,
        name=name,
        state=state,
        saved_at_ms=saved_at,
        due_at_ms=due_at,
        children=children,
        fatal=bool(fatal),
        value=None if value is None else msgspec.json.decode(value),
    )


@operation(read_only=True)
def list_children(job_id: str, name: str, offset: int, limit: int) -> OperationSteps[ChildPage]:
    """Returns a page of the child jobs of the gather called `name`, as far as they are still
    retained. Raises InvalidArgument, NotFound."""
    check_name(job_id, "id")
    check_name(name)
    check_range("offset", offset, 0, MAX_JOBS_PER_ENQUEUE)
    if not (gathers := (yield Statement(SELECT_GATHER, (job_id, name)))):
        if not (yield Statement(SELECT_WAIT_AND_ANY_CHECKPOINT, (job_id,))):
            raise job_tracking.job_not_found_error(job_id)
        return ChildPage()
    [(gather_id, child_count)] = gathers
    first_place, limit = waits.first_child_place(gather_id), _page_size(limit)
    sizes = yield Statement(
        SELECT_CHILD_SIZES, (job_id, first_place + offset, first_place + child_count, limit + 1)
    )
    seqs = _ids_on_page(sizes, limit)
    jobs = {}
    for seq, result, *row in (yield Statement(SELECT_CHILDREN, (json.dumps(seqs),))):
        jobs[seq] = job = job_tracking.job_from_row(tuple(row))
        job.result = None if result is None else msgspec.json.decode(result)
    return ChildPage(
        jobs=[jobs[seq] for seq in seqs if seq in jobs],
        next_offset=sizes[len(seqs)][2] - first_place if len(seqs) < len(sizes) else 0,
    )


def _page_size(limit: int) -> int:
    return min(limit, MAX_JOBS_PER_PAGE) if limit > 0 else MAX_JOBS_PER_PAGE


def _ids_on_page(sizes: Sequence[Row], limit: int) -> list[int]:
    """Returns the ids of the first rows that fit on a page. Each row starts with its id and size.
    Callers read one row beyond `limit`, so a leftover row shows that another page follows."""
    ids, total = [], 0
    for id_, size, *_ in sizes[:limit]:
        ids.append(id_)
        if (total := total + size) >= _PAGE_BYTES:
            break
    return ids
