"""Deletes finished jobs, unless a retry or a dependent job may still need them.

Terms:
- step: a job that runs after other jobs. A failure cancels the steps after it, and retrying the
  failed job restores them.
- `forget_at`: when a finished job may be deleted. It is 0 while the job is unfinished.
- chunk: the rows that one transaction handles. Chunks are small, so that other writers never wait
  long.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. In SQL, no-ops such as `+ 0` keep the planner from choosing a worse index.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from mqlite.engine.state import canceled_steps, chunks, failure_history
from mqlite.engine.statements import Sql
from mqlite.engine.steps import GET_TIME, ExecuteMany, OperationSteps, Statement, operation

JOBS_PER_TRANSACTION: Final = 500
_EXTENSION_MS: Final = 3600 * 1000
"""How much longer a job is kept if it is still needed."""

SELECT_EXPIRED: Final = Sql.skip_locked("""
    SELECT seq, job_id FROM mqlite_jobs
     WHERE forget_at > 0 AND forget_at <= ? ORDER BY forget_at LIMIT ?
""")
_ID_IN_LIST: Final = "job_id IN (SELECT value FROM json_each(?))"
EXTEND_IF_NEEDED: Final = Sql.write(f"""
    UPDATE mqlite_jobs SET forget_at = ?
     WHERE {_ID_IN_LIST} AND ((SELECT m.seq FROM mqlite_messages AS m WHERE m.seq = mqlite_jobs.seq) IS NOT NULL OR (
        SELECT m.seq FROM mqlite_dependencies AS d
         CROSS JOIN mqlite_jobs AS j ON j.job_id = d.job_id
         CROSS JOIN mqlite_messages AS m ON m.seq = j.seq
         WHERE d.after_id = mqlite_jobs.job_id LIMIT 1) IS NOT NULL)
    RETURNING job_id
""")
"""Sets a new `forget_at` for each given job that still has a message (a dead letter), or that a job
with a message depends on. Returns their ids."""
SET_FORGET_AT: Final = Sql.write(f"UPDATE mqlite_jobs SET forget_at = ? WHERE {_ID_IN_LIST}")
LOCK_FINISHED: Final = Sql.skip_locked(f"""
    SELECT job_id FROM mqlite_jobs WHERE {_ID_IN_LIST} AND forget_at + 0 > 0 AND lease_until <= ?
""")
"""Locks the given jobs if they are finished. It excludes a job that was canceled while running,
until its lease would have ended."""
DELETE_JOB_ROWS: Final = (
    Sql.write(f"DELETE FROM mqlite_jobs WHERE {_ID_IN_LIST} RETURNING seq, step"),
    Sql.write(f"DELETE FROM mqlite_dependencies WHERE {_ID_IN_LIST}"),
    Sql.write(f"DELETE FROM mqlite_checkpoints WHERE {_ID_IN_LIST}"),
)
"""Deletes jobs, their dependencies and their checkpoints. The first statement returns each job's
sequence number, and whether the job is a step."""


@operation()
def forget_jobs(limit: int = JOBS_PER_TRANSACTION) -> OperationSteps[int]:
    """Deletes a chunk of jobs whose retention has expired, and returns how many it examined. If the
    rows were too large for one transaction, it returns `limit`, so that the caller runs another
    chunk.

    A job is kept while it can be retried or restored, or while a dependent job may still read its
    result.
    """
    now: int = yield GET_TIME
    expired = yield Statement(SELECT_EXPIRED, (now, limit))
    count = yield from chunks.count_fitting_in_chunk([seq for seq, _ in expired])
    yield from _delete_unless_needed({id_ for _, id_ in expired[:count]}, now, spare_steps=True)
    return limit if count < len(expired) else count


def delete_finished(
    ids: Sequence[str], *, keep_if_needed_for_retry: bool = False
) -> OperationSteps[int]:
    """Deletes finished jobs immediately, and returns how many.

    A job is kept if it or a dependent job still has a message, or if its worker may not know yet
    that it was canceled. With `spare_steps`, it is also kept if the retry of a failed job may need
    it.
    """
    now: int = yield GET_TIME
    rows = (yield Statement(LOCK_FINISHED, (json.dumps(ids), now))) if ids else []
    return (
        yield from _delete_unless_needed(
            {id_ for (id_,) in rows}, now, spare_steps=keep_if_needed_for_retry
        )
    )


def _delete_unless_needed(ids: set[str], now: int, *, spare_steps: bool) -> OperationSteps[int]:
    """Deletes these jobs with their related rows, except for jobs that are still needed. Returns
    how many it deleted."""
    if spare_steps and (needed_ids := (yield from canceled_steps.find_jobs_needed_for_retry(ids))):
        yield ExecuteMany(SET_FORGET_AT, [(now + _EXTENSION_MS, json.dumps([*needed_ids]))])
        ids = ids - needed_ids
    if not ids:
        return 0
    extended = yield Statement(EXTEND_IF_NEEDED, (now + _EXTENSION_MS, json.dumps([*ids])))
    ids_json = json.dumps([*ids - {id_ for (id_,) in extended}])
    deleted, *_ = yield tuple(Statement(sql, (ids_json,)) for sql in DELETE_JOB_ROWS)
    yield from canceled_steps.delete_kept_messages([seq for seq, is_step in deleted if is_step])
    yield from failure_history.delete_history([seq for seq, _ in deleted])
    return len(deleted)
