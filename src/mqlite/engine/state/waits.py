"""Finds the parked jobs whose wait is over, and the children of canceled jobs.

A *checkpoint* is a row of `mqlite_checkpoints`: progress that a job has saved, a *signal* that an
application has sent to the job, or a *wait*. A wait is for a time, for a signal, or for the end of
child jobs (a *gather*).

A *parked* job has paused in a wait, whose id is in its `parked_in` column. If the wait has a
deadline, the job's message is scheduled for that time. Otherwise the message is deferred and the
job's phase is "blocked". Version 0.2, which may share the database, understands these states.

A row of `mqlite_dependencies` links a parent (`job_id`) to each child (`after_id`). Its `place`
column, which orders a job's links, is negative only for children. The link keeps the child from
being deleted while its parent can run. A child that fails does not cancel its parent.

An operation that parks or wakes a job locks its message before it checks the wait. So if the two
race, one always sees the other's change.

Terms:
- `seq`: the sequence number of a job's message, which is also the key of the job's row.
- `forget_at`: when a finished job may be deleted. It is 0 while the job is unfinished.
- follow-up: work that is recorded now and run after the commit; see `state/follow_ups.py`.
- `MessageRef` (columns `MESSAGE_REF_COLUMNS`): a message's sequence number, with its links to other rows.

The generators here yield SQL for the store to run; see `engine/steps.py`. `IN_APP_TRANSACTION` is true
inside an application's own PostgreSQL transaction, which may stay open for long and so must not
lock rows that others need. In SQL, no-ops such as `+ 0` keep the planner from choosing a worse
index.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from typing import Final

from mqlite.engine.state import follow_ups
from mqlite.engine.state.fifo import MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import GET_TIME, IN_APP_TRANSACTION, ExecuteMany, OperationSteps, Statement
from mqlite.types.jobs import MAX_JOBS_PER_ENQUEUE

_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"
_ID_IN_LIST: Final = "job_id IN (SELECT value FROM json_each(?))"

GATHER_CHILDREN_SQL: Final = f"""
    mqlite_dependencies AS d CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
    WHERE d.job_id = c.job_id
      AND d.place >= c.id * -{MAX_JOBS_PER_ENQUEUE} AND d.place < c.id * -{MAX_JOBS_PER_ENQUEUE} + c.children"""
"""SQL for the children `a` of the gather `c`, to follow FROM. Each gather has its own range of
`MAX_JOBS_PER_ENQUEUE` negative places, which begins at `first_child_place(c.id)`. The gather's children take the
first `c.children` places of that range."""
WAIT_IS_OVER_SQL: Final = f"""CASE c.kind
    WHEN 'wait' THEN (
        SELECT s.id FROM mqlite_checkpoints AS s
         WHERE s.job_id = c.job_id AND s.name = c.name AND s.kind = 'signal') IS NOT NULL
    WHEN 'gather' THEN (
        SELECT a.seq FROM {GATHER_CHILDREN_SQL} AND a.forget_at + 0 = 0 ORDER BY d.place DESC LIMIT 1) IS NULL
    ELSE 1 = 0 END"""
"""SQL for whether the wait `c` is over, because its signal has arrived (kind 'wait') or all its
children have ended (kind 'gather'). It is false for a wait that only time can end. The last child
usually ends last, so searching backwards finds an unfinished child quickly."""
HAS_CHECKPOINTS_SQL: Final = """(
    SELECT c.id FROM mqlite_checkpoints AS c
     WHERE c.job_id = mqlite_messages.job_id AND c.kind <> 'signal' LIMIT 1) IS NOT NULL"""
"""SQL for whether a message's job has stored a checkpoint. If so, the job has started, even if its
delivery count is 0. Signals do not count, because they come from outside the job."""

SELECT_UNFINISHED: Final = Sql.no_lock(
    f"SELECT seq, job_id FROM mqlite_jobs WHERE {_ID_IN_LIST} AND forget_at + 0 = 0"
)
LOCK_MESSAGES: Final = Sql.skip_locked(
    f"SELECT queue_id, expires_at, {MESSAGE_REF_COLUMNS} FROM mqlite_messages WHERE {_SEQ_IN_LIST} ORDER BY seq"
)
SELECT_WITH_ENDED_WAIT: Final = Sql.no_lock(f"""
    SELECT j.seq FROM mqlite_jobs AS j
     CROSS JOIN mqlite_messages AS m ON m.seq = j.seq
     CROSS JOIN mqlite_checkpoints AS c ON c.id = j.parked_in
     WHERE j.{_SEQ_IN_LIST} AND (j.phase = 'blocked' OR (m.state || '' = 'scheduled' AND m.visible_at = c.due_at))
       AND {WAIT_IS_OVER_SQL}
""")
"""Selects each given job that is parked in a wait that is over. A message that is scheduled for a
time other than the wait's deadline is excluded: its job has left the wait, and is backing off
before a retry."""
DEFER_RESUMED_MESSAGES: Final = Sql.write(
    f"UPDATE mqlite_messages SET state = 'deferred', visible_at = ?, sort_at = 0 WHERE {_SEQ_IN_LIST}"
)
"""Defers the messages of resumed jobs, and resets their positions in their queues (`sort_at`).
`job_state.resume_parked_jobs` then sets new positions. Parameters: the current time and the sequence numbers."""
CLEAR_TTL: Final = Sql.write(f"""
    UPDATE mqlite_messages SET ttl_ms = 0, expires_at = 0 WHERE {_SEQ_IN_LIST} AND {HAS_CHECKPOINTS_SQL}
""")
"""Clears the time to live of jobs that have stored a checkpoint. Such a job no longer expires."""
SELECT_PARENTS: Final = Sql.no_lock("""
    SELECT job_id FROM mqlite_dependencies
     WHERE after_id IN (SELECT value FROM json_each(?)) AND place + 0 < 0
""")
SELECT_CHILDREN_OF_CANCELED: Final = Sql.no_lock("""
    SELECT a.seq, p.job_id FROM mqlite_jobs AS p
     CROSS JOIN mqlite_dependencies AS d ON d.job_id = p.job_id
     CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
     WHERE p.job_id IN (SELECT value FROM json_each(?)) AND p.phase || '' = 'canceled' AND d.place < 0
       AND a.forget_at + 0 = 0 AND a.parent_id <> '' AND (
        SELECT o.seq FROM mqlite_dependencies AS e CROSS JOIN mqlite_jobs AS o ON o.job_id = e.job_id
         WHERE e.after_id = a.job_id AND e.place + 0 < 0 AND o.forget_at + 0 = 0 LIMIT 1) IS NULL
""")
"""Selects the unfinished children of canceled parents, each with its parent's id.

A child can be a job that already existed with the same unique key. So this excludes a child that
the application enqueued itself (its `parent_id` is empty), or that has another unfinished parent.
"""
DELETE_ORPHANED_CHECKPOINTS: Final = Sql.write(f"""
    DELETE FROM mqlite_checkpoints WHERE {_ID_IN_LIST} AND (
        SELECT j.seq FROM mqlite_jobs AS j WHERE j.job_id = mqlite_checkpoints.job_id) IS NULL
""")


def first_child_place(gather_id: int) -> int:
    """Returns the `place` of a gather's first child among the dependencies of its job."""
    return -gather_id * MAX_JOBS_PER_ENQUEUE


def select_parent_ids(ids: Collection[str]) -> OperationSteps[set[str]]:
    """Returns the ids of the jobs that have any of these jobs as a child."""
    rows = (yield Statement(SELECT_PARENTS, (json.dumps([*ids]),))) if ids else []
    return {id_ for (id_,) in rows}


def lock_resumable(ids: Collection[str]) -> OperationSteps[list[int]]:
    """Returns the sequence number of each of these jobs that is parked and whose wait is over.
    Their messages are left locked and deferred, for `job_state.resume_parked_jobs` to start."""
    if not ids:
        return []
    if (yield IN_APP_TRANSACTION):
        yield from follow_ups.record("waits", ids)
        return []
    ids_by_seq = dict((yield Statement(SELECT_UNFINISHED, (json.dumps([*ids]),))))
    if not (messages := (yield from _lock_messages(ids_by_seq))):
        return []
    if seqs_with_ttl := [ref.seq for _, expires_at, ref in messages if expires_at]:
        # An application's transaction that stores a checkpoint cannot clear the time to live. It
        # records a "waits" follow-up instead, which calls this function.
        yield ExecuteMany(CLEAR_TTL, [(json.dumps(seqs_with_ttl),)])
    rows = yield Statement(SELECT_WITH_ENDED_WAIT, (json.dumps([ref.seq for *_, ref in messages]),))
    if seqs := [seq for (seq,) in rows]:
        yield ExecuteMany(DEFER_RESUMED_MESSAGES, [((yield GET_TIME), json.dumps(seqs))])
    return seqs


def lock_children_of_canceled(ids: Collection[str]) -> OperationSteps[dict[int, list[MessageRef]]]:
    """For each of these jobs that is canceled, locks the messages of its unfinished children.
    Returns the messages by queue id."""
    by_queue: dict[int, list[MessageRef]] = defaultdict(list)
    rows = (yield Statement(SELECT_CHILDREN_OF_CANCELED, (json.dumps([*ids]),))) if ids else []
    for queue_id, _, ref in (yield from _lock_messages(dict(rows))):
        by_queue[queue_id].append(ref)
    return by_queue


def delete_orphaned_checkpoints(ids: Collection[str]) -> OperationSteps[None]:
    """Deletes the checkpoints of these ids if no such job exists. A transaction may commit a signal
    after its job was deleted, and a new job with that id must not receive it."""
    if ids:
        yield ExecuteMany(DELETE_ORPHANED_CHECKPOINTS, [(json.dumps([*ids]),)])


def _lock_messages(
    job_ids_by_seq: dict[int, str],
) -> OperationSteps[list[tuple[int, int, MessageRef]]]:
    """Locks the messages with these sequence numbers, and returns the queue id, expiry time and
    `MessageRef` of each. If another transaction has locked a message, it is skipped, and a
    follow-up is recorded for the job id that it maps to."""
    rows = (
        (yield Statement(LOCK_MESSAGES, (json.dumps([*job_ids_by_seq]),))) if job_ids_by_seq else []
    )
    skipped = job_ids_by_seq.keys() - {row[2] for row in rows}  # `row[2]` is the sequence number
    yield from follow_ups.record_retry("waits", [job_ids_by_seq[seq] for seq in sorted(skipped)])
    return [(queue_id, expires_at, MessageRef(*ref)) for queue_id, expires_at, *ref in rows]
