"""Completes or releases a batch of messages in one transaction, with a result for each."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final

from mqlite.engine.catalog import Queue, resolve_queue
from mqlite.engine.messages import job_results, plain_jobs
from mqlite.engine.messages.settle import SIMPLE
from mqlite.engine.names import check_present
from mqlite.engine.state import job_limits, receipts, removal
from mqlite.engine.state.fifo import REF, MessageRef
from mqlite.engine.state.lease_expiry import release
from mqlite.engine.state.worker_leases import is_marked, live
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    NOW,
    Event,
    Last,
    Many,
    Recorded,
    Row,
    Statement,
    Steps,
    operation,
)
from mqlite.types.activity import AttemptReport
from mqlite.types.messages import Lease, SettleResult

CHUNK: Final = 512

_SIMPLE_HELD: Final = f"""
      FROM json_each(?1) AS lease CROSS JOIN mqlite_messages AS m
        ON m.seq = CAST(lease.key AS INTEGER) AND m.lock_token = lease.value
     WHERE m.queue_id = ?2 AND m.state = 'locked' AND {live("?3", "m.")} AND {SIMPLE}
"""
COMPLETE: Final = Sql.write(
    f"DELETE FROM mqlite_messages WHERE seq IN (SELECT m.seq {_SIMPLE_HELD})",
    postgres=f"""
    WITH gone AS (
        DELETE FROM mqlite_messages
         WHERE seq = ANY (ARRAY(SELECT jsonb_object_keys($1::text::jsonb)::bigint))
           AND lock_token = (SELECT $1::text::jsonb) ->> seq::text AND queue_id = $2
           AND state || '' = 'locked' AND {live("$3")} AND {SIMPLE}
        RETURNING seq, convert_to(queue_id || ' ' || lock_token, 'UTF8') AS digest),
    noted AS (
        INSERT INTO mqlite_receipts (seq, digest, expires_at)
        SELECT seq, digest, $3 + {receipts.LIFETIME_MS} FROM gone {receipts.ON_CONFLICT_EXTEND})
    SELECT count(*) FROM gone
    """,
)
"""The fast path, for messages without dependent rows (see `SIMPLE`).

The PostgreSQL text also writes the receipts, because another transaction could change the messages
between two statements. Its `state || ''` stops the planner from scanning the index of all locked
messages.
"""
RECORD: Final = Sql.write(
    f"""
    INSERT INTO mqlite_receipts (seq, digest, expires_at)
    SELECT m.seq, {receipts.COMPLETION_DIGEST}, ?3 + {receipts.LIFETIME_MS} {_SIMPLE_HELD} {receipts.ON_CONFLICT_EXTEND}
    """,
    postgres="SELECT 1",
)
SELECT_HELD: Final = Sql.for_update(f"""
    SELECT lock_token, {REF} FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'locked'
       AND {live()}
""")


@operation(settles=True)
def complete_batch(
    queue_name: str,
    leases: Sequence[Lease],
    results: Mapping[Lease, bytes] | None = None,
    reports: Mapping[int, AttemptReport] | None = None,
) -> Steps[list[SettleResult]]:
    """Completes any number of messages, and returns a result for each lease.

    A result is ok if the token holds a live lease, or if an earlier request with that token
    completed the message. The messages' jobs store the `results`, and the `reports`, which are
    keyed by sequence number.
    """
    check_present(queue_name)
    queue = yield from resolve_queue(queue_name)
    if queue is None:
        return [SettleResult(seq, False) for seq, _ in leases]
    now: int = yield NOW
    # A token with a NUL is never valid, and SQLite would truncate it in a JSON parameter.
    lost = {lease for lease in leases if not lease[1] or "\0" in lease[1]}
    wanted = [lease for lease in dict.fromkeys(leases) if lease not in lost]
    kept: list[Lease] = []
    results, reports = results or {}, reports or {}
    plain = not queue.config.retain_completed_ms and queue.config.ordering_mode == "standard"
    for at in range(0, len(wanted), CHUNK):
        chunk = wanted[at : at + CHUNK]
        # Try the fast path for jobs. They are recognized by a result or a worker's report, which
        # plain messages do not have.
        jobs = [each for each in chunk if each[0] in reports or results.get(each)] if plain else []
        ended = set((yield from plain_jobs.complete(queue, jobs, results, reports, now)))
        simple = len(ended)
        if plain and len(jobs) < len(chunk):
            # If a message is listed with several tokens, this tries only the last. The others are
            # handled below.
            simple += yield Recorded(COMPLETE, RECORD, (json.dumps(dict(chunk)), queue.id, now))
        if simple:
            yield Event("completed", queue.id, simple)
        if simple < len(chunk):
            rest = [each for each in chunk if each not in ended]
            held = yield from _finish_held(queue, rest, results, reports, now)
            kept += held
            if simple + len(held) < len(chunk):
                known = yield from receipts.load([seq for seq, _ in rest], now)
                others = set(rest).difference(held)
                lost |= {
                    each for each in others if not receipts.is_completed(known, queue.id, *each)
                }
    if kept:
        yield Event("completed", queue.id, len(kept))
        rows = [receipts.insert_parameters(each[0], _request(queue, each), now) for each in kept]
        yield Last(Many(receipts.INSERT_RECEIPT, rows))
    return [SettleResult(lease[0], lease not in lost) for lease in leases]


def _request(queue: Queue, lease: Lease) -> bytes:
    return receipts.digest(queue.id, *lease, "completed")


def _finish_held(
    queue: Queue,
    leases: Sequence[Lease],
    results: Mapping[Lease, bytes],
    reports: Mapping[int, AttemptReport] | None,
    now: int,
) -> Steps[list[Lease]]:
    """Completes leased messages by the general path, which handles dependent rows and retention.
    Returns the leases that it completed."""
    seqs = json.dumps([seq for seq, _ in leases])
    found = yield Statement(SELECT_HELD, (seqs, queue.id, now))
    held = {(row[1], row[0]): MessageRef(*row[1:]) for row in found}
    held = {lease: held[lease] for lease in leases if lease in held}
    given = [(results[lease], ref) for lease, ref in held.items() if results.get(lease)]
    short = yield from job_results.keep_results(given)
    if held:
        yield from removal.finish(
            queue, [*held.values()], "completed", reports=reports, results=short
        )
    return [*held]


@operation(settles=True)
def release_batch(queue_name: str, leases: Sequence[Lease]) -> Steps[list[SettleResult]]:
    """Requeues messages as if they had not been delivered. A result is ok if the token holds a live
    lease, or if an earlier request with that token released the message."""
    check_present(queue_name)
    queue = yield from resolve_queue(queue_name)
    if queue is None:
        return [SettleResult(seq, False) for seq, _ in leases]
    now: int = yield NOW
    wanted = {
        (token, seq): receipts.digest(queue.id, seq, token, "released")
        for seq, token in leases
        if token
    }
    seqs = {seq for _, seq in wanted}
    found = yield Statement(SELECT_HELD, (json.dumps([*seqs]), queue.id, now))
    released = {row[:2] for row in found if row[:2] in wanted}
    known: set[Row] = set()
    if len(released) < len(wanted):
        known = yield from receipts.load(seqs, now)
        yield from job_limits.end_hold([seq for token, seq in wanted if is_marked(token)])
    if released:
        yield from release(queue, [(seq, token) for token, seq in released], now)
        rows = [receipts.insert_parameters(each[1], wanted[each], now) for each in released]
        yield Last(Many(receipts.INSERT_RECEIPT, rows))
    done = released | {each for each, digest in wanted.items() if (digest, each[1]) in known}
    return [SettleResult(seq, (token, seq) in done) for seq, token in leases]
