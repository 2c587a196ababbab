"""A fast path that completes plain jobs, with a single statement on PostgreSQL.

A job is *plain* if completing it affects no other row: it has no limit, follower, parent, wait,
FIFO group, separate payload or earlier failure.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final

from mqlite.engine.catalog import Queue
from mqlite.engine.messages import job_results
from mqlite.engine.state import failure_history, job_state, receipts, removal
from mqlite.engine.state.worker_leases import live
from mqlite.engine.statements import Sql
from mqlite.engine.steps import COMBINES, Last, Many, Statement, Steps
from mqlite.types.activity import AttemptReport
from mqlite.types.messages import Lease

_PLAIN_JOB: Final = """
    forget_at + 0 = 0 AND limit_key || '' = '' AND followed + awaited + parked_in = 0
"""
"""The no-op expressions (`+ 0`, `|| ''`) stop the planner from scanning an index of all unfinished
jobs."""
_PLAIN_MESSAGE: Final = f"""
    m.queue_id = ?2 AND m.state || '' = 'locked' AND {live("?3", "m.")}
    AND m.line IS NULL AND m.payload_id IS NULL AND m.failure_count = 0 AND m.dead_lettered_at = 0
"""
_GIVEN: Final = "((SELECT ?1::text::jsonb) -> seq::text ->> {})"


def _completed(result: str, timing: str) -> str:
    return job_state.end_assignments("'completed'", "''", "?3", "0", "0", "?4", result, timing)


COMPLETE: Final = Sql.write(
    f"""
    UPDATE mqlite_jobs
       SET {_completed("CAST(json_extract(lease.value, '$[1]') AS BLOB)", "json_extract(lease.value, '$[2]')")}
      FROM json_each(?1) AS lease
     WHERE mqlite_jobs.seq = CAST(lease.key AS INTEGER) AND {_PLAIN_JOB} AND EXISTS (
            SELECT 1 FROM mqlite_messages AS m
             WHERE m.seq = mqlite_jobs.seq AND m.lock_token = json_extract(lease.value, '$[0]')
               AND {_PLAIN_MESSAGE})
    RETURNING seq, job_id
    """,
    postgres=f"""
    WITH ended AS (
        UPDATE mqlite_jobs SET {_completed(f"convert_to({_GIVEN.format(1)}, 'UTF8')", _GIVEN.format(2))}
         WHERE seq = ANY (ARRAY(
            SELECT seq FROM mqlite_jobs WHERE {_PLAIN_JOB} AND seq = ANY (ARRAY(
                SELECT seq FROM mqlite_messages AS m
                 WHERE m.lock_token = {_GIVEN.format(0)} AND {_PLAIN_MESSAGE} AND seq = ANY (ARRAY(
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
        SELECT seq, digest, ?3 + {receipts.LIFETIME_MS} FROM gone {receipts.ON_CONFLICT_EXTEND})
    SELECT seq, job_id FROM ended
    """,
)
"""The PostgreSQL text also deletes the messages and writes the receipts. Read from the innermost
query outwards, it finds the plain jobs, locks their messages, and then locks and rechecks the jobs.
It skips rows that another transaction has locked; the caller completes those by the general
path."""


def complete(
    queue: Queue,
    leases: Sequence[Lease],
    results: Mapping[Lease, bytes],
    reports: Mapping[int, AttemptReport],
    now: int,
) -> Steps[list[Lease]]:
    """Completes the leases that belong to plain jobs with no result or a short one, and returns
    those leases."""
    given = {}
    for lease in leases:
        result, report = results.get(lease) or b"", reports.get(lease[0])
        if job_results.is_short(result):
            timing = report and failure_history.timing(report)
            given[lease[0]] = lease[1], result.decode() or None, timing
    if not given:
        return []
    keeps = yield from job_state.keep_arguments_flag(len(given))
    statement = Statement(COMPLETE, (json.dumps(given), queue.id, now, keeps))
    combines = yield COMBINES
    rows = yield Last(statement) if combines else statement
    done = [(seq, given[seq][0]) for seq, _ in rows]
    if done and not combines:
        digests = [(seq, receipts.digest(queue.id, seq, token, "completed")) for seq, token in done]
        yield Many(
            receipts.INSERT_RECEIPT, [receipts.insert_parameters(*each, now) for each in digests]
        )
        yield removal.delete_by_seq([seq for seq, _ in done])
    for _, job_id in rows:
        yield job_state.end_of(job_id)
    return done
