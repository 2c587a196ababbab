"""Removes messages from their queue, by deleting them or by dead-lettering them.

Removing a message can have three consequences:

- If the message belongs to a job, the job ends.
- If the message is in a FIFO group, the group's next message can be delivered, unless the message
  becomes a dead letter in a queue with `block_on_dead_letter`.
- If the message is deleted, so are the history of its failures and its payload.

`dead_letter`, `finish_messages` and `purge_messages_of_deleted_queue` each perform a complete
removal. The other functions are building blocks.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final, Literal

from mqlite.engine import content, markers
from mqlite.engine.catalog import Queue
from mqlite.engine.effects import CountMessageEvent
from mqlite.engine.state import (
    failure_history,
    fifo,
    finished,
    message_transitions,
    text_truncation,
    topic_history,
)
from mqlite.engine.state.jobs import canceled_dependents, job_ending, job_propagation
from mqlite.engine.state.message_refs import MessageRef
from mqlite.engine.statements import Sql, in_list
from mqlite.engine.steps import GET_TIME, ExecuteMany, OperationSteps
from mqlite.types.activity import AttemptReport

# The reasons for which a message becomes a dead letter.
REASON_MAX_DELIVERIES: Final = "MaxDeliveryCountExceeded"
REASON_TTL_EXPIRED: Final = markers.TTL_EXPIRED_ERROR
REASON_APP_REQUESTED: Final = "AppRequested"

DELETE: Final = Sql.write("DELETE FROM mqlite_messages WHERE seq = ?")
DELETE_SEVERAL: Final = Sql.write(f"""
    DELETE FROM mqlite_messages WHERE {in_list("seq")}
""")


def dead_letter(
    queue: Queue,
    refs: Sequence[MessageRef],
    reason: str,
    *,
    description: str | None = None,
    added_failures: int = 0,
    at_ms: int = 0,
) -> OperationSteps[None]:
    """Dead-letters messages of one queue, fails their jobs, and adds `added_failures` to their
    failure counts.

    `at_ms` is the time of the dead-lettering; 0 means now. If the caller has just recorded a
    rejection in the messages' history, `at_ms` must be the time of that rejection. `failure_causes`
    treats the rejection as the cause of the dead letter only if the two times are equal.
    """
    now: int = at_ms or (yield GET_TIME)
    sql = (
        message_transitions.DEAD_LETTER_IN_GROUP
        if queue.config.block_on_dead_letter
        else message_transitions.DEAD_LETTER
    )
    yield ExecuteMany(
        sql,
        [
            sql.bind(
                added_failures=added_failures,
                reason=reason,
                description=description,
                now=now,
                seq=ref.seq,
            )
            for ref in refs
        ],
    )
    yield CountMessageEvent("dead_lettered", queue.id, len(refs))
    job_error = description or reason
    if description and reason != REASON_MAX_DELIVERIES:
        job_error = f"{reason}: {description}"
    yield from end_jobs(refs, "failed", job_error)
    yield from fifo.advance_groups(queue.id, refs)


def finish_messages(
    queue: Queue,
    refs: Sequence[MessageRef],
    outcome: Literal["completed", "canceled"],
    reason: str = "",
    *,
    retain_only_with_idempotency_key: bool = False,
    reports: Mapping[int, AttemptReport] | None = None,
    results: Mapping[int, str] | None = None,
) -> OperationSteps[None]:
    """Removes completed or canceled messages, and ends their jobs.

    A queue can be configured to retain finished messages. The messages are then copied to the table
    `mqlite_finished`, together with the `reason`. If `retain_only_with_idempotency_key` is set,
    only messages that have an idempotency key are copied.

    `results` has the jobs' return values, and `reports` describes their last attempts. Both are
    keyed by sequence number, and are stored with the jobs.
    """
    not_due = (
        (yield from topic_history.lock_canceled(refs))
        if outcome == "canceled" and queue.kind == "subscription"
        else None
    )
    not_retained = yield from finished.retain_and_return_rest(
        queue, refs, outcome, reason, only_with_idempotency_key=retain_only_with_idempotency_key
    )
    if outcome == "canceled" and not retain_only_with_idempotency_key:
        yield from canceled_dependents.keep_messages_for_revival(
            [ref.seq for ref in refs if ref.job_id],
            workflows=not markers.SUPERSEDED.fullmatch(reason),
        )
    yield from end_jobs(refs, outcome, reason, reports, results)
    yield delete_rows_step(refs)
    # The copy of a retained message still needs its history and payload.
    yield from delete_histories_and_payloads(not_retained)
    if not_due:
        yield from topic_history.delete_undelivered(not_due)
    yield from fifo.advance_groups(queue.id, refs)


def purge_messages_of_deleted_queue(refs: Sequence[MessageRef]) -> OperationSteps[None]:
    """Deletes messages of a deleted queue, and cancels their jobs."""
    yield from end_jobs(refs, "canceled", markers.QUEUE_DELETED_ERROR)
    yield delete_rows_step(refs)
    yield from delete_histories_and_payloads(refs)


def end_jobs(
    refs: Sequence[MessageRef],
    ending: job_ending.Ending,
    error: str = "",
    reports: Mapping[int, AttemptReport] | None = None,
    results: Mapping[int, str] | None = None,
) -> OperationSteps[None]:
    """Ends the jobs of messages that are being removed.

    That can cancel their child jobs and the jobs that run after them, whose messages are deleted.
    """
    if seqs := [ref.seq for ref in refs if ref.job_id]:
        error = text_truncation.truncate_for_storage(error)
        canceled = yield from job_propagation.end_jobs_and_update_dependents(
            seqs, ending, error, reports, results
        )
        yield from delete_canceled_job_messages(canceled)


def delete_canceled_job_messages(
    refs_by_queue: Mapping[int, Sequence[MessageRef]],
) -> OperationSteps[None]:
    """Deletes the messages of jobs that were canceled because another job has ended.

    For example, job B depends on job A, and A fails, so B is canceled. After such a failure, a copy
    of B's message is kept, so that retrying A can restore B.
    """
    seqs = [ref.seq for refs in refs_by_queue.values() for ref in refs]
    yield from canceled_dependents.keep_messages_for_retry(seqs)
    yield from canceled_dependents.keep_messages_for_revival(seqs)
    for queue_id, refs in refs_by_queue.items():
        yield from delete_and_clean_up(queue_id, refs)
        yield CountMessageEvent("canceled", queue_id, len(refs))


def delete_and_clean_up(queue_id: int, refs: Sequence[MessageRef]) -> OperationSteps[None]:
    """Deletes messages, and calls `clean_up_after_delete`. The queue must still exist, and the
    caller must already have ended the messages' jobs."""
    yield delete_rows_step(refs)
    yield from clean_up_after_delete(queue_id, refs)


def clean_up_after_delete(queue_id: int, refs: Sequence[MessageRef]) -> OperationSteps[None]:
    """Deletes the histories and payloads of messages that were just deleted, and lets receivers
    take the next message of each FIFO group."""
    yield from delete_histories_and_payloads(refs)
    yield from fifo.advance_groups(queue_id, refs)


def delete_histories_and_payloads(refs: Sequence[MessageRef]) -> OperationSteps[None]:
    """Deletes the failure histories of deleted messages, and their payloads unless shared."""
    yield from failure_history.delete_history_if_failed(refs)
    yield from content.delete_unreferenced_payloads([ref.payload_id for ref in refs])


def delete_rows_step(refs: Sequence[MessageRef]) -> ExecuteMany:
    """Returns a statement, for the caller to yield, that deletes only the messages' own rows."""
    return delete_rows_by_seq_step([ref.seq for ref in refs])


def delete_rows_by_seq_step(seqs: Sequence[int]) -> ExecuteMany:
    """Like `delete_rows_step`, for messages given by sequence number."""
    if len(seqs) == 1:  # for a single row, `DELETE` is five times as fast as `DELETE_SEVERAL`
        return ExecuteMany(DELETE, [(seqs[0],)])
    return ExecuteMany(DELETE_SEVERAL, [(json.dumps(seqs),)])
