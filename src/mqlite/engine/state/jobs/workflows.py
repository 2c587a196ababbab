"""Links new jobs to the jobs that they run after, and merges the workflows that this connects.

A *workflow* is a set of jobs connected by dependencies, which share a number in their `workflow`
column. A row of `mqlite_dependencies` says that a job (`job_id`) runs after a *predecessor*
(`after_id`).

The generators here yield SQL for the store to run; see `engine/steps.py`. A job's `seq` is the
sequence number of its message.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from typing import Final, NamedTuple

from mqlite.engine.state import follow_ups
from mqlite.engine.state.jobs import job_propagation
from mqlite.engine.statements import Sql
from mqlite.engine.steps import ExecuteMany, OperationSteps, Statement

_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"
_IS_IN_LISTED_WORKFLOW: Final = (
    "workflow IN (SELECT value FROM json_each(?)) AND followed + step > 0"
)
"""The SQL condition that a job is in one of the given workflows.

`followed` is 1 if another job runs after this one, and `step` is above 0 if this job has a
predecessor. The index of workflows covers only jobs with at least one of the two, so the condition
must say `followed + step > 0` to use that index.
"""

SELECT_DEPENDENCIES: Final = Sql.no_lock("""
    SELECT d.job_id, j.seq, a.seq FROM mqlite_dependencies AS d
     CROSS JOIN mqlite_jobs AS j ON j.job_id = d.job_id
     CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
     WHERE d.job_id IN (SELECT value FROM json_each(?)) AND d.place >= 0
""")
"""Selects the `_DependencyRow`s of the given jobs. It ignores rows with a negative `place`, which
link a parent to a child job that it waits for."""
LOCK_JOBS: Final = Sql.skip_locked_no_delete(
    f"SELECT seq, workflow FROM mqlite_jobs WHERE {_SEQ_IN_LIST}"
)
"""Locks the given jobs. Jobs that another transaction has locked are skipped."""
MARK_HAS_DEPENDENTS: Final = Sql.write(
    f"UPDATE mqlite_jobs SET followed = 1 WHERE {_SEQ_IN_LIST} AND followed = 0"
)
LOCK_MEMBERS: Final = Sql.skip_locked_no_delete(
    f"SELECT seq FROM mqlite_jobs WHERE {_IS_IN_LISTED_WORKFLOW}"
)
"""Locks the jobs of the given workflows, and likewise skips those that are already locked."""
COUNT_MEMBERS: Final = Sql.no_lock(
    f"SELECT count(*) FROM mqlite_jobs WHERE {_IS_IN_LISTED_WORKFLOW}"
)
RENUMBER: Final = Sql.write(f"UPDATE mqlite_jobs SET workflow = ? WHERE {_IS_IN_LISTED_WORKFLOW}")
"""Moves the jobs of the given workflows to another workflow."""


class _DependencyRow(NamedTuple):
    job_id: str
    seq: int
    predecessor_seq: int


class WorkflowUnion:
    """A union-find of workflow numbers. Merged workflows take the smallest of their numbers."""

    def __init__(self) -> None:
        self._merged_into: dict[int, int] = {}

    def find(self, workflow: int) -> int:
        """Returns the number of the workflow that this one has been merged into."""
        path = []
        while workflow in self._merged_into:
            path.append(workflow)
            workflow = self._merged_into[workflow]
        self._merged_into.update(dict.fromkeys(path, workflow))
        return workflow

    def merge(self, *workflows: int) -> None:
        smallest, *others = sorted({*map(self.find, workflows)})
        self._merged_into.update(dict.fromkeys(others, smallest))

    def try_renumber(self, stored_workflows: Collection[int]) -> OperationSteps[bool]:
        """Writes the new numbers to the jobs of these stored workflows. If another transaction has
        locked one of the jobs, it changes nothing and returns False."""
        old_by_new: dict[int, list[int]] = defaultdict(list)
        for old in sorted(stored_workflows):
            new = self.find(old)
            if new != old:
                old_by_new[new].append(old)
        if not old_by_new:
            return True
        old_json = json.dumps([old for old_numbers in old_by_new.values() for old in old_numbers])
        locked_jobs = yield Statement(LOCK_MEMBERS, (old_json,))
        [(job_count,)] = yield Statement(COUNT_MEMBERS, (old_json,))
        if len(locked_jobs) != job_count:
            return False  # `LOCK_MEMBERS` has skipped a job
        yield ExecuteMany(
            RENUMBER, [(new, json.dumps(old_numbers)) for new, old_numbers in old_by_new.items()]
        )
        return True


def link_to_predecessors(
    job_ids: Collection[str],
) -> OperationSteps[job_propagation.CanceledMessagesByQueue]:
    """Marks the predecessors of these jobs as having dependents, and merges their workflows. This
    runs after the commit of an enqueue that could not lock the predecessors itself.

    A predecessor may have ended in the meantime, without updating the new job that waits for it. So
    this also checks each job's predecessors again, and unblocks or cancels the job as needed.
    Returns the messages of the canceled jobs, which the caller must delete.
    """
    if not job_ids:
        return {}
    rows = yield Statement(SELECT_DEPENDENCIES, (json.dumps([*job_ids]),))
    dependencies = [_DependencyRow(*row) for row in rows]
    involved_seqs = {seq for each in dependencies for seq in (each.seq, each.predecessor_seq)}
    locked_rows = yield Statement(LOCK_JOBS, (json.dumps([*involved_seqs]),))
    workflow_by_seq: dict[int, int] = dict(locked_rows)
    # `LOCK_JOBS` skips rows that another transaction has locked. A job that needs such a row cannot
    # be linked now. The end of this function schedules another call for all such jobs.
    ids_to_retry = {
        each.job_id
        for each in dependencies
        if each.seq not in workflow_by_seq or each.predecessor_seq not in workflow_by_seq
    }
    linkable = [each for each in dependencies if each.job_id not in ids_to_retry]

    # Mark the predecessors, and merge their workflows with those of the new jobs.
    predecessor_seqs = {each.predecessor_seq for each in linkable}
    yield ExecuteMany(MARK_HAS_DEPENDENTS, [(json.dumps([*predecessor_seqs]),)])
    merged_workflows = WorkflowUnion()
    for each in linkable:
        merged_workflows.merge(workflow_by_seq[each.seq], workflow_by_seq[each.predecessor_seq])
    job_id_by_seq = {each.seq: each.job_id for each in linkable}
    if not (yield from merged_workflows.try_renumber({*workflow_by_seq.values()})):
        ids_to_retry.update(job_id_by_seq.values())

    # Unblock or cancel the jobs whose predecessors have ended in the meantime.
    canceled, skipped_seqs = yield from job_propagation.recount_predecessors([*job_id_by_seq])
    skipped_ids = {job_id_by_seq[seq] for seq in skipped_seqs}
    yield from follow_ups.record_retry(follow_ups.LINK_TO_PREDECESSORS, ids_to_retry | skipped_ids)
    return canceled
