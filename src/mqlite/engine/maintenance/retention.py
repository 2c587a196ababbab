"""Limits dead letters by age, count and size, deleting the oldest first.

Each transaction deletes one *chunk* of dead letters. Chunks are small, so that other writers never
wait long.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. A `TransactionPlan` yields whole operations instead, each of which is one transaction. After
the commit, `CountMessageEvent` updates a metric.
"""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple

from mqlite.engine.catalog import Queue, all_queues
from mqlite.engine.state import chunks, removal
from mqlite.engine.state.fifo import MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    CountMessageEvent,
    OperationSteps,
    Statement,
    TransactionPlan,
    operation,
)
from mqlite.types.integers import MAX_INT64

CHUNK_SIZE: Final = 1000
CHUNKS_PER_PASS: Final = 100
"""One pass deletes at most about `CHUNKS_PER_PASS * CHUNK` dead letters from each queue."""

SELECT_FIRST_WITHIN_MAX_AGE: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' AND enqueued_at >= ? ORDER BY seq LIMIT 1
""")
"""Selects the first dead letter that was enqueued at or after the cutoff time."""
LAST_DEAD_BEFORE: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' AND seq < ? AND enqueued_at < ?
     ORDER BY seq DESC LIMIT 1
""")
"""Selects the last dead letter that has a lower sequence number than the given one, and was
enqueued before the cutoff time."""
NTH_NEWEST_DEAD: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' ORDER BY seq DESC LIMIT 1 OFFSET ?
""")
"""Skips the given number of newest dead letters, and selects the next one."""
FIRST_OVER_BYTES: Final = Sql.no_lock("""
    SELECT max(seq) FROM (
        SELECT seq, sum(body_size) OVER (ORDER BY seq DESC) AS total FROM mqlite_messages
         WHERE queue_id = ? AND state = 'dead_lettered') AS dead
     WHERE total > ?
""")
"""Adds up body sizes from the newest dead letter backwards, and selects the first at which the sum
exceeds the limit."""
SELECT_DEAD_UP_TO: Final = Sql.skip_locked(f"""
    SELECT {MESSAGE_REF_COLUMNS} FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' AND seq <= ? ORDER BY seq LIMIT ?
""")


class DeadLetterLimits(NamedTuple):
    """Limits on a queue's dead letters; 0 means unlimited."""

    max_age_ms: int = 0
    max_count: int = 0
    max_bytes: int = 0


def effective_limit(own: int, inherited: int) -> int:
    """Returns a queue's limit: `own` if positive, 0 (unlimited) if negative, and `inherited` if
    0."""
    return max(own, 0) if own else inherited


def delete_excess_dead_letters(defaults: DeadLetterLimits) -> TransactionPlan[None]:
    """Deletes the excess dead letters of all queues. `defaults` has the limits for queues that set
    none."""
    queues: list[Queue] = yield all_queues()
    for queue in queues:
        config = queue.config
        bounds = DeadLetterLimits(
            effective_limit(config.dlq_max_age_ms, defaults.max_age_ms),
            effective_limit(config.dlq_max_count, defaults.max_count),
            effective_limit(config.dlq_max_bytes, defaults.max_bytes),
        )
        if not any(bounds):
            continue
        last_excess_seq: int = yield find_excess(queue, bounds)
        # `quota` is how many more dead letters this pass may delete from the queue, and is 0 if no
        # excess is left. `size` is the chunk size, which shrinks if the disk is too full.
        quota, size = CHUNKS_PER_PASS * CHUNK_SIZE if last_excess_seq else 0, CHUNK_SIZE
        while quota > 0:
            chunk = partial(delete_up_to, queue.id, last_excess_seq)
            (deleted, more), size = yield from chunks.run_chunk_shrinking_on_full_disk(chunk, size)
            quota = quota - deleted if more else 0


@operation(read_only=True)
def find_excess(queue: Queue, bounds: DeadLetterLimits) -> OperationSteps[int]:
    """Returns the sequence number of the newest dead letter that exceeds a limit, or 0 if none
    does. That dead letter and all older ones are to be deleted."""
    candidates = [0]
    if bounds.max_age_ms:
        now: int = yield GET_TIME
        cutoff = now - bounds.max_age_ms
        first_young = yield Statement(SELECT_FIRST_WITHIN_MAX_AGE, (queue.id, cutoff))
        first_young_seq = first_young[0][0] if first_young else MAX_INT64
        # Look up the last dead letter that is too old, instead of using `first_young_seq - 1`. A
        # young message between the two could become a dead letter before the deletion runs, and
        # would then be deleted too.
        rows = yield Statement(LAST_DEAD_BEFORE, (queue.id, first_young_seq, cutoff))
        candidates += [row[0] for row in rows]
    if bounds.max_count:
        rows = yield Statement(NTH_NEWEST_DEAD, (queue.id, bounds.max_count))
        candidates += [row[0] for row in rows]
    if bounds.max_bytes:
        rows = yield Statement(FIRST_OVER_BYTES, (queue.id, bounds.max_bytes))
        candidates += [row[0] for row in rows if row[0]]
    return max(candidates)


@operation()
def delete_up_to(
    queue_id: int, last: int, limit: int = CHUNK_SIZE
) -> OperationSteps[tuple[int, bool]]:
    """Deletes a chunk of the oldest dead letters, up to the sequence number `last`. Returns how
    many it deleted, and whether more may be left."""
    rows = yield Statement(SELECT_DEAD_UP_TO, (queue_id, last, limit))
    count = yield from chunks.count_fitting_in_chunk([row[0] for row in rows])
    if count:
        yield from removal.delete_and_clean_up(queue_id, [MessageRef(*row) for row in rows[:count]])
        yield CountMessageEvent("retention_deleted", queue_id, count)
    return count, count < len(rows) or len(rows) == limit
