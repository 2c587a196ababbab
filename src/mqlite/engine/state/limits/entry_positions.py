"""Decides a job's position in its queue, once its concurrency or rate limit lets it run.

While a job waits for its limit, receivers cannot get it. When the limit lets it run, it *enters*
the queue. If it kept its original position, one limit's backlog would delay all later jobs. If it
went to the end, it would wait for the whole queue. So it enters near the front, behind two jobs
that have no limit. If `U` is such an unlimited job and `E` is the entering job, the queue `U U U U`
becomes `U U E U U`.

A position is a time, in the column `sort_at`. Receivers get messages of equal priority in order of
`sort_at`, and then of their sequence numbers (`seq`). The generator here yields SQL for the
database backend to run, and is sent the resulting rows.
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
"""Selects the messages that receivers would get next from the queue `?1`, among those with the
priority `?2`. Each row has the key of the job's limit, if there is one.

`head = 1` excludes messages that wait behind an earlier one of their FIFO group. `sort_at > 0`
excludes messages that have no position, and are ordered only by `seq`.
"""
MOVE_AHEAD: Final = Sql.write(
    "UPDATE mqlite_messages SET sort_at = sort_at - 1 WHERE seq IN (SELECT value FROM json_each(?))"
)
"""Moves the given messages one millisecond toward the front of their queue."""

QueueIdAndPriority = tuple[int, int]
SortAtBySeq = dict[int, int]


def choose_entry_positions(
    entering_jobs: Mapping[QueueIdAndPriority, SortAtBySeq],
) -> OperationSteps[defaultdict[int, list[int]]]:
    """Chooses the entry position for each queue and priority.

    `entering_jobs` has the jobs' current positions. The result maps each entry position to the
    sequence numbers of the jobs that enter there. An entry position is a minimum: the caller must
    raise each job's `sort_at` to it, and leave a later `sort_at` as it is.
    """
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
            # Jobs that were enqueued together have the same `sort_at`. Suppose that all the
            # unlimited jobs have 100. An entering job that had 100 or less now gets 100 too. `seq`
            # breaks the tie, so an older entering job would come before all of them. To prevent
            # that, the jobs that must stay ahead move to 99.
            tie_is_possible = min(sort_at_by_seq.values()) <= entry_sort_at
            if tie_is_possible:
                seqs_to_move_ahead += [
                    seq for seq, sort_at, _ in front[:entry_index] if sort_at == entry_sort_at
                ]
        seqs_by_min_sort_at[entry_sort_at] += sort_at_by_seq.keys()
    if seqs_to_move_ahead:
        # Lock the messages first. Those that another transaction has locked are not moved.
        locked_rows = yield Statement(LOCK_DEFERRED_OR_ACTIVE, (json.dumps(seqs_to_move_ahead),))
        yield ExecuteMany(MOVE_AHEAD, [(json.dumps([seq for seq, _, _, _ in locked_rows]),)])
    return seqs_by_min_sort_at
