"""Renews the lease of one message, or those of a batch.

Terms:
- worker's lease: a lease whose token has a worker's mark (`is_worker_token`). It stays live after its
  deadline, until it is reclaimed.
- `Lease`: a claimed message's sequence number and lock token.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `FinalStatement` marks the final statement, so that the store can commit with it. After the
commit, `WorkDue` sets a maintenance timer. In SQL, no-ops such as `|| ''` keep the planner from
choosing a worse index.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from mqlite.engine.catalog import require_queue
from mqlite.engine.messages.settle import HOLDS_LIVE_LEASE, lock_lost_error
from mqlite.engine.names import check_nonempty_text
from mqlite.engine.state import job_limits
from mqlite.engine.state.worker_leases import is_worker_token, lease_is_live_sql
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    LEASE_EXPIRY_DUE,
    FinalStatement,
    OperationSteps,
    Statement,
    WorkDue,
    operation,
)
from mqlite.errors import InvalidArgument
from mqlite.types.limits import MAX_RENEW_BATCH
from mqlite.types.messages import Lease, RenewResult

RENEW: Final = Sql.write(
    f"""
    UPDATE mqlite_messages SET locked_until = max(locked_until, ?) WHERE {HOLDS_LIVE_LEASE}
    RETURNING locked_until
    """,
    only_changes_leases=True,
)
"""Extends one lease. Parameters: the new deadline, and then those of `HOLDS_LIVE_LEASE`, the condition that
the lease is live: the sequence number, queue id, token and current time."""
RENEW_DURABLY: Final = Sql.write(RENEW.text)
"""Like `RENEW`, but its commit waits for the disk. `RENEW` does not wait, because it has
`lease=True`."""
RENEW_BATCH: Final = Sql.write(
    f"""
    UPDATE mqlite_messages AS m SET locked_until = max(m.locked_until, ?)
      FROM json_each(?) AS lease
     WHERE m.seq = json_extract(lease.value, '$[0]')
       AND m.lock_token = json_extract(lease.value, '$[1]')
       AND m.queue_id = ? AND m.state = 'locked' AND {lease_is_live_sql(row="m.")}
    RETURNING seq, lock_token, locked_until
    """,
    postgres=f"""
    WITH held AS MATERIALIZED (
        SELECT seq AS place, lock_token AS token, locked_until AS until FROM mqlite_messages AS m
         WHERE m.seq = ANY (ARRAY(SELECT (jsonb_array_elements($2::text::jsonb) ->> 0)::bigint))
           AND ((m.seq, m.lock_token) IN (
                SELECT (value ->> 0)::bigint, value ->> 1 FROM jsonb_array_elements($2::text::jsonb))) IS TRUE
           AND m.queue_id = $3 AND m.state || '' = 'locked' AND {lease_is_live_sql("$4", "m.")}),
    free AS MATERIALIZED (
        SELECT seq AS place FROM mqlite_messages
         WHERE seq = ANY (ARRAY(SELECT place FROM held))
           AND ((seq, lock_token) IN (SELECT place, token FROM held)) IS TRUE
           FOR NO KEY UPDATE SKIP LOCKED),
    renewed AS (
        UPDATE mqlite_messages SET locked_until = greatest(locked_until, $1)
         WHERE seq = ANY (ARRAY(SELECT place FROM free))
        RETURNING seq AS place, locked_until)
    SELECT place, token, coalesce(locked_until, until) FROM held LEFT JOIN renewed USING (place)
    """,
    only_changes_leases=True,
)
"""Extends several leases, and returns each live lease with its deadline. Parameters: the new
deadline, the leases as a JSON list, the queue id and the current time.

On PostgreSQL, `held` has the live leases (`place` is the sequence number), and `free` has those
whose rows no other transaction has locked. Only these are renewed; the others are returned with
their current deadline. The statement does not wait, because a row may be locked by its handler's
own transaction, which must not delay the other renewals.
"""
SELECT_TOKENS: Final = Sql.no_lock("""
    SELECT seq, lock_token, locked_until FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'locked'
""")


class Renewal(RenewResult, frozen=True):
    """A renewed lease. The lease may expire during a slow commit, so `check_leases_after_commit` is called after the
    commit."""

    def check_leases_after_commit(self, now: int) -> Renewal:
        """Returns the renewal with the lease's remaining time. Raises LockLost if it has
        expired."""
        if self.locked_until_ms <= now:
            raise lock_lost_error(self.seq_number)
        return Renewal(self.seq_number, True, self.locked_until_ms, self.locked_until_ms - now)


@operation(is_settlement=True, is_quick=True)
def renew(queue_name: str, seq: int, token: str, durable: bool = False) -> OperationSteps[Renewal]:
    """Extends a live lease to the queue's lock duration from now, but never shortens it. With
    `durable`, the commit waits for the disk. Raises NotFound, LockLost."""
    queue = yield from require_queue(queue_name)
    if not token:
        raise lock_lost_error(seq)
    now: int = yield GET_TIME
    until = now + queue.config.lock_duration_ms
    rows = yield FinalStatement(
        Statement(RENEW_DURABLY if durable else RENEW, (until, seq, queue.id, token, now))
    )
    if not rows:
        raise lock_lost_error(seq)
    yield WorkDue(LEASE_EXPIRY_DUE, rows[0][0])
    return Renewal(seq, True, rows[0][0])


class Renewals(list[RenewResult]):
    """The results of a batch renewal. After the commit, `check_leases_after_commit` marks the leases that have
    expired in the meantime as lost."""

    def check_leases_after_commit(self, now: int) -> Renewals:
        return Renewals(
            RenewResult(r.seq_number, True, r.locked_until_ms, r.locked_until_ms - now)
            if r.locked_until_ms > now
            else RenewResult(r.seq_number, False)
            for r in self
        )


@operation(is_settlement=True)
def renew_batch(queue_name: str, leases: Sequence[Lease]) -> OperationSteps[Renewals]:
    """Renews leases as `renew` does, in one statement. A batch has at most 512 entries, including
    those with empty tokens. Raises NotFound, InvalidArgument."""
    check_nonempty_text(queue_name)
    if len(leases) > MAX_RENEW_BATCH:
        raise InvalidArgument(
            f"messages must be at most {MAX_RENEW_BATCH} in one renewal, got {len(leases)}"
        )
    with_token = [lease for lease in leases if lease[1]]
    if not with_token:
        return Renewals(RenewResult(seq, False) for seq, _ in leases)
    queue = yield from require_queue(queue_name)
    now: int = yield GET_TIME
    until = now + queue.config.lock_duration_ms
    statement = Statement(RENEW_BATCH, (until, json.dumps(with_token), queue.id, now))
    worker_leases = [lease for lease in with_token if is_worker_token(lease[1])]
    rows = yield statement if worker_leases else FinalStatement(statement)
    deadlines = {(row[0], row[1]): row[2] for row in rows}
    # A worker's lease that was not renewed may belong to a job that was canceled while running.
    # That job counts toward its concurrency limit for as long as the worker tries to renew
    # the lease, so extend the job's hold on its slot.
    yield from job_limits.extend_limit_slots(
        [each[0] for each in worker_leases if each not in deadlines], until
    )
    if deadlines:
        yield WorkDue(LEASE_EXPIRY_DUE, min(deadlines.values()))
    return Renewals(
        RenewResult(lease[0], lease in deadlines, deadlines.get(lease, 0)) for lease in leases
    )


@operation(read_only=True)
def still_held(queue_name: str, leases: Sequence[Lease], until: int) -> OperationSteps[Renewals]:
    """Reads which leases are still held, without renewing them. Workers use this instead of
    `renew_batch` while the database is locked. The store has then postponed the expiry of workers'
    leases to the time `until`, so each lease is reported to last at least that long."""
    queue = yield from require_queue(queue_name)
    rows = yield Statement(SELECT_TOKENS, (json.dumps([seq for seq, _ in leases]), queue.id))
    held = {(seq, token): max(locked_until, until) for seq, token, locked_until in rows}
    return Renewals(RenewResult(lease[0], lease in held, held.get(lease, 0)) for lease in leases)
