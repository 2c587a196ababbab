"""Attaches new jobs to their stored predecessors, and merges the workflows that they connect.

A *workflow* is a set of jobs connected by dependencies. Its jobs share a number in the `workflow`
column.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from typing import Final

from mqlite.engine.state import follow_ups, job_state
from mqlite.engine.statements import Sql
from mqlite.engine.steps import Many, Statement, Steps

_THESE: Final = "seq IN (SELECT value FROM json_each(?))"
_MEMBERS: Final = "workflow IN (SELECT value FROM json_each(?)) AND followed + step > 0"

SELECT_LINKS: Final = Sql.no_lock("""
    SELECT d.job_id, j.seq, a.seq FROM mqlite_dependencies AS d
     CROSS JOIN mqlite_jobs AS j ON j.job_id = d.job_id
     CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
     WHERE d.job_id IN (SELECT value FROM json_each(?)) AND d.place >= 0
""")
LOCK_JOBS: Final = Sql.try_update(f"SELECT seq, workflow FROM mqlite_jobs WHERE {_THESE}")
MARK_FOLLOWED: Final = Sql.write(
    f"UPDATE mqlite_jobs SET followed = 1 WHERE {_THESE} AND followed = 0"
)
LOCK_MEMBERS: Final = Sql.try_update(f"SELECT seq FROM mqlite_jobs WHERE {_MEMBERS}")
COUNT_MEMBERS: Final = Sql.no_lock(f"SELECT count(*) FROM mqlite_jobs WHERE {_MEMBERS}")
RENUMBER: Final = Sql.write(f"UPDATE mqlite_jobs SET workflow = ? WHERE {_MEMBERS}")


class WorkflowUnion:
    """A union-find of workflow numbers. Merged workflows take the smallest of their numbers."""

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

    def renumber(self, stored: Collection[int]) -> Steps[bool]:
        """Writes the new numbers to the jobs of these stored workflows. If another transaction has
        locked one of the jobs, it changes nothing and returns False."""
        joined: dict[int, list[int]] = defaultdict(list)
        for old in sorted(stored):
            if (workflow := self.find(old)) != old:
                joined[workflow].append(old)
        if not joined:
            return True
        olds = json.dumps([old for others in joined.values() for old in others])
        locked = yield Statement(LOCK_MEMBERS, (olds,))
        if [(len(locked),)] != (yield Statement(COUNT_MEMBERS, (olds,))):
            return False
        yield Many(RENUMBER, [(new, json.dumps(others)) for new, others in joined.items()])
        return True


def link(ids: Collection[str]) -> Steps[job_state.RefsByQueue]:
    """Links jobs to their predecessors, as the follow-up of an enqueue that could not lock them.
    The predecessors may have ended without seeing the new jobs, so those are recounted. Returns the
    messages to remove, as `job_state.end` does."""
    if not ids:
        return {}
    links = yield Statement(SELECT_LINKS, (json.dumps([*ids]),))
    seqs = json.dumps([*{seq for link in links for seq in link[1:]}])
    workflows: dict[int, int] = dict((yield Statement(LOCK_JOBS, (seqs,))))
    held = {id_ for id_, *pair in links if not all(seq in workflows for seq in pair)}
    links = [link for link in links if link[0] not in held]
    yield Many(MARK_FOLLOWED, [(json.dumps([*{before for _, _, before in links}]),)])
    union = WorkflowUnion()
    for _, seq, before in links:
        union.join(workflows[seq], workflows[before])
    linked = {seq: id_ for id_, seq, _ in links}
    if not (yield from union.renumber({*workflows.values()})):
        held.update(linked.values())
    canceled, skipped = yield from job_state.recount([*linked])
    yield from follow_ups.retry("link", held | {linked[seq] for seq in skipped})
    return canceled
