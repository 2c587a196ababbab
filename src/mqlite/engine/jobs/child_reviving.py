"""Revives a canceled child job, so that its parent's gather can still succeed.

The child's message comes from the copy that `canceled_dependents.keep_messages_of_children` made,
or that its queue has retained.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from mqlite.engine import columns, lookups, markers
from mqlite.engine.effects import CountMessageEvent
from mqlite.engine.messages import redriving
from mqlite.engine.state.jobs import canceled_dependents, job_ending
from mqlite.engine.statements import Sql, in_list, no_index, no_text_index
from mqlite.engine.steps import (
    GET_TIME,
    ExecuteMany,
    GetQueueById,
    OperationSteps,
    Statement,
    fetch,
)
from mqlite.errors import InvalidArgument

_LINKED_PHASE: Final = "(SELECT a.phase FROM mqlite_jobs AS a WHERE a.job_id = d.after_id)"
LOCK_CANCELED_CHILDREN: Final = Sql.for_update(f"""
    SELECT job_id, seq, queue_id,
           (SELECT f.queue_id FROM mqlite_finished AS f WHERE f.seq = j.seq),
           (SELECT d.after_id FROM mqlite_dependencies AS d
             WHERE {lookups.rarely_equal("d.job_id", "j.job_id")} AND {_LINKED_PHASE} IS NULL LIMIT 1),
           (SELECT d.after_id FROM mqlite_dependencies AS d
             WHERE {lookups.rarely_equal("d.job_id", "j.job_id")} AND d.{markers.IS_PREDECESSOR}
               AND (j.if_failed = 1 OR {_LINKED_PHASE} <> 'completed') LIMIT 1),
           (SELECT s.id FROM mqlite_slots AS s WHERE s.seq = j.seq AND s.seq IS NOT NULL)
      FROM mqlite_jobs AS j
     WHERE {in_list("job_id")} AND {no_text_index("phase")} = 'canceled' AND (
        SELECT m.seq FROM mqlite_dependencies AS d
         {lookups.join("mqlite_jobs AS parent", "parent.job_id = d.job_id")}
         {lookups.join("mqlite_messages AS m", "m.seq = parent.seq")}
         WHERE {lookups.rarely_equal("d.after_id", "j.job_id")} AND d.{markers.without_index(markers.IS_CHILD)} LIMIT 1) IS NOT NULL
""")
"""Selects a `_CanceledChild` for each given job that has a parent which can still run."""
SELECT_CANCELED_WITH_PARENT: Final = Sql.no_lock(f"""
    SELECT child.job_id FROM mqlite_dependencies AS d
     {lookups.join("mqlite_jobs AS child", "child.job_id = d.after_id")}
     WHERE {in_list("d.job_id")}{lookups.expect_few("d.place")} AND d.{markers.IS_CHILD}
       AND child.error = '{canceled_dependents.PARENT_CANCELED_ERROR}'
""")
KEEP_AS_DEPENDENTS: Final = Sql.write(
    f"UPDATE mqlite_finished SET queue_id = {markers.KEPT_DEPENDENT_QUEUE_ID} WHERE {in_list('seq')}"
)
END_INTERRUPTION: Final = Sql.write(
    f"UPDATE mqlite_jobs SET lease_until = 0 WHERE {in_list('seq')} AND {no_index('lease_until')} > 0 RETURNING queue_name"
)
INSERT_DEAD_LETTERS: Final = Sql.write(f"""
    INSERT INTO mqlite_messages (
        seq, queue_id, state, head, sort_at, visible_at, enqueued_at, ttl_ms, expires_at, job_id,
        {columns.SENDER_COLUMN_LIST})
    SELECT seq, ?, 'dead_lettered', 1, 0, 0, ?, 0, 0,
           (SELECT j.job_id FROM mqlite_jobs AS j WHERE j.seq = kept.seq), {columns.SENDER_COLUMN_LIST}
      FROM mqlite_finished AS kept WHERE {in_list("seq")}
""")


class _CanceledChild(NamedTuple):
    id: str
    seq: int
    queue_id: int
    copy_queue_id: int | None
    """The queue id in the copy of its message, which is 0 for a canceled dependent."""
    deleted_input_id: str | None
    """A predecessor or child that no longer exists."""
    undecided_predecessor_id: str | None
    """A predecessor that may keep the job from running."""
    held_slot_id: int | None


def revive(job_id: str) -> OperationSteps[dict[str, int]]:
    """Revives a canceled child, and the descendants that were canceled with it. Returns their
    sequence numbers by id, which the caller must pass to `restore_dependents`.

    Does nothing for another job. Raises InvalidArgument if one of the jobs cannot run again.
    """
    seq_by_job_id: dict[str, int] = {}
    generation = [job_id]
    while generation:
        children = yield from fetch(_CanceledChild, LOCK_CANCELED_CHILDREN, json.dumps(generation))
        children = [child for child in children if child.id not in seq_by_job_id]
        seq_by_job_id |= {child.id: child.seq for child in children}
        children = [
            child for child in children if child.copy_queue_id != markers.KEPT_DEPENDENT_QUEUE_ID
        ]
        if not children:
            break
        for child in children:
            if obstacle := _find_obstacle(child):
                whose = "" if child.id == job_id else f" without job {child.id!r}"
                raise InvalidArgument(
                    f"job {job_id!r} is canceled, and cannot be retried{whose}: {obstacle}"
                )
        seqs_json = json.dumps([child.seq for child in children])
        # Workers remember the ids of canceled jobs, and must read them again.
        for (queue_name,) in {*(yield Statement(END_INTERRUPTION, (seqs_json,)))}:
            yield job_ending.running_job_canceled_signal(queue_name)
        # `restore_dependents` decides about the children that depend on a predecessor's outcome.
        yield ExecuteMany(KEEP_AS_DEPENDENTS, [(seqs_json,)])
        yield from _requeue([child for child in children if not child.undecided_predecessor_id])
        parent_ids = json.dumps([child.id for child in children])
        generation = [
            id_ for (id_,) in (yield Statement(SELECT_CANCELED_WITH_PARENT, (parent_ids,)))
        ]
    return seq_by_job_id


def _find_obstacle(child: _CanceledChild) -> str:
    if child.copy_queue_id is None:
        return "its arguments are gone; enqueue its parent again"
    if child.deleted_input_id:
        return f"it needs the result of job {child.deleted_input_id!r}, which is no longer retained"
    if child.held_slot_id:
        return "it holds a slot of its limit until its worker has stopped it; try again shortly"
    return ""


def _requeue(children: Sequence[_CanceledChild]) -> OperationSteps[None]:
    """Puts the messages back by way of a redrive, which applies FIFO groups and limits."""
    now: int = yield GET_TIME
    for queue_id in sorted({child.queue_id for child in children}):
        in_queue = [child for child in children if child.queue_id == queue_id]
        if not (queue := (yield GetQueueById(queue_id))):
            raise InvalidArgument(
                f"job {in_queue[0].id!r} cannot be retried: its queue was deleted"
            )
        seqs = [child.seq for child in in_queue]
        yield ExecuteMany(INSERT_DEAD_LETTERS, [(queue_id, now, json.dumps(seqs))])
        yield from canceled_dependents.delete_kept_messages(seqs)
        rows = yield Statement(redriving.LOCK_CHOSEN_DEAD, (json.dumps(seqs), queue_id))
        yield from redriving.redrive_in_place(
            queue, [*map(redriving.LockedDeadLetter.from_row, rows)]
        )
        yield CountMessageEvent("restored", queue_id, len(seqs))
