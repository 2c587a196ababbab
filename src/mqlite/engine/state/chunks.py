"""Sizes the chunks of bulk actions and maintenance, each of which is one transaction.

A chunk must not hold the write lock for long, and must fit into the space that a full disk has left
for the write-ahead log.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from mqlite.engine.statements import Sql
from mqlite.engine.steps import Operation, Plan, Statement, Steps
from mqlite.errors import Unavailable

T = TypeVar("T")

MAX_BYTES: Final = 32 * 1024 * 1024
MAX_RELATED: Final = 4_000
"""The most related rows of each kind that a chunk may have: failures, predecessors, followers or
checkpoints."""
_DIVISOR: Final = 4

_THESE: Final = "seq IN (SELECT value FROM json_each(?))"
_DEPENDENCIES: Final = "mqlite_jobs AS j CROSS JOIN mqlite_dependencies AS d ON d.{} = j.job_id"
_STEPS: Final = "mqlite_jobs AS j CROSS JOIN mqlite_checkpoints AS c ON c.job_id = j.job_id"
_MEASURES: Final = [
    *(
        f"(SELECT coalesce(sum(body_size), 0) FROM {table} WHERE {_THESE}) > {MAX_BYTES}"
        for table in ("mqlite_messages", "mqlite_finished")
    ),
    *(
        f"(SELECT 1 FROM {rows} WHERE {_THESE} LIMIT 1 OFFSET {MAX_RELATED}) IS NOT NULL"
        for rows in ("mqlite_failures", *map(_DEPENDENCIES.format, ("job_id", "after_id")), _STEPS)
    ),
    f"(SELECT coalesce(sum(length(c.value)), 0) FROM {_STEPS} WHERE {_THESE}) > {MAX_BYTES}",
]
SELECT_HEAVY: Final = Sql.no_lock(f"SELECT 1 WHERE {' OR '.join(_MEASURES)}")


def affordable(seqs: Sequence[int]) -> Steps[int]:
    """Returns how many of these messages or jobs, counted from the first, one transaction may
    handle. That is at least one, unless there are none."""
    if len(seqs) < 2 or not (yield _is_heavy(seqs)):
        return len(seqs)
    number = 1  # Search upwards, because measuring a chunk costs more the larger it is.
    while not (yield _is_heavy(seqs[: 2 * number])) and 2 * number < len(seqs):
        number *= 2
    return number


def _is_heavy(seqs: Sequence[int]) -> Statement:
    return Statement(SELECT_HEAVY, [json.dumps(seqs)] * len(_MEASURES))


def fitting(chunk: Callable[[int], Operation[T]], size: int) -> Plan[tuple[T, int]]:
    """Runs a chunk of this size, and retries with smaller sizes while the disk is too full. Returns
    the result and the size that worked, with which the caller should continue."""
    while True:
        try:
            return (yield chunk(size)), size
        except Unavailable as error:
            if error.reason != "disk_full" or size == 1:
                raise
        size = max(size // _DIVISOR, 1)
