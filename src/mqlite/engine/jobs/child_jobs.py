"""Enqueues the child jobs of a *gather*.

In a gather, a running job (the parent) starts other jobs, and pauses until they have all ended.
`parking.py` does the pausing, and calls this module when the parent first reaches the gather. A
child that could never end while its parent waits is refused.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from mqlite.engine.catalog import require_queue
from mqlite.engine.jobs import job_enqueueing, job_predecessors
from mqlite.engine.state.jobs import waits
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    ExecuteMany,
    OperationSteps,
    Statement,
)
from mqlite.errors import InvalidArgument
from mqlite.types.jobs import Job, OutJob

MARK_CHILDREN_AWAITED: Final = Sql.write("""
    UPDATE mqlite_jobs
       SET awaited = max(awaited, 1), parent_id = CASE WHEN parent_id = '' THEN ? ELSE parent_id END
     WHERE job_id IN (SELECT value FROM json_each(?))
""")
"""Marks jobs as awaited (`awaited` above 0), so that their end wakes the jobs that wait for them.
It also sets `parent_id` where that is empty. Parameters: the parent's id and the children's ids."""
SELECT_ANCESTOR: Final = Sql.no_lock("""
    SELECT j.parent_id, m.queue_id, m.line
      FROM mqlite_jobs AS j CROSS JOIN mqlite_messages AS m ON m.seq = j.seq WHERE j.job_id = ?
""")
"""Selects a job's parent, and the queue and FIFO group (`line`) of the job's own message."""


def enqueue_children(
    parent_id: str, gather_id: int, requested: Sequence[OutJob], max_bytes: int
) -> OperationSteps[None]:
    """Enqueues the children, and links them to the parent's gather. Raises InvalidArgument for a
    deadlock, and the errors of an enqueue."""
    # `create_steps` runs the enqueue within the current transaction.
    children: list[Job] = yield from job_enqueueing.enqueue(requested, max_bytes).create_steps()
    yield from _check_no_deadlock(parent_id, requested, children)
    # A child is a `duplicate` if a job with its id or unique key existed already.
    if new_ids := [child.id for child in children if not child.duplicate]:
        yield ExecuteMany(MARK_CHILDREN_AWAITED, [(parent_id, json.dumps(new_ids))])
    # This parent did not create the duplicates, so they do not get it as their `parent_id`.
    if existing_ids := [child.id for child in children if child.duplicate]:
        yield ExecuteMany(MARK_CHILDREN_AWAITED, [("", json.dumps(existing_ids))])
    # Record each child as a dependency of the parent. `place` numbers the dependencies, and each
    # gather of the parent has its own range of numbers.
    first_place = waits.first_child_place(gather_id)
    rows = [(parent_id, place, child.id) for place, child in enumerate(children, first_place)]
    yield ExecuteMany(job_predecessors.INSERT_DEPENDENCY, rows)


def _check_no_deadlock(
    parent_id: str, requested: Sequence[OutJob], children: Sequence[Job]
) -> OperationSteps[None]:
    """Raises InvalidArgument if a child would wait for its parent or another ancestor, which in
    turn waits for the child. That happens in three cases:

    - The child has the ancestor's id or unique key, and so is the ancestor itself.
    - The child must run `after` the ancestor.
    - The child is behind the ancestor in a FIFO group.
    """
    # Collect the existing jobs that are children, or that a child must run after.
    prerequisite_ids = {child.id for child in children if child.duplicate}
    prerequisite_ids.update(id_ for job in requested for id_ in job.after)
    child_fifo_groups = set()
    for queue_name, group_id in {(job.queue, job.message.group_id) for job in requested}:
        queue = yield from require_queue(queue_name)
        if (fifo_group := queue.fifo_group_of(group_id)) is not None:
            child_fifo_groups.add((queue.id, fifo_group))
    if not prerequisite_ids and not child_fifo_groups:
        return

    # Walk up through the ancestors. The topmost job has the parent id "".
    ancestor_id = parent_id
    visited_ids = set()
    while ancestor_id and ancestor_id not in visited_ids:
        visited_ids.add(ancestor_id)
        if ancestor_id in prerequisite_ids:
            raise InvalidArgument(
                f"gather would wait forever: a child comes after job {ancestor_id!r}, which waits for it,"
                " or has its id or unique key"
            )
        rows = yield Statement(SELECT_ANCESTOR, (ancestor_id,))
        if not rows:
            return
        [(next_ancestor_id, queue_id, fifo_group)] = rows
        if (queue_id, fifo_group) in child_fifo_groups:
            raise InvalidArgument(
                f"gather would wait forever: a child is behind job {ancestor_id!r}, which waits for it,"
                " in a FIFO group or strict_fifo queue; give the child another group or queue"
            )
        ancestor_id = next_ancestor_id
