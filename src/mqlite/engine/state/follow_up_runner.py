"""Runs the follow-ups that transactions have recorded; see `follow_ups`."""

from __future__ import annotations

import json
from collections import defaultdict
from typing import Final

from mqlite.engine.state import admission, fifo, job_state, removal, superseded, workflows
from mqlite.engine.statements import Sql
from mqlite.engine.steps import NOW, SLOT_DUE, Due, Many, Statement, Steps, operation

CHUNK: Final = 500

SELECT_FIRST: Final = Sql.for_update("""
    SELECT id, kind, queue_id, name, due_at FROM mqlite_follow_ups
     WHERE due_at >= 0 ORDER BY due_at LIMIT ?
""")
"""Only short transactions hold these rows. Waiting for them lets a claim find their results."""
DELETE: Final = Sql.write(
    "DELETE FROM mqlite_follow_ups WHERE id IN (SELECT value FROM json_each(?))"
)


@operation()
def run_due(limit: int = CHUNK) -> Steps[int]:
    """Run a chunk of the follow-ups that are due; returns how many."""
    now: int = yield NOW
    rows = yield Statement(SELECT_FIRST, (limit,))
    due = [row for row in rows if row[-1] <= now]
    if len(due) < len(rows):
        yield Due(SLOT_DUE, rows[len(due)][-1])
    if not due:
        return 0
    yield Many(DELETE, [(json.dumps([row[0] for row in due]),)])
    groups: dict[int, set[str]] = defaultdict(set)
    names: dict[str, set[str]] = defaultdict(set)
    for _, kind, queue_id, name, _ in due:
        (groups[queue_id] if kind == "group" else names[kind]).add(name)
    yield from superseded.retire(names["superseded"])
    yield from removal.remove_canceled((yield from workflows.link(names["link"])))
    yield from removal.remove_canceled((yield from job_state.update_followers(names["followers"])))
    for queue_id, lines in groups.items():
        yield from fifo.leave(queue_id, lines)
    yield from admission.admit(names["limit"])
    return len(due)
