"""A fast path that completes plain jobs, with a single statement on PostgreSQL.

A job is *plain* if completing it affects only its own row and its message. So the job has no
concurrency or rate limit, no other job waits for it, and it has never been suspended to wait for
something. Its message has no FIFO group (`line`), separately stored body (`payload_id`) or earlier
failure.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `FinalStatement` marks the final statement, so that the store can commit with it. In SQL,
no-ops such as `+ 0` and `|| ''` keep the planner from choosing a worse index.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final

from mqlite.engine.catalog import Queue
from mqlite.engine.messages import job_results
from mqlite.engine.state import failure_history, job_state, receipts, removal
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

_PLAIN_JOB: Final = """
    forget_at + 0 = 0 AND limit_key || '' = '' AND followed + awaited + parked_in = 0
"""
"""The SQL condition that a job is unfinished (`forget_at` is 0) and plain. The sum is 0 only if no
job is to run after this one (`followed`), no parent job waits for it (`awaited`), and it has never
been suspended (`parked_in`)."""
_PLAIN_MESSAGE: Final = f"""
    m.queue_id = ?2 AND m.state || '' = 'locked' AND {lease_is_live_sql("?3", "m.")}
    AND m.line IS NULL AND m.payload_id IS NULL AND m.failure_count = 0 AND m.dead_lettered_at = 0
"""
"""The SQL condition that the message `m` is plain and has a live lease in the queue."""
_PG_ENTRY_ELEMENT: Final = "((SELECT ?1::text::jsonb) -> seq::text ->> {})"
"""PostgreSQL's SQL for one element of this row's entry in parameter `?1` of `COMPLETE`. Format it
with 0 for the lock token, 1 for the result, or 2 for the timing."""


def _completion_assignments(result: str, timing: str) -> str:
    """Returns the SET clause that completes a job, given SQL for its result and its timing."""
    return job_state.end_job_set_clause(
        phase="'completed'",
        error="''",
        now="?3",
        canceled="0",
        not_completed="0",
        keep_flag="?4",
        result=result,
        timing=timing,
    )


COMPLETE: Final = Sql.write(
    f"""
    UPDATE mqlite_jobs
       SET {_completion_assignments("CAST(json_extract(lease.value, '$[1]') AS BLOB)", "json_extract(lease.value, '$[2]')")}
      FROM json_each(?1) AS lease
     WHERE mqlite_jobs.seq = CAST(lease.key AS INTEGER) AND {_PLAIN_JOB} AND EXISTS (
            SELECT 1 FROM mqlite_messages AS m
             WHERE m.seq = mqlite_jobs.seq AND m.lock_token = json_extract(lease.value, '$[0]')
               AND {_PLAIN_MESSAGE})
    RETURNING seq, job_id
    """,
    postgres=f"""
    WITH ended AS (
        UPDATE mqlite_jobs SET {_completion_assignments(f"convert_to({_PG_ENTRY_ELEMENT.format(1)}, 'UTF8')", _PG_ENTRY_ELEMENT.format(2))}
         WHERE seq = ANY (ARRAY(
            SELECT seq FROM mqlite_jobs WHERE {_PLAIN_JOB} AND seq = ANY (ARRAY(
                SELECT seq FROM mqlite_messages AS m
                 WHERE m.lock_token = {_PG_ENTRY_ELEMENT.format(0)} AND {_PLAIN_MESSAGE} AND seq = ANY (ARRAY(
                    SELECT seq FROM mqlite_jobs WHERE {_PLAIN_JOB}
                       AND seq = ANY (ARRAY(SELECT jsonb_object_keys(?1::text::jsonb)::bigint))))
                   AND EXISTS (
                    SELECT FROM mqlite_queues
                     WHERE id = ?2 AND deleted_at IS NULL AND retain_completed_ms = 0)
                   FOR UPDATE SKIP LOCKED))
               FOR UPDATE SKIP LOCKED))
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

- `?1`: a JSON object, `{seq: [lock token, result, timing]}`.
- `?2`: the queue id.
- `?3`: the current time.
- `?4`: the result of `job_state.keep_arguments_match_value`.

The PostgreSQL version also deletes the messages and writes the receipts, by which a retry of the
same request is recognized. Its innermost query finds the plain jobs, the query around that locks
their messages, and the next one locks the jobs and checks them again. It skips rows that another
transaction has locked; `settle_batch` completes those jobs by the general path.
"""


def complete(
    queue: Queue,
    leases: Sequence[Lease],
    results: Mapping[Lease, bytes],
    reports: Mapping[int, AttemptReport],
    now: int,
) -> OperationSteps[list[Lease]]:
    """Completes the plain jobs that have no result or a short one, and returns their leases. A
    lease is a message's sequence number and lock token; `reports` is keyed by sequence number."""
    entries = {}
    for seq, token in leases:
        result, report = results.get((seq, token)) or b"", reports.get(seq)
        if job_results.can_embed_in_json(result):
            timing = report and failure_history.attempt_summary_values(report)
            entries[seq] = token, result.decode() or None, timing
    if not entries:
        return []
    keep_flag = yield from job_state.keep_arguments_match_value(len(entries))
    statement = Statement(COMPLETE, (json.dumps(entries), queue.id, now, keep_flag))
    # `SUPPORTS_COMBINED_WRITES` is true if the store runs the PostgreSQL version, which does all the work.
    single_statement = yield SUPPORTS_COMBINED_WRITES
    rows = yield FinalStatement(statement) if single_statement else statement
    completed = [(seq, entries[seq][0]) for seq, _ in rows]
    if completed and not single_statement:
        digests = [
            (seq, receipts.digest(queue.id, seq, token, "completed")) for seq, token in completed
        ]
        yield ExecuteMany(
            receipts.INSERT_RECEIPT, [receipts.insert_parameters(*each, now) for each in digests]
        )
        yield removal.delete_rows_by_seq_step([seq for seq, _ in completed])
    for _, job_id in rows:
        yield job_state.job_ended_signal(job_id)
    return completed
