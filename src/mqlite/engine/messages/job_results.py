"""Stores the results (return values) of jobs whose messages are being completed.

One statement, in another module, ends all of these jobs. It also stores their short results, which
it gets together in one JSON parameter. This module writes the long results with a separate
statement, and checks that the disk has space for them.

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
"""The size limit of a result in the JSON parameter. SQLite searches that parameter once for every
job, so long results would make the statement slow."""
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
    """Whether the result counts as short. It must also be ASCII, which PostgreSQL can parse in
    every database encoding."""
    return len(result) <= _MAX_EMBEDDED_BYTES and result.isascii()


def store_long_results(
    results: Sequence[tuple[bytes, MessageRef]],
) -> OperationSteps[dict[int, str]]:
    """Stores the long results. Returns the short ones by sequence number, for the calling code to
    pass to the statement that ends the jobs.

    Raises Unavailable if the disk is nearly full, and the results need more space than deleting
    their messages frees. Results must not use up the last free space, because consumers need it to
    complete messages.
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
