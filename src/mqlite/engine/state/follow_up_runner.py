"""Runs follow-ups: work that a transaction recorded to be done after its commit; see
`follow_ups`."""

from __future__ import annotations

import json
from collections import defaultdict
from typing import Final

from mqlite.engine.state import (
    admission,
    fifo,
    follow_ups,
    job_state,
    removal,
    superseded,
    waits as job_waits,
    workflows,
)
from mqlite.engine.statements import LockKey, Sql
from mqlite.engine.steps import NOW, SLOT_DUE, Due, Statement, Steps, operation

CHUNK: Final = 500

SELECT_FIRST: Final = Sql.no_lock("""
    SELECT id, queue_id, name, due_at FROM mqlite_follow_ups
     WHERE due_at >= 0 ORDER BY due_at LIMIT ?
""")
DELETE: Final = Sql.advisory(
    """
    DELETE FROM mqlite_follow_ups
     WHERE id IN (SELECT value FROM json_each(?)) AND length(CAST(? AS TEXT)) > 0
    RETURNING kind, queue_id, name
    """,
    key=LockKey((), each=1, kind="named"),
)
"""Takes follow-ups, and locks all their groups and keys together, in a fixed order. So it waits for
any other operation that is running the same follow-ups, and a claim that comes next sees their
results."""


@operation()
def run_due(limit: int = CHUNK, *, waits: bool = False) -> Steps[int]:
    """Runs a chunk of due follow-ups, and returns how many. If another process is already running
    them, it returns 0, unless `waits` is set."""
    now: int = yield NOW
    rows = yield Statement(SELECT_FIRST, (limit,))
    due = [row for row in rows if row[-1] <= now]
    if len(due) < len(rows):
        yield Due(SLOT_DUE, rows[len(due)][-1])
    if not due:
        return 0
    if not (waits or (yield from follow_ups.is_alone())):
        return 0
    locks = [f"{queue_id}\n{name}" if queue_id else name for _, queue_id, name, _ in due]
    taken = yield Statement(DELETE, (json.dumps([row[0] for row in due]), json.dumps(locks)))
    groups: dict[int, set[str]] = defaultdict(set)
    names: dict[str, set[str]] = defaultdict(set)
    for kind, queue_id, name in taken:
        (groups[queue_id] if kind == "group" else names[kind]).add(name)
    yield from superseded.retire(names["superseded"])
    yield from removal.remove_canceled((yield from workflows.link(names["link"])))
    yield from removal.remove_canceled((yield from job_state.update_followers(names["followers"])))
    yield from removal.remove_canceled((yield from job_state.cancel_children(names["waits"])))
    yield from job_state.wake(names["waits"] | (yield from job_waits.parents_of(names["waits"])))
    yield from job_waits.delete_orphans(names["waits"])
    for queue_id, lines in groups.items():
        yield from fifo.leave(queue_id, lines)
    yield from admission.admit(names["limit"])
    return len(due)
