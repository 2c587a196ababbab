"""Frees the slots of concurrency and rate limits; `admission` gives them out.

Each attempt of a limited job needs a *slot* of its limit key. Until it has one, its message is
deferred.

For a rate limit, a slot stays taken for one period after its attempt has ended. If the period
started when the slot was given out, all jobs admitted while no worker was running could start
simultaneously.

A job that is canceled while it runs *holds* its slot until the worker has stopped it. Such a slot
has both a `seq` and a `free_at`, which the worker's renewals postpone.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final

from mqlite.engine.catalog import Queue
from mqlite.engine.state import admission, follow_ups
from mqlite.engine.state.worker_leases import held_by_worker
from mqlite.engine.statements import Sql
from mqlite.engine.steps import NOW, SLOT_DUE, Due, Many, Statement, Steps, operation
from mqlite.errors import InvalidArgument

CHUNK: Final = 100

VACATE: Final = Sql.write("""
    UPDATE mqlite_slots SET seq = NULL, free_at = ? + CASE WHEN attempts = (
            SELECT m.delivery_count FROM mqlite_messages AS m WHERE m.seq = mqlite_slots.seq)
        THEN 0 ELSE per_ms END
     WHERE seq IN (SELECT value FROM json_each(?)) AND seq IS NOT NULL
    RETURNING free_at
""")
_THESE: Final = "seq IN (SELECT value FROM json_each(?)) AND seq IS NOT NULL"
HOLD: Final = Sql.write(f"""
    UPDATE mqlite_slots SET free_at = per_ms + (
            SELECT m.locked_until FROM mqlite_messages AS m WHERE m.seq = mqlite_slots.seq)
     WHERE {_THESE} AND (
            SELECT m.seq FROM mqlite_messages AS m
             WHERE m.seq = mqlite_slots.seq AND {held_by_worker("m.")}) IS NOT NULL
    RETURNING seq, free_at
""")
EXTEND_HOLD: Final = Sql.write(
    f"UPDATE mqlite_slots SET free_at = ? + per_ms WHERE {_THESE} AND free_at + 0 > 0"
)
SELECT_HELD: Final = Sql.no_lock(
    f"SELECT seq, limit_key FROM mqlite_slots WHERE {_THESE} AND free_at + 0 > 0"
)
SELECT_FREE_FIRST: Final = Sql.no_lock("""
    SELECT limit_key, free_at FROM mqlite_slots WHERE free_at IS NOT NULL ORDER BY free_at LIMIT ?
""")
SELECT_ANY_LIMITED: Final = Sql.no_lock("""
    SELECT j.job_id FROM mqlite_jobs AS j CROSS JOIN mqlite_messages AS m ON m.seq = j.seq
     WHERE j.queue_name = ? AND m.queue_id = ? AND j.limit_key <> '' LIMIT 1
""")


def vacate(keys: Mapping[int, str]) -> Steps[None]:
    """Frees the slots of these jobs, and admits the next jobs. `keys` maps sequence numbers to
    limit keys. An attempt that never started does not count toward a rate."""
    if not (seqs := [seq for seq, key in keys.items() if key]):
        return
    now: int = yield NOW
    rows = yield Statement(VACATE, (now, json.dumps(seqs)))
    if later := [free_at for (free_at,) in rows if free_at > now]:
        yield Due(SLOT_DUE, min(later))
    yield from admission.admit(keys[seq] for seq in seqs)


def hold(keys: Mapping[int, str]) -> Steps[dict[int, str]]:
    """Holds the slots of those canceled jobs that a worker is still running. Returns the `keys` of
    the other jobs."""
    if not (seqs := [seq for seq, key in keys.items() if key]):
        return {}
    held = dict((yield Statement(HOLD, (json.dumps(seqs),))))
    if held:
        yield Due(SLOT_DUE, min(held.values()))
    return {seq: keys[seq] for seq in seqs if seq not in held}


def extend_hold(seqs: Sequence[int], until: int) -> Steps[None]:
    """Extends the hold on the slots of any canceled jobs among these, which their worker is still
    running."""
    if seqs:
        yield Many(EXTEND_HOLD, [(until, json.dumps(seqs))])


def end_hold(seqs: Sequence[int]) -> Steps[None]:
    """Frees the held slots of any canceled jobs among these, which their worker has now stopped."""
    if seqs:
        yield from vacate(dict((yield Statement(SELECT_HELD, (json.dumps(seqs),)))))


@operation()
def free_slots(limit: int = CHUNK) -> Steps[int]:
    """Gives the slots whose `free_at` has passed to waiting jobs, and returns how many it found."""
    now: int = yield NOW
    rows = yield Statement(SELECT_FREE_FIRST, (limit,))
    keys = [key for key, free_at in rows if free_at <= now]
    if keys and not (yield from follow_ups.is_alone()):
        return 0
    yield from admission.admit(keys)
    if len(keys) < len(rows):
        yield Due(SLOT_DUE, rows[len(keys)][1])
    return len(keys)


def check_none(queue: Queue) -> Steps[None]:
    """Raises InvalidArgument if a strict FIFO queue has a limited job. That job could hold the slot
    that a job ahead of it waits for, which would be a deadlock."""
    if found := (yield Statement(SELECT_ANY_LIMITED, (queue.name, queue.id))):
        raise InvalidArgument(
            f"job {found[0][0]!r} has a limit, and cannot be in a strict_fifo queue ({queue.name!r})"
        )
