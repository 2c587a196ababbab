"""A fast path that completes plain jobs, with a single statement on PostgreSQL.

Each job has a row in `mqlite_jobs`, and a message that delivers the job to a worker. The two share
a sequence number, `seq`. The worker holds a lease on the message, and proves it with a lock token.

A job is *plain* if completing it affects only those two rows. `settle_batch.py` tries this module
first, and completes all other jobs by a slower, general path.

Completing a plain job takes three writes:

1. Mark the job as completed.
2. Delete its message.
3. Store a *receipt*, a record by which a retry of the same request is recognized.

On PostgreSQL, the statement `COMPLETE` does all three writes. On other databases it does only the
first, and the function `complete` adds statements for the other two. That function is a generator:
it yields each statement to the store (the database backend), which runs it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final

from mqlite.engine.catalog import Queue
from mqlite.engine.messages import job_results
from mqlite.engine.state import failure_history, receipts, removal
from mqlite.engine.state.jobs import job_ending
from mqlite.engine.state.worker_leases import lease_is_live_sql
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    SUPPORTS_COMBINED_WRITES,
    ExecuteMany,
    FinalStatement,
    OperationSteps,
    Statement,
)
from mqlite.types.activity import AttemptReport
from mqlite.types.messages import Lease

# The SQL below forms one statement, `COMPLETE`. Its parameters are:
#
#   ?1  a JSON object with an entry for each lease: {seq: [lock token, result, attempt summary]}.
#       The attempt summary says which worker ran the job, and for how long.
#   ?2  the queue id
#   ?3  the current time
#   ?4  normally 1. A completed job keeps its arguments only if its column `keep_arguments` equals
#       this value. When disk space is low, the value is -1, so that no job keeps its arguments.
#
# No-ops such as `+ 0` and `|| ''` keep the planner from choosing a worse index.

_IS_PLAIN_JOB: Final = """
    forget_at + 0 = 0 AND limit_key || '' = '' AND followed + awaited + parked_in = 0
"""
"""The SQL condition that a job is unfinished and plain. It requires these columns to be 0 or empty:

- `forget_at`, which is set when the job ends.
- `limit_key`, which is set if the job has a concurrency or rate limit.
- `followed`, which is set if another job must run after this job.
- `awaited`, which is set if a parent job waits for this job.
- `parked_in`, which is set if the job has ever paused to wait for something.
"""
_IS_PLAIN_MESSAGE: Final = f"""
    m.queue_id = ?2 AND m.state || '' = 'locked' AND {lease_is_live_sql("?3", "m.")}
    AND m.line IS NULL AND m.payload_id IS NULL AND m.failure_count = 0 AND m.dead_lettered_at = 0
"""
"""The SQL condition that the message `m` has a valid lease in the queue, and has no FIFO group
(`line`), separately stored body (`payload_id`) or earlier failure."""


def _set_completed_sql(*, result: str, attempt_summary: str) -> str:
    """Returns the SET clause that completes a job. Both arguments are SQL expressions."""
    return job_ending.end_job_set_clause(
        phase="'completed'",
        error="''",
        now="?3",
        canceled="0",
        not_completed="0",
        keep_flag="?4",
        result=result,
        timing=attempt_summary,
    )


_SET_COMPLETED: Final = _set_completed_sql(
    result="CAST(json_extract(lease.value, '$[1]') AS BLOB)",
    attempt_summary="json_extract(lease.value, '$[2]')",
)

# On PostgreSQL, these read the three parts of the current row's entry in `?1`.
_PG_TOKEN: Final = "((SELECT ?1::text::jsonb) -> seq::text ->> 0)"
_PG_RESULT: Final = "((SELECT ?1::text::jsonb) -> seq::text ->> 1)"
_PG_ATTEMPT_SUMMARY: Final = "((SELECT ?1::text::jsonb) -> seq::text ->> 2)"
_PG_SET_COMPLETED: Final = _set_completed_sql(
    result=f"convert_to({_PG_RESULT}, 'UTF8')", attempt_summary=_PG_ATTEMPT_SUMMARY
)

# PostgreSQL selects the jobs with three nested queries, each of which narrows the one before:
#
# 1. Find the plain jobs among the leases in `?1`.
# 2. Lock their messages, if the lock token matches and `_IS_PLAIN_MESSAGE` holds. The queue must
#    still exist, and must not be configured to keep copies of completed messages.
# 3. Lock the jobs, and check again that they are plain.
#
# Rows that another transaction has locked are skipped, which leaves their jobs to the general path.
_PG_FIND_JOBS: Final = f"""
                    SELECT seq FROM mqlite_jobs WHERE {_IS_PLAIN_JOB}
                       AND seq = ANY (ARRAY(SELECT jsonb_object_keys(?1::text::jsonb)::bigint))"""
_PG_LOCK_MESSAGES: Final = f"""
                SELECT seq FROM mqlite_messages AS m
                 WHERE m.lock_token = {_PG_TOKEN} AND {_IS_PLAIN_MESSAGE} AND seq = ANY (ARRAY({_PG_FIND_JOBS}))
                   AND EXISTS (
                    SELECT FROM mqlite_queues
                     WHERE id = ?2 AND deleted_at IS NULL AND retain_completed_ms = 0)
                   FOR UPDATE SKIP LOCKED"""
_PG_LOCK_JOBS: Final = f"""
            SELECT seq FROM mqlite_jobs WHERE {_IS_PLAIN_JOB} AND seq = ANY (ARRAY({_PG_LOCK_MESSAGES}))
               FOR UPDATE SKIP LOCKED"""

COMPLETE: Final = Sql.write(
    f"""
    UPDATE mqlite_jobs
       SET {_SET_COMPLETED}
      FROM json_each(?1) AS lease
     WHERE mqlite_jobs.seq = CAST(lease.key AS INTEGER) AND {_IS_PLAIN_JOB} AND EXISTS (
            SELECT 1 FROM mqlite_messages AS m
             WHERE m.seq = mqlite_jobs.seq AND m.lock_token = json_extract(lease.value, '$[0]')
               AND {_IS_PLAIN_MESSAGE})
    RETURNING seq, job_id
    """,
    postgres=f"""
    WITH ended AS (
        UPDATE mqlite_jobs SET {_PG_SET_COMPLETED}
         WHERE seq = ANY (ARRAY({_PG_LOCK_JOBS}))
        RETURNING seq, job_id),
    gone AS (
        DELETE FROM mqlite_messages WHERE seq = ANY (ARRAY(SELECT seq FROM ended))
        RETURNING seq, convert_to(queue_id || ' ' || lock_token, 'UTF8') AS digest),
    noted AS (
        INSERT INTO mqlite_receipts (seq, digest, expires_at)
        SELECT seq, digest, ?3 + {receipts.RECEIPT_LIFETIME_MS} FROM gone {receipts.ON_CONFLICT_EXTEND})
    SELECT seq, job_id FROM ended
    """,
)
"""Completes the plain jobs among the given leases, and returns their sequence numbers and ids.

In the PostgreSQL version, `ended` marks the jobs as completed, `gone` deletes their messages, and
`noted` stores the receipts. A receipt's `digest` identifies the request. The SQL must compute the
same value as the Python function `receipts.digest`.
"""

_TOKEN_INDEX: Final = 0
"""The position of the lock token in an entry of `?1`."""


def complete(
    queue: Queue,
    leases: Sequence[Lease],
    results: Mapping[Lease, bytes],
    reports: Mapping[int, AttemptReport],
    now: int,
) -> OperationSteps[list[Lease]]:
    """Completes the plain jobs whose result is absent or short, and returns their leases.

    `results` has the jobs' return values. `reports` has, by sequence number, the workers' reports
    from which the attempt summaries are made.
    """
    entries = {}
    for seq, token in leases:
        result = results.get((seq, token)) or b""
        if job_results.can_embed_in_json(result):
            report = reports.get(seq)
            attempt_summary = failure_history.attempt_summary_values(report) if report else None
            entries[seq] = (token, result.decode() or None, attempt_summary)
    if not entries:
        return []
    keep_arguments_flag = yield from job_ending.keep_arguments_match_value(len(entries))
    statement = Statement(COMPLETE, (json.dumps(entries), queue.id, now, keep_arguments_flag))
    also_deletes_messages = yield SUPPORTS_COMBINED_WRITES  # true on PostgreSQL
    # `FinalStatement` tells the store that no more SQL follows, so it can commit immediately.
    rows = yield (FinalStatement(statement) if also_deletes_messages else statement)
    completed = [(seq, entries[seq][_TOKEN_INDEX]) for seq, _ in rows]
    if completed and not also_deletes_messages:
        receipt_rows = [
            receipts.insert_parameters(seq, receipts.digest(queue.id, seq, token, "completed"), now)
            for seq, token in completed
        ]
        yield ExecuteMany(receipts.INSERT_RECEIPT, receipt_rows)
        yield removal.delete_rows_by_seq_step([seq for seq, _ in completed])
    for _, job_id in rows:
        yield job_ending.job_ended_signal(job_id)  # wakes the callers that wait for the job
    return completed
