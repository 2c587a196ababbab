"""Records *follow-ups*: work to be done after the current transaction commits.

On PostgreSQL, an application's transaction can stay open for a long time. So it records a follow-up
instead of locking a row that consumers or maintenance need. The engine's own transactions also
record one instead of waiting for a row that another transaction has locked. A follow-up only names
what to examine, so running one twice is harmless; `follow_up_runner` runs them.

The generators here yield SQL for the store to run; see `engine/steps.py`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

from mqlite.engine.effects import LIMIT_SLOT_DUE, WorkDue
from mqlite.engine.statements import Sql
from mqlite.engine.steps import GET_TIME, ExecuteMany, OperationSteps, Statement

FollowUpKind = Literal["group", "limit", "link", "followers", "superseded", "waits"]
"""The stored values of the constants below."""
PROMOTE_GROUP_HEAD: Final = "group"
"""Names a FIFO group: make its first message claimable."""
ASSIGN_SLOTS: Final = "limit"
"""Names a concurrency or rate limit: let as many of its waiting jobs run as it allows."""
LINK_TO_PREDECESSORS: Final = "link"
"""Names a new job: link it to the jobs that it runs after."""
UPDATE_DEPENDENTS: Final = "followers"
"""Names a job: unblock or cancel the jobs that run after it."""
CANCEL_IF_SUPERSEDED: Final = "superseded"
"""Names a job: cancel it if a later job with the same debounce key has replaced it."""
CHECK_WAITS: Final = "waits"
"""Names a job: resume it or its parents if what they paused for has happened. If the job is
canceled, cancel its child jobs."""

FOLLOW_UP_DUE: Final = LIMIT_SLOT_DUE
"""The maintenance timer for follow-ups. One maintenance pass both runs them and frees the expired
slots of job limits, so the two share a timer."""
LOCKED_ROW_RETRY_MS: Final = 50
"""The delay before retrying work on a row that another transaction has locked."""

INSERT_FOLLOW_UP: Final = Sql.write(
    "INSERT INTO mqlite_follow_ups (kind, queue_id, name, due_at) VALUES (?, ?, ?, ?)"
)
TRY_PASS_LOCK: Final = Sql.no_lock(
    "SELECT 1",
    postgres="SELECT pg_try_advisory_xact_lock('mqlite_follow_ups'::regclass::oid::int4, 0)",
)
"""On a database with a single writer, the lock is always available."""


def record(
    kind: FollowUpKind, names: Iterable[str], queue_id: int = 0, due_at_ms: int = 0
) -> OperationSteps[None]:
    """Records a follow-up for each named group, limit or job. They are due right after the commit,
    or at `due_at_ms` if that is given. Only a FIFO group needs a `queue_id`."""
    if rows := [(kind, queue_id, name, due_at_ms) for name in dict.fromkeys(names)]:
        yield ExecuteMany(INSERT_FOLLOW_UP, rows)
        yield WorkDue(FOLLOW_UP_DUE, due_at_ms or (yield GET_TIME))


def record_retry(
    kind: FollowUpKind, names: Iterable[str], queue_id: int = 0
) -> OperationSteps[None]:
    """Records follow-ups that are due after a short delay, for rows that another transaction has
    locked."""
    if locked_names := [*names]:
        now: int = yield GET_TIME
        yield from record(kind, locked_names, queue_id, due_at_ms=now + LOCKED_ROW_RETRY_MS)


def try_lock_maintenance_pass() -> OperationSteps[bool]:
    """Tries to take the lock of the maintenance pass for follow-ups and slots. If another process
    has it, this schedules a retry and returns False.

    All processes are notified of the same work. Without this lock, they would all wait for the
    locks that the work needs, and so delay the consumers that need those locks too.
    """
    [(acquired,)] = yield Statement(TRY_PASS_LOCK)
    if not acquired:
        now: int = yield GET_TIME
        yield WorkDue(FOLLOW_UP_DUE, now + LOCKED_ROW_RETRY_MS)
    return bool(acquired)


def next_pass_time(earliest_due_at: int, now: int) -> int:
    """Returns when a maintenance pass should run again, given when its earliest remaining work is
    due. If that work is overdue, the pass has skipped it because another transaction has locked it,
    so the pass pauses instead of spinning."""
    return earliest_due_at if earliest_due_at > now else now + LOCKED_ROW_RETRY_MS
