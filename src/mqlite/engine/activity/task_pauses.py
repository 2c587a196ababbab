"""Pauses and resumes tasks. Their jobs move in short transactions, so that other work goes on."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from mqlite.engine.jobs import job_search, job_selection
from mqlite.engine.messages.views.browse import PeekCriteria
from mqlite.engine.names import check_name
from mqlite.engine.state.jobs import held_jobs
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    MARK_SAFE_TO_RETRY,
    ExecuteMany,
    OperationSteps,
    Statement,
    TransactionPlan,
    operation,
)
from mqlite.types.controls import PausedTask
from mqlite.types.integers import MAX_INT64

INSERT_PAUSE: Final = Sql.write(
    "INSERT INTO mqlite_paused_tasks (task, changed_at, changed_by) VALUES (?, ?, ?) ON CONFLICT (task) DO NOTHING"
)
DELETE_PAUSE: Final = Sql.write("DELETE FROM mqlite_paused_tasks WHERE task = ?")
SELECT_PAUSES: Final = Sql.no_lock("""
    SELECT task, changed_at, changed_by, (SELECT count(*) FROM (
        WITH queues AS MATERIALIZED (SELECT id FROM mqlite_queues)
        SELECT held_seq FROM mqlite_held_jobs WHERE task = pause.task
        INTERSECT
        SELECT seq FROM mqlite_messages
         WHERE state = 'deferred' AND queue_id IN (SELECT id FROM queues)
           AND seq >= (SELECT min(held_seq) FROM mqlite_held_jobs WHERE task = pause.task)
           AND seq <= (SELECT max(held_seq) FROM mqlite_held_jobs WHERE task = pause.task)) AS held)
      FROM mqlite_paused_tasks AS pause WHERE task > '' ORDER BY task
""")
"""Intersecting two indexes reads far fewer pages than a lookup for each held job. Without `queues`,
PostgreSQL may read the table of queues again for each of them."""


def pause(task: str, operator: str) -> TransactionPlan[str]:
    """Pauses a task. Claims obey from the first transaction on. The response's warning is empty."""
    check_name(task)
    yield _pause_task(task, operator)
    # The newest jobs go first, so that freed slots do not pass to jobs that are about to be held.
    position = MAX_INT64
    while position:
        seqs, position = yield _find_ready(task, position)
        if seqs:
            yield _hold(seqs)
    return ""


@operation(is_settlement=True)
def _pause_task(task: str, operator: str) -> OperationSteps[None]:
    yield MARK_SAFE_TO_RETRY
    yield ExecuteMany(INSERT_PAUSE, [(task, (yield GET_TIME), operator)])


@operation(read_only=True)
def _find_ready(task: str, before_seq: int) -> OperationSteps[tuple[list[int], int]]:
    selection = job_selection.JobSelection(
        states=frozenset({"queued", "limited"}), criteria=PeekCriteria(subject=task)
    )
    scan = job_search.JobScan(selection, None, before_seq, newest_first=True)
    jobs = yield from scan.next_page(held_jobs.CHUNK_ROWS)
    return [job.seq for job in jobs], scan.position


@operation()
def _hold(seqs: Sequence[int]) -> OperationSteps[bool]:
    return (yield from held_jobs.apply_controls(seqs))


def resume(task: str) -> TransactionPlan[None]:
    check_name(task)
    yield from _release_after(task, (yield _resume_task(task)))


@operation()
def _resume_task(task: str) -> OperationSteps[int]:
    yield ExecuteMany(DELETE_PAUSE, [(task,)])
    return (yield from held_jobs.release_held(task, 0).create_steps())


def _release_after(task: str, position: int) -> TransactionPlan[None]:
    while position:
        position = yield held_jobs.release_held(task, position)


def release_leftovers() -> TransactionPlan[None]:
    """Releases the jobs that a resume has missed: it was interrupted, or they were part of a
    transaction that was still open."""
    for task in (yield held_jobs.find_resumed_tasks()):
        yield from _release_after(task, (yield held_jobs.release_held(task, 0)))


@operation(read_only=True)
def list_paused() -> OperationSteps[list[PausedTask]]:
    return [
        PausedTask(name=task, held=held, changed_at_ms=at, changed_by=operator)
        for task, at, operator, held in (yield Statement(SELECT_PAUSES))
    ]
