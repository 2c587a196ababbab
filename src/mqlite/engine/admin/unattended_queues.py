"""Finds the queues in which jobs of tasks wait without a worker."""

from __future__ import annotations

from typing import Final

import msgspec

from mqlite.engine import lookups
from mqlite.engine.state import fifo
from mqlite.engine.state.state_ranges import (
    in_range_order_sql,
    index_ranges,
)
from mqlite.engine.statements import Sql, no_index
from mqlite.engine.steps import OperationSteps, Statement, bind
from mqlite.types.activity import WorkerReport, served_queues
from mqlite.types.stored_errors import UNKNOWN_TASK_REASON_PREFIX

_UNATTENDED_AFTER_MS: Final = 60_000
_FIRST_WAITING: Final = (
    *(in_range_order_sql(name, "q.id") for name in index_ranges(["active"])),
    "queue_id = q.id AND state = 'active' AND head = 1 ORDER BY priority DESC, sort_at, seq",
    # While no process has the database open, a job stays scheduled after it is due.
    f"{no_index('queue_id')} = q.id AND state = 'scheduled' AND visible_at <= :since ORDER BY visible_at",
)
# A task's job has no mark of its own. It has a name, and JSON arguments.
_IS_OVERDUE_TASK_JOB: Final = f"""job_id <> '' AND subject <> '' AND enqueued_at <= :since AND visible_at <= :since
    AND content_type = 'application/json'
    AND {fifo.blocked_by_sql("mqlite_messages")} IS NULL"""
SELECT_STALLED_QUEUES: Final = Sql.no_lock(
    """SELECT q.name FROM mqlite_queues AS q WHERE q.deleted_at IS NULL AND q.paused = 0 AND q.id NOT IN (
        SELECT DISTINCT queue_id FROM mqlite_messages WHERE state = 'locked' AND locked_until > :now) AND ("""
    + " OR ".join(
        f"(SELECT {_IS_OVERDUE_TASK_JOB} FROM mqlite_messages WHERE {first} LIMIT 1)"
        for first in _FIRST_WAITING
    )
    + ")"
)
"""Selects the queues in which a task's job has been due since `:since`, and nothing runs at `:now`."""
SELECT_UNKNOWN_TASKS: Final = Sql.no_lock(
    f"""
    SELECT q.name, min(substr(m.subject, 1, 255))
      FROM (SELECT seq, queue_id, subject, enqueued_at FROM mqlite_messages
             WHERE state = 'scheduled' AND visible_at <= :due_by ORDER BY visible_at LIMIT 200) AS m
     CROSS JOIN mqlite_queues AS q ON q.id = m.queue_id
     WHERE m.enqueued_at <= :since AND (
        SELECT f.error LIKE '{UNKNOWN_TASK_REASON_PREFIX}: %' AND f.failed_at <= :since
           AND f.failed_at >= coalesce((
            SELECT c.saved_at FROM mqlite_jobs AS j {lookups.join("mqlite_checkpoints AS c", "c.id = j.parked_in")}
             WHERE j.seq = m.seq), 0)
          FROM mqlite_failures AS f WHERE f.seq = m.seq ORDER BY f.id DESC LIMIT 1)
     GROUP BY q.name
"""
)
"""A worker postpones the job of an unknown task for at most 30 s, so it is among the next to be due."""
SELECT_RECENT_REPORTS: Final = Sql.no_lock("SELECT report FROM mqlite_workers WHERE seen_at > ?")


def find_unattended_queues(now: int) -> OperationSteps[set[str]]:
    """Returns the queues whose task jobs have waited a minute without a worker. A worker that has
    stopped within that minute still counts, so that a deploy is not reported."""
    since = now - _UNATTENDED_AFTER_MS
    names = {name for (name,) in (yield bind(SELECT_STALLED_QUEUES, since=since, now=now))}
    if names:
        rows = yield Statement(SELECT_RECENT_REPORTS, (since,))
        names -= served_queues(msgspec.json.decode(text, type=WorkerReport) for (text,) in rows)
    return names


def find_unknown_tasks(now: int) -> OperationSteps[dict[str, str]]:
    """Maps queues to a task whose job has waited a minute for a worker that knows it."""
    return dict(
        (
            yield bind(
                SELECT_UNKNOWN_TASKS,
                since=now - _UNATTENDED_AFTER_MS,
                due_by=now + _UNATTENDED_AFTER_MS,
            )
        )
    )
