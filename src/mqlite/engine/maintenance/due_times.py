"""Finds out when each kind of timed maintenance work, such as expiring leases, is next due.

A store keeps a timer for each kind of work. Other processes add deadlines too, for example by
leasing a message. A store that is not notified of those deadlines polls the database with the query
that is built here, and sets its timers from the result.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from mqlite.engine.effects import (
    LEASE_EXPIRY_DUE,
    LIMIT_SLOT_DUE,
    SCHEDULE_RUN_DUE,
    SCHEDULED_MESSAGE_DUE,
    TTL_EXPIRY_DUE,
    WorkDue,
)

_QUEUED_RUN_RECHECK_MS: Final = 1000
"""How soon to check again if a run of a cron schedule is queued behind the previous run."""


class _DeadlineSource(NamedTuple):
    """Where the deadlines of one kind of work are stored."""

    due_kind: str
    """Names the maintenance timer to set."""
    time_column: str
    table_and_condition: str


_DEADLINE_SOURCES: Final = (
    _DeadlineSource(LEASE_EXPIRY_DUE, "locked_until", "mqlite_messages WHERE state = 'locked'"),
    _DeadlineSource(
        SCHEDULED_MESSAGE_DUE, "visible_at", "mqlite_messages WHERE state = 'scheduled'"
    ),
    _DeadlineSource(
        TTL_EXPIRY_DUE,
        "expires_at",
        "mqlite_messages WHERE expires_at > 0 AND state <> 'dead_lettered'",
    ),
    _DeadlineSource(
        SCHEDULE_RUN_DUE, "next_run_at", "mqlite_schedules WHERE paused = 0 AND next_run_at > 0"
    ),
    # A slot is one job's share of a concurrency or rate limit.
    _DeadlineSource(LIMIT_SLOT_DUE, "free_at", "mqlite_slots WHERE free_at IS NOT NULL"),
    # A follow-up is work that a transaction left for after its commit. It shares the slots' timer.
    _DeadlineSource(LIMIT_SLOT_DUE, "due_at", "mqlite_follow_ups WHERE due_at >= 0"),
)
NEXT_DUE_COLUMNS: Final = (
    "EXISTS (SELECT 1 FROM mqlite_runs WHERE status = 'queued'), "
    + ", ".join(
        f"(SELECT {source.time_column} FROM {source.table_and_condition}"
        f" ORDER BY {source.time_column} LIMIT 1)"
        for source in _DEADLINE_SOURCES
    )
)
"""The columns for a SELECT without FROM: whether a cron run is queued, and then the earliest
deadline of each source. Each column reads only one index entry."""


def due_work_from_row(row: Sequence[int | None], now: int) -> Iterator[WorkDue]:
    """Yields a `WorkDue` for each kind of pending work in a row of `NEXT_DUE_COLUMNS`."""
    has_queued_run, *deadlines = row
    for source, due_at in zip(_DEADLINE_SOURCES, deadlines, strict=True):
        if due_at is not None:
            yield WorkDue(source.due_kind, max(due_at, 1))  # 0 would mean "unknown"
    if has_queued_run:
        yield WorkDue(SCHEDULE_RUN_DUE, now + _QUEUED_RUN_RECHECK_MS)
