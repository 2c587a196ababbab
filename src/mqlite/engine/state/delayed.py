"""Makes scheduled and delayed messages active when they are due.

Terms:
- `line`, `head`: a message's FIFO group, and whether it is first there, as it must be to be
  claimed. A message without a group counts as a head; a strict queue is one group.
- chunk: the rows that one transaction handles. Chunks are small, so that other writers never wait
  long.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. After the commit, `MessagesReady` wakes receivers, `WorkDue` sets a maintenance timer and
`CountMessageEvent` updates a metric.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from typing import Final

from mqlite.engine.catalog import require_queue
from mqlite.engine.state import follow_ups, job_state
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    SCHEDULED_MESSAGE_DUE,
    TTL_EXPIRY_DUE,
    CountMessageEvent,
    ExecuteMany,
    MessagesReady,
    OperationSteps,
    Statement,
    WorkDue,
    operation,
)

CHUNK_ROWS: Final = 500

SELECT_DUE: Final = Sql.skip_locked("""
    SELECT seq, queue_id, head, job_id FROM mqlite_messages
     WHERE state = 'scheduled' AND visible_at <= ? ORDER BY visible_at LIMIT ?
""")
SELECT_NEXT_DUE_TIME: Final = Sql.no_lock("""
    SELECT visible_at FROM mqlite_messages WHERE state = 'scheduled' ORDER BY visible_at LIMIT 1
""")
LOCK_SCHEDULED: Final = Sql.for_update("""
    SELECT seq, head, job_id FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'scheduled'
""")
DELIVER_NOW: Final = Sql.write("""
    UPDATE mqlite_messages
       SET state = 'active', visible_at = ?, sort_at = ?,
           expires_at = CASE WHEN expires_at > 0 THEN min(expires_at, ? + ttl_ms) ELSE 0 END
     WHERE seq IN (SELECT value FROM json_each(?))
    RETURNING expires_at
""")
"""Makes messages active ahead of time, and restarts their time to live. Parameters: the current
time, the new `sort_time_for` (their position in the queue), the current time again, and the sequence
numbers."""
ACTIVATE: Final = Sql.write("UPDATE mqlite_messages SET state = 'active' WHERE seq = ?")


@operation()
def activate(limit: int = CHUNK_ROWS) -> OperationSteps[int]:
    """Activates a chunk of due messages, and returns how many."""
    now: int = yield GET_TIME
    rows = yield Statement(SELECT_DUE, (now, limit))
    if rows:
        yield ExecuteMany(ACTIVATE, [(seq,) for seq, *_ in rows])
        yield from job_state.set_phases_of_due_jobs([seq for seq, _, _, job_id in rows if job_id])
        for queue_id, count in Counter(id_ for _, id_, _, _ in rows).items():
            yield CountMessageEvent("activated", queue_id, count)
        for queue_id, count in Counter(id_ for _, id_, head, _ in rows if head).items():
            yield MessagesReady(queue_id, count)
    if len(rows) < limit:
        next_due = yield Statement(SELECT_NEXT_DUE_TIME)
        if next_due:
            yield WorkDue(SCHEDULED_MESSAGE_DUE, follow_ups.next_pass_time(next_due[0][0], now))
    return len(rows)


@operation()
def deliver_now(queue_name: str, seqs: Iterable[int]) -> OperationSteps[int]:
    """Activates scheduled messages before they are due, including those that wait for a retry.
    Returns how many. Raises NotFound."""
    queue = yield from require_queue(queue_name)
    now: int = yield GET_TIME
    scheduled = yield Statement(LOCK_SCHEDULED, (json.dumps([*seqs]), queue.id))
    if scheduled:
        seqs_json = json.dumps([seq for seq, _, _ in scheduled])
        rows = yield Statement(DELIVER_NOW, (now, queue.sort_time_for(now), now, seqs_json))
        yield from job_state.set_phases_of_due_jobs([seq for seq, _, job_id in scheduled if job_id])
        yield CountMessageEvent("activated", queue.id, len(scheduled))
        if expiry_times := [expires_at for (expires_at,) in rows if expires_at]:
            yield WorkDue(TTL_EXPIRY_DUE, min(expiry_times))
        if ready := sum(head for _, head, _ in scheduled):
            yield MessagesReady(queue.id, ready)
    return len(scheduled)
