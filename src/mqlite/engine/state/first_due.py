"""Remembers when a message was first due, because its age as a dead letter counts from then.

That time is in the column `visible_at` until a retry or a redrive replaces it. So only those have to
save it, and a message that succeeds costs nothing. Maintenance deletes the saved times of messages
that are gone. Jobs need none, because their age counts from their failure.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from mqlite.engine.statements import Sql, in_list
from mqlite.engine.steps import ExecuteMany, OperationSteps

FIRST_DUE_SQL: Final = """coalesce(
    (SELECT due_at FROM mqlite_first_due WHERE id = mqlite_messages.seq), visible_at)"""
"""Versions before 0.5 save nothing, so for their retries this is the time of the latest one."""
IS_ORPHANED_SQL: Final = (
    "NOT EXISTS (SELECT 1 FROM mqlite_messages AS m WHERE m.seq = mqlite_first_due.id)"
)
SAVE: Final = Sql.write(f"""
    INSERT INTO mqlite_first_due (id, due_at)
    SELECT seq, visible_at FROM mqlite_messages WHERE {in_list("seq")} AND job_id = ''
        ON CONFLICT (id) DO NOTHING
""")


def save(seqs: Sequence[int]) -> OperationSteps[None]:
    """Call this before changing the `visible_at` of messages that have been due. The caller must
    have locked their rows."""
    if seqs:
        yield ExecuteMany(SAVE, [(json.dumps(seqs),)])
