"""Moves jobs out of the way of claims while a control applies to them, and back.

A paused task's job is *held*: its phase is "open", its message is deferred, and it has no slot.
A row of `mqlite_held_jobs` distinguishes it from a job that its handler has deferred.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from mqlite.engine.state import control_sql
from mqlite.engine.state.jobs import job_phases
from mqlite.engine.state.limits import job_limits, shares
from mqlite.engine.statements import Sql, in_list
from mqlite.engine.steps import (
    ExecuteMany,
    OperationSteps,
    Statement,
    operation,
)

CHUNK_ROWS: Final = 500

LOCK_MESSAGES: Final = Sql.skip_locked(f"SELECT seq FROM mqlite_messages WHERE {in_list('seq')}")
SELECT_STATES: Final = Sql.no_lock(f"""
    SELECT j.seq, j.limit_key, j.phase, m.state
      FROM mqlite_jobs AS j CROSS JOIN mqlite_messages AS m ON m.seq = j.seq WHERE {in_list("j.seq")}
""")
SELECT_NEXT_FOR_SLOTS: Final = Sql.no_lock(f"""
    SELECT seq, {control_sql.task_is_paused("j.subject")} FROM mqlite_jobs AS j
     WHERE limit_key = ?1 AND phase = 'limited' ORDER BY priority DESC, seq LIMIT ?2
""")
SELECT_HELD: Final = Sql.no_lock(
    "SELECT held_seq FROM mqlite_held_jobs WHERE task = ? AND held_seq > ? ORDER BY held_seq LIMIT ?"
)
SELECT_NEXT_HELD_TASK: Final = Sql.no_lock(f"""
    SELECT task, {control_sql.task_is_paused("h.task")} FROM mqlite_held_jobs AS h
     WHERE task > ? ORDER BY task LIMIT 1
""")
DELETE_HELD: Final = Sql.write("DELETE FROM mqlite_held_jobs WHERE task = ? AND held_seq = ?")


class _JobState(NamedTuple):
    seq: int
    limit_key: str
    phase: str
    message_state: str


def apply_controls(seqs: Sequence[int]) -> OperationSteps[bool]:
    """Decides again whether these queued or limited jobs may run. Returns whether there were any.
    A job that another transaction has locked is left to the claim that meets it."""
    jobs = yield from _lock_ready(seqs)
    # Otherwise a freed slot could pass through a paused task's backlog one claim at a time.
    if keys := {job.limit_key for job in jobs if job.phase == "open"} - {""}:
        depth = CHUNK_ROWS // len(keys) + 1
        row_lists = yield tuple(Statement(SELECT_NEXT_FOR_SLOTS, (key, depth)) for key in keys)
        jobs += yield from _lock_ready(
            [seq for rows in row_lists for seq, paused in rows if paused]
        )
    yield from _make_due(jobs)
    return bool(jobs)


@operation()
def release_held(task: str, after_seq: int) -> OperationSteps[int]:
    """Releases a task's next held jobs. Returns where to continue, or 0 at the end."""
    seqs = [seq for (seq,) in (yield Statement(SELECT_HELD, (task, after_seq, CHUNK_ROWS)))]
    jobs, skipped = yield from _lock(seqs)
    if rows := [(task, seq) for seq in seqs if seq not in skipped]:
        yield ExecuteMany(DELETE_HELD, rows)
    yield from _make_due(
        [job for job in jobs if (job.phase, job.message_state) == ("open", "deferred")]
    )
    return seqs[-1] if len(seqs) == CHUNK_ROWS else 0


@operation(read_only=True)
def find_resumed_tasks() -> OperationSteps[list[str]]:
    """Returns the tasks that are no longer paused, but still have held jobs."""
    resumed, task = [], ""
    while rows := (yield Statement(SELECT_NEXT_HELD_TASK, (task,))):
        [(task, is_paused)] = rows
        if not is_paused:
            resumed.append(task)
    return resumed


def _lock(seqs: Sequence[int]) -> OperationSteps[tuple[list[_JobState], set[int]]]:
    """Returns the jobs whose messages it has locked, and those that another transaction holds."""
    if not seqs:
        return [], set()
    locked = {seq for (seq,) in (yield Statement(LOCK_MESSAGES, (json.dumps(seqs),)))}
    jobs = [_JobState(*row) for row in (yield Statement(SELECT_STATES, (json.dumps(seqs),)))]
    return [job for job in jobs if job.seq in locked], {job.seq for job in jobs} - locked


def _lock_ready(seqs: Sequence[int]) -> OperationSteps[list[_JobState]]:
    jobs, _ = yield from _lock(seqs)
    return [job for job in jobs if job.phase == "limited" or job.message_state == "active"]


def _make_due(jobs: Sequence[_JobState]) -> OperationSteps[None]:
    seqs = sorted({job.seq for job in jobs})
    keys = {job.limit_key for job in jobs} - {""}
    holders = [
        j.seq for j in jobs if j.limit_key and (j.phase, j.message_state) == ("open", "active")
    ]
    entries = yield from shares.keep_turns(keys, holders)
    if keys:
        yield from job_limits.vacate_without_assigning(seqs)
    yield from job_phases.make_due(seqs, keys)
    yield from shares.drop_empty(entries)
