"""Cancels *superseded* jobs: those for which a later job with the same debounce key exists.

A superseded job must not start another attempt. Its old arguments could overwrite the work that the
later job has done with newer ones.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from mqlite.engine.catalog import Queue
from mqlite.engine.state import follow_ups, removal, waits
from mqlite.engine.state.fifo import REF, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import IN_CALLER, Event, QueueById, Statement, Steps

SELECT_SUCCESSORS: Final = Sql.no_lock("""
    SELECT j.job_id, (
        SELECT n.job_id FROM mqlite_jobs AS n
         WHERE n.debounce_key = CASE WHEN j.debounce_key = '' THEN j.unique_key ELSE j.debounce_key END
           AND n.debounce_key <> '' AND n.queue_id = j.queue_id AND n.seq > j.seq
         ORDER BY n.seq LIMIT 1)
      FROM mqlite_jobs AS j
     WHERE j.seq IN (SELECT value FROM json_each(?)) AND j.debounce_key || j.unique_key <> ''
""")
SELECT_UNFINISHED: Final = Sql.no_lock("""
    SELECT seq, job_id FROM mqlite_jobs
     WHERE job_id IN (SELECT value FROM json_each(?)) AND forget_at + 0 = 0
""")
LOCK_MESSAGES: Final = Sql.skip_locked(f"""
    SELECT queue_id, state, delivery_count > 0 OR {waits.HAS_STEPS}, {REF} FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?))
""")


def successors(seqs: Sequence[int]) -> Steps[dict[str, str]]:
    """Maps the id of each superseded job among these to the id of its successor."""
    rows = (yield Statement(SELECT_SUCCESSORS, (json.dumps(seqs),))) if seqs else []
    return {job_id: successor for job_id, successor in rows if successor}


def cancel_replaced(seqs: Sequence[int]) -> Steps[None]:
    """Cancels the superseded jobs among these, which have just ended an attempt and wait for
    another."""
    yield from cancel((yield from successors(seqs)))


def retire(ids: Collection[str]) -> Steps[None]:
    """Cancels those of the jobs that a newly enqueued job supersedes. A running job may finish its
    attempt. A job that has never started is spared too: it has reached its maximum debounce wait,
    and gets its first attempt."""
    if not ids:
        return
    if (yield IN_CALLER):
        yield from follow_ups.record("superseded", ids)
        return
    rows = yield Statement(SELECT_UNFINISHED, (json.dumps([*ids]),))
    yield from cancel((yield from successors([seq for seq, _ in rows])), unstarted=False)


def cancel(replaced: Mapping[str, str], *, unstarted: bool = True) -> Steps[None]:
    """Cancels the waiting jobs in a result of `successors`. Jobs that have had no attempt are
    canceled only if `unstarted` is set.

    A running job is not canceled, but its row stays locked until the commit, so that its settlement
    sees the successor.
    """
    if not replaced:
        return
    unfinished = dict((yield Statement(SELECT_UNFINISHED, (json.dumps([*replaced]),))))
    for queue_id, state, started, *row in (
        yield Statement(LOCK_MESSAGES, (json.dumps([*unfinished]),))
    ):
        ref = MessageRef(*row)
        del unfinished[ref.seq]
        queue: Queue | None = yield QueueById(queue_id)
        is_waiting = state not in ("locked", "dead_lettered")
        if queue is not None and is_waiting and (unstarted or started or ref.dead_lettered_at):
            reason = f"superseded by job {replaced[ref.job_id]}, a later call with its debounce key"
            yield from removal.finish(queue, [ref], "canceled", reason)
            yield Event("canceled", queue_id)
    yield from follow_ups.retry("superseded", unfinished.values())
