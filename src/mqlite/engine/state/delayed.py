"""Makes scheduled and delayed messages active when they are due."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from typing import Final

from mqlite.engine.catalog import existing_queue
from mqlite.engine.state import follow_ups, job_state
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    ACTIVATION_DUE,
    EXPIRY_DUE,
    NOW,
    Due,
    Event,
    Many,
    Ready,
    Statement,
    Steps,
    operation,
)

CHUNK: Final = 500

SELECT_DUE: Final = Sql.skip_locked("""
    SELECT seq, queue_id, head, job_id FROM mqlite_messages
     WHERE state = 'scheduled' AND visible_at <= ? ORDER BY visible_at LIMIT ?
""")
NEXT_DUE: Final = Sql.no_lock("""
    SELECT visible_at FROM mqlite_messages WHERE state = 'scheduled' ORDER BY visible_at LIMIT 1
""")
SELECT_THESE_SCHEDULED: Final = Sql.for_update("""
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
ACTIVATE: Final = Sql.write("UPDATE mqlite_messages SET state = 'active' WHERE seq = ?")


@operation()
def activate(limit: int = CHUNK) -> Steps[int]:
    """Activates a chunk of due messages, and returns how many."""
    now: int = yield NOW
    rows = yield Statement(SELECT_DUE, (now, limit))
    if rows:
        yield Many(ACTIVATE, [(row[0],) for row in rows])
        yield from job_state.fall_due([row[0] for row in rows if row[3]])
        for queue_id, count in Counter(row[1] for row in rows).items():
            yield Event("activated", queue_id, count)
        for queue_id, count in Counter(row[1] for row in rows if row[2]).items():
            yield Ready(queue_id, count)
    if len(rows) < limit:
        following = yield Statement(NEXT_DUE)
        if following:
            yield Due(ACTIVATION_DUE, follow_ups.next_pass(following[0][0], now))
    return len(rows)


@operation()
def deliver_now(queue_name: str, seqs: Iterable[int]) -> Steps[int]:
    """Activates scheduled messages before they are due, including those that wait for a retry.
    Returns how many. Raises NotFound."""
    queue = yield from existing_queue(queue_name)
    now: int = yield NOW
    found = yield Statement(SELECT_THESE_SCHEDULED, (json.dumps([*seqs]), queue.id))
    if found:
        chosen = json.dumps([row[0] for row in found])
        rows = yield Statement(DELIVER_NOW, (now, queue.sort_at(now), now, chosen))
        yield from job_state.fall_due([row[0] for row in found if row[2]])
        yield Event("activated", queue.id, len(found))
        if ends := [row[0] for row in rows if row[0]]:
            yield Due(EXPIRY_DUE, min(ends))
        if ready := sum(row[1] for row in found):
            yield Ready(queue.id, ready)
    return len(found)
