"""Counts how many jobs and plain messages each task has in each state, for the statistics that
operators see.

A *task* here is a queue name together with a message subject.

The cost of a count grows with the messages, but not with the history; see `finished_counts.py`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Final, NamedTuple

from mqlite.engine.activity import finished_counts
from mqlite.engine.activity.task_history import DistinctTaskLimit, RecentTotals, TaskKey
from mqlite.engine.catalog import all_queues
from mqlite.engine.operations import TransactionPlan
from mqlite.engine.state import job_states
from mqlite.engine.statements import Sql
from mqlite.types.activity import MAX_TASK_CHARS, TaskSample, TaskStats
from mqlite.types.jobs import JOB_STATES

StateCounts = dict[TaskKey, Counter[str]]
"""A counter for each task. The counter has three kinds of key:

- A state, such as "queued", counts both the jobs and the plain messages in that state.
- "jobs" followed by a state, such as "jobs queued", counts only the jobs in that state.
- "jobs" alone counts the jobs in all states.
"""
JOB_COUNT_KEY: Final = "jobs"

_PHASE_CASES: Final = " ".join(
    f"""WHEN m.seq IN (
        SELECT seq FROM mqlite_jobs
         WHERE phase = '{phase}' AND phase <> 'open' AND {finished_counts.IN_CHUNK}) THEN '{phase}'"""
    for phase in ("limited", "blocked", "failed")
)
COUNT_MESSAGES: Final = Sql.no_lock(
    f"""
    SELECT max(seq), count(*), queue_id, subject, state, is_job FROM (
        WITH chunk AS (
            SELECT seq, queue_id, substr(subject, 1, {MAX_TASK_CHARS}) AS subject, job_id <> '' AS is_job, state
              FROM mqlite_messages WHERE seq > :after_seq ORDER BY seq LIMIT :limit)
        SELECT m.seq, m.queue_id, m.subject, m.is_job,
               CASE {_PHASE_CASES}
                    WHEN m.is_job AND m.state = 'dead_lettered'
                    THEN (SELECT {job_states.state_sql("m.state")} FROM mqlite_jobs AS j WHERE j.seq = m.seq)
                    ELSE {job_states.message_state_sql("m.state")}
               END AS state
          FROM chunk AS m) AS states
     GROUP BY queue_id, subject, state, is_job
"""
)


class TaskCounts(NamedTuple):
    by_task: StateCounts
    counted_at: int
    """The time of the oldest part of the count."""


def count_by_task() -> TransactionPlan[tuple[TaskCounts, int]]:
    """Returns the counts of all tasks, and the number of table rows that were examined."""
    queue_name_by_id = {queue.id: queue.name for queue in (yield from all_queues().run())}
    counts: StateCounts = defaultdict(Counter)
    task_limit = DistinctTaskLimit()

    def add(queue_name: str, task: str, state: str, total: int, is_job: bool = True) -> None:
        # Senders can invent any number of subjects. To bound memory, the tasks beyond a limit are
        # counted together under the name "(other)".
        counter = counts[task_limit.assign_key((queue_name, task))]
        counter[state] += total
        if is_job:
            counter[JOB_COUNT_KEY] += total
            counter[_jobs_only_key(state)] += total

    def add_messages(total: int, queue_id: int, task: str, state: str | None, is_job: bool) -> None:
        if state and queue_id in queue_name_by_id:  # The queue may have been deleted.
            add(queue_name_by_id[queue_id], task, state, total, is_job)

    finished = yield from finished_counts.read()
    for row in finished.rows:
        add(*row)
    examined, _ = yield from finished_counts.scan(COUNT_MESSAGES, add_messages)
    return TaskCounts(dict(counts), finished.counted_at), finished.examined + examined


def _jobs_only_key(state: str) -> str:
    """Returns the counter's key for only the jobs in this state, such as "jobs queued"."""
    return f"{JOB_COUNT_KEY} {state}"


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
