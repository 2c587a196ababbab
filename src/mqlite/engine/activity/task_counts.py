"""Counts how many messages each task has in each state, for the statistics that operators see.

A *task* here is a queue name together with a message subject. A *job* is a message that also has a
row in `mqlite_jobs`; that row remains after the message is deleted. Any other message is a *plain
message*. The statistics count both kinds.

The tables can be large, so they are read in chunks, each in its own transaction. The generators
here do not access the database themselves. They yield a statement or a whole transaction to their
caller, which runs it and sends back the result.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from mqlite.engine.activity.task_history import DistinctTaskLimit, RecentTotals, TaskKey
from mqlite.engine.catalog import all_queues
from mqlite.engine.state import job_states
from mqlite.engine.statements import Sql
from mqlite.engine.steps import OperationSteps, Statement, TransactionPlan, operation
from mqlite.types.activity import MAX_TASK_CHARS, TaskSample, TaskStats
from mqlite.types.jobs import JOB_STATES

ROWS_PER_CHUNK: Final = 20_000
"""How many jobs or messages one transaction counts."""

StateCounts = dict[TaskKey, Counter[str]]
"""A counter for each task. The counter has three kinds of key:

- A state, such as "queued", counts both the jobs and the plain messages in that state.
- "jobs" followed by a state, such as "jobs queued", counts only the jobs in that state.
- "jobs" alone counts the jobs in all states.
"""
JOB_COUNT_KEY: Final = "jobs"
"""The counter's key for the number of jobs in all states."""

_STATE_SQL: Final = job_states.state_sql(
    "(SELECT m.state FROM mqlite_messages AS m WHERE m.seq = j.seq)"
)
COUNT_JOBS: Final = Sql.no_lock(f"""
    SELECT max(seq), count(*), queue_name, subject, state FROM (
        SELECT j.seq, j.queue_name, j.subject, {_STATE_SQL} AS state
          FROM mqlite_jobs AS j WHERE j.seq > ? ORDER BY j.seq LIMIT ?) AS chunk
     GROUP BY queue_name, subject, state
""")
"""Counts the next chunk of jobs. Each result row has the fields of `_CountRow`.

The parameters are the sequence number to start after, and the chunk size.
"""
COUNT_MESSAGES: Final = Sql.no_lock(f"""
    SELECT max(seq), count(*), queue_id, subject, state FROM (
        SELECT m.seq, m.queue_id, substr(m.subject, 1, {MAX_TASK_CHARS}) AS subject,
               CASE WHEN m.job_id = '' THEN {job_states.message_state_sql("m.state")} END AS state
          FROM mqlite_messages AS m WHERE m.seq > ? ORDER BY m.seq LIMIT ?) AS chunk
     GROUP BY queue_id, subject, state
""")
"""Like `COUNT_JOBS`, but counts the next chunk of messages."""


class _CountRow(NamedTuple):
    """One group of a chunk: the jobs or messages that have the same queue, task and state. `total`
    is the size of the group."""

    highest_seq: int
    total: int
    queue: Any
    """The queue's name in `COUNT_JOBS`, and its id in `COUNT_MESSAGES`."""
    task: str
    state: str | None
    """`COUNT_MESSAGES` gives None for messages that are jobs, so that jobs are not counted
    twice."""


def count_by_task() -> TransactionPlan[tuple[StateCounts, int]]:
    """Returns the counts of all tasks, and the number of table rows that were examined."""
    queue_name_by_id = {queue.id: queue.name for queue in (yield all_queues())}
    counts: StateCounts = defaultdict(Counter)
    task_limit = DistinctTaskLimit()

    def add_row(row: _CountRow, *, of_jobs: bool) -> None:
        queue_name = row.queue if of_jobs else queue_name_by_id.get(row.queue)
        # The name is missing if the queue was deleted.
        if not queue_name or not row.state:
            return
        # Senders can invent any number of subjects. To bound memory, the tasks beyond a limit are
        # counted together under the name "(other)".
        counter = counts[task_limit.assign_key((queue_name, row.task))]
        counter[row.state] += row.total
        if of_jobs:
            counter[JOB_COUNT_KEY] += row.total
            counter[_jobs_only_key(row.state)] += row.total

    examined = 0
    for sql in (COUNT_JOBS, COUNT_MESSAGES):
        after_seq = 0
        while True:
            rows: list[_CountRow] = yield _read_chunk(sql, after_seq)
            for row in rows:
                add_row(row, of_jobs=sql is COUNT_JOBS)
            chunk_size = sum(row.total for row in rows)
            examined += chunk_size
            if chunk_size != ROWS_PER_CHUNK:
                break
            after_seq = max(row.highest_seq for row in rows)
    return dict(counts), examined


def _jobs_only_key(state: str) -> str:
    """Returns the counter's key for only the jobs in this state, such as "jobs queued"."""
    return f"{JOB_COUNT_KEY} {state}"


@operation(read_only=True)
def _read_chunk(sql: Sql, after_seq: int) -> OperationSteps[list[_CountRow]]:
    rows = yield Statement(sql, (after_seq, ROWS_PER_CHUNK))
    return [_CountRow(*row) for row in rows]


def build_task_stats(
    counts: StateCounts,
    counted_at: int,
    window_ms: int,
    recent_by_task: Mapping[TaskKey, RecentTotals],
) -> list[TaskStats]:
    """Returns the statistics of each task, sorted by queue and task.

    `recent_by_task` sums up each task's attempts (runs of its handler) that ended in the last
    `window_ms` milliseconds.
    """
    stats = []
    for key in sorted({*counts, *recent_by_task}):
        queue, task = key
        attempts, covered_ms = recent_by_task.get(key) or RecentTotals(TaskSample(), window_ms)
        counter = counts.get(key) or Counter()
        job_counts = {state: counter[_jobs_only_key(state)] for state in JOB_STATES}
        stats.append(
            TaskStats(
                queue=queue,
                task=task,
                counts={state: counter[state] for state in JOB_STATES},
                job_counts={state: count for state, count in job_counts.items() if count},
                counted_at_ms=counted_at,
                window_ms=window_ms,
                succeeded=attempts.succeeded,
                failed=attempts.failed,
                snoozed=attempts.snoozed,
                per_second=1000 * attempts.succeeded / covered_ms,
                failure_rate=attempts.failed / max(attempts.succeeded + attempts.failed, 1),
                waiting=attempts.waiting.percentiles(),
                running=attempts.running.percentiles(),
            )
        )
    return stats
