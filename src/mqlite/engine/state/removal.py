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
    """Dead-letters live messages of one queue, and adds `failures` to their failure counts.

    For a rejection that is in the failure history, pass its time as `at`. `failure_causes` matches
    the two by that time.
    """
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
    """Ends the jobs of messages that are being removed, and deletes the messages of the dependent
    jobs that this cancels."""
    if seqs := [ref.seq for ref in refs if ref.job_id]:
        error = failure_history.shortened(error)
        canceled = yield from job_state.end(seqs, ending, error, reports, results)
        yield from remove_canceled(canceled)


def remove_canceled(by_queue: Mapping[int, Sequence[MessageRef]]) -> Steps[None]:
    """Deletes the messages of jobs that were canceled as a consequence of another job's end."""
    yield from canceled_steps.keep([ref.seq for refs in by_queue.values() for ref in refs])
    for queue_id, refs in by_queue.items():
        yield from remove(queue_id, refs)
        yield Event("canceled", queue_id, len(refs))


def delete(refs: Sequence[MessageRef]) -> Many:
    """Returns the step that deletes only the messages' own rows, not their payloads or failures."""
    return delete_numbers([ref.seq for ref in refs])


def delete_numbers(seqs: Sequence[int]) -> Many:
    if len(seqs) == 1:  # a JSON list of one takes five times as long
        return Many(DELETE, [(seqs[0],)])
    return Many(DELETE_SEVERAL, [(json.dumps(seqs),)])


def discard(refs: Sequence[MessageRef]) -> Steps[None]:
    """Deletes messages of a deleted queue with their dependent rows, and cancels their jobs."""
    yield from end_jobs(refs, "canceled", "its queue was deleted")
    yield delete(refs)
    yield from forget(refs)


def forget(refs: Sequence[MessageRef]) -> Steps[None]:
    """Deletes the failure histories and unshared payloads of deleted messages."""
    yield from failure_history.forget_all(refs)
    yield from content.drop([ref.payload_id for ref in refs])


def gone(queue_id: int, refs: Sequence[MessageRef]) -> Steps[None]:
    """Cleans up after messages were deleted: deletes their dependent rows, and promotes the next
    message in each FIFO group."""
    yield from forget(refs)
    yield from fifo.leave(queue_id, [ref.line for ref in refs])


def remove(queue_id: int, refs: Sequence[MessageRef]) -> Steps[None]:
    """Deletes messages of an existing queue. Their jobs, if any, must have ended."""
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
    """Removes completed or canceled messages, and ends their jobs.

    If a message is retained, it is copied to `mqlite_finished` with the `reason`; for `keys_only`,
    see `finished.retain`. `results` and `reports` are keyed by sequence number, and are stored with
    the jobs.
    """
    unkept = yield from finished.retain(queue, refs, outcome, reason, keys_only=keys_only)
    yield from end_jobs(refs, outcome, reason, reports, results)
    yield delete(refs)
    yield from forget(unkept)
    yield from fifo.leave(queue.id, [ref.line for ref in refs])
