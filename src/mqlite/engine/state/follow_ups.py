"""Records *follow-ups*: work to be done after the current transaction commits.

On PostgreSQL, an application's transaction can stay open for a long time. So it records a follow-up
instead of locking a row that claims, settlements or maintenance need. The engine's own operations
also record one instead of waiting for a row that another transaction has locked.

A follow-up only names what to examine, so running one twice is harmless. `follow_up_runner` runs
them.

Follow-ups run in the same maintenance pass that frees the slots of job limits, and so use its
timer, `LIMIT_SLOT_DUE`.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. After the commit, `WorkDue` sets a maintenance timer.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    LIMIT_SLOT_DUE,
    ExecuteMany,
    OperationSteps,
    Statement,
    WorkDue,
)

FollowUpKind = Literal["group", "limit", "link", "followers", "superseded", "waits"]
"""What a follow-up does with the group, key or job that it names:

- `group`: make the first message of this FIFO group its head.
- `limit`: give out the free slots of this limit key.
- `link`: attach this new job to its predecessors.
- `followers`: start or cancel the jobs that come after this job.
- `superseded`: cancel this job if a debounced job has replaced it.
- `waits`: wake this job or its parents if their waits are over; if it is canceled, cancel its
  children.
"""

LOCKED_ROW_RETRY_MS: Final = 50
"""The delay before retrying work on a row that another transaction has locked."""

INSERT_FOLLOW_UP: Final = Sql.write(
    "INSERT INTO mqlite_follow_ups (kind, queue_id, name, due_at) VALUES (?, ?, ?, ?)"
)
TRY_PASS_LOCK: Final = Sql.no_lock(
    "SELECT 1",
    postgres="SELECT pg_try_advisory_xact_lock('mqlite_follow_ups'::regclass::oid::int4, 0)",
)
"""Tries to take the lock of the maintenance pass for follow-ups and slots, and returns whether it
did. On a database with a single writer, it always succeeds."""


def record(
    kind: FollowUpKind, names: Iterable[str], queue_id: int = 0, due_at_ms: int = 0
) -> OperationSteps[None]:
    """Records a follow-up for each name. They are due right after the commit, or at the time `due_at_ms`
    if that is given. Only a FIFO group needs a `queue_id`."""
    if rows := [(kind, queue_id, name, due_at_ms) for name in dict.fromkeys(names)]:
        yield ExecuteMany(INSERT_FOLLOW_UP, rows)
        yield WorkDue(LIMIT_SLOT_DUE, due_at_ms or (yield GET_TIME))


def record_retry(
    kind: FollowUpKind, names: Iterable[str], queue_id: int = 0
) -> OperationSteps[None]:
    """Records follow-ups that are due after `LOCKED_ROW_RETRY_MS`, for rows that another transaction has
    locked."""
    if locked_names := [*names]:
        now: int = yield GET_TIME
        yield from record(kind, locked_names, queue_id, now + LOCKED_ROW_RETRY_MS)


def try_lock_maintenance_pass() -> OperationSteps[bool]:
    """Tries to take the lock of the maintenance pass for follow-ups and slots. If another process
    has it, this schedules a retry and returns False.

    All processes are notified of the same work. Without this lock, they would all wait for the
    locks that the work needs, and so delay the settlements that need those locks too.
    """
    [(acquired,)] = yield Statement(TRY_PASS_LOCK)
    if not acquired:
        now: int = yield GET_TIME
        yield WorkDue(LIMIT_SLOT_DUE, now + LOCKED_ROW_RETRY_MS)
    return bool(acquired)


def next_pass_time(due: int, now: int) -> int:
    """Returns when a maintenance pass should run again, given the `due` time of its earliest
    remaining work. If that work is overdue, the pass has skipped it because another transaction has
    locked it, so the pass pauses instead of spinning."""
    return due if due > now else now + LOCKED_ROW_RETRY_MS
