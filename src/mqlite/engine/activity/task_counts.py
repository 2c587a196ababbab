"""Counts the jobs and messages of each task by state, and combines that with their recent attempts."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Final

from mqlite.engine.activity.task_history import TaskKey, TaskLimit
from mqlite.engine.catalog import all_queues
from mqlite.engine.statements import Sql
from mqlite.engine.steps import Plan, Row, Statement, Steps, operation
from mqlite.types.activity import MAX_TASK_CHARS, TaskSample, TaskStats
from mqlite.types.jobs import JOB_STATES, STATE_OF_JOB

CHUNK: Final = 20_000

StateCounts = dict[TaskKey, Counter[str]]
JOBS: Final = "jobs"
"""A key of `StateCounts` next to the state names. "jobs" counts all jobs of a task, and "jobs
<state>" those in one state; plain messages are not included."""

COUNT_JOBS: Final = Sql.no_lock("""
    SELECT max(seq), count(*), queue_name, subject, state FROM (
        SELECT j.seq, j.queue_name, j.subject, CASE WHEN j.phase <> 'open' THEN j.phase ELSE (
                   SELECT m.state FROM mqlite_messages AS m WHERE m.seq = j.seq) END AS state
          FROM mqlite_jobs AS j WHERE j.seq > ? ORDER BY j.seq LIMIT ?) AS chunk
     GROUP BY queue_name, subject, state
""")
COUNT_MESSAGES: Final = Sql.no_lock(f"""
    SELECT max(seq), count(*), queue_id, subject, state FROM (
        SELECT m.seq, m.queue_id, substr(m.subject, 1, {MAX_TASK_CHARS}) AS subject,
               CASE WHEN m.job_id = '' THEN m.state END AS state
          FROM mqlite_messages AS m WHERE m.seq > ? ORDER BY m.seq LIMIT ?) AS chunk
     GROUP BY queue_id, subject, state
""")


def count() -> Plan[tuple[StateCounts, int]]:
    """Returns the counts and the number of rows read. Each chunk is read in a separate snapshot."""
    names = {queue.id: queue.name for queue in (yield all_queues())}
    counts: StateCounts = defaultdict(Counter)
    limit, examined = TaskLimit(), 0
    for sql in (COUNT_JOBS, COUNT_MESSAGES):
        after, size = 0, CHUNK
        while size == CHUNK:
            rows: list[Row] = yield _chunk(sql, after)
            after, size = max((row[0] for row in rows), default=0), sum(row[1] for row in rows)
            examined += size
            for _, number, queue, task, state in rows:
                name = queue if sql is COUNT_JOBS else names.get(queue)
                if name and state:
                    of_task = counts[limit.admit((name, task))]
                    state = STATE_OF_JOB.get(state) or state
                    of_task[state] += number
                    if sql is COUNT_JOBS:
                        of_task.update({JOBS: number, f"{JOBS} {state}": number})
    return dict(counts), examined


@operation(reads=True)
def _chunk(sql: Sql, after: int) -> Steps[list[Row]]:
    rows: list[Row] = yield Statement(sql, (after, CHUNK))
    return rows


def combine(
    counts: StateCounts,
    counted_at: int,
    window_ms: int,
    recent: Mapping[TaskKey, tuple[TaskSample, int]],
) -> list[TaskStats]:
    """Returns the statistics of each task, sorted by queue and task."""
    found = []
    for key in sorted({*counts, *recent}):
        sample, active_ms = recent.get(key) or (TaskSample(), window_ms)
        by_state = counts.get(key) or Counter()
        found.append(
            TaskStats(
                queue=key[0],
                task=key[1],
                counts={state: by_state[state] for state in JOB_STATES},
                job_counts={state: n for state in JOB_STATES if (n := by_state[f"{JOBS} {state}"])},
                counted_at_ms=counted_at,
                window_ms=window_ms,
                succeeded=sample.succeeded,
                failed=sample.failed,
                per_second=1000 * sample.succeeded / active_ms,
                failure_rate=sample.failed / max(sample.succeeded + sample.failed, 1),
                waiting=sample.waiting.percentiles(),
                running=sample.running.percentiles(),
            )
        )
    return found
