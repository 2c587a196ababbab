"""Completes or releases a batch of messages in one transaction, with a result for each.

Terms:
- `Lease`: a claimed message's sequence number and lock token.
- receipt: the record of a completion or release, by which a retried request is recognized.
- fast path: a shortcut for rows that need no further cleanup. There is one for messages
  (`DELETE_SIMPLE_MESSAGES`) and one for jobs (`plain_jobs`). The *general path* handles any message.
- `MessageRef` (columns `MESSAGE_REF_COLUMNS`): a message's sequence number, with its links to other rows.

The generators here yield SQL for the store to run; see `engine/steps.py`. `FinalStatement` marks the final
statement, so that the store can commit with it. After the commit, `CountMessageEvent` updates a metric.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final

from mqlite.engine.catalog import Queue, resolve_queue
from mqlite.engine.messages import job_results, plain_jobs
from mqlite.engine.messages.settle import IS_SIMPLE_MESSAGE
from mqlite.engine.names import check_nonempty_text
from mqlite.engine.state import job_limits, receipts, removal
from mqlite.engine.state.fifo import MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.state.lease_expiry import release
from mqlite.engine.state.worker_leases import is_worker_token, lease_is_live_sql
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    CountMessageEvent,
    DeleteWithReceipts,
    ExecuteMany,
    FinalStatement,
    OperationSteps,
    Row,
    Statement,
    operation,
)
from mqlite.types.activity import AttemptReport
from mqlite.types.messages import Lease, SettleResult

CHUNK_ROWS: Final = 512

_SIMPLE_HELD: Final = f"""
      FROM json_each(?1) AS lease CROSS JOIN mqlite_messages AS m
        ON m.seq = CAST(lease.key AS INTEGER) AND m.lock_token = lease.value
     WHERE m.queue_id = ?2 AND m.state = 'locked' AND {lease_is_live_sql("?3", "m.")} AND {IS_SIMPLE_MESSAGE}
"""
"""The FROM and WHERE clauses for the listed messages that have a live lease and are `IS_SIMPLE_MESSAGE`: they
have no FIFO group, separately stored body, failure history or job. `?1` is a JSON object `{seq:
lock token}`, `?2` is the queue id, and `?3` is the current time."""
DELETE_SIMPLE_MESSAGES: Final = Sql.write(
    f"DELETE FROM mqlite_messages WHERE seq IN (SELECT m.seq {_SIMPLE_HELD})",
    postgres=f"""
    WITH gone AS (
        DELETE FROM mqlite_messages
         WHERE seq = ANY (ARRAY(SELECT jsonb_object_keys($1::text::jsonb)::bigint))
           AND lock_token = (SELECT $1::text::jsonb) ->> seq::text AND queue_id = $2
           AND state || '' = 'locked' AND {lease_is_live_sql("$3")} AND {IS_SIMPLE_MESSAGE}
        RETURNING seq, convert_to(queue_id || ' ' || lock_token, 'UTF8') AS digest),
    noted AS (
        INSERT INTO mqlite_receipts (seq, digest, expires_at)
        SELECT seq, digest, $3 + {receipts.RECEIPT_LIFETIME_MS} FROM gone {receipts.ON_CONFLICT_EXTEND})
    SELECT count(*) FROM gone
    """,
)
"""The fast path for messages, which deletes the rows of `IS_SIMPLE_MESSAGE` ones.

The PostgreSQL version also writes the receipts. A separate statement would be unsafe there, because
another transaction could change the messages between the two. `state || ''` stops the planner from
scanning the index of all locked messages.
"""
INSERT_COMPLETION_RECEIPTS: Final = Sql.write(
    f"""
    INSERT INTO mqlite_receipts (seq, digest, expires_at)
    SELECT m.seq, {receipts.COMPLETION_DIGEST}, ?3 + {receipts.RECEIPT_LIFETIME_MS} {_SIMPLE_HELD} {receipts.ON_CONFLICT_EXTEND}
    """,
    postgres="SELECT 1",
)
"""Writes the receipts, just before `DELETE_SIMPLE_MESSAGES` deletes the messages. On PostgreSQL, `DELETE_SIMPLE_MESSAGES`
writes them itself, so that version of this statement does nothing."""
SELECT_LEASED: Final = Sql.for_update(f"""
    SELECT lock_token, {MESSAGE_REF_COLUMNS} FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'locked'
       AND {lease_is_live_sql()}
""")


@operation(is_settlement=True)
def complete_batch(
    queue_name: str,
    leases: Sequence[Lease],
    results: Mapping[Lease, bytes] | None = None,
    reports: Mapping[int, AttemptReport] | None = None,
) -> OperationSteps[list[SettleResult]]:
    """Completes any number of messages, and returns a `SettleResult` for each lease. Its `ok` is
    true if the token holds a live lease, or if an earlier request with that token completed the
    message.

    `results` has the return values of the messages' jobs, by lease, and `reports` has the workers'
    reports, by sequence number. Both are stored with the jobs.
    """
    check_nonempty_text(queue_name)
    queue = yield from resolve_queue(queue_name)
    if queue is None:
        return [SettleResult(seq, False) for seq, _ in leases]
    now: int = yield GET_TIME
    # A token with a NUL is never valid, and SQLite would truncate it in a JSON parameter.
    lost = {lease for lease in leases if not lease[1] or "\0" in lease[1]}
    candidates = [lease for lease in dict.fromkeys(leases) if lease not in lost]
    # The leases that the general path completes. The fast paths write their own receipts.
    needing_receipts: list[Lease] = []
    results, reports = results or {}, reports or {}
    use_fast_paths = (
        not queue.config.retain_completed_ms and queue.config.ordering_mode == "standard"
    )
    for start in range(0, len(candidates), CHUNK_ROWS):
        chunk = candidates[start : start + CHUNK_ROWS]
        # Try the fast path for jobs. They are recognized by a result or a worker's report, which
        # other messages do not have.
        job_leases = (
            [each for each in chunk if each[0] in reports or results.get(each)]
            if use_fast_paths
            else []
        )
        completed_jobs = set(
            (yield from plain_jobs.complete(queue, job_leases, results, reports, now))
        )
        fast_count = len(completed_jobs)
        if use_fast_paths and len(job_leases) < len(chunk):
            # `DeleteWithReceipts` runs `INSERT_COMPLETION_RECEIPTS` and `DELETE_SIMPLE_MESSAGES`, and returns the number of deleted messages.
            # `dict` keeps only the last token of each message; the general path tries any others.
            fast_count += yield DeleteWithReceipts(
                DELETE_SIMPLE_MESSAGES,
                INSERT_COMPLETION_RECEIPTS,
                (json.dumps(dict(chunk)), queue.id, now),
            )
        if fast_count:
            yield CountMessageEvent("completed", queue.id, fast_count)
        if fast_count < len(chunk):
            # Complete the rest by the general path. `remaining` also includes the messages that
            # `DELETE_SIMPLE_MESSAGES` has just deleted, because that statement returns only a count.
            remaining = [each for each in chunk if each not in completed_jobs]
            completed = yield from _complete_by_general_path(
                queue, remaining, results, reports, now
            )
            needing_receipts += completed
            if fast_count + len(completed) < len(chunk):
                # A lease that the general path did not complete is lost, unless it has a receipt
                # from `DELETE_SIMPLE_MESSAGES` or from an earlier request.
                stored_receipts = yield from receipts.load([seq for seq, _ in remaining], now)
                unmatched = set(remaining).difference(completed)
                lost |= {
                    each
                    for each in unmatched
                    if not receipts.is_completed(stored_receipts, queue.id, *each)
                }
    if needing_receipts:
        yield CountMessageEvent("completed", queue.id, len(needing_receipts))
        rows = [
            receipts.insert_parameters(each[0], _completion_digest(queue, each), now)
            for each in needing_receipts
        ]
        yield FinalStatement(ExecuteMany(receipts.INSERT_RECEIPT, rows))
    return [SettleResult(lease[0], lease not in lost) for lease in leases]


def _completion_digest(queue: Queue, lease: Lease) -> bytes:
    return receipts.digest(queue.id, *lease, "completed")


def _complete_by_general_path(
    queue: Queue,
    leases: Sequence[Lease],
    results: Mapping[Lease, bytes],
    reports: Mapping[int, AttemptReport] | None,
    now: int,
) -> OperationSteps[list[Lease]]:
    """Completes leased messages by the general path, which handles dependent rows and retention.
    Returns the leases that it completed."""
    seqs = json.dumps([seq for seq, _ in leases])
    rows = yield Statement(SELECT_LEASED, (seqs, queue.id, now))
    refs = {(row[1], row[0]): MessageRef(*row[1:]) for row in rows}
    refs = {lease: refs[lease] for lease in leases if lease in refs}
    results_with_refs = [(results[lease], ref) for lease, ref in refs.items() if results.get(lease)]
    short_results = yield from job_results.store_long_results(results_with_refs)
    if refs:
        yield from removal.finish_messages(
            queue, [*refs.values()], "completed", reports=reports, results=short_results
        )
    return [*refs]


@operation(is_settlement=True)
def release_batch(queue_name: str, leases: Sequence[Lease]) -> OperationSteps[list[SettleResult]]:
    """Requeues messages as if they had not been delivered. A result is ok if the token holds a live
    lease, or if an earlier request with that token released the message."""
    check_nonempty_text(queue_name)
    queue = yield from resolve_queue(queue_name)
    if queue is None:
        return [SettleResult(seq, False) for seq, _ in leases]
    now: int = yield GET_TIME
    # In this function, leases are keyed as (token, seq), which is how the rows of `SELECT_LEASED`
    # begin.
    digests = {
        (token, seq): receipts.digest(queue.id, seq, token, "released")
        for seq, token in leases
        if token
    }
    seqs = {seq for _, seq in digests}
    held_rows = yield Statement(SELECT_LEASED, (json.dumps([*seqs]), queue.id, now))
    released = {row[:2] for row in held_rows if row[:2] in digests}
    stored_receipts: set[Row] = set()
    if len(released) < len(digests):
        stored_receipts = yield from receipts.load(seqs, now)
        # A worker (`is_worker_token` recognizes its tokens) also releases jobs that were canceled while
        # running. It has now stopped them, so stop counting them toward their concurrency limits.
        yield from job_limits.free_held_slots(
            [seq for token, seq in digests if is_worker_token(token)]
        )
    if released:
        yield from release(queue, [(seq, token) for token, seq in released], now)
        rows = [
            receipts.insert_parameters(token_and_seq[1], digests[token_and_seq], now)
            for token_and_seq in released
        ]
        yield FinalStatement(ExecuteMany(receipts.INSERT_RECEIPT, rows))
    succeeded = released | {
        token_and_seq
        for token_and_seq, digest in digests.items()
        if (digest, token_and_seq[1]) in stored_receipts
    }
    return [SettleResult(seq, (token, seq) in succeeded) for seq, token in leases]
