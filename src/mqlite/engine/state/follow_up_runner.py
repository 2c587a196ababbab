"""Runs *follow-ups*: work that a transaction recorded to be done after its commit.

Each has a `kind` and a `name`. The name identifies a FIFO group, a concurrency or rate limit, or a
job. Only a group's follow-up has a `queue_id`.

The generators here yield SQL for the store to run; see `engine/steps.py`. After the commit, `WorkDue`
sets a maintenance timer.
"""

from __future__ import annotations

import json
from collections import defaultdict
from typing import Final

from mqlite.engine.state import (
    admission,
    fifo,
    follow_ups,
    job_state,
    removal,
    superseded,
    waits as job_waits,
    workflows,
)
from mqlite.engine.statements import LockKeySpec, Sql
from mqlite.engine.steps import (
    GET_TIME,
    LIMIT_SLOT_DUE,
    OperationSteps,
    Statement,
    WorkDue,
    operation,
)

MAX_FOLLOW_UPS_PER_TRANSACTION: Final = 500

SELECT_EARLIEST: Final = Sql.no_lock("""
    SELECT id, queue_id, name, due_at FROM mqlite_follow_ups
     WHERE due_at >= 0 ORDER BY due_at LIMIT ?
""")
LOCK_AND_DELETE: Final = Sql.with_advisory_lock(
    """
    DELETE FROM mqlite_follow_ups
     WHERE id IN (SELECT value FROM json_each(?)) AND length(CAST(? AS TEXT)) > 0
    RETURNING kind, queue_id, name
    """,
    key=LockKeySpec((), json_list_index=1, kind="named"),
)
"""Deletes follow-ups by id, and returns them. The second parameter is a JSON list of lock names,
which the store locks first on PostgreSQL; the SQL mentions it only so that it can be bound.

Because of those locks, the statement waits for any other operation that is running the same
follow-ups. A claim that comes next therefore sees the results of those follow-ups.
"""


@operation()
def run_due(
    limit: int = MAX_FOLLOW_UPS_PER_TRANSACTION, *, wait_for_lock: bool = False
) -> OperationSteps[int]:
    """Runs up to `limit` due follow-ups, and returns how many.

    If another process is already running follow-ups, this returns 0, or with `waits=True` blocks
    until that process is done.
    """
    now: int = yield GET_TIME
    rows = yield Statement(SELECT_EARLIEST, (limit,))
    due = [row for row in rows if row[-1] <= now]  # the last column is `due_at`
    if len(due) < len(rows):
        # Set the timer for the first that is not due. Follow-ups share `LIMIT_SLOT_DUE` with job limits.
        yield WorkDue(LIMIT_SLOT_DUE, rows[len(due)][-1])
    if not due:
        return 0
    if not (wait_for_lock or (yield from follow_ups.try_lock_maintenance_pass())):
        return 0
    # These are the names under which other operations lock a FIFO group or a limit key.
    lock_names = [f"{queue_id}\n{name}" if queue_id else name for _, queue_id, name, _ in due]
    deleted = yield Statement(
        LOCK_AND_DELETE, (json.dumps([row[0] for row in due]), json.dumps(lock_names))
    )
    groups_by_queue: dict[int, set[str]] = defaultdict(set)
    names_by_kind: dict[str, set[str]] = defaultdict(set)
    for kind, queue_id, name in deleted:
        if kind == "group":
            groups_by_queue[queue_id].add(name)
        else:
            names_by_kind[kind].add(name)
    # Cancel the jobs that a later job with the same debounce key has replaced.
    yield from superseded.cancel_after_enqueue(names_by_kind["superseded"])
    # Attach new jobs to the jobs that they run after, update the jobs that run after ended ones,
    # and cancel the children of canceled jobs. Each call returns the messages of jobs it canceled.
    yield from removal.delete_canceled_job_messages(
        (yield from workflows.link_to_predecessors(names_by_kind["link"]))
    )
    yield from removal.delete_canceled_job_messages(
        (yield from job_state.update_dependents(names_by_kind["followers"]))
    )
    yield from removal.delete_canceled_job_messages(
        (yield from job_state.cancel_children(names_by_kind["waits"]))
    )
    # Resume the paused jobs whose wait is over, and delete the checkpoints of deleted jobs.
    yield from job_state.resume_parked_jobs(
        names_by_kind["waits"] | (yield from job_waits.select_parent_ids(names_by_kind["waits"]))
    )
    yield from job_waits.delete_orphaned_checkpoints(names_by_kind["waits"])
    for queue_id, groups in groups_by_queue.items():
        yield from fifo.make_group_heads_claimable(queue_id, groups)
    yield from admission.assign_slots(names_by_kind["limit"])
    return len(due)
