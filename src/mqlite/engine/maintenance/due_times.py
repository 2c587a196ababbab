"""Finds when each kind of timed work is next due. A store polls this if it gets no notification of
the deadlines that other processes set."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from mqlite.engine.steps import (
    LEASE_EXPIRY_DUE,
    LIMIT_SLOT_DUE,
    SCHEDULE_RUN_DUE,
    SCHEDULED_MESSAGE_DUE,
    TTL_EXPIRY_DUE,
    WorkDue,
)

_QUEUED_RUN_MS: Final = 1000
"""How soon to check again if a cron run is queued behind its previous run."""
_SOURCES: Final = (
    (LEASE_EXPIRY_DUE, "locked_until", "mqlite_messages WHERE state = 'locked'"),
    (SCHEDULED_MESSAGE_DUE, "visible_at", "mqlite_messages WHERE state = 'scheduled'"),
    (
        TTL_EXPIRY_DUE,
        "expires_at",
        "mqlite_messages WHERE expires_at > 0 AND state <> 'dead_lettered'",
    ),
    (SCHEDULE_RUN_DUE, "next_run_at", "mqlite_schedules WHERE paused = 0 AND next_run_at > 0"),
    (LIMIT_SLOT_DUE, "free_at", "mqlite_slots WHERE free_at IS NOT NULL"),
    (LIMIT_SLOT_DUE, "due_at", "mqlite_follow_ups WHERE due_at >= 0"),
)
"""For each source of timed work: its kind, the column with its time, and the table with a
condition. The sources are leases, scheduled messages, times to live, cron schedules, the slots of
job limits, and work recorded for after a commit."""
NEXT_DUE_COLUMNS: Final = (
    "EXISTS (SELECT 1 FROM mqlite_runs WHERE status = 'queued'), "
    + ", ".join(
        f"(SELECT {column} FROM {source} ORDER BY {column} LIMIT 1)"
        for _, column, source in _SOURCES
    )
)
"""A select list for a SELECT without FROM. Each column reads one index entry."""


def due_work_from_row(row: Sequence[int | None], now: int) -> Iterator[WorkDue]:
    """Yields a `WorkDue` for each kind of pending work in a row of `NEXT_DUE_COLUMNS`."""
    queued_runs, *times = row
    for (kind, _, _), due_at in zip(_SOURCES, times, strict=True):
        if due_at is not None:
            yield WorkDue(kind, max(due_at, 1))  # 0 would mean "unknown"
    if queued_runs:
        yield WorkDue(SCHEDULE_RUN_DUE, now + _QUEUED_RUN_MS)
