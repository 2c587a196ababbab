"""Finds the steps that a job's failure canceled, so that a redrive can report them or a retry can
restore them.

A *step* is a job that was enqueued to run after other jobs. `state/canceled_steps.py` keeps the
messages of canceled steps.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from typing import Final, NamedTuple

import msgspec

from mqlite.engine.statements import Sql
from mqlite.engine.steps import Many, Statement, Steps

_CANCELED_BY_ANOTHER: Final = "it comes after job "
_CANCELED_STEPS: Final = """
    j.workflow IN (SELECT value FROM json_each(?)) AND j.followed + j.step > 0
    AND j.phase || '' = 'canceled'
"""
_KEPT: Final = (
    "(SELECT f.{} FROM mqlite_finished AS f WHERE f.seq = j.seq AND f.queue_id + 0 = 0)".format
)

SELECT_WORKFLOWS: Final = Sql.no_lock("""
    SELECT workflow FROM mqlite_jobs AS j WHERE job_id IN (SELECT value FROM json_each(?)) AND (
        phase = 'canceled' OR (
            SELECT d.job_id FROM mqlite_dependencies AS d WHERE d.after_id = j.job_id LIMIT 1) IS NOT NULL)
""")
SELECT_STEPS: Final = Sql.no_lock(f"""
    SELECT j.step, j.seq, j.job_id, j.queue_id, j.if_failed, j.limit_key, j.former_key,
           coalesce({_KEPT("group_id")}, ''), {_KEPT("redriven_after")}
      FROM mqlite_jobs AS j
     WHERE {_CANCELED_STEPS} AND ({_KEPT("seq")} IS NOT NULL
            OR (j.attempts = 0 AND j.error LIKE '{_CANCELED_BY_ANOTHER}%'))
""")
"""This also finds the steps that version 0.2 canceled, whose messages were not kept."""
SELECT_PREDECESSORS: Final = Sql.no_lock(f"""
    SELECT j.job_id, d.after_id FROM mqlite_jobs AS j
     CROSS JOIN mqlite_dependencies AS d ON d.job_id = j.job_id WHERE {_CANCELED_STEPS}
""")
SELECT_REPLACED: Final = Sql.no_lock(f"""
    SELECT j.job_id FROM mqlite_jobs AS j WHERE j.seq IN (SELECT value FROM json_each(?)) AND (
        SELECT n.seq FROM mqlite_dependencies AS d
         CROSS JOIN mqlite_dependencies AS e ON e.after_id = d.after_id
         CROSS JOIN mqlite_jobs AS n ON n.job_id = e.job_id
         WHERE d.job_id = j.job_id AND n.seq + 0 > {_KEPT("redriven_after")}
           AND n.queue_id + 0 = j.queue_id AND n.subject = j.subject AND n.if_failed = j.if_failed
         LIMIT 1) IS NOT NULL
""")
MARK_LEFT: Final = Sql.write("""
    UPDATE mqlite_finished SET redriven_after = (SELECT max(seq) FROM mqlite_jobs WHERE seq > 0)
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id + 0 = 0
""")


class Dependents(NamedTuple):
    """The ids of the canceled steps that a retry has restored, and of those that stay canceled."""

    restored: list[str]
    still_canceled: list[str]


class CanceledStep(msgspec.Struct):
    """A step that was canceled because a job before it did not complete.

    - `redriven_after`: None if its message is not kept. Otherwise 0, until a redrive leaves the
      step canceled; from then on, the highest sequence number of any job at that time.
    - `replaced`: after such a redrive, the application enqueued the same task again after the same
      predecessor.
    """

    depth: int
    seq: int
    id: str
    queue_id: int
    if_failed: int
    limit_key: str
    former_key: str
    group_id: str
    redriven_after: int | None
    after: list[str] = []
    replaced: bool = False

    @property
    def kept(self) -> bool:
        return self.redriven_after is not None

    @property
    def is_missed(self) -> bool:
        """Whether work is left undone while it stays canceled."""
        return not (self.if_failed or self.replaced)


def canceled_from(ids: Collection[str]) -> Steps[list[CanceledStep]]:
    """Returns the canceled steps among these jobs and their descendants, each after its
    predecessors. It reads whole workflows, because one statement per level would make long chains
    slow."""
    rows = (yield Statement(SELECT_WORKFLOWS, (json.dumps([*ids]),))) if ids else []
    if not rows:
        return []
    workflows = json.dumps([*{workflow for (workflow,) in rows}])
    rows, links = yield (
        Statement(SELECT_STEPS, (workflows,)),
        Statement(SELECT_PREDECESSORS, (workflows,)),
    )
    steps = {step.id: step for step in (CanceledStep(*row) for row in sorted(rows))}
    followers: dict[str, list[str]] = defaultdict(list)
    for id_, before in links:
        if id_ in steps:
            steps[id_].after.append(before)
            followers[before].append(id_)
    reached, pending = set(), [*ids]
    while pending:
        reached.add(id_ := pending.pop())
        pending += followers.pop(id_, ())
    found = [step for step in steps.values() if step.id in reached]
    if left := [step.seq for step in found if step.redriven_after and step.id not in ids]:
        replaced = {id_ for (id_,) in (yield Statement(SELECT_REPLACED, (json.dumps(left),)))}
        for step in found:
            if step.id in replaced or not replaced.isdisjoint(step.after):
                step.replaced = True
                replaced.add(step.id)
    return found


def leave(ids: Collection[str], *, dry_run: bool = False) -> Steps[Dependents]:
    """Returns the steps that stay canceled when these jobs are redriven without their dependents.
    Unless this is a dry run, it marks them, so that a later retry can detect whether the
    application has enqueued replacements."""
    steps = [step for step in (yield from canceled_from(ids)) if step.id not in ids]
    first_time = [step.seq for step in steps if step.redriven_after == 0]
    if first_time and not dry_run:
        yield Many(MARK_LEFT, [(json.dumps(first_time),)])
    return Dependents([], [step.id for step in steps if step.is_missed])
