"""Finds when each kind of timed work is next due. A store polls this if it gets no notification of
the deadlines that other processes set."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from mqlite.engine.steps import ACTIVATION_DUE, EXPIRY_DUE, LOCK_DUE, RUN_DUE, SLOT_DUE, Due

_QUEUED_RUN_MS: Final = 1000
"""How soon to check again if a cron run is queued behind its previous run."""
_SOURCES: Final = (
    (LOCK_DUE, "locked_until", "mqlite_messages WHERE state = 'locked'"),
    (ACTIVATION_DUE, "visible_at", "mqlite_messages WHERE state = 'scheduled'"),
    (EXPIRY_DUE, "expires_at", "mqlite_messages WHERE expires_at > 0 AND state <> 'dead_lettered'"),
    (RUN_DUE, "next_run_at", "mqlite_schedules WHERE paused = 0 AND next_run_at > 0"),
    (SLOT_DUE, "free_at", "mqlite_slots WHERE free_at IS NOT NULL"),
    (SLOT_DUE, "due_at", "mqlite_follow_ups WHERE due_at >= 0"),
)
"""For each source of timed work: its kind, the column with its time, and the table with a
condition. The sources are leases, scheduled messages, times to live, cron schedules, the slots of
job limits, and work recorded for after a commit."""
COLUMNS: Final = "EXISTS (SELECT 1 FROM mqlite_runs WHERE status = 'queued'), " + ", ".join(
    f"(SELECT {column} FROM {source} ORDER BY {column} LIMIT 1)" for _, column, source in _SOURCES
)
"""A select list for a SELECT without FROM. Each column reads one index entry."""


def dues_from_row(row: Sequence[int | None], now: int) -> Iterator[Due]:
    """Yields a `Due` for each kind of pending work in a row of `COLUMNS`."""
    queued_runs, *times = row
    for (kind, _, _), due_at in zip(_SOURCES, times, strict=True):
        if due_at is not None:
            yield Due(kind, max(due_at, 1))  # 0 would mean "unknown"
    if queued_runs:
        yield Due(RUN_DUE, now + _QUEUED_RUN_MS)
