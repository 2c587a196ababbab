"""Removes messages from the live queue, by dead-lettering or deleting them."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final, Literal

from mqlite.engine import content
from mqlite.engine.catalog import Queue
from mqlite.engine.state import canceled_steps, failure_history, fifo, finished, job_state
from mqlite.engine.state.fifo import MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import NOW, Event, Many, Steps
from mqlite.types.activity import AttemptReport

MAX_DELIVERIES: Final = "MaxDeliveryCountExceeded"
TTL_EXPIRED: Final = "TTLExpired"
APP_REQUESTED: Final = "AppRequested"

DEAD_LETTER: Final = Sql.write(
    """
    UPDATE mqlite_messages
       SET state = 'dead_lettered', line = NULL, head = 1, lock_token = NULL, locked_until = 0,
           failure_count = failure_count + ?, dead_letter_reason = ?,
           dead_letter_description = coalesce(?, dead_letter_description),
           dead_lettered_at = ?
     WHERE seq = ?
    """,
    diagnostics=True,
)
DELETE: Final = Sql.write("DELETE FROM mqlite_messages WHERE seq = ?")
DELETE_SEVERAL: Final = Sql.write("""
    DELETE FROM mqlite_messages WHERE seq IN (SELECT value FROM json_each(?))
""")


def dead_letter(
    queue_id: int,
    refs: Sequence[MessageRef],
    reason: str,
    *,
    description: str | None = None,
    failures: int = 0,
    at: int = 0,
) -> Steps[None]:
    """Move live messages of one queue to the dead letters, adding to their failure count. `at` is
    the time of the recorded rejection that causes this, by which it is found again."""
    now: int = at or (yield NOW)
    yield Many(DEAD_LETTER, [(failures, reason, description, now, ref.seq) for ref in refs])
    yield Event("dead_lettered", queue_id, len(refs))
    why = description if reason == MAX_DELIVERIES else description and f"{reason}: {description}"
    yield from end_jobs(refs, "failed", why or reason)
    yield from fifo.leave(queue_id, [ref.line for ref in refs])


def end_jobs(
    refs: Sequence[MessageRef],
    ending: job_state.Ending,
    error: str = "",
    reports: Mapping[int, AttemptReport] | None = None,
    results: Mapping[int, str] | None = None,
) -> Steps[None]:
    """End the jobs of messages that leave, and remove the messages of those that this cancels."""
    if seqs := [ref.seq for ref in refs if ref.job_id]:
        error = failure_history.shortened(error)
        canceled = yield from job_state.end(seqs, ending, error, reports, results)
        yield from remove_canceled(canceled)


def remove_canceled(by_queue: Mapping[int, Sequence[MessageRef]]) -> Steps[None]:
    """Delete the messages of jobs that were canceled because one before them did not complete."""
    yield from canceled_steps.keep([ref.seq for refs in by_queue.values() for ref in refs])
    for queue_id, refs in by_queue.items():
        yield from remove(queue_id, refs)
        yield Event("canceled", queue_id, len(refs))


def delete(refs: Sequence[MessageRef]) -> Many:
    """Deletes the rows of messages, and nothing that hangs on them."""
    return delete_numbers([ref.seq for ref in refs])


def delete_numbers(seqs: Sequence[int]) -> Many:
    if len(seqs) == 1:  # a list of one takes five times as long
        return Many(DELETE, [(seqs[0],)])
    return Many(DELETE_SEVERAL, [(json.dumps(seqs),)])


def discard(refs: Sequence[MessageRef]) -> Steps[None]:
    """Delete messages whose queue is deleted, and their payloads where nothing else refers to
    them."""
    yield from end_jobs(refs, "canceled", "its queue was deleted")
    yield delete(refs)
    yield from forget(refs)


def forget(refs: Sequence[MessageRef]) -> Steps[None]:
    """Delete what hangs on messages whose rows are deleted."""
    yield from failure_history.forget_all(refs)
    yield from content.drop([ref.payload_id for ref in refs])


def gone(queue_id: int, refs: Sequence[MessageRef]) -> Steps[None]:
    """After the rows of messages were deleted: nothing hangs on them any more, and others follow in
    their lines."""
    yield from forget(refs)
    yield from fifo.leave(queue_id, [ref.line for ref in refs])


def remove(queue_id: int, refs: Sequence[MessageRef]) -> Steps[None]:
    """Delete messages of a live queue whose jobs, if any, have ended."""
    yield delete(refs)
    yield from gone(queue_id, refs)


def finish(
    queue: Queue,
    refs: Sequence[MessageRef],
    outcome: Literal["completed", "canceled"],
    reason: str = "",
    *,
    keys_only: bool = False,
    reports: Mapping[int, AttemptReport] | None = None,
    results: Mapping[int, str] | None = None,
) -> Steps[None]:
    """Remove messages that are done with. What is retained of them is kept apart, with the
    `reason`, where nothing of the live queue looks. For `keys_only` see `finished.retain`. Jobs
    keep the `results` and the `reports` of their last attempts, given by sequence number."""
    unkept = yield from finished.retain(queue, refs, outcome, reason, keys_only=keys_only)
    yield from end_jobs(refs, outcome, reason, reports, results)
    yield delete(refs)
    yield from forget(unkept)
    yield from fifo.leave(queue.id, [ref.line for ref in refs])
