"""Sizes the chunks of bulk actions and maintenance, each of which is one transaction.

A chunk must not hold the write lock for long, and must fit into the space that a full disk has left
for the write-ahead log.

Terms:
- `seq`: a message's sequence number, the key of its row.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. A `TransactionPlan` yields whole operations instead, each of which is one transaction.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from mqlite.engine.statements import Sql
from mqlite.engine.steps import Operation, OperationSteps, Statement, TransactionPlan
from mqlite.errors import Unavailable

T = TypeVar("T")

MAX_CHUNK_BYTES: Final = 32 * 1024 * 1024
"""The most bytes of message bodies, or of checkpoint values, that a chunk may have."""
MAX_RELATED_ROWS: Final = 4_000
"""The most rows of each kind that may belong to a chunk's messages and jobs: recorded failures,
links to the jobs before and after them, and saved checkpoints."""
_SHRINK_FACTOR: Final = 4

_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"
_DEPENDENCIES: Final = "mqlite_jobs AS j CROSS JOIN mqlite_dependencies AS d ON d.{} = j.job_id"
"""Joins each job to its dependency rows. Format it with "job_id" for the jobs before it, or
"after_id" for the jobs after it."""
_CHECKPOINTS: Final = "mqlite_jobs AS j CROSS JOIN mqlite_checkpoints AS c ON c.job_id = j.job_id"
_LIMIT_CHECKS: Final = [
    *(
        f"(SELECT coalesce(sum(body_size), 0) FROM {table} WHERE {_SEQ_IN_LIST}) > {MAX_CHUNK_BYTES}"
        for table in ("mqlite_messages", "mqlite_finished")
    ),
    *(
        f"(SELECT 1 FROM {rows} WHERE {_SEQ_IN_LIST} LIMIT 1 OFFSET {MAX_RELATED_ROWS}) IS NOT NULL"
        for rows in (
            "mqlite_failures",
            *map(_DEPENDENCIES.format, ("job_id", "after_id")),
            _CHECKPOINTS,
        )
    ),
    f"(SELECT coalesce(sum(length(c.value)), 0) FROM {_CHECKPOINTS} WHERE {_SEQ_IN_LIST}) > {MAX_CHUNK_BYTES}",
]
"""One SQL condition for each limit, true if the chunk exceeds it. Each takes the chunk's sequence
numbers as a JSON list."""
SELECT_IF_TOO_LARGE: Final = Sql.no_lock(f"SELECT 1 WHERE {' OR '.join(_LIMIT_CHECKS)}")
"""Returns a row if the chunk exceeds any limit."""


def count_fitting_in_chunk(seqs: Sequence[int]) -> OperationSteps[int]:
    """Returns how many of these messages or jobs, counted from the first, one transaction may
    handle. That is at least one, unless there are none."""
    if len(seqs) < 2 or not (yield _select_if_too_large(seqs)):
        return len(seqs)
    # Double the count for as long as the chunk fits. The search starts small, because a large chunk
    # is slow to measure.
    count = 1
    while not (yield _select_if_too_large(seqs[: 2 * count])) and 2 * count < len(seqs):
        count *= 2
    return count


def _select_if_too_large(seqs: Sequence[int]) -> Statement:
    return Statement(SELECT_IF_TOO_LARGE, [json.dumps(seqs)] * len(_LIMIT_CHECKS))


def run_chunk_shrinking_on_full_disk(
    make_chunk: Callable[[int], Operation[T]], size: int
) -> TransactionPlan[tuple[T, int]]:
    """Runs a chunk of this size, and retries with smaller sizes while the disk is too full. Returns
    the result and the size that worked, with which the caller should continue."""
    while True:
        try:
            return (yield make_chunk(size)), size
        except Unavailable as error:
            if error.reason != "disk_full" or size == 1:
                raise
        size = max(size // _SHRINK_FACTOR, 1)
