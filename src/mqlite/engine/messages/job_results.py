"""Stores the results of jobs whose messages are being completed.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from mqlite.engine.state.failure_history import MAX_BYTES_ON_FULL_DISK
from mqlite.engine.state.fifo import MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import ExecuteMany, HasDiskSpace, OperationSteps, Statement
from mqlite.errors import Unavailable

_SHORT_RESULT_BYTES: Final = 256
"""Results up to this size are written by `job_state.END_JOBS`, the statement that ends the jobs. That
statement gets all results in one JSON parameter, which SQLite searches once for every job. Long
results would make this slow."""
_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"

STORE_RESULT: Final = Sql.write("UPDATE mqlite_jobs SET result = ? WHERE seq = ? AND forget_at = 0")
"""Stores the result of a job that has not ended yet, which is what `forget_at = 0` means."""
SELECT_FREED_BYTES: Final = Sql.no_lock(f"""
    SELECT coalesce(sum(body_size), 0) FROM mqlite_messages
     WHERE {_SEQ_IN_LIST} AND 0 = (SELECT retain_completed_ms FROM mqlite_queues WHERE id = queue_id)
""")
"""Sums the body bytes that completing these messages frees, which is none in a queue that retains
them."""


def can_embed_in_json(result: bytes) -> bool:
    """Whether the result can be embedded in a JSON parameter. It must be ASCII, which PostgreSQL
    can parse in every database encoding."""
    return len(result) <= _SHORT_RESULT_BYTES and result.isascii()


def store_long_results(
    results: Sequence[tuple[bytes, MessageRef]],
) -> OperationSteps[dict[int, str]]:
    """Stores the long results, and returns the short ones by sequence number. The calling code
    passes the short ones to `job_state.end_jobs_and_update_followers`, which updates the jobs' rows anyway.

    Raises Unavailable if the disk is nearly full, and the results need more space than deleting
    their messages frees. The last free space is reserved, so that consumers can still settle
    messages.
    """
    rows = [(result, ref.seq) for result, ref in results if ref.job_id]
    # Each settlement may store `MAX_BYTES_ON_FULL_DISK` even on a full disk, so only the excess needs space.
    growth = sum(len(result) - MAX_BYTES_ON_FULL_DISK for result, _ in rows)
    if growth > 0 and not (yield HasDiskSpace(growth)):
        [(freed,)] = yield Statement(SELECT_FREED_BYTES, (json.dumps([seq for _, seq in rows]),))
        if growth > freed:
            raise Unavailable(
                "the disk is full; there is no space for a result that is larger than its message",
                reason="disk_full",
            )
    short_results = {seq: data.decode() for data, seq in rows if can_embed_in_json(data)}
    if len(short_results) < len(rows):
        yield ExecuteMany(STORE_RESULT, [row for row in rows if row[1] not in short_results])
    return short_results
