"""Cancels *superseded* jobs: those for which a later job with the same debounce key exists.

Debouncing merges an enqueue into the unstarted job with the same key. If it cannot, it creates a
new job, the older job's *successor*. The older job must then not be retried, because it could
overwrite the successor's work using old arguments.

Terms:
- `seq`: the sequence number of a job's message, which is also the key of the job's row.
- `forget_at`: when a finished job can be deleted; 0 while the job is unfinished.
- follow-up: work that is recorded now and run after the commit; see `state/follow_ups.py`.
- `MessageRef` (columns `MESSAGE_REF_COLUMNS`): a message's sequence number, with its links to other rows.

The generators here yield SQL for the store to run; see `engine/steps.py`. `IN_APP_TRANSACTION` is true
inside an application's own PostgreSQL transaction, which can stay open for long and so must not
lock rows that others need. `CountMessageEvent` updates a metric. In SQL, `+ 0` keeps the planner from choosing
a worse index.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from mqlite.engine.catalog import Queue
from mqlite.engine.state import follow_ups, removal, waits
from mqlite.engine.state.fifo import MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    IN_APP_TRANSACTION,
    CountMessageEvent,
    GetQueueById,
    OperationSteps,
    Statement,
)

SELECT_SUCCESSORS: Final = Sql.no_lock("""
    SELECT j.job_id, (
        SELECT n.job_id FROM mqlite_jobs AS n
         WHERE n.debounce_key = CASE WHEN j.debounce_key = '' THEN j.unique_key ELSE j.debounce_key END
           AND n.debounce_key <> '' AND n.queue_id = j.queue_id AND n.seq > j.seq
         ORDER BY n.seq LIMIT 1)
      FROM mqlite_jobs AS j
     WHERE j.seq IN (SELECT value FROM json_each(?)) AND j.debounce_key || j.unique_key <> ''
""")
"""Selects each given job's id with the id of its successor, or NULL. For a given job without a
debounce key, its unique key is compared with the debounce keys of the later jobs."""
SELECT_UNFINISHED: Final = Sql.no_lock("""
    SELECT seq, job_id FROM mqlite_jobs
     WHERE job_id IN (SELECT value FROM json_each(?)) AND forget_at + 0 = 0
""")
LOCK_MESSAGES: Final = Sql.skip_locked(f"""
    SELECT queue_id, state, delivery_count > 0 OR {waits.HAS_CHECKPOINTS_SQL}, {MESSAGE_REF_COLUMNS} FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?))
""")
"""Locks messages. The third column says whether the job has ever started: it has been delivered, or
it has stored a checkpoint (`HAS_CHECKPOINTS_SQL`)."""


def find_successor_ids(seqs: Sequence[int]) -> OperationSteps[dict[str, str]]:
    """Maps the id of each superseded job among these to the id of its successor."""
    rows = (yield Statement(SELECT_SUCCESSORS, (json.dumps(seqs),))) if seqs else []
    return {job_id: successor for job_id, successor in rows if successor}


def cancel_if_superseded(seqs: Sequence[int]) -> OperationSteps[None]:
    """Cancels each of these jobs that is superseded. Call it when their attempts have just ended
    without finishing them."""
    yield from cancel_superseded_jobs((yield from find_successor_ids(seqs)))


def cancel_after_enqueue(ids: Collection[str]) -> OperationSteps[None]:
    """Cancels each of these jobs that a newly enqueued job supersedes, with two exceptions:

    - A running job finishes its attempt.
    - A job that has never started still gets its first attempt. It can have a successor because,
      for example, it had reached its maximum debounce wait, which prevented merging.
    """
    if not ids:
        return
    if (yield IN_APP_TRANSACTION):
        yield from follow_ups.record("superseded", ids)
        return
    rows = yield Statement(SELECT_UNFINISHED, (json.dumps([*ids]),))
    yield from cancel_superseded_jobs(
        (yield from find_successor_ids([seq for seq, _ in rows])), include_unstarted=False
    )


def cancel_superseded_jobs(
    successor_ids: Mapping[str, str], *, include_unstarted: bool = True
) -> OperationSteps[None]:
    """Cancels the superseded jobs in a result of `find_successor_ids`. Jobs that have never started are
    canceled only if `include_unstarted` is set.

    A running job is not canceled, but its message stays locked until the commit. The transaction
    that ends its attempt needs that lock, and so sees the successor.
    """
    if not successor_ids:
        return
    ids_by_seq = dict((yield Statement(SELECT_UNFINISHED, (json.dumps([*successor_ids]),))))
    for queue_id, state, started, *row in (
        yield Statement(LOCK_MESSAGES, (json.dumps([*ids_by_seq]),))
    ):
        ref = MessageRef(*row)
        del ids_by_seq[ref.seq]
        queue: Queue | None = yield GetQueueById(queue_id)
        awaits_attempt = state not in ("locked", "dead_lettered")
        # A requeued dead letter has started too, although its delivery count was reset.
        if (
            queue is not None
            and awaits_attempt
            and (include_unstarted or started or ref.dead_lettered_at)
        ):
            reason = (
                f"superseded by job {successor_ids[ref.job_id]}, a later call with its debounce key"
            )
            yield from removal.finish_messages(queue, [ref], "canceled", reason)
            yield CountMessageEvent("canceled", queue_id)
    # The remaining jobs were skipped, because another transaction has locked their messages.
    yield from follow_ups.record_retry("superseded", ids_by_seq.values())
