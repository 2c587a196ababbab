"""Creates lease tokens, and handles the leases that end without a settlement: those that expire,
are released, or are held by a dead process.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. After the commit, `MessagesReady` wakes receivers, `WorkDue` sets a maintenance timer and
`CountMessageEvent` updates a metric.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from typing import Final, Literal

from mqlite.durations import MAX_MS
from mqlite.engine.catalog import Queue
from mqlite.engine.state import (
    failure_history,
    fifo,
    follow_ups,
    job_state,
    removal,
    retries,
    superseded,
)
from mqlite.engine.state.worker_leases import held_by_worker_sql, lease_is_live_sql
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_EXPIRY_POSTPONED_UNTIL,
    GET_TIME,
    LEASE_EXPIRY_DUE,
    MARK_SAFE_TO_RETRY,
    SCHEDULED_MESSAGE_DUE,
    CountMessageEvent,
    GetQueueById,
    MessagesReady,
    OperationSteps,
    Row,
    Statement,
    WorkDue,
    operation,
)
from mqlite.errors import InvalidArgument
from mqlite.runtime.random_pool import RandomPool
from mqlite.types.messages import Lease

CHUNK_ROWS: Final = 500
"""The most messages that one transaction handles, so that other writers never wait long."""
_RECHECK_MS: Final = 100
"""The shortest interval between checks while the expiry of workers' leases is postponed."""

_IN_PROCESS_PREFIX: Final = "own-"
"""The prefix of a token whose holder has opened the database directly, not through a broker. It is
followed by a mark that identifies the holder's process, so that the lease can be reclaimed as soon
as that process dies."""
_random: Final = RandomPool(32)
"""Calling it returns a new random token."""

SELECT_EXPIRED: Final = Sql.skip_locked(
    f"""
    SELECT queue_id, {retries.FAILED_MESSAGE_COLUMNS} FROM mqlite_messages
     WHERE state = 'locked' AND locked_until <= ? ORDER BY locked_until LIMIT ?
    """,
    lock_fifo_groups=True,
)
"""Locks the messages whose leases have expired. `lock_fifo_groups=True` also locks their FIFO groups."""
SELECT_EXPIRED_EXCEPT_WORKERS: Final = Sql.skip_locked(
    f"""
    SELECT queue_id, {retries.FAILED_MESSAGE_COLUMNS} FROM mqlite_messages
     WHERE state = 'locked' AND locked_until <= ? AND NOT {held_by_worker_sql()}
     ORDER BY locked_until LIMIT ?
    """,
    lock_fifo_groups=True,
)
"""The same, without the leases of workers."""
SELECT_NEXT_EXPIRY: Final = Sql.no_lock("""
    SELECT locked_until FROM mqlite_messages WHERE state = 'locked' ORDER BY locked_until LIMIT 1
""")
SELECT_ORPHANED: Final = Sql.no_lock(f"""
    SELECT m.queue_id, {", ".join("m." + column for column in retries.FAILED_MESSAGE_COLUMNS.split(", "))}
      FROM mqlite_messages AS m JOIN mqlite_queues AS q ON q.id = m.queue_id
     WHERE m.state = 'locked' AND m.lock_token LIKE ? AND q.keep_leases = 0
     LIMIT ?
""")
"""Selects the leased messages whose tokens match a LIKE pattern."""
RELEASE: Final = Sql.write(f"""
    UPDATE mqlite_messages
       SET state = ?, lock_token = NULL, locked_until = 0,
           delivery_count = max(delivery_count - 1, 0)
     WHERE seq = ? AND lock_token = ? AND queue_id = ? AND state = 'locked' AND {lease_is_live_sql()}
    RETURNING head, seq, job_id
""")
"""Ends a lease and uncounts its delivery. Parameters: the new state, the sequence number, the lock
token, the queue id and the current time. The returned `head` is 1 unless an earlier message of its
FIFO group blocks the message."""
RELEASE_SEVERAL: Final = Sql.write(f"""
    UPDATE mqlite_messages AS m
       SET state = ?, lock_token = NULL, locked_until = 0,
           delivery_count = max(m.delivery_count - 1, 0)
      FROM json_each(?) AS lease
     WHERE m.seq = json_extract(lease.value, '$[0]')
       AND m.lock_token = json_extract(lease.value, '$[1]')
       AND m.queue_id = ? AND m.state = 'locked' AND {lease_is_live_sql(row="m.")}
    RETURNING head, seq, job_id
""")
"""The same for a JSON list of leases."""
RELEASE_LATER: Final = Sql.write(f"""
    UPDATE mqlite_messages
       SET state = 'scheduled', visible_at = ?, sort_at = ?, lock_token = NULL, locked_until = 0,
           delivery_count = max(delivery_count - 1, 0)
     WHERE seq = ? AND lock_token = ? AND queue_id = ? AND state = 'locked' AND {lease_is_live_sql()}
    RETURNING job_id
""")


def new_lease_token(holder: str | None) -> str:
    """Returns the token of a new lease. `holder` is this process's mark, or None for a remote
    client, whose lease outlives this process. All tokens have the same length."""
    token = _random()
    return token if holder is None else f"{_IN_PROCESS_PREFIX}{holder}{token}"[: len(token)]


@operation()
def expire(limit: int = CHUNK_ROWS) -> OperationSteps[int]:
    """Requeues or dead-letters a chunk of messages whose leases have expired, and returns how
    many."""
    now: int = yield GET_TIME
    # Workers renew their leases automatically. If a locked database has prevented that, their
    # leases must not expire before the time that `GET_EXPIRY_POSTPONED_UNTIL` returns.
    postponed = (yield GET_EXPIRY_POSTPONED_UNTIL) > now
    select = SELECT_EXPIRED_EXCEPT_WORKERS if postponed else SELECT_EXPIRED
    rows: list[Row] = yield Statement(select, (now, limit))
    yield from _reclaim(rows, now, "lock_expired")
    if len(rows) < limit:
        next_expiry = yield Statement(SELECT_NEXT_EXPIRY)
        if next_expiry:
            due = follow_ups.next_pass_time(next_expiry[0][0], now)
            yield WorkDue(LEASE_EXPIRY_DUE, max(due, now + _RECHECK_MS) if postponed else due)
    return len(rows)


@operation()
def recover(holder: str = "", limit: int = CHUNK_ROWS) -> OperationSteps[int]:
    """Reclaims the leases of a process that has ended, or of all processes if `holder` is empty,
    and returns how many. Leases of remote clients, and those in queues with `keep_leases`, are left
    to expire."""
    now: int = yield GET_TIME
    rows: list[Row] = yield Statement(SELECT_ORPHANED, (f"{_IN_PROCESS_PREFIX}{holder}%", limit))
    yield from _reclaim(rows, now, "recovered")
    return len(rows)


def _reclaim(rows: list[Row], now: int, event: str) -> OperationSteps[None]:
    """Counts a failed delivery for each message, which requeues or dead-letters it. Each row is a
    queue id followed by `retries.FAILED_MESSAGE_COLUMNS`. `event` names the metric."""
    # The store may rerun the operation if the outcome of its commit is unknown. That is harmless,
    # because a rerun selects only the leases that are still held.
    yield MARK_SAFE_TO_RETRY
    by_queue: dict[int, list[Row]] = defaultdict(list)
    for row in rows:
        by_queue[row[0]].append(row[1:])
    for queue_id, leased_rows in by_queue.items():
        queue: Queue | None = yield GetQueueById(queue_id)
        if queue is None:  # the queue was deleted
            yield from removal.purge_messages_of_deleted_queue(
                [fifo.message_ref_from_row(row) for row in leased_rows]
            )
            continue
        yield from retries.retry_or_dead_letter(
            queue, leased_rows, now, error=failure_history.LEASE_EXPIRED_ERROR
        )
        yield CountMessageEvent(event, queue_id, len(leased_rows))


def release(
    queue: Queue, leases: Sequence[Lease], now: int, state: Literal["active", "deferred"] = "active"
) -> OperationSteps[int]:
    """Puts leased messages back into `state` as if they had not been delivered. Returns how many of
    the leases were live."""
    if len(leases) == 1:
        released = yield Statement(RELEASE, (state, *leases[0], queue.id, now))
    else:
        released = yield Statement(RELEASE_SEVERAL, (state, json.dumps(leases), queue.id, now))
    if released:
        yield CountMessageEvent("released", queue.id, len(released))
    if job_seqs := [seq for _, seq, job_id in released if job_id]:
        yield from job_state.reset_after_release(job_seqs)
        yield from superseded.cancel_if_superseded(job_seqs)
    claimable = sum([head for head, _, _ in released])
    if claimable and state == "active":
        yield MessagesReady(queue.id, claimable)
    return len(released)


def release_later(queue: Queue, lease: Lease, now: int, delay_ms: int) -> OperationSteps[int]:
    """Like `release` for one message, which is scheduled to become visible after the delay."""
    if (visible_at := now + delay_ms) > MAX_MS:
        raise InvalidArgument("after_ms ends beyond the largest time that can be stored")
    released = yield Statement(
        RELEASE_LATER, (visible_at, queue.sort_time_for(visible_at), *lease, queue.id, now)
    )
    for (job_id,) in released:
        if job_id:
            yield from job_state.reset_after_delayed_release(lease[0])
            yield from superseded.cancel_if_superseded([lease[0]])
        yield CountMessageEvent("released", queue.id)
        yield WorkDue(SCHEDULED_MESSAGE_DUE, visible_at)
    return len(released)
