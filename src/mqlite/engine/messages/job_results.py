"""Stores the results (return values) of jobs whose messages are being completed.

The calling code, in `settle.py` and `settle_batch.py`, marks all of these jobs as finished with one
SQL statement. That statement also stores the *short* results, which it receives together in one
JSON parameter. A result counts as short if it is small and ASCII. Every other result counts as
*long*, and this module stores it with a separate statement.

The generator yields steps, such as SQL statements, for a store to run; see `engine/steps.py`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from mqlite.engine.state.message_refs import MessageRef
from mqlite.engine.state.text_truncation import MAX_BYTES_ON_FULL_DISK
from mqlite.engine.statements import Sql
from mqlite.engine.steps import ExecuteMany, HasDiskSpace, OperationSteps, Statement
from mqlite.errors import Unavailable

_MAX_EMBEDDED_BYTES: Final = 256
"""The size limit of a short result. SQLite searches the JSON parameter once for every job, so large
results would make the statement slow."""
_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"

STORE_RESULT: Final = Sql.write("UPDATE mqlite_jobs SET result = ? WHERE seq = ? AND forget_at = 0")
"""Stores the result of a job. `forget_at = 0` means that the job has not finished yet."""
SELECT_FREED_BYTES: Final = Sql.no_lock(f"""
    SELECT coalesce(sum(body_size), 0) FROM mqlite_messages
     WHERE {_SEQ_IN_LIST} AND 0 = (SELECT retain_completed_ms FROM mqlite_queues WHERE id = queue_id)
""")
"""Selects how many bytes of message bodies are deleted when the given messages are completed.
Messages do not count if their queue keeps completed messages."""


def can_embed_in_json(result: bytes) -> bool:
    """Whether the result counts as short. Only ASCII is allowed, because PostgreSQL can parse ASCII
    in every database encoding."""
    return len(result) <= _MAX_EMBEDDED_BYTES and result.isascii()


def store_long_results(
    results: Sequence[tuple[bytes, MessageRef]],
) -> OperationSteps[dict[int, str]]:
    """Stores the long results, and returns the short results by their message's sequence number.

    Raises Unavailable if the disk is nearly full, and the results need more space than deleting
    their messages frees. Results must not use up the last free space, because consumers need that
    space to complete messages.
    """
    results_and_seqs = [(result, ref.seq) for result, ref in results if ref.job_id]
    # Each job may store a few bytes even on a full disk, so only the excess needs space.
    needed_bytes = sum(len(result) - MAX_BYTES_ON_FULL_DISK for result, _ in results_and_seqs)
    if needed_bytes > 0 and not (yield HasDiskSpace(needed_bytes)):
        [(freed_bytes,)] = yield Statement(
            SELECT_FREED_BYTES, (json.dumps([seq for _, seq in results_and_seqs]),)
        )
        if needed_bytes > freed_bytes:
            raise Unavailable(
                "the disk is full; there is no space for a result that is larger than its message",
                reason="disk_full",
            )
    short_results = {
        seq: data.decode() for data, seq in results_and_seqs if can_embed_in_json(data)
    }
    if len(short_results) < len(results_and_seqs):
        long_results = [(data, seq) for data, seq in results_and_seqs if seq not in short_results]
        yield ExecuteMany(STORE_RESULT, long_results)
    return short_results
