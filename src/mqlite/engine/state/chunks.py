"""Sizes the chunks of bulk actions and maintenance, each of which is one transaction.

A chunk must not hold the write lock for long, and must fit into the space that a full disk has left
for the write-ahead log. Its messages or jobs are given by sequence number (`seq`).

The generators here yield SQL, or whole transactions, for the store to run; see `engine/steps.py`.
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
"""The most bytes of message bodies, or of jobs' saved progress (checkpoints), in one chunk."""
MAX_RELATED_ROWS: Final = 4_000
"""The most rows of each kind that may belong to a chunk: recorded failures, dependencies between
jobs, and checkpoints."""
_SHRINK_FACTOR: Final = 4

_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"
_JOBS_WITH_PREDECESSORS: Final = (
    "mqlite_jobs AS j CROSS JOIN mqlite_dependencies AS d ON d.job_id = j.job_id"
)
_JOBS_WITH_DEPENDENTS: Final = (
    "mqlite_jobs AS j CROSS JOIN mqlite_dependencies AS d ON d.after_id = j.job_id"
)
_JOBS_WITH_CHECKPOINTS: Final = (
    "mqlite_jobs AS j CROSS JOIN mqlite_checkpoints AS c ON c.job_id = j.job_id"
)


def _too_many_bytes_sql(size: str, tables: str) -> str:
    return (
        f"(SELECT coalesce(sum({size}), 0) FROM {tables} WHERE {_SEQ_IN_LIST}) > {MAX_CHUNK_BYTES}"
    )


def _too_many_rows_sql(tables: str) -> str:
    return (
        f"(SELECT 1 FROM {tables} WHERE {_SEQ_IN_LIST} LIMIT 1 OFFSET {MAX_RELATED_ROWS})"
        " IS NOT NULL"
    )


_LIMIT_CHECKS: Final = [
    _too_many_bytes_sql("body_size", "mqlite_messages"),
    _too_many_bytes_sql("body_size", "mqlite_finished"),
    _too_many_rows_sql("mqlite_failures"),
    _too_many_rows_sql(_JOBS_WITH_PREDECESSORS),
    _too_many_rows_sql(_JOBS_WITH_DEPENDENTS),
    _too_many_rows_sql(_JOBS_WITH_CHECKPOINTS),
    _too_many_bytes_sql("length(c.value)", _JOBS_WITH_CHECKPOINTS),
]
"""Each condition has one parameter: the chunk's sequence numbers as a JSON list."""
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
