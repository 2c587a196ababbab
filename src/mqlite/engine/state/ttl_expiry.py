"""Time to live: dead-letters or discards expired messages, according to the queue's settings."""

from __future__ import annotations

import json
from collections import defaultdict
from typing import Final

from mqlite.engine.catalog import Queue
from mqlite.engine.state import chunks, follow_ups, removal
from mqlite.engine.state.fifo import REF, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import EXPIRY_DUE, NOW, Due, Event, QueueById, Statement, Steps, operation

CHUNK: Final = 500
_REPRIEVE_MS: Final = 1000

SELECT_EXPIRED_ACTIVE: Final = Sql.skip_locked(
    f"""
    SELECT {REF} FROM mqlite_messages
     WHERE queue_id = ? AND state = 'active' AND expires_at > 0 AND expires_at <= ?
     ORDER BY expires_at LIMIT ?
    """,
    lines=True,
)
SELECT_EXPIRED: Final = Sql.skip_locked(
    f"""
    SELECT queue_id, {REF} FROM mqlite_messages
     WHERE expires_at > 0 AND state <> 'dead_lettered' AND expires_at <= ?
     ORDER BY expires_at LIMIT ?
    """,
    lines=True,
)
REPRIEVE: Final = Sql.write("""
    UPDATE mqlite_messages SET expires_at = ?
     WHERE seq IN (SELECT value FROM json_each(?)) AND state = 'locked'
       AND 0 = (SELECT j.expire_running FROM mqlite_jobs AS j WHERE j.seq = mqlite_messages.seq)
    RETURNING seq
""")
"""Postpones the expiry of running jobs that may finish their attempt (`expire_running` is off). If
the attempt fails, the job expires soon after."""
NEXT_EXPIRY: Final = Sql.no_lock("""
    SELECT expires_at FROM mqlite_messages
     WHERE expires_at > 0 AND state <> 'dead_lettered' ORDER BY expires_at LIMIT 1
""")


def expire_active(queue: Queue, now: int) -> Steps[None]:
    """Expires a chunk of one queue's active messages. A claim calls this first."""
    rows = yield Statement(SELECT_EXPIRED_ACTIVE, (queue.id, now, CHUNK))
    if rows:
        yield from _retire(queue, [MessageRef(*row) for row in rows])


@operation()
def expire(limit: int = CHUNK) -> Steps[int]:
    """Expires a chunk of messages in any live state, including locked ones, as Go mqlite does.
    Returns how many, or `limit` if it left some for the next chunk."""
    now: int = yield NOW
    rows = yield Statement(SELECT_EXPIRED, (now, limit))
    number = yield from chunks.affordable([row[1] for row in rows])
    found = [(queue_id, MessageRef(*ref)) for queue_id, *ref in rows[:number]]
    running: set[int] = set()
    if jobs := [ref.seq for _, ref in found if ref.job_id]:
        spared = yield Statement(REPRIEVE, (now + _REPRIEVE_MS, json.dumps(jobs)))
        running = {seq for (seq,) in spared}
    refs: dict[int, list[MessageRef]] = defaultdict(list)
    for queue_id, ref in found:
        if ref.seq not in running:
            refs[queue_id].append(ref)
    for queue_id, expired in refs.items():
        queue: Queue | None = yield QueueById(queue_id)
        if queue is None:
            yield from removal.discard(expired)
        else:
            yield from _retire(queue, expired)
    if number < len(rows):
        return limit
    if len(rows) < limit:
        following = yield Statement(NEXT_EXPIRY)
        if following:
            yield Due(EXPIRY_DUE, follow_ups.next_pass(following[0][0], now))
    return len(rows)


def _retire(queue: Queue, refs: list[MessageRef]) -> Steps[None]:
    if queue.config.dead_letter_on_expire:
        yield from removal.dead_letter(queue.id, refs, removal.TTL_EXPIRED)
    else:
        yield from removal.finish(queue, refs, "canceled", removal.TTL_EXPIRED, keys_only=True)
        yield Event("ttl_discarded", queue.id, len(refs))
