"""Runs *follow-ups*: work that a transaction recorded to be done after its commit.

A transaction records a follow-up when it must not lock, or wait for, the rows that the work needs.
An example is "make the first message of this FIFO group available to receivers". Each follow-up has
a `kind`, which `follow_ups.py` lists and explains. Its `name` is that of the FIFO group, the
concurrency or rate limit, or the job that it concerns.

The generators here yield SQL for the store to run; see `engine/steps.py`.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

from mqlite.engine.effects import WorkDue
from mqlite.engine.state import fifo, follow_ups, removal, superseded
from mqlite.engine.state.jobs import job_phases, job_propagation, waits, workflows
from mqlite.engine.state.limits import admission
from mqlite.engine.statements import LockKeySpec, Sql
from mqlite.engine.steps import GET_TIME, OperationSteps, Row, Statement, operation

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
    key=LockKeySpec(parameter_indexes=(), json_list_index=1, kind="named"),
)
"""Deletes follow-ups by id, and returns them. Parameters: JSON lists of their ids and lock names.

On PostgreSQL, the store first takes an advisory lock on each name. The statement therefore waits
for any other transaction that is running the same follow-ups, and the caller then sees the results
of that transaction.

The `length(...)` condition is always true. It exists only so that the names can be a parameter.
"""


class _PendingFollowUp(NamedTuple):
    """A row of `SELECT_EARLIEST`."""

    id: int
    queue_id: int
    """0 unless the follow-up concerns a FIFO group."""
    name: str
    due_at: int

    @property
    def lock_name(self) -> str:
        """The name under which other transactions lock the same FIFO group or limit."""
        return f"{self.queue_id}\n{self.name}" if self.queue_id else self.name


@operation()
def run_due(
    limit: int = MAX_FOLLOW_UPS_PER_TRANSACTION, *, wait_for_lock: bool = False
) -> OperationSteps[int]:
    """Runs up to `limit` due follow-ups, and returns how many. It also tells the store when the
    next one is due.

    Normally only one process at a time runs follow-ups, and this returns 0 if another is doing so.
    With `wait_for_lock`, it skips that check. If the other process is running the same follow-ups,
    `LOCK_AND_DELETE` then waits for it.
    """
    now: int = yield GET_TIME
    rows = yield Statement(SELECT_EARLIEST, (limit,))
    earliest = [_PendingFollowUp(*row) for row in rows]
    due = [follow_up for follow_up in earliest if follow_up.due_at <= now]
    if future_times := [follow_up.due_at for follow_up in earliest if follow_up.due_at > now]:
        yield WorkDue(follow_ups.FOLLOW_UP_DUE, min(future_times))
    if not due:
        return 0
    if not wait_for_lock and not (yield from follow_ups.try_lock_maintenance_pass()):
        return 0
    ids_json = json.dumps([follow_up.id for follow_up in due])
    lock_names_json = json.dumps([follow_up.lock_name for follow_up in due])
    deleted_rows = yield Statement(LOCK_AND_DELETE, (ids_json, lock_names_json))
    yield from _run_follow_ups(deleted_rows)
    return len(due)


def _run_follow_ups(rows: Sequence[Row]) -> OperationSteps[None]:
    """Does the work of these follow-ups, one kind at a time. `rows` come from `LOCK_AND_DELETE`."""
    groups_by_queue: dict[int, set[str]] = defaultdict(set)
    names_by_kind: dict[str, set[str]] = defaultdict(set)
    for kind, queue_id, name in rows:
        if kind == follow_ups.PROMOTE_GROUP_HEAD:
            groups_by_queue[queue_id].add(name)
        else:
            names_by_kind[kind].add(name)

    yield from superseded.cancel_after_enqueue(names_by_kind[follow_ups.CANCEL_IF_SUPERSEDED])

    # Link new jobs to the jobs that they run after. Then unblock or cancel the jobs that run after
    # others. Both calls can cancel jobs, whose messages must then be deleted here.
    new_job_ids = names_by_kind[follow_ups.LINK_TO_PREDECESSORS]
    canceled = yield from workflows.link_to_predecessors(new_job_ids)
    yield from removal.delete_canceled_job_messages(canceled)
    canceled = yield from job_propagation.update_dependents(
        names_by_kind[follow_ups.UPDATE_DEPENDENTS]
    )
    yield from removal.delete_canceled_job_messages(canceled)

    yield from _check_waits(names_by_kind[follow_ups.CHECK_WAITS])

    # Let receivers take the first message of each FIFO group, and the jobs that limits now allow.
    for queue_id, groups in groups_by_queue.items():
        yield from fifo.make_group_heads_claimable(queue_id, groups)
    yield from admission.assign_slots(names_by_kind[follow_ups.ASSIGN_SLOTS])


def _check_waits(job_ids: set[str]) -> OperationSteps[None]:
    """Handles changes to jobs that pause ("park") to wait for a signal or for child jobs.

    It cancels the children of canceled jobs, resumes the jobs and parents whose wait is over, and
    deletes saved progress that belongs to no job any more. A follow-up does not say what has
    happened to its job, so each call below picks out the jobs to which it applies.
    """
    canceled = yield from job_propagation.cancel_children(job_ids)
    yield from removal.delete_canceled_job_messages(canceled)
    parent_ids = yield from waits.select_parent_ids(job_ids)
    yield from job_phases.resume_parked_jobs(job_ids | parent_ids)
    yield from waits.delete_orphaned_checkpoints(job_ids)
