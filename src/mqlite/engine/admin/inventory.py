"""Counts the messages of all queues by state, and measures the lag of maintenance.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

from typing import Final

import msgspec

from mqlite.engine.messages import browse
from mqlite.engine.state import delayed, lease_expiry, ttl_expiry
from mqlite.engine.state.fifo import count_in_state_sql
from mqlite.engine.statements import Sql
from mqlite.engine.steps import GET_TIME, OperationSteps, Row, Statement, operation
from mqlite.types.messages import MESSAGE_STATES
from mqlite.types.queues import QueueKind, QueueOverview

QUEUES_PER_PAGE: Final = 64
"""How many queues one statement counts. Between two statements, the store may move a long read on
to a newer snapshot of the database."""

COUNT_LOCKED: Final = Sql.no_lock("""
    SELECT l.queue_id, l.number, l.ends, m.enqueued_at FROM (
        SELECT queue_id, count(*) AS number, min(seq) AS first, min(locked_until) AS ends
          FROM mqlite_messages WHERE state = 'locked' GROUP BY queue_id) AS l
      JOIN mqlite_messages AS m ON m.seq = l.first
""")
"""For each queue with locked messages, selects their number, the earliest lease deadline, and when
the first of them was enqueued."""
_OLDEST_ACTIVE: Final = ", ".join(
    f"({sql.text.replace('?', 'q.id')})"
    for index_range, sql in browse.SELECT_OLDEST_CANDIDATES.items()
    if index_range != "locked"
)
"""A select list of subqueries, each of which gives the enqueue time of an active message that may
be the oldest in the queue `q`. `_counts_from_rows` takes the earliest of them."""
SELECT_QUEUE_COUNTS_PAGE: Final = Sql.no_lock(f"""
    SELECT q.id, q.name, q.kind, q.deleted_at, q.paused,
           (SELECT count(*) FROM mqlite_messages
             WHERE queue_id = q.id AND failure_count > 0 AND state <> 'dead_lettered'),
           {count_in_state_sql("active", "q.id")}, {count_in_state_sql("deferred", "q.id")},
           {count_in_state_sql("scheduled", "q.id")}, {count_in_state_sql("dead_lettered", "q.id")},
           {_OLDEST_ACTIVE}
      FROM mqlite_queues AS q WHERE q.id > ? ORDER BY q.id LIMIT ?
""")
SELECT_TOPICS: Final = Sql.no_lock("""
    SELECT s.queue_id, t.name, t.paused
      FROM mqlite_subscriptions AS s JOIN mqlite_topics AS t ON t.name = s.topic
""")
SELECT_NEXT_SCHEDULE_RUN: Final = Sql.no_lock("""
    SELECT next_run_at FROM mqlite_schedules
     WHERE paused = 0 AND next_run_at > 0 ORDER BY next_run_at LIMIT 1
""")
SELECT_NEXT_DUE_BY_PASS: Final = {
    "locks": lease_expiry.SELECT_NEXT_EXPIRY,
    "scheduled": delayed.SELECT_NEXT_DUE_TIME,
    "ttl": ttl_expiry.SELECT_NEXT_EXPIRY,
    "schedules": SELECT_NEXT_SCHEDULE_RUN,
}
"""For each maintenance pass, the statement that finds when its earliest work is due."""


class QueueCounts(msgspec.Struct, frozen=True):
    """A queue and its message counts by state.

    `oldest_at` is when the oldest active or locked message was enqueued, or None if there is none.
    `lease_ends_at` is when the next lease expires, or 0.
    """

    id: int
    name: str
    kind: QueueKind
    paused: bool
    retrying: int
    active: int
    locked: int
    deferred: int
    scheduled: int
    dead_lettered: int
    oldest_at: int | None
    lease_ends_at: int


class Inventory(msgspec.Struct, frozen=True):
    """The counts of all queues at the time `at`, sorted by name.

    `lags` gives, for each maintenance pass, how many milliseconds its earliest work is overdue, or
    0.
    """

    at: int
    queues: list[QueueCounts]
    lags: dict[str, int]


@operation(read_only=True)
def count_messages() -> OperationSteps[Inventory]:
    """Counts the messages of all queues. This takes about 5 ms per 100,000 messages, because each
    count reads only an index."""
    now: int = yield GET_TIME
    queues = yield from _count_all_queues()
    lags = {}
    for pass_name, sql in SELECT_NEXT_DUE_BY_PASS.items():
        due = yield Statement(sql)
        lags[pass_name] = max(now - due[0][0], 0) if due else 0
    return Inventory(now, queues, lags)


@operation(read_only=True)
def list_stats() -> OperationSteps[list[QueueOverview]]:
    """Returns the counts and pause flags of all queues, sorted by name."""
    now: int = yield GET_TIME
    topics = {row[0]: row[1:] for row in (yield Statement(SELECT_TOPICS))}
    queues = yield from _count_all_queues()
    return [_overview(queue, now, *topics.get(queue.id, ("", 0))) for queue in queues]


def _overview(queue: QueueCounts, now: int, topic: str, topic_paused: int) -> QueueOverview:
    states = {state: getattr(queue, state) for state in MESSAGE_STATES}
    return QueueOverview(
        queue=queue.name,
        kind=queue.kind,
        topic=topic,
        paused=queue.paused,
        topic_paused=bool(topic_paused),
        retrying=queue.retrying,
        total=sum(states.values()),
        next_lease_end_ms=queue.lease_ends_at,
        oldest_message_age_ms=0 if queue.oldest_at is None else max(now - queue.oldest_at, 0),
        **states,
    )


def _count_all_queues() -> OperationSteps[list[QueueCounts]]:
    """Returns the counts of all queues that are not deleted, sorted by name."""
    locked = {row[0]: row for row in (yield Statement(COUNT_LOCKED))}
    queues: dict[str, QueueCounts] = {}
    after = 0
    while page := (yield Statement(SELECT_QUEUE_COUNTS_PAGE, (after, QUEUES_PER_PAGE))):
        after = page[-1][0]
        # Keyed by name, because a queue that is deleted and recreated between two pages can appear
        # twice. `row[1]` is the name, and `row[3]` is `deleted_at`.
        queues |= {
            row[1]: _counts_from_rows(row, locked.get(row[0])) for row in page if row[3] is None
        }
    return [queues[name] for name in sorted(queues)]


def _counts_from_rows(row: Row, locked_row: Row | None) -> QueueCounts:
    """Combines a row of `SELECT_QUEUE_COUNTS_PAGE` with the queue's row of `COUNT_LOCKED`, if it has one."""
    id_, name, kind, _, paused, retrying, active, deferred, scheduled, dead_lettered, *oldest = row
    _, locked_count, lease_ends, oldest_locked = locked_row or (id_, 0, 0, None)
    enqueue_times = [at for at in (*oldest, oldest_locked) if at is not None]
    return QueueCounts(
        id_,
        name,
        kind,
        bool(paused),
        retrying,
        active,
        locked_count,
        deferred,
        scheduled,
        dead_lettered,
        min(enqueue_times, default=None),
        lease_ends,
    )
