"""Finds the parked jobs whose wait is over, and the children of canceled jobs.

A *parked* job waits for a time, a signal, or the end of its child jobs (a *gather*). If the wait
has a deadline, the job's message is scheduled for it. Otherwise the message is deferred and the job
is "blocked", although it has no predecessor. Version 0.2 understands both states.

Children are stored as dependencies of their parent with a negative `place`, so every release
retains them for as long as the parent can run. The parent's `waiting_for` stays 0, so a failed
child does not cancel it.

An operation that parks or wakes a job locks its message before it checks the wait. So if the two
race, one always sees the other's change.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from typing import Final

from mqlite.engine.state import follow_ups
from mqlite.engine.state.fifo import REF, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import IN_CALLER, NOW, Many, Statement, Steps
from mqlite.types.jobs import MAX_ENQUEUE

_THESE: Final = "seq IN (SELECT value FROM json_each(?))"
_NAMED: Final = "job_id IN (SELECT value FROM json_each(?))"

CHILDREN: Final = f"""
    mqlite_dependencies AS d CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
    WHERE d.job_id = c.job_id
      AND d.place >= c.id * -{MAX_ENQUEUE} AND d.place < c.id * -{MAX_ENQUEUE} + c.children"""
"""SQL: the children `a` of the gather `c`; see `first_place`."""
IS_OVER: Final = f"""CASE c.kind
    WHEN 'wait' THEN (
        SELECT s.id FROM mqlite_checkpoints AS s
         WHERE s.job_id = c.job_id AND s.name = c.name AND s.kind = 'signal') IS NOT NULL
    WHEN 'gather' THEN (
        SELECT a.seq FROM {CHILDREN} AND a.forget_at + 0 = 0 ORDER BY d.place DESC LIMIT 1) IS NULL
    ELSE 1 = 0 END"""
"""SQL: whether the wait `c` is over, because its signal has arrived or all its children have ended.
The last child usually ends last, so searching backwards finds an unfinished child quickly."""
HAS_STEPS: Final = """(
    SELECT c.id FROM mqlite_checkpoints AS c
     WHERE c.job_id = mqlite_messages.job_id AND c.kind <> 'signal' LIMIT 1) IS NOT NULL"""
"""SQL: whether a message's job has stored a step or wait. If so, it has started, even if its
delivery count is 0."""

SELECT_UNFINISHED: Final = Sql.no_lock(
    f"SELECT seq, job_id FROM mqlite_jobs WHERE {_NAMED} AND forget_at + 0 = 0"
)
LOCK_MESSAGES: Final = Sql.skip_locked(
    f"SELECT queue_id, expires_at, {REF} FROM mqlite_messages WHERE {_THESE} ORDER BY seq"
)
SELECT_OVER: Final = Sql.no_lock(f"""
    SELECT j.seq FROM mqlite_jobs AS j
     CROSS JOIN mqlite_messages AS m ON m.seq = j.seq
     CROSS JOIN mqlite_checkpoints AS c ON c.id = j.parked_in
     WHERE j.{_THESE} AND (j.phase = 'blocked' OR (m.state || '' = 'scheduled' AND m.visible_at = c.due_at))
       AND {IS_OVER}
""")
"""A message that is scheduled for a time other than the wait's deadline is excluded: its job has
left the wait, and is backing off before a retry."""
UNSCHEDULE: Final = Sql.write(
    f"UPDATE mqlite_messages SET state = 'deferred', visible_at = ?, sort_at = 0 WHERE {_THESE}"
)
END_TTL: Final = Sql.write(f"""
    UPDATE mqlite_messages SET ttl_ms = 0, expires_at = 0 WHERE {_THESE} AND {HAS_STEPS}
""")
SELECT_PARENTS: Final = Sql.no_lock("""
    SELECT job_id FROM mqlite_dependencies
     WHERE after_id IN (SELECT value FROM json_each(?)) AND place + 0 < 0
""")
SELECT_ABANDONED: Final = Sql.no_lock("""
    SELECT a.seq, p.job_id FROM mqlite_jobs AS p
     CROSS JOIN mqlite_dependencies AS d ON d.job_id = p.job_id
     CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
     WHERE p.job_id IN (SELECT value FROM json_each(?)) AND p.phase || '' = 'canceled' AND d.place < 0
       AND a.forget_at + 0 = 0 AND a.parent_id <> '' AND (
        SELECT o.seq FROM mqlite_dependencies AS e CROSS JOIN mqlite_jobs AS o ON o.job_id = e.job_id
         WHERE e.after_id = a.job_id AND e.place + 0 < 0 AND o.forget_at + 0 = 0 LIMIT 1) IS NULL
""")
"""Finds the unfinished children of canceled parents. It excludes a unique child that the
application enqueued itself, or that another parent still needs."""
DELETE_ORPHANS: Final = Sql.write(f"""
    DELETE FROM mqlite_checkpoints WHERE {_NAMED} AND (
        SELECT j.seq FROM mqlite_jobs AS j WHERE j.job_id = mqlite_checkpoints.job_id) IS NULL
""")


def first_place(gather_id: int) -> int:
    """Returns the `place` of a gather's first child among the dependencies of its job."""
    return -gather_id * MAX_ENQUEUE


def parents_of(ids: Collection[str]) -> Steps[set[str]]:
    rows = (yield Statement(SELECT_PARENTS, (json.dumps([*ids]),))) if ids else []
    return {id_ for (id_,) in rows}


def take_woken(ids: Collection[str]) -> Steps[list[int]]:
    """Returns the sequence numbers of those jobs that are parked in a wait that is over. It leaves
    their messages deferred, for `job_state.wake` to start."""
    if not ids:
        return []
    if (yield IN_CALLER):
        yield from follow_ups.record("waits", ids)
        return []
    jobs = dict((yield Statement(SELECT_UNFINISHED, (json.dumps([*ids]),))))
    if not (locked := (yield from _lock(jobs))):
        return []
    if expiring := [ref.seq for _, expires_at, ref in locked if expires_at]:
        # An application's transaction that stored a step could not clear the time to live, and left
        # that to this follow-up.
        yield Many(END_TTL, [(json.dumps(expiring),)])
    rows = yield Statement(SELECT_OVER, (json.dumps([ref.seq for *_, ref in locked]),))
    if seqs := [seq for (seq,) in rows]:
        yield Many(UNSCHEDULE, [((yield NOW), json.dumps(seqs))])
    return seqs


def abandoned_children(ids: Collection[str]) -> Steps[dict[int, list[MessageRef]]]:
    """Locks and returns the messages of the unfinished children of canceled jobs among these, by
    queue id."""
    found: dict[int, list[MessageRef]] = defaultdict(list)
    rows = (yield Statement(SELECT_ABANDONED, (json.dumps([*ids]),))) if ids else []
    for queue_id, _, ref in (yield from _lock(dict(rows))):
        found[queue_id].append(ref)
    return found


def delete_orphans(ids: Collection[str]) -> Steps[None]:
    """Deletes the checkpoints of these ids if no such job exists. A transaction may commit a signal
    after its job was deleted, and a new job with that id must not receive it."""
    if ids:
        yield Many(DELETE_ORPHANS, [(json.dumps([*ids]),)])


def _lock(retry_ids: dict[int, str]) -> Steps[list[tuple[int, int, MessageRef]]]:
    """Locks the messages whose sequence numbers are the keys of `retry_ids`. If another transaction
    has locked one, this records a follow-up for the job id that is its value."""
    rows = (yield Statement(LOCK_MESSAGES, (json.dumps([*retry_ids]),))) if retry_ids else []
    skipped = retry_ids.keys() - {row[2] for row in rows}
    yield from follow_ups.retry("waits", [retry_ids[seq] for seq in sorted(skipped)])
    return [(queue_id, expires_at, MessageRef(*ref)) for queue_id, expires_at, *ref in rows]
