"""Time to live: dead-letters or discards expired messages, according to the queue's settings.

Terms:
- `MessageRef` (columns `MESSAGE_REF_COLUMNS`): a message's sequence number, with its links to other rows.
- chunk: the rows that one transaction handles. Chunks are small, so that other writers never wait
  long.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. After the commit, `WorkDue` sets a maintenance timer and `CountMessageEvent` updates a metric.
"""

from __future__ import annotations

import json
from collections import defaultdict
from typing import Final

from mqlite.engine.catalog import Queue
from mqlite.engine.state import chunks, follow_ups, removal
from mqlite.engine.state.fifo import MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    TTL_EXPIRY_DUE,
    CountMessageEvent,
    GetQueueById,
    OperationSteps,
    Statement,
    WorkDue,
    operation,
)

CHUNK_ROWS: Final = 500
_POSTPONE_MS: Final = 1000
"""If a job's time to live ends while the job is running, its expiry is postponed by this much, as
often as necessary."""

SELECT_EXPIRED_ACTIVE: Final = Sql.skip_locked(
    f"""
    SELECT {MESSAGE_REF_COLUMNS} FROM mqlite_messages
     WHERE queue_id = ? AND state = 'active' AND expires_at > 0 AND expires_at <= ?
     ORDER BY expires_at LIMIT ?
    """,
    lock_fifo_groups=True,
)
"""Locks one queue's expired active messages. `lock_fifo_groups=True` also locks their FIFO groups, in which
another message is about to become the first."""
SELECT_EXPIRED: Final = Sql.skip_locked(
    f"""
    SELECT queue_id, {MESSAGE_REF_COLUMNS} FROM mqlite_messages
     WHERE expires_at > 0 AND state <> 'dead_lettered' AND expires_at <= ?
     ORDER BY expires_at LIMIT ?
    """,
    lock_fifo_groups=True,
)
"""The same for all queues, and for every state except dead letters."""
POSTPONE_IF_RUNNING: Final = Sql.write("""
    UPDATE mqlite_messages SET expires_at = ?
     WHERE seq IN (SELECT value FROM json_each(?)) AND state = 'locked'
       AND 0 = (SELECT j.expire_running FROM mqlite_jobs AS j WHERE j.seq = mqlite_messages.seq)
    RETURNING seq
""")
"""Sets a later expiry time for each given message whose job is running and may finish its attempt
(`expire_running` is off). Returns these messages. If the attempt fails, the job expires soon
after."""
SELECT_NEXT_EXPIRY: Final = Sql.no_lock("""
    SELECT expires_at FROM mqlite_messages
     WHERE expires_at > 0 AND state <> 'dead_lettered' ORDER BY expires_at LIMIT 1
""")


def expire_active(queue: Queue, now: int) -> OperationSteps[None]:
    """Expires a chunk of one queue's active messages. A claim calls this first."""
    rows = yield Statement(SELECT_EXPIRED_ACTIVE, (queue.id, now, CHUNK_ROWS))
    if rows:
        yield from _dead_letter_or_discard(queue, [MessageRef(*row) for row in rows])


@operation()
def expire(limit: int = CHUNK_ROWS) -> OperationSteps[int]:
    """Expires a chunk of messages, and returns how many it examined. Like Go mqlite, it also
    expires locked messages.

    If the rows were too large for one transaction, it returns `limit`, so that the caller runs
    another chunk.
    """
    now: int = yield GET_TIME
    rows = yield Statement(SELECT_EXPIRED, (now, limit))
    count = yield from chunks.count_fitting_in_chunk(
        [row[1] for row in rows]
    )  # the sequence numbers
    chunk = [(queue_id, MessageRef(*ref)) for queue_id, *ref in rows[:count]]
    postponed_seqs: set[int] = set()
    if job_seqs := [ref.seq for _, ref in chunk if ref.job_id]:
        postponed_rows = yield Statement(
            POSTPONE_IF_RUNNING, (now + _POSTPONE_MS, json.dumps(job_seqs))
        )
        postponed_seqs = {seq for (seq,) in postponed_rows}
    refs_by_queue: dict[int, list[MessageRef]] = defaultdict(list)
    for queue_id, ref in chunk:
        if ref.seq not in postponed_seqs:
            refs_by_queue[queue_id].append(ref)
    for queue_id, expired in refs_by_queue.items():
        queue: Queue | None = yield GetQueueById(queue_id)
        if queue is None:
            # The queue was deleted.
            yield from removal.purge_messages_of_deleted_queue(expired)
        else:
            yield from _dead_letter_or_discard(queue, expired)
    if count < len(rows):
        return limit
    if len(rows) < limit:
        next_expiry = yield Statement(SELECT_NEXT_EXPIRY)
        if next_expiry:
            # This was the last chunk, so set the timer for the next expiry.
            yield WorkDue(TTL_EXPIRY_DUE, follow_ups.next_pass_time(next_expiry[0][0], now))
    return len(rows)


def _dead_letter_or_discard(queue: Queue, refs: list[MessageRef]) -> OperationSteps[None]:
    if queue.config.dead_letter_on_expire:
        yield from removal.dead_letter(queue.id, refs, removal.REASON_TTL_EXPIRED)
    else:
        # A discarded message is retained only if it has an idempotency key (`retain_only_with_idempotency_key`).
        yield from removal.finish_messages(
            queue,
            refs,
            "canceled",
            removal.REASON_TTL_EXPIRED,
            retain_only_with_idempotency_key=True,
        )
        yield CountMessageEvent("ttl_discarded", queue.id, len(refs))
