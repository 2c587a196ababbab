"""Counts the jobs and messages of each task by state, and combines that with their recent attempts.

A task is identified by a `TaskKey`: a queue name and the subject of its messages. A *plain*
message, one that has no job, is counted too.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. A `TransactionPlan` yields whole operations instead, each of which is one transaction.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Final

from mqlite.engine.activity.task_history import DistinctTaskLimit, TaskKey
from mqlite.engine.catalog import all_queues
from mqlite.engine.statements import Sql
from mqlite.engine.steps import OperationSteps, Row, Statement, TransactionPlan, operation
from mqlite.types.activity import MAX_TASK_CHARS, TaskSample, TaskStats
from mqlite.types.jobs import JOB_STATE_BY_MESSAGE_STATE, JOB_STATES

CHUNK_ROWS: Final = 20_000

StateCounts = dict[TaskKey, Counter[str]]
"""For each task, a counter with three kinds of key:

- a job state, such as "queued": the task's jobs and plain messages in that state.
- "jobs <state>": only its jobs in that state.
- "jobs": all its jobs.
"""
JOB_COUNT_KEY: Final = "jobs"
"""The key, and key prefix, of the job counts in `StateCounts`."""

COUNT_JOBS: Final = Sql.no_lock("""
    SELECT max(seq), count(*), queue_name, subject, state FROM (
        SELECT j.seq, j.queue_name, j.subject, CASE WHEN j.phase <> 'open' THEN j.phase ELSE (
                   SELECT m.state FROM mqlite_messages AS m WHERE m.seq = j.seq) END AS state
          FROM mqlite_jobs AS j WHERE j.seq > ? ORDER BY j.seq LIMIT ?) AS chunk
     GROUP BY queue_name, subject, state
""")
"""Counts the next chunk of jobs by queue, task and state. A job's state is its `phase`, unless that
is "open"; then it is the state of its message. Each row starts with the highest sequence number
that it counts. Parameters: the sequence number to start after, and the chunk size."""
COUNT_MESSAGES: Final = Sql.no_lock(f"""
    SELECT max(seq), count(*), queue_id, subject, state FROM (
        SELECT m.seq, m.queue_id, substr(m.subject, 1, {MAX_TASK_CHARS}) AS subject,
               CASE WHEN m.job_id = '' THEN m.state END AS state
          FROM mqlite_messages AS m WHERE m.seq > ? ORDER BY m.seq LIMIT ?) AS chunk
     GROUP BY queue_id, subject, state
""")
"""The same for messages, with the queue's id instead of its name. A job's message gets a NULL
state, because `COUNT_JOBS` has counted it."""


def count_by_task() -> TransactionPlan[tuple[StateCounts, int]]:
    """Returns the counts and the number of rows read. Each chunk is read in a separate
    transaction."""
    queue_names = {queue.id: queue.name for queue in (yield all_queues())}
    counts: StateCounts = defaultdict(Counter)
    task_limit, examined = DistinctTaskLimit(), 0
    for sql in (COUNT_JOBS, COUNT_MESSAGES):
        after_seq, rows_in_chunk = 0, CHUNK_ROWS
        while rows_in_chunk == CHUNK_ROWS:
            rows: list[Row] = yield _read_chunk(sql, after_seq)
            after_seq, rows_in_chunk = (
                max((row[0] for row in rows), default=0),
                sum(row[1] for row in rows),
            )
            examined += rows_in_chunk
            for _, number, queue, task, state in rows:
                # `queue` is a name in the rows of jobs, and an id in the rows of messages.
                queue_name = queue if sql is COUNT_JOBS else queue_names.get(queue)
                # A deleted queue's message has no queue name here, and a job's message has no
                # state. Skip both.
                if queue_name and state:
                    # If there are too many tasks, `assign_key` returns a shared key for the rest.
                    task_counts = counts[task_limit.assign_key((queue_name, task))]
                    # Translate a message state, such as "active", into a job state.
                    state = JOB_STATE_BY_MESSAGE_STATE.get(state) or state
                    task_counts[state] += number
                    if sql is COUNT_JOBS:
                        task_counts.update(
                            {JOB_COUNT_KEY: number, f"{JOB_COUNT_KEY} {state}": number}
                        )
    return dict(counts), examined


@operation(read_only=True)
def _read_chunk(sql: Sql, after: int) -> OperationSteps[list[Row]]:
    rows: list[Row] = yield Statement(sql, (after, CHUNK_ROWS))
    return rows


def build_task_stats(
    counts: StateCounts,
    counted_at: int,
    window_ms: int,
    recent: Mapping[TaskKey, tuple[TaskSample, int]],
) -> list[TaskStats]:
    """Returns the statistics of each task, sorted by queue and task.

    `counts` was taken at the time `counted_at`. `recent` has a pair for each task: the statistics
    of its attempts in the last `window_ms`, and how many milliseconds they cover.
    """
    stats = []
    for key in sorted({*counts, *recent}):
        sample, covered_ms = recent.get(key) or (TaskSample(), window_ms)
        by_state = counts.get(key) or Counter()
        stats.append(
            TaskStats(
                queue=key[0],
                task=key[1],
                counts={state: by_state[state] for state in JOB_STATES},
                job_counts={
                    state: n for state in JOB_STATES if (n := by_state[f"{JOB_COUNT_KEY} {state}"])
                },
                counted_at_ms=counted_at,
                window_ms=window_ms,
                succeeded=sample.succeeded,
                failed=sample.failed,
                per_second=1000 * sample.succeeded / covered_ms,
                failure_rate=sample.failed / max(sample.succeeded + sample.failed, 1),
                waiting=sample.waiting.percentiles(),
                running=sample.running.percentiles(),
            )
        )
    return stats
