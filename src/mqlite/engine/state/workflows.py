"""Attaches new jobs to their stored predecessors, and merges the workflows that they connect.

A *workflow* is a set of jobs connected by dependencies. Its jobs share a number in the `workflow`
column.

Terms:
- predecessor: a job that another job, its follower, runs after. In `mqlite_dependencies`, these are
  `after_id` and `job_id`; rows with a negative `place` link a parent to its child job instead.
- `seq`: the sequence number of a job's message, which is also the key of the job's row.
- follow-up: work that is recorded now and run after the commit; see `state/follow_ups.py`.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from typing import Final

from mqlite.engine.state import follow_ups, job_state
from mqlite.engine.statements import Sql
from mqlite.engine.steps import ExecuteMany, OperationSteps, Statement

_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"
_MEMBERS: Final = "workflow IN (SELECT value FROM json_each(?)) AND followed + step > 0"
"""The SQL condition that a job is in one of the listed workflows. `followed + step > 0` means that
it has a follower or a predecessor; the index of workflows covers only such jobs."""

SELECT_DEPENDENCIES: Final = Sql.no_lock("""
    SELECT d.job_id, j.seq, a.seq FROM mqlite_dependencies AS d
     CROSS JOIN mqlite_jobs AS j ON j.job_id = d.job_id
     CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
     WHERE d.job_id IN (SELECT value FROM json_each(?)) AND d.place >= 0
""")
"""For each predecessor of the given jobs, selects the job's id, its sequence number and the
predecessor's sequence number."""
LOCK_JOBS: Final = Sql.skip_locked_no_delete(
    f"SELECT seq, workflow FROM mqlite_jobs WHERE {_SEQ_IN_LIST}"
)
MARK_FOLLOWED: Final = Sql.write(
    f"UPDATE mqlite_jobs SET followed = 1 WHERE {_SEQ_IN_LIST} AND followed = 0"
)
LOCK_MEMBERS: Final = Sql.skip_locked_no_delete(f"SELECT seq FROM mqlite_jobs WHERE {_MEMBERS}")
COUNT_MEMBERS: Final = Sql.no_lock(f"SELECT count(*) FROM mqlite_jobs WHERE {_MEMBERS}")
RENUMBER: Final = Sql.write(f"UPDATE mqlite_jobs SET workflow = ? WHERE {_MEMBERS}")


class WorkflowUnion:
    """A union-find of workflow numbers. Merged workflows take the smallest of their numbers."""

    def __init__(self) -> None:
        self._joined_to: dict[int, int] = {}

    def find(self, workflow: int) -> int:
        """Returns the number of the workflow that this one has been merged into."""
        path = []
        while workflow in self._joined_to:
            path.append(workflow)
            workflow = self._joined_to[workflow]
        self._joined_to.update(dict.fromkeys(path, workflow))
        return workflow

    def merge(self, *workflows: int) -> None:
        first, *others = sorted({*map(self.find, workflows)})
        self._joined_to.update(dict.fromkeys(others, first))

    def try_renumber(self, stored_workflows: Collection[int]) -> OperationSteps[bool]:
        """Writes the new numbers to the jobs of these stored workflows. If another transaction has
        locked one of the jobs, it changes nothing and returns False."""
        old_by_new: dict[int, list[int]] = defaultdict(list)
        for old in sorted(stored_workflows):
            if (workflow := self.find(old)) != old:
                old_by_new[workflow].append(old)
        if not old_by_new:
            return True
        old_json = json.dumps([old for old_numbers in old_by_new.values() for old in old_numbers])
        locked_jobs = yield Statement(LOCK_MEMBERS, (old_json,))
        # `LOCK_MEMBERS` skips the jobs that another transaction has locked. So if the count differs
        # from the number of rows that it returned, some job was not locked.
        if [(len(locked_jobs),)] != (yield Statement(COUNT_MEMBERS, (old_json,))):
            return False
        yield ExecuteMany(
            RENUMBER, [(new, json.dumps(old_numbers)) for new, old_numbers in old_by_new.items()]
        )
        return True


def link_to_predecessors(ids: Collection[str]) -> OperationSteps[job_state.CanceledMessagesByQueue]:
    """Marks the predecessors of these jobs as followed, and merges their workflows. This is the
    follow-up of an enqueue that could not lock the predecessors.

    A predecessor may have ended without seeing the new job, so each job is then started or canceled
    as needed. Returns the messages of the canceled jobs, which the caller must remove.
    """
    if not ids:
        return {}
    links = yield Statement(SELECT_DEPENDENCIES, (json.dumps([*ids]),))
    seqs = json.dumps([*{seq for link in links for seq in link[1:]}])
    workflow_by_seq: dict[int, int] = dict((yield Statement(LOCK_JOBS, (seqs,))))
    # `LOCK_JOBS` skips rows that another transaction has locked. Jobs that need such a row are
    # retried later.
    retry_ids = {id_ for id_, *pair in links if not all(seq in workflow_by_seq for seq in pair)}
    links = [link for link in links if link[0] not in retry_ids]
    yield ExecuteMany(
        MARK_FOLLOWED, [(json.dumps([*{predecessor for _, _, predecessor in links}]),)]
    )
    union = WorkflowUnion()
    for _, seq, predecessor in links:
        union.merge(workflow_by_seq[seq], workflow_by_seq[predecessor])
    ids_by_seq = {seq: id_ for id_, seq, _ in links}
    if not (yield from union.try_renumber({*workflow_by_seq.values()})):
        retry_ids.update(ids_by_seq.values())
    canceled, skipped = yield from job_state.recount_predecessors([*ids_by_seq])
    yield from follow_ups.record_retry("link", retry_ids | {ids_by_seq[seq] for seq in skipped})
    return canceled
