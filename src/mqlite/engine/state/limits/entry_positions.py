"""Decides where a job enters its queue after it has waited for a concurrency or rate limit.

If such jobs kept their original positions, one limit's backlog would delay all later jobs. If they
went to the end, each would wait for the whole queue. So they enter near the front, behind a few
jobs that have no limit.

A position is a time, in the column `sort_at`: messages of equal priority are claimed in order of
`sort_at`, and then of their sequence numbers (`seq`). The generator here yields SQL for the store
to run; see `engine/steps.py`.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from mqlite.engine.state.limits.slot_queries import LOCK_DEFERRED_OR_ACTIVE, select_each
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    ExecuteMany,
    OperationSteps,
    Statement,
)

_UNLIMITED_JOBS_AHEAD: Final = 2
"""How many jobs without a limit stay ahead of an entering job."""
_SEARCH_DEPTH: Final = 64
"""How many messages at the front of a queue are searched for those jobs."""

SELECT_QUEUE_FRONT: Final = Sql.no_lock(f"""
    SELECT seq, sort_at, (SELECT j.limit_key FROM mqlite_jobs AS j WHERE j.seq = m.seq)
      FROM mqlite_messages AS m
     WHERE queue_id = ?1 AND state = 'active' AND head = 1 AND priority = ?2 AND sort_at > 0
     ORDER BY sort_at, seq LIMIT {_SEARCH_DEPTH}
""")
"""Selects the first claimable messages of the queue `?1` with the priority `?2`, each with its
job's limit key. `head = 1` excludes messages that their FIFO group blocks, and `sort_at > 0` those
that are ordered only by `seq`."""
MOVE_AHEAD: Final = Sql.write(
    "UPDATE mqlite_messages SET sort_at = sort_at - 1 WHERE seq IN (SELECT value FROM json_each(?))"
)

QueueIdAndPriority = tuple[int, int]
SortAtBySeq = dict[int, int]


def choose_entry_positions(
    entering_jobs: Mapping[QueueIdAndPriority, SortAtBySeq],
) -> OperationSteps[defaultdict[int, list[int]]]:
    """Takes jobs with their current positions, and returns their sequence numbers grouped by the
    minimum `sort_at` that the caller must give them."""
    now: int = yield GET_TIME
    seqs_by_min_sort_at: defaultdict[int, list[int]] = defaultdict(list)
    seqs_to_move_ahead: list[int] = []
    queue_fronts = yield from select_each(SELECT_QUEUE_FRONT, [*entering_jobs])
    for sort_at_by_seq, front in zip(entering_jobs.values(), queue_fronts, strict=True):
        unlimited_indexes = [
            index for index, (_, _, limit_key) in enumerate(front) if not limit_key
        ]
        entry_sort_at = now  # the end of the queue, if it has too few unlimited jobs
        if len(unlimited_indexes) > _UNLIMITED_JOBS_AHEAD:
            # Enter just ahead of the next unlimited job.
            entry_index = unlimited_indexes[_UNLIMITED_JOBS_AHEAD]
            _, overtaken_sort_at, _ = front[entry_index]
            entry_sort_at = min(overtaken_sort_at, now)
            # Jobs that were enqueued together have the same `sort_at`. The entering job gets that
            # value too, and would win the tie because it is older. So move the jobs that should
            # precede it ahead by 1 ms.
            if min(sort_at_by_seq.values()) <= entry_sort_at:
                seqs_to_move_ahead += [
                    seq for seq, sort_at, _ in front[:entry_index] if sort_at == entry_sort_at
                ]
        seqs_by_min_sort_at[entry_sort_at] += sort_at_by_seq.keys()
    if seqs_to_move_ahead:
        locked_rows = yield Statement(LOCK_DEFERRED_OR_ACTIVE, (json.dumps(seqs_to_move_ahead),))
        yield ExecuteMany(MOVE_AHEAD, [(json.dumps([seq for seq, _, _, _ in locked_rows]),)])
    return seqs_by_min_sort_at
