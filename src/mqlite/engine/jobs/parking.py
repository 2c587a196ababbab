"""Parks a running job: ends its lease, and makes it wait for a time, a signal or its child jobs.

A wait is a row of `mqlite_checkpoints`. Its `kind` is "sleep" (for a time), "wait" (for a signal)
or "gather" (for child jobs). It is `fatal` if its timeout, or a failed child, made the job fail.
`state/waits.py` explains how waits end. A job and its message share one sequence number, `seq`.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `create_steps()` runs another operation within the current transaction. In SQL, no-ops
such as `|| ''` keep the planner from choosing a worse index.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final

from mqlite.engine.catalog import Queue, require_queue
from mqlite.engine.jobs import checkpoints, job_enqueueing
from mqlite.engine.messages import send, settle
from mqlite.engine.names import check_choice, check_name, check_range
from mqlite.engine.state import fifo, job_limits, lease_expiry, receipts, superseded, waits
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    MARK_SAFE_TO_RETRY,
    SCHEDULED_MESSAGE_DUE,
    CountMessageEvent,
    ExecuteMany,
    Operation,
    OperationSteps,
    Statement,
    WorkDue,
    operation,
)
from mqlite.errors import InvalidArgument
from mqlite.types.jobs import Job, OutJob

_LONGEST_MS: Final = 1000 * 365 * 24 * 3600 * 1000
"""Limits a wait to about 1,000 years, so that clients can still display its deadline as a date."""

INSERT_WAIT: Final = Sql.write("""
    INSERT INTO mqlite_checkpoints (job_id, kind, name, state, saved_at, due_at, children)
    VALUES (?, ?, ?, 'waiting', ?, ?, ?)
    ON CONFLICT (job_id, name, kind) DO UPDATE
       SET state = 'waiting', saved_at = excluded.saved_at, due_at = excluded.due_at, fatal = 0
     WHERE mqlite_checkpoints.state = 'timed_out'
    RETURNING id
""")
"""Starts a wait. A wait that has timed out starts again, and keeps its count of timeouts in
`value`."""
SELECT_WAIT: Final = Sql.no_lock(f"""
    SELECT c.id, c.due_at, CASE WHEN c.state <> 'waiting' OR {waits.WAIT_IS_OVER_SQL} THEN 1 ELSE 0 END
      FROM mqlite_checkpoints AS c WHERE c.job_id = ? AND c.name = ? AND c.kind = ?
""")
"""Selects a wait's id, its deadline (0 for none), and whether it is over."""
PARK_JOB: Final = Sql.write(
    "UPDATE mqlite_jobs SET parked_in = ?, phase = ? WHERE seq = ? RETURNING seq, limit_key"
)
"""Records the wait's id. `phase` becomes "blocked", or stays "open" if the wait has a deadline."""
PARK_MESSAGE: Final = Sql.write("""
    UPDATE mqlite_messages
       SET state = ?1, visible_at = ?2, sort_at = ?2, enqueued_at = ?2, ttl_ms = 0, expires_at = 0,
           lock_token = NULL, locked_until = 0, delivery_count = max(delivery_count - 1, 0)
     WHERE seq = ?3
""")
"""Ends a message's lease, uncounts the delivery and clears its time to live. Parameters: the new
state, the wait's deadline or else the current time, and the sequence number.

`enqueued_at` gets that time too. Dead letters are deleted by age, so a job that fails after waiting
for weeks would otherwise lose its dead letter immediately.
"""
CLEAR_TTL: Final = Sql.write("UPDATE mqlite_messages SET ttl_ms = 0, expires_at = 0 WHERE seq = ?")
MARK_CHILDREN_AWAITED: Final = Sql.write("""
    UPDATE mqlite_jobs
       SET awaited = max(awaited, 1), parent_id = CASE WHEN parent_id = '' THEN ? ELSE parent_id END
     WHERE job_id IN (SELECT value FROM json_each(?))
""")
"""Marks child jobs as `awaited`, so that their end wakes their parents. It also sets `parent_id`
where that is empty."""
SELECT_ANCESTOR: Final = Sql.no_lock("""
    SELECT j.parent_id, m.queue_id, m.line
      FROM mqlite_jobs AS j CROSS JOIN mqlite_messages AS m ON m.seq = j.seq WHERE j.job_id = ?
""")
"""Selects a job's parent, and the queue and FIFO group (`line`) of the job's own message."""
_IS_FATAL_WAIT_OF_JOBS: Final = "job_id IN (SELECT value FROM json_each(?)) AND fatal = 1"
CLEAR_TIMEOUTS: Final = Sql.write(
    f"DELETE FROM mqlite_checkpoints WHERE {_IS_FATAL_WAIT_OF_JOBS} AND kind = 'wait' RETURNING job_id, name, saved_at, value"
)
CLEAR_GATHERS: Final = Sql.write(f"""
    UPDATE mqlite_checkpoints SET state = 'waiting', fatal = 0, value = NULL
     WHERE {_IS_FATAL_WAIT_OF_JOBS} AND kind = 'gather' RETURNING job_id, id, children
""")
SELECT_FAILED_CHILDREN: Final = Sql.no_lock("""
    SELECT a.queue_id, a.job_id, a.seq
      FROM mqlite_dependencies AS d CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
     WHERE d.job_id = ?1 AND d.place >= ?2 AND d.place < ?3 AND a.phase || '' = 'failed'
""")
"""Selects a gather's failed children. Each child has a row in `mqlite_dependencies`, whose `place`
is `waits.first_child_place` plus the child's index."""


@operation(is_settlement=True)
def park(
    queue_name: str, seq: int, token: str, kind: str, name: str, after_ms: int
) -> OperationSteps[None]:
    """Parks a job until its sleep or its wait for a signal is over, for at most `after_ms`. With an
    empty `kind`, the job is ready again immediately. Raises InvalidArgument, LockLost."""
    if kind:
        check_choice("kind", kind, ("sleep", "wait"))
        check_range("the wait in milliseconds", after_ms, 0, _LONGEST_MS)
    yield from _park(queue_name, seq, token, kind, name, after_ms, (), 0)


def gather(
    queue_name: str, seq: int, token: str, name: str, children: Sequence[OutJob], max_bytes: int
) -> Operation[None]:
    """Enqueues a job's children, unless an earlier run did, and parks the job until they have
    ended. Raises LockLost, and the errors of an enqueue."""
    steps = partial(_park, queue_name, seq, token, "gather", name, 0, children, max_bytes)
    return Operation(
        "gather", steps, estimated_bytes=send.estimate_bytes([child.message for child in children])
    )


def _park(
    queue_name: str,
    seq: int,
    token: str,
    kind: str,
    name: str,
    after_ms: int,
    children: Sequence[OutJob],
    max_bytes: int,
) -> OperationSteps[None]:
    """Implements `park` and `gather`. It stores the wait unless it exists, and then parks the job.
    If the wait is already over, the job is requeued immediately."""
    if kind:
        check_name(name)
    yield MARK_SAFE_TO_RETRY  # the store may rerun this if the outcome of its commit is unknown
    queue = yield from settle.resolve_settlement_queue(queue_name, seq, token)
    now: int = yield GET_TIME
    # On success, this function stores the request's digest in a row called a receipt. If the
    # request is a retry, `lock_leased_row` finds that receipt and returns None.
    request_digest = receipts.digest(queue.id, seq, token, "parked", kind, name)
    if (row := (yield from settle.lock_leased_row(queue, seq, token, now, request_digest))) is None:
        return
    if not (job_id := fifo.message_ref_from_row(row).job_id):
        raise checkpoints.not_a_job_error(seq)
    wait_id, due_at, is_over = 0, 0, True
    if kind:
        # With an `after_ms` of 0, a sleep ends now, and other waits have no deadline (`due_at` 0).
        due_at = now + after_ms if after_ms or kind == "sleep" else 0
        inserted = yield Statement(INSERT_WAIT, (job_id, kind, name, now, due_at, len(children)))
        if inserted and children:
            yield from _enqueue_children(job_id, inserted[0][0], children, max_bytes)
        [(wait_id, due_at, is_over)] = yield Statement(SELECT_WAIT, (job_id, name, kind))
    if is_over or 0 < due_at <= now:
        yield ExecuteMany(CLEAR_TTL, [(seq,)])
        yield from lease_expiry.release(queue, [(seq, token)], now)
    else:
        yield from _park_job_and_message(queue, seq, wait_id, due_at, now)
    yield receipts.final_insert_statement(seq, request_digest, now)


def clear_fatal_waits(ids: Collection[str]) -> OperationSteps[dict[int, dict[str, int]]]:
    """Resets the timed-out waits and failed gathers that made these jobs fail, so that a retry
    waits again. Returns the failed children of those gathers as `{queue id: {job id: sequence
    number}}`."""
    ids_json = json.dumps([*ids])
    for job_id, name, saved_at, value in (yield Statement(CLEAR_TIMEOUTS, (ids_json,))):
        # `value` counts the wait's timeouts, and only the last one made the job fail. The task
        # handled the earlier ones, so store the deleted row again with their number.
        if value and (handled := _timeouts_in(value) - 1) > 0:
            row = ("wait", name, "timed_out", saved_at, 0, b"%d" % handled, job_id)
            yield Statement(checkpoints.SAVE, row)
    failed_children: dict[int, dict[str, int]] = defaultdict(dict)
    for job_id, gather_id, child_count in (yield Statement(CLEAR_GATHERS, (ids_json,))):
        first = waits.first_child_place(gather_id)
        rows = yield Statement(SELECT_FAILED_CHILDREN, (job_id, first, first + child_count))
        for queue_id, child_id, seq in rows:
            failed_children[queue_id][child_id] = seq
    return failed_children


def _timeouts_in(value: bytes) -> int:
    """Returns the number of timeouts in a wait's `value`. Any JSON but an integer counts as one."""
    count = json.loads(value)
    return count if isinstance(count, int) else 1


def _park_job_and_message(
    queue: Queue, seq: int, wait_id: int, due_at: int, now: int
) -> OperationSteps[None]:
    """Schedules the job's message for the wait's deadline, or defers it if there is none."""
    limit_keys = yield Statement(PARK_JOB, (wait_id, "open" if due_at else "blocked", seq))
    # Free the job's share of its concurrency or rate limit before `PARK_MESSAGE` lowers the
    # delivery count. Otherwise `vacate_slots` would conclude from the count that this run never started,
    # and would not charge it to the rate limit.
    yield from job_limits.vacate_slots(dict(limit_keys))
    yield ExecuteMany(PARK_MESSAGE, [("scheduled" if due_at else "deferred", due_at or now, seq)])
    # Cancel the job if a later job with the same debounce key has replaced it.
    yield from superseded.cancel_if_superseded([seq])
    yield CountMessageEvent("released", queue.id)
    if due_at:
        yield WorkDue(SCHEDULED_MESSAGE_DUE, due_at)


def _enqueue_children(
    parent_id: str, gather_id: int, requested: Sequence[OutJob], max_bytes: int
) -> OperationSteps[None]:
    children: list[Job] = yield from job_enqueueing.enqueue(requested, max_bytes).create_steps()
    yield from _refuse_deadlock(parent_id, requested, children)
    # A duplicate is an existing job that this parent did not create, so it gets no `parent_id`.
    for new_parent_id, duplicate in ((parent_id, False), ("", True)):
        if ids := [child.id for child in children if child.duplicate == duplicate]:
            yield ExecuteMany(MARK_CHILDREN_AWAITED, [(new_parent_id, json.dumps(ids))])
    places = enumerate(children, waits.first_child_place(gather_id))
    rows = [(parent_id, place, child.id) for place, child in places]
    yield ExecuteMany(job_enqueueing.INSERT_DEPENDENCY, rows)


def _refuse_deadlock(
    job_id: str, requested: Sequence[OutJob], children: Sequence[Job]
) -> OperationSteps[None]:
    """Raises InvalidArgument if a child could only end after its parent or another ancestor has
    ended."""
    # Collect the existing jobs that are children, or that a child must run after.
    prerequisite_ids = {child.id for child in children if child.duplicate}
    prerequisite_ids.update(id_ for job in requested for id_ in job.after)
    child_groups = set()
    for name, group_id in {(job.queue, job.message.group_id) for job in requested}:
        queue = yield from require_queue(name)
        if (line := queue.fifo_group_of(group_id)) is not None:
            child_groups.add((queue.id, line))
    # Walk up through the ancestors. The topmost job has the parent id "".
    seen = {""}
    while (prerequisite_ids or child_groups) and job_id not in seen:
        seen.add(job_id)
        if job_id in prerequisite_ids:
            raise InvalidArgument(
                f"gather would wait forever: a child comes after job {job_id!r}, which waits for it,"
                " or has its id or unique key"
            )
        for parent_id, queue_id, line in (yield Statement(SELECT_ANCESTOR, (job_id,))):
            if (queue_id, line) in child_groups:
                raise InvalidArgument(
                    f"gather would wait forever: a child is behind job {job_id!r}, which waits for it,"
                    " in a FIFO group or strict_fifo queue; give the child another group or queue"
                )
            job_id = parent_id
