"""Makes scheduled messages active when they are due, or earlier on request."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from mqlite.engine.catalog import require_queue
from mqlite.engine.effects import (
    SCHEDULED_MESSAGE_DUE,
    TTL_EXPIRY_DUE,
    CountMessageEvent,
    MessagesReady,
    WorkDue,
)
from mqlite.engine.state import follow_ups, message_transitions, topic_history
from mqlite.engine.state.jobs import job_phases
from mqlite.engine.statements import Sql, in_list
from mqlite.engine.steps import GET_TIME, ExecuteMany, OperationSteps, Statement, bind, operation

CHUNK_ROWS: Final = 500
"""The most messages that one transaction activates, so that other writers never wait long."""

SELECT_DUE: Final = Sql.skip_locked("""
    SELECT seq, queue_id, head, job_id FROM mqlite_messages
     WHERE state = 'scheduled' AND visible_at <= ? ORDER BY visible_at LIMIT ?
""")
SELECT_NEXT_DUE_TIME: Final = Sql.no_lock("""
    SELECT visible_at FROM mqlite_messages WHERE state = 'scheduled' ORDER BY visible_at LIMIT 1
""")
LOCK_SCHEDULED: Final = Sql.for_update(f"""
    SELECT seq, head, job_id FROM mqlite_messages
     WHERE {in_list("seq")} AND queue_id = ? AND state = 'scheduled'
""")


class _DueMessage(NamedTuple):
    """A row of `SELECT_DUE`."""

    seq: int
    queue_id: int
    is_head: int
    job_id: str
    """Empty for a plain message."""


@operation()
def activate(limit: int = CHUNK_ROWS) -> OperationSteps[int]:
    """Activates up to `limit` due messages, and returns how many."""
    now: int = yield GET_TIME
    rows = yield Statement(SELECT_DUE, (now, limit))
    due = [_DueMessage(*row) for row in rows]
    if due:
        yield ExecuteMany(message_transitions.ACTIVATE_DUE, [(message.seq,) for message in due])
        job_seqs = [message.seq for message in due if message.job_id]
        yield from job_phases.set_phases_of_due_jobs(job_seqs)
        activated_by_queue = Counter(message.queue_id for message in due)
        for queue_id, count in activated_by_queue.items():
            yield CountMessageEvent("activated", queue_id, count)
        claimable_by_queue = Counter(message.queue_id for message in due if message.is_head)
        for queue_id, count in claimable_by_queue.items():
            yield MessagesReady(queue_id, count)
    if len(due) < limit:
        # No more are due, so set the maintenance timer for the next one.
        next_rows = yield Statement(SELECT_NEXT_DUE_TIME)
        if next_rows:
            [(next_due_at,)] = next_rows
            yield WorkDue(SCHEDULED_MESSAGE_DUE, follow_ups.next_pass_time(next_due_at, now))
    return len(due)


@operation()
def deliver_now(queue_name: str, seqs: Iterable[int]) -> OperationSteps[int]:
    """Activates scheduled messages before they are due, including those that wait for a retry.
    Returns how many. Raises NotFound."""
    queue = yield from require_queue(queue_name)
    now: int = yield GET_TIME
    scheduled = yield Statement(LOCK_SCHEDULED, (json.dumps([*seqs]), queue.id))
    if scheduled:
        seqs_json = json.dumps([seq for seq, _, _ in scheduled])
        rows = yield bind(
            message_transitions.DELIVER_NOW,
            now=now,
            sort_at=queue.sort_time_for(now),
            seqs=seqs_json,
        )
        job_seqs = [seq for seq, _, job_id in scheduled if job_id]
        yield from job_phases.set_phases_of_due_jobs(job_seqs)
        yield CountMessageEvent("activated", queue.id, len(scheduled))
        if queue.kind == "subscription" and (numbers := [id_ for _, id_ in rows if id_]):
            yield from topic_history.end_delays(numbers, now)
        if expiry_times := [expires_at for expires_at, _ in rows if expires_at]:
            yield WorkDue(TTL_EXPIRY_DUE, min(expiry_times))
        if claimable_count := sum(is_head for _, is_head, _ in scheduled):
            yield MessagesReady(queue.id, claimable_count)
    return len(scheduled)
