"""Keeps the messages of the steps that a failure canceled, so that `job_retry` can restore them.

A *step* is a job that was enqueued to run after other jobs, its *predecessors*. A row of
`mqlite_dependencies` with a `place` of 0 or more links the step (`job_id`) to a predecessor
(`after_id`). A job and its message have the same sequence number, `seq`.

A *kept* step has its message in `mqlite_finished` with the queue id 0, so that no queue lists the
message or applies its retention to it. A large body is in a separate *payload* row. Older versions
that share the database do not delete a payload that `mqlite_finished` refers to.

The generators here yield SQL for the store to run; see `engine/steps.py` (its `OperationSteps` type is
unrelated to these steps). In SQL, no-ops such as `+ 0` and `|| ''` keep the planner from choosing a
worse index.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Final

from mqlite.engine import columns, content
from mqlite.engine.statements import Sql
from mqlite.engine.steps import GET_TIME, ExecuteMany, OperationSteps, Statement, operation

_CHUNK: Final = 500
_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"
IS_KEPT_SQL_TEMPLATE: Final = """
    (SELECT f.seq FROM mqlite_finished AS f WHERE f.seq = {}.seq AND f.queue_id + 0 = 0) IS NOT NULL
"""
"""The SQL condition that a job's message is kept. Format it with the job's table alias."""

SELECT_UNSUCCESSFUL_PREDECESSORS: Final = Sql.no_lock(f"""
    SELECT j.seq, a.seq, CASE WHEN a.phase = 'failed' OR {IS_KEPT_SQL_TEMPLATE.format("a")} THEN 1 ELSE 0 END
      FROM mqlite_jobs AS j
     CROSS JOIN mqlite_dependencies AS d ON d.job_id = j.job_id
     CROSS JOIN mqlite_jobs AS a ON a.job_id = d.after_id
     WHERE j.{_SEQ_IN_LIST} AND d.place >= 0 AND a.phase || '' IN ('failed', 'canceled')
""")
"""Selects a row for each failed or canceled predecessor of the given steps: the step's `seq`, the
predecessor's `seq`, and 1 if the predecessor has failed or is kept."""
KEEP_MESSAGES: Final = Sql.write(f"""
    INSERT INTO mqlite_finished (
        seq, queue_id, outcome, finished_at, delivery_count, failure_count, enqueued_at, visible_at,
        ttl_ms, {columns.SENDER_COLUMN_LIST})
    SELECT seq, 0, 'canceled', ?, 0, 0, enqueued_at, visible_at, ttl_ms, {columns.SENDER_COLUMN_LIST}
      FROM mqlite_messages WHERE {_SEQ_IN_LIST}
""")
"""Copies messages to `mqlite_finished`. Parameters: the time and the sequence numbers."""
DELETE_KEPT_MESSAGES: Final = Sql.write(
    f"DELETE FROM mqlite_finished WHERE {_SEQ_IN_LIST} AND queue_id + 0 = 0 RETURNING payload_id"
)
SELECT_KEPT_OR_PREDECESSOR: Final = Sql.no_lock(f"""
    SELECT job_id, workflow FROM mqlite_jobs AS j
     WHERE job_id IN (SELECT value FROM json_each(?)) AND ({IS_KEPT_SQL_TEMPLATE.format("j")} OR (
        SELECT n.seq FROM mqlite_dependencies AS d CROSS JOIN mqlite_jobs AS n ON n.job_id = d.job_id
         WHERE d.after_id = j.job_id AND {IS_KEPT_SQL_TEMPLATE.format("n")} LIMIT 1) IS NOT NULL)
""")
"""Selects each given job that is a kept step, or a direct predecessor of a kept step."""
SELECT_RETRYABLE: Final = Sql.no_lock("""
    SELECT j.seq FROM mqlite_jobs AS j
     WHERE j.workflow = ?1 AND j.followed + j.step > 0
       AND 0 < (SELECT m.dead_lettered_at FROM mqlite_messages AS m WHERE m.seq = j.seq) LIMIT 1
""")
"""Finds a job of the workflow that may yet be retried, because its message is a dead letter, or was
one and may fail again. In both cases, `dead_lettered_at` is above 0.

A *workflow* is a set of jobs connected by dependencies. `followed + step > 0` means that a job is a
predecessor or a step. The query needs that condition to use the index of workflows, which covers
only such jobs.
"""
SELECT_ORPHANS: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_finished AS f
     WHERE queue_id = 0 AND (SELECT j.seq FROM mqlite_jobs AS j WHERE j.seq = f.seq) IS NULL LIMIT ?
""")


def keep_messages_for_retry(seqs: Sequence[int]) -> OperationSteps[None]:
    """Keeps the message of each of these steps that depends, directly or indirectly, on a failed
    job. Call it after the steps are canceled and before their messages are deleted."""
    if not seqs:
        return
    steps_by_predecessor: dict[int, list[int]] = defaultdict(list)
    pending = []
    for seq, predecessor, caused_by_failure in (
        yield Statement(SELECT_UNSUCCESSFUL_PREDECESSORS, (json.dumps(seqs),))
    ):
        steps_by_predecessor[predecessor].append(seq)
        if caused_by_failure:
            pending.append(seq)
    # `pending` has the steps whose own predecessor failed or is kept. Keep these steps, and all the
    # steps that come after them.
    to_keep = set()
    while pending:
        to_keep.add(seq := pending.pop())
        pending += steps_by_predecessor.pop(seq, ())
    if to_keep:
        now: int = yield GET_TIME
        yield ExecuteMany(KEEP_MESSAGES, [(now, json.dumps([*to_keep]))])


def delete_kept_messages(seqs: Sequence[int]) -> OperationSteps[None]:
    """Deletes the kept messages of these jobs, if there are any."""
    if seqs:
        rows = yield Statement(DELETE_KEPT_MESSAGES, (json.dumps(seqs),))
        yield from content.delete_unreferenced_payloads([payload_id for (payload_id,) in rows])


def find_jobs_needed_for_retry(ids: Collection[str]) -> OperationSteps[set[str]]:
    """Returns the ids of those finished jobs that a retry may need: kept steps, which it restores,
    and their predecessors, whose results are their inputs."""
    rows = (yield Statement(SELECT_KEPT_OR_PREDECESSOR, (json.dumps([*ids]),))) if ids else []
    if not (workflows := [*{workflow for _, workflow in rows}]):
        return set()
    row_lists = yield tuple(Statement(SELECT_RETRYABLE, (workflow,)) for workflow in workflows)
    retryable_workflows = {
        workflow for workflow, jobs in zip(workflows, row_lists, strict=True) if jobs
    }
    return {id_ for id_, workflow in rows if workflow in retryable_workflows}


@operation()
def drop_orphaned_steps() -> OperationSteps[int]:
    """Deletes a chunk of kept messages whose jobs no longer exist, and returns how many. Version
    0.2, which may share the database, deletes jobs without deleting their kept messages."""
    rows = yield Statement(SELECT_ORPHANS, (_CHUNK,))
    yield from delete_kept_messages([seq for (seq,) in rows])
    return len(rows)
