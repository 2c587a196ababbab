"""Finds the steps that a job's failure canceled, so that a redrive can report them or a retry can
restore them.

A *step* is a job that was enqueued to run after other jobs, its *predecessors*; it is their
*follower*. A *workflow* is a set of jobs that are connected in this way. A *redrive* makes a failed
job's dead letter active again, but leaves the job's steps canceled. A *retry* also restores them.
For that purpose, `state/canceled_steps.py` *keeps* the message of a canceled step in
`mqlite_finished`, under the queue id 0.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. (Their type, `OperationSteps`, is unrelated to the jobs that are called steps.) In SQL,
no-ops such as `+ 0` and `|| ''` keep the planner from choosing a worse index.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from typing import Final, NamedTuple

import msgspec

from mqlite.engine.statements import Sql
from mqlite.engine.steps import ExecuteMany, OperationSteps, Statement

_CANCELED_BY_ANOTHER: Final = "it comes after job "
"""How the error of a step begins if a predecessor's end canceled it."""
_CANCELED_STEPS: Final = """
    j.workflow IN (SELECT value FROM json_each(?)) AND j.followed + j.step > 0
    AND j.phase || '' = 'canceled'
"""
"""The SQL condition that the job `j` is canceled and belongs to one of the given workflows.
`followed + step > 0` means that the job has a follower or a predecessor. The index of workflows
covers only such jobs, so the planner needs this term to use it."""
_kept_column: Final = (
    "(SELECT f.{} FROM mqlite_finished AS f WHERE f.seq = j.seq AND f.queue_id + 0 = 0)".format
)
"""Returns SQL for a column of the kept message of the job `j`, which is NULL if none is kept."""

SELECT_WORKFLOWS: Final = Sql.no_lock("""
    SELECT workflow FROM mqlite_jobs AS j WHERE job_id IN (SELECT value FROM json_each(?)) AND (
        phase = 'canceled' OR (
            SELECT d.job_id FROM mqlite_dependencies AS d WHERE d.after_id = j.job_id LIMIT 1) IS NOT NULL)
""")
"""Selects the workflow of each given job that is canceled or has a follower."""
SELECT_STEPS: Final = Sql.no_lock(f"""
    SELECT j.step, j.seq, j.job_id, j.queue_id, j.if_failed, j.limit_key, j.former_key,
           coalesce({_kept_column("group_id")}, ''), {_kept_column("redriven_after")}
      FROM mqlite_jobs AS j
     WHERE {_CANCELED_STEPS} AND ({_kept_column("seq")} IS NOT NULL
            OR (j.attempts = 0 AND j.error LIKE '{_CANCELED_BY_ANOTHER}%'))
""")
"""Selects the canceled steps of these workflows, as the fields of `CanceledDependent`. It also finds the
steps that version 0.2 canceled, whose messages were not kept."""
SELECT_PREDECESSORS: Final = Sql.no_lock(f"""
    SELECT j.job_id, d.after_id FROM mqlite_jobs AS j
     CROSS JOIN mqlite_dependencies AS d ON d.job_id = j.job_id WHERE {_CANCELED_STEPS}
""")
"""Selects a pair of ids for each canceled job of these workflows and each of its predecessors."""
SELECT_REPLACED: Final = Sql.no_lock(f"""
    SELECT j.job_id FROM mqlite_jobs AS j WHERE j.seq IN (SELECT value FROM json_each(?)) AND (
        SELECT n.seq FROM mqlite_dependencies AS d
         CROSS JOIN mqlite_dependencies AS e ON e.after_id = d.after_id
         CROSS JOIN mqlite_jobs AS n ON n.job_id = e.job_id
         WHERE d.job_id = j.job_id AND n.seq + 0 > {_kept_column("redriven_after")}
           AND n.queue_id + 0 = j.queue_id AND n.subject = j.subject AND n.if_failed = j.if_failed
         LIMIT 1) IS NOT NULL
""")
"""Selects each given step `j` that the application has replaced by a job `n`. That job was enqueued
after the redrive, has the same queue and task, and shares a predecessor with `j`. `d` and `e` are
the links from `j` and from `n` to that predecessor."""
MARK_LEFT_CANCELED: Final = Sql.write("""
    UPDATE mqlite_finished SET redriven_after = (SELECT max(seq) FROM mqlite_jobs WHERE seq > 0)
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id + 0 = 0
""")
"""Records that a redrive has left these steps canceled; see `CanceledDependent.last_seq_at_redrive`."""


class RestoreOutcome(NamedTuple):
    """The ids of the canceled steps that a retry has restored, and of those that stay canceled."""

    restored: list[str]
    still_canceled: list[str]


class CanceledDependent(msgspec.Struct):
    """A step that was canceled because a job before it did not complete."""

    depth: int
    seq: int
    """The sequence number of its message, which is also the key of the job's row."""
    id: str
    queue_id: int
    is_failure_handler: int
    """1 for a failure handler, which runs only if a predecessor failed."""
    limit_key: str
    former_key: str
    """The unique key that the step held before it was canceled."""
    group_id: str
    last_seq_at_redrive: int | None
    """One of:

    - None: the step's message is not kept.
    - 0: the message is kept, and no redrive has left the step canceled yet.
    - Otherwise, the highest sequence number of any job when a redrive left the step canceled. A job
      with a higher number was enqueued after that redrive.
    """
    predecessor_ids: list[str] = []
    """The ids of its predecessors."""
    is_replaced: bool = False
    """Whether the application has enqueued this step, or a step before it, again since that
    redrive."""

    @property
    def message_is_kept(self) -> bool:
        return self.last_seq_at_redrive is not None

    @property
    def leaves_work_undone(self) -> bool:
        """Whether leaving this step canceled leaves work undone. That is not so for a failure
        handler or a replaced step."""
        return not (self.is_failure_handler or self.is_replaced)


def find_canceled_dependents(ids: Collection[str]) -> OperationSteps[list[CanceledDependent]]:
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
    # A row begins with the step's depth, so sorting puts each step after its predecessors.
    steps = {step.id: step for step in (CanceledDependent(*row) for row in sorted(rows))}
    followers: dict[str, list[str]] = defaultdict(list)
    for id_, predecessor in links:
        if id_ in steps:
            steps[id_].predecessor_ids.append(predecessor)
            followers[predecessor].append(id_)
    # Collect the given jobs, and all canceled steps that follow them directly or indirectly.
    reached, pending = set(), [*ids]
    while pending:
        reached.add(id_ := pending.pop())
        pending += followers.pop(id_, ())
    descendants = [step for step in steps.values() if step.id in reached]
    # A step counts as replaced if it, or a step before it, was enqueued again after a redrive.
    if left_canceled := [
        step.seq for step in descendants if step.last_seq_at_redrive and step.id not in ids
    ]:
        replaced = {
            id_ for (id_,) in (yield Statement(SELECT_REPLACED, (json.dumps(left_canceled),)))
        }
        for step in descendants:
            if step.id in replaced or not replaced.isdisjoint(step.predecessor_ids):
                step.is_replaced = True
                replaced.add(step.id)
    return descendants


def mark_dependents_left_canceled(
    ids: Collection[str], *, dry_run: bool = False
) -> OperationSteps[RestoreOutcome]:
    """Returns the steps that stay canceled when these jobs are redriven without their dependents.
    Unless this is a dry run, it marks them, so that a later retry can detect whether the
    application has enqueued replacements."""
    steps = [step for step in (yield from find_canceled_dependents(ids)) if step.id not in ids]
    unmarked = [step.seq for step in steps if step.last_seq_at_redrive == 0]
    if unmarked and not dry_run:
        yield ExecuteMany(MARK_LEFT_CANCELED, [(json.dumps(unmarked),)])
    return RestoreOutcome([], [step.id for step in steps if step.leaves_work_undone])
