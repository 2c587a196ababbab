"""Cancels *superseded* jobs: those for which a later job with the same debounce key exists.

Debouncing turns repeated enqueues with the same key into one job: each enqueue is merged into the
job that is still waiting. If that is not possible, for example because the job is running, the
enqueue creates a new job: the older job's *successor*. The older job must then not be retried.
Otherwise it could run after its successor, and overwrite the successor's work using old arguments.

The generators here yield SQL for the store to run; see `engine/steps.py`. A job's `seq` is the
sequence number of its message.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from mqlite.engine.catalog import Queue
from mqlite.engine.effects import CountMessageEvent
from mqlite.engine.state import follow_ups, removal
from mqlite.engine.state.jobs import waits
from mqlite.engine.state.message_refs import MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import IN_APP_TRANSACTION, GetQueueById, OperationSteps, Statement

SELECT_SUCCESSORS: Final = Sql.no_lock("""
    SELECT j.job_id, (
        SELECT n.job_id FROM mqlite_jobs AS n
         WHERE n.debounce_key = CASE WHEN j.debounce_key = '' THEN j.unique_key ELSE j.debounce_key END
           AND n.debounce_key <> '' AND n.queue_id = j.queue_id AND n.seq > j.seq
         ORDER BY n.seq LIMIT 1)
      FROM mqlite_jobs AS j
     WHERE j.seq IN (SELECT value FROM json_each(?)) AND j.debounce_key || j.unique_key <> ''
""")
"""Selects the id of each given job `j`, with the id of its successor `n` or NULL. A debounce key is
simply the unique key of a debounced job. So `n` can also supersede a job that was not debounced, if
that job has the same unique key."""
SELECT_UNFINISHED: Final = Sql.no_lock("""
    SELECT seq, job_id FROM mqlite_jobs
     WHERE job_id IN (SELECT value FROM json_each(?)) AND forget_at + 0 = 0
""")
"""Selects those of the given jobs that have not ended, for which `forget_at` is still 0. The `+ 0`
keeps the planner from choosing a worse index."""
_HAS_RUN: Final = f"delivery_count > 0 OR {waits.HAS_CHECKPOINTS_SQL}"
"""SQL for whether a message's job has been delivered, or has saved progress in an earlier run."""
LOCK_MESSAGES: Final = Sql.skip_locked(f"""
    SELECT queue_id, state, {_HAS_RUN}, {MESSAGE_REF_COLUMNS} FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?))
""")


def find_successor_ids(seqs: Sequence[int]) -> OperationSteps[dict[str, str]]:
    """Maps the id of each superseded job among these to the id of its successor."""
    rows = (yield Statement(SELECT_SUCCESSORS, (json.dumps(seqs),))) if seqs else []
    return {job_id: successor for job_id, successor in rows if successor}


def cancel_if_superseded(seqs: Sequence[int]) -> OperationSteps[None]:
    """Cancels each of these jobs that is superseded. Call it when their attempts have just ended
    without finishing them."""
    successor_by_job_id = yield from find_successor_ids(seqs)
    yield from cancel_superseded_jobs(successor_by_job_id)


def cancel_after_enqueue(older_job_ids: Collection[str]) -> OperationSteps[None]:
    """Cancels each of these jobs that a newly enqueued job supersedes, with two exceptions:

    - A running job finishes its attempt.
    - A job that has never started still gets its first attempt. Such a job can have a successor if,
      for example, it had reached its maximum debounce wait, so that the enqueue was not merged.
    """
    if not older_job_ids:
        return
    if (yield IN_APP_TRANSACTION):
        # The application's transaction can stay open for long, and so must not lock the messages.
        # Store a follow-up instead: a note to call this function again after the commit.
        yield from follow_ups.record(follow_ups.CANCEL_IF_SUPERSEDED, older_job_ids)
        return
    rows = yield Statement(SELECT_UNFINISHED, (json.dumps([*older_job_ids]),))
    successor_by_job_id = yield from find_successor_ids([seq for seq, _ in rows])
    yield from cancel_superseded_jobs(successor_by_job_id, include_unstarted=False)


def cancel_superseded_jobs(
    successor_by_job_id: Mapping[str, str], *, include_unstarted: bool = True
) -> OperationSteps[None]:
    """Cancels the jobs whose ids are the keys of the mapping. Jobs that have never started are
    canceled only if `include_unstarted` is set.

    A running job is not canceled here, but when its attempt ends. To make sure of that, this
    transaction locks the row of the job's message. The transaction that ends the attempt must wait
    for the same lock, and so cannot miss the successor.
    """
    if not successor_by_job_id:
        return
    unfinished = yield Statement(SELECT_UNFINISHED, (json.dumps([*successor_by_job_id]),))
    unhandled_id_by_seq = dict(unfinished)
    # This statement skips the messages that another transaction has locked.
    locked_rows = yield Statement(LOCK_MESSAGES, (json.dumps([*unhandled_id_by_seq]),))
    for queue_id, state, has_run, *ref_columns in locked_rows:
        ref = MessageRef(*ref_columns)
        del unhandled_id_by_seq[ref.seq]
        queue: Queue | None = yield GetQueueById(queue_id)
        is_running_or_dead = state in ("locked", "dead_lettered")
        if queue is None or is_running_or_dead:
            continue
        # A requeued dead letter has started too, although its delivery count was reset.
        has_started = has_run or ref.dead_lettered_at
        if has_started or include_unstarted:
            successor_id = successor_by_job_id[ref.job_id]
            reason = f"superseded by job {successor_id}, a later call with its debounce key"
            yield from removal.finish_messages(queue, [ref], "canceled", reason)
            yield CountMessageEvent("canceled", queue_id)
    # Another transaction has locked the messages of the remaining jobs, so try again shortly.
    yield from follow_ups.record_retry(
        follow_ups.CANCEL_IF_SUPERSEDED, unhandled_id_by_seq.values()
    )
