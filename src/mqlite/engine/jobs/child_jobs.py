"""Enqueues child jobs: jobs that another job starts and then waits for.

A running job (the *parent*) can start several children, and pause until they have all ended. This
is called a *gather*. This module enqueues the children and links them to their parent. It refuses
a child that would itself have to wait for the parent, because neither job could ever end.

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
"""Marks jobs as awaited, so that each job wakes its waiting parents when it ends. The statement
also sets the `parent_id` of each job that has no parent yet.

The parameters are the parent's id, and the children's ids as a JSON list.
"""
SELECT_ANCESTOR: Final = Sql.no_lock("""
    SELECT j.parent_id, m.queue_id, m.line
      FROM mqlite_jobs AS j CROSS JOIN mqlite_messages AS m ON m.seq = j.seq WHERE j.job_id = ?
""")
"""Selects the id of a job's parent, and also the job's own queue and FIFO group (column `line`).
The jobs of a FIFO group run one at a time, in order."""


def enqueue_children(
    parent_id: str, gather_id: int, requested: Sequence[OutJob], max_bytes: int
) -> OperationSteps[None]:
    """Enqueues the children, and links them to the parent's gather. Raises InvalidArgument if the
    gather would deadlock, and any error that an ordinary enqueue can raise."""
    # `create_steps` runs the enqueue within the current transaction.
    children: list[Job] = yield from job_enqueueing.enqueue(requested, max_bytes).create_steps()
    yield from _check_no_deadlock(parent_id, requested, children)
    # If a job with a child's id or unique key already exists, the enqueue returns the existing job
    # with `duplicate` set. The parent then waits for the existing job.
    if new_ids := [child.id for child in children if not child.duplicate]:
        yield ExecuteMany(MARK_CHILDREN_AWAITED, [(parent_id, json.dumps(new_ids))])
    # This parent did not create the duplicates, so they do not get it as their `parent_id`.
    if existing_ids := [child.id for child in children if child.duplicate]:
        yield ExecuteMany(MARK_CHILDREN_AWAITED, [("", json.dumps(existing_ids))])
    # Record that the parent waits for each child. `place` numbers these rows. A parent can gather
    # several times, so each gather uses a separate range of numbers.
    first_place = waits.first_child_place(gather_id)
    rows = [(parent_id, place, child.id) for place, child in enumerate(children, first_place)]
    yield ExecuteMany(job_predecessors.INSERT_DEPENDENCY, rows)


def _check_no_deadlock(
    parent_id: str, requested: Sequence[OutJob], children: Sequence[Job]
) -> OperationSteps[None]:
    """Raises InvalidArgument if a child and one of its ancestors would wait for each other.

    The ancestors are the parent, the parent's parent, and so on. Every ancestor waits for the
    child, so each of these cases is a deadlock:

    - The child has the ancestor's id or unique key, and so is the ancestor itself.
    - The child must run `after` the ancestor.
    - The child is behind the ancestor in a FIFO group.
    """
    # Collect the ids for the first two cases, and the FIFO groups for the third case.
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
