"""Records work to be done after the commit.

On PostgreSQL an application's transaction can stay open for long. It therefore records a follow-up
where it would otherwise lock something that claims, settlements or maintenance need. The engine's
own operations do the same for a row that another transaction holds, instead of waiting.

A follow-up only names what to examine, so running one twice is harmless. See `follow_up_runner`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

from mqlite.engine.statements import Sql
from mqlite.engine.steps import NOW, SLOT_DUE, Due, Many, Statement, Steps

FollowUpKind = Literal["group", "limit", "link", "followers", "superseded", "waits"]
"""What is to be done with the name:

- `group`: make the first message of this FIFO group its head.
- `limit`: give out the free slots of this key.
- `link`: attach this new job to the jobs that it comes after.
- `followers`: start or cancel the jobs that come after this job.
- `superseded`: cancel this job if a debounced job has replaced it.
- `waits`: wake this job or its parents if their waits are over; if it is canceled, cancel its children.
"""

RETRY_MS: Final = 50
"""The pause before work on a row that another transaction holds is tried again."""

INSERT: Final = Sql.write(
    "INSERT INTO mqlite_follow_ups (kind, queue_id, name, due_at) VALUES (?, ?, ?, ?)"
)
TRY_ALONE: Final = Sql.no_lock(
    "SELECT 1",
    postgres="SELECT pg_try_advisory_xact_lock('mqlite_follow_ups'::regclass::oid::int4, 0)",
)


def record(kind: FollowUpKind, names: Iterable[str], queue_id: int = 0, at: int = 0) -> Steps[None]:
    """Have this done right after the commit, or `at` a later time."""
    if rows := [(kind, queue_id, name, at) for name in dict.fromkeys(names)]:
        yield Many(INSERT, rows)
        yield Due(SLOT_DUE, at or (yield NOW))


def retry(kind: FollowUpKind, names: Iterable[str], queue_id: int = 0) -> Steps[None]:
    """Have this done soon, because another transaction holds a row that it needs."""
    if held := [*names]:
        now: int = yield NOW
        yield from record(kind, held, queue_id, now + RETRY_MS)


def is_alone() -> Steps[bool]:
    """Whether no other process is running the pass for keys; otherwise it is due again soon. All
    processes learn of the same work, and would hold up settlements if they all waited for its locks."""
    [(alone,)] = yield Statement(TRY_ALONE)
    if not alone:
        now: int = yield NOW
        yield Due(SLOT_DUE, now + RETRY_MS)
    return bool(alone)


def next_pass(due: int, now: int) -> int:
    """When a pass runs again, given its earliest remaining work. Work that is already due was
    skipped because another transaction holds it, and the pass must not spin on it."""
    return due if due > now else now + RETRY_MS
