"""Retries, cancels or deletes the jobs and messages that match a filter, one page at a time.

An unfinished job has a message, which delivers the job to a worker. When the job fails, the message
may stay in its queue as a *dead letter*, which is no longer delivered. If a job has a message, an
action finds and changes the job through that message.

Each call of `apply_to_next_page` handles one page and returns a cursor for the next. The cursor
goes through these stages:

1. The finished jobs, with one stage for each state. Only the action "delete" uses these stages.
2. The messages, with one stage for each queue. They are visited in order of `seq`, their sequence
   number, so that messages of the same FIFO group stay in order.
3. For some deletes, the finished jobs again; see `BulkFilter.cleanup_job_states`.

This module searches with `peek` and `find_jobs`, the functions that also list messages and jobs for
users. A filter therefore selects the same items in a listing and in an action.

The functions here are generators, which the store (the database backend) runs. An `OperationSteps`
generator yields SQL statements within one transaction. A `TransactionPlan` generator yields whole
operations, and the store runs each operation in a separate transaction.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from mqlite.engine.activity.bulk_changes import apply_to_messages
from mqlite.engine.activity.bulk_selection import BulkCursor, BulkFilter
from mqlite.engine.catalog import require_queue
from mqlite.engine.jobs import job_retry, job_search
from mqlite.engine.messages import dependents
from mqlite.engine.messages.views import browse
from mqlite.engine.names import check_choice, check_name
from mqlite.engine.state import chunks
from mqlite.engine.state.jobs import job_retention
from mqlite.engine.statements import Sql
from mqlite.engine.steps import Operation, OperationSteps, Statement, TransactionPlan, operation
from mqlite.errors import InvalidArgument
from mqlite.types.activity import BulkProgress
from mqlite.types.jobs import JOB_STATES, MAX_JOBS_PER_PAGE, JobPage
from mqlite.types.messages import MESSAGE_STATES, PeekedMessages

T = TypeVar("T")

PAGE_SIZE: Final = 500
_MAX_QUEUES_PER_CALL: Final = 50
"""How many queues one call of `apply_to_next_page` may search."""
_MESSAGE_STATES_BY_ACTION: Final[dict[str, Sequence[str]]] = {
    "retry": ("dead_lettered", "scheduled"),
    "cancel": ("active", "locked", "deferred", "scheduled"),
    "delete": MESSAGE_STATES,
}
"""The states of the messages to which each action can apply."""

# The no-ops in these statements (unary `+`, `+ 0` and `|| ''`) keep the query planner from choosing
# a worse index.
SELECT_HIGHEST_SEQS: Final = Sql.no_lock("""
    SELECT (SELECT max(seq) FROM mqlite_messages WHERE seq > 0),
           (SELECT max(seq) FROM mqlite_jobs WHERE seq > 0)
""")
SELECT_QUEUES_FROM: Final = Sql.no_lock(
    "SELECT id, name FROM mqlite_queues WHERE id >= ? AND +deleted_at IS NULL ORDER BY id LIMIT ?"
)
"""Selects the queues that are not deleted, starting at the given id."""
SELECT_WORKFLOW_NUMBER: Final = Sql.no_lock("SELECT workflow FROM mqlite_jobs WHERE job_id = ?")
"""Selects the number of a job's *workflow*, a set of jobs that are linked by dependencies."""
SELECT_FAILED_JOBS: Final = Sql.no_lock("""
    SELECT job_id FROM mqlite_jobs WHERE seq IN (SELECT value FROM json_each(?)) AND phase || '' = 'failed'
""")
SELECT_EXISTING_MESSAGES: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages WHERE seq IN (SELECT value FROM json_each(?))
""")


class _ProgressTally(msgspec.Struct):
    """Adds up what one call of `apply_to_next_page` has done."""

    examined: int = 0
    changed: int = 0
    restore_outcomes: list[dependents.RestoreOutcome] = []
    """When a job fails, the jobs that were to run after it (its *dependents*) are canceled. A retry
    can *restore* them, which undoes that. This lists the restored and the still canceled ones."""

    def to_progress(self, next_cursor: BulkCursor | None) -> BulkProgress:
        outcomes = self.restore_outcomes
        # `dict.fromkeys` removes duplicates and keeps the order.
        restored = dict.fromkeys(job_id for outcome in outcomes for job_id in outcome.restored)
        still_canceled = dict.fromkeys(
            job_id
            for outcome in outcomes
            for job_id in outcome.still_canceled
            if job_id not in restored
        )
        return BulkProgress(
            examined=self.examined,
            count=self.changed,
            cursor="" if next_cursor is None else str(next_cursor),
            restored=tuple(restored)[:MAX_JOBS_PER_PAGE],
            still_canceled=tuple(still_canceled)[:MAX_JOBS_PER_PAGE],
        )


def apply_to_next_page(
    action: str, selection: BulkFilter, cursor_text: str, dry_run: bool
) -> TransactionPlan[BulkProgress]:
    """Applies the action to the page that starts at `cursor_text`. Pass an empty text for the first
    page. Raises InvalidArgument or NotFound."""
    _validate(action, selection)
    if cursor_text:
        cursor = BulkCursor.parse(cursor_text)
    else:
        # The action ignores all jobs and messages that are newer than this first call.
        cursor = BulkCursor(highest_seq=(yield _highest_seq()))
        if action == "delete" and selection.workflow_job_id:
            workflow_number = yield _workflow_number(selection.workflow_job_id)
            cursor = cursor._replace(workflow_number=workflow_number)
    # Delete finished jobs before messages. Deleting a job's message cancels the job's dependents,
    # which makes them finished jobs. In the opposite order, they could then be deleted by mistake.
    job_states = (
        selection.cleanup_job_states() if cursor.is_in_cleanup else selection.finished_job_states()
    )
    while (job_state := cursor.finished_job_state) is not None:
        if action == "delete" and job_state in job_states:
            return (yield from _delete_page_of_jobs(selection, job_state, cursor, dry_run))
        if (next_cursor := cursor.at_next_stage()) is None:
            return BulkProgress()
        cursor = next_cursor
    progress = yield from _apply_to_page_of_messages(action, selection, cursor, dry_run)
    needs_cleanup = action == "delete" and not dry_run and selection.cleanup_job_states()
    if needs_cleanup and not progress.cursor:
        return replace(progress, cursor=str(cursor.at_cleanup()))
    return progress


def _validate(action: str, selection: BulkFilter) -> None:
    check_choice("action", action, tuple(_MESSAGE_STATES_BY_ACTION))
    for state in selection.states:
        check_choice("state", state, tuple(dict.fromkeys((*JOB_STATES, *MESSAGE_STATES))))
    if not (
        selection.queue
        or selection.states
        or selection.jobs_only
        or selection.peek_filter.is_search
    ):
        raise InvalidArgument(f"{action} needs a filter: a queue, group, task, state or error")
    if selection.restore_dependents and action != "retry":
        raise InvalidArgument(f"restore is an option of retry, not of {action}")


@operation(read_only=True)
def _highest_seq() -> OperationSteps[int]:
    message_seq: int | None
    job_seq: int | None
    [(message_seq, job_seq)] = yield Statement(SELECT_HIGHEST_SEQS)
    return max(message_seq or 0, job_seq or 0)


@operation(read_only=True)
def _workflow_number(job_id: str) -> OperationSteps[int | None]:
    check_name(job_id, "workflow")
    rows = yield Statement(SELECT_WORKFLOW_NUMBER, (job_id,))
    return rows[0][0] if rows else None


def _delete_page_of_jobs(
    selection: BulkFilter, finished_state: str, cursor: BulkCursor, dry_run: bool
) -> TransactionPlan[BulkProgress]:
    """Deletes one page of the selected jobs in this state, newest first."""
    job_filter = job_search.JobFilter(
        queue=selection.queue,
        state=finished_state,
        workflow=selection.workflow_job_id,
        workflow_number=cursor.workflow_number,
        task=selection.peek_filter.subject,
        error=selection.peek_filter.error,
    )
    before_seq = cursor.resume_seq or (cursor.highest_seq + 1)
    page: JobPage = yield job_search.find_jobs(job_filter, before_seq, PAGE_SIZE)
    job_id_by_seq = {job.seq_number: job.id for job in page.jobs}
    delete = partial(
        _delete_jobs_without_message,
        job_id_by_seq=job_id_by_seq,
        dry_run=dry_run,
        is_whole_workflow=selection.is_whole_workflow(),
        # A later retry of a failed job needs other finished jobs: its canceled dependents, and the
        # jobs whose results it uses. Keep both kinds, unless the filter includes canceled jobs.
        keep_if_needed_for_retry="canceled" not in selection.finished_job_states(),
    )
    deleted_counts = yield from _run_in_chunks(delete, [*job_id_by_seq])
    next_cursor = cursor.at_next_stage()
    if page.next_before_seq:
        next_cursor = cursor._replace(resume_seq=page.next_before_seq)
    return _ProgressTally(page.examined, sum(deleted_counts)).to_progress(next_cursor)


def _delete_jobs_without_message(
    seqs: Sequence[int],
    *,
    job_id_by_seq: Mapping[int, str],
    dry_run: bool,
    is_whole_workflow: bool,
    keep_if_needed_for_retry: bool,
) -> OperationSteps[int]:
    """Deletes the given jobs that have no message, and returns how many. A job that still has a
    dead letter is deleted in a later stage, together with that message."""
    rows = yield Statement(SELECT_EXISTING_MESSAGES, (json.dumps(seqs),))
    seqs_with_message = {seq for (seq,) in rows}
    job_ids = [job_id_by_seq[seq] for seq in seqs if seq not in seqs_with_message]
    if dry_run and is_whole_workflow:
        return len(job_ids)  # The real run also deletes the dependents that still need these jobs.
    return (
        yield from job_retention.delete_finished(
            job_ids, keep_if_needed_for_retry=keep_if_needed_for_retry, dry_run=dry_run
        )
    )


def _apply_to_page_of_messages(
    action: str, selection: BulkFilter, cursor: BulkCursor, dry_run: bool
) -> TransactionPlan[BulkProgress]:
    """Applies the action to the next page of messages.

    One call can pass over several small queues in which nothing matches. It returns once it has
    changed a message, has searched enough, or has read a page that is not its queue's last.
    """
    queues: list[tuple[int, str]] = yield _queues_from(cursor.queue_id, selection.queue)
    states = selection.message_states_among(_MESSAGE_STATES_BY_ACTION[action])
    tally = _ProgressTally()
    if not states:
        return tally.to_progress(next_cursor=None)
    # `with_diagnostics` makes `peek` report each message's latest failure, and why the message is
    # not being delivered. `_matching_seqs` filters by those details.
    criteria = replace(selection.peek_filter, states=states, with_diagnostics=True)
    restore = selection.restore_dependents
    for queues_visited, (queue_id, queue_name) in enumerate(queues):
        has_done_enough = tally.changed > 0 or tally.examined >= PAGE_SIZE
        if has_done_enough or queues_visited == _MAX_QUEUES_PER_CALL:
            return tally.to_progress(cursor.at_queue(queue_id))
        # Find the matching messages on this queue's next page.
        from_seq = cursor.resume_seq if queue_id == cursor.queue_id else 0
        page: PeekedMessages = yield from browse.peek(queue_name, criteria, from_seq, PAGE_SIZE)
        # `page.examined` is 0 if `peek` selected by state alone, and so rejected no message.
        tally.examined += page.examined or len(page)
        seqs = yield from _matching_seqs(page, action, selection, cursor)
        if seqs and dry_run:
            yield from _preview_action(action, seqs, restore, tally)
        elif seqs:
            yield from _perform_action(action, queue_id, states, seqs, restore, tally)
        queue_has_more_pages = 0 < page.next_from_seq <= cursor.highest_seq  # 0 means no next page
        if queue_has_more_pages:
            return tally.to_progress(cursor.at_queue(queue_id, resume_seq=page.next_from_seq))
    return tally.to_progress(next_cursor=None)


def _preview_action(
    action: str, seqs: list[int], restore_dependents: bool, tally: _ProgressTally
) -> TransactionPlan[None]:
    """For a dry run: adds to `tally` what the action would do to these messages."""
    tally.changed += len(seqs)
    if action == "retry":
        tally.restore_outcomes.append((yield _preview_dependents(seqs, restore_dependents)))


def _perform_action(
    action: str,
    queue_id: int,
    states: Sequence[str],
    seqs: list[int],
    restore_dependents: bool,
    tally: _ProgressTally,
) -> TransactionPlan[None]:
    """Applies the action to these messages, and adds the results to `tally`."""
    if restore_dependents:
        # A retry can restore only dependents that are already canceled. Their cancellation may
        # still be waiting as background work, so run that work first.
        yield job_retry.run_pending_follow_ups()
    change = partial(
        apply_to_messages, action, queue_id, states, restore_dependents=restore_dependents
    )
    for changed, restore_outcome in (yield from _run_in_chunks(change, seqs)):
        tally.changed += changed
        tally.restore_outcomes.append(restore_outcome)


@operation(read_only=True)
def _queues_from(first_id: int, only_name: str) -> OperationSteps[list[tuple[int, str]]]:
    """Returns the ids and names of the queues from `first_id` on, in order of id. The list includes
    one queue beyond `_MAX_QUEUES_PER_CALL`, so that the cursor can point to that queue.

    If `only_name` is not empty, all other queues are left out.
    """
    if only_name:
        queue = yield from require_queue(only_name)
        return [(queue.id, only_name)] if queue.id >= first_id else []
    return [*(yield Statement(SELECT_QUEUES_FROM, (first_id, _MAX_QUEUES_PER_CALL + 1)))]


def _matching_seqs(
    page: PeekedMessages, action: str, selection: BulkFilter, cursor: BulkCursor
) -> TransactionPlan[list[int]]:
    """Returns the sequence numbers of the page's messages that the action applies to. This checks
    the parts of the filter that `peek` cannot check."""
    seqs = [
        message.seq_number
        for message in page
        if message.seq_number <= cursor.highest_seq
        and selection.includes(message)
        # A retry skips messages that have never failed. Their `failure_group` is empty.
        and (action != "retry" or message.failure_group)
    ]
    if seqs and selection.workflow_job_id:
        seqs = yield _in_workflow(seqs, selection.workflow_job_id, cursor.workflow_number)
    return seqs


@operation(read_only=True)
def _in_workflow(
    seqs: list[int], job_id: str, workflow_number: int | None
) -> OperationSteps[list[int]]:
    check_name(job_id, "workflow")
    return (yield from job_search.select_in_workflow(seqs, job_id, workflow_number))


@operation(read_only=True)
def _preview_dependents(
    seqs: Sequence[int], restore_dependents: bool
) -> OperationSteps[dependents.RestoreOutcome]:
    """For a dry run: returns the dependents that would stay canceled after a retry of these
    messages. A dry run does not predict a restore, so with `restore_dependents` the result is
    empty."""
    rows = [] if restore_dependents else (yield Statement(SELECT_FAILED_JOBS, (json.dumps(seqs),)))
    failed_job_ids = {job_id for (job_id,) in rows}
    return (yield from dependents.mark_dependents_left_canceled(failed_job_ids, dry_run=True))


def _run_in_chunks(
    change: Callable[[list[int]], OperationSteps[T]], seqs: list[int]
) -> TransactionPlan[list[T]]:
    """Applies `change` to a page's `seqs`, in chunks that each fit into one transaction. Returns
    the result of each chunk."""
    remaining_seqs = seqs

    def make_chunk(size: int) -> Operation[tuple[int, T]]:
        return bulk_chunk(change, remaining_seqs[:size])

    results = []
    chunk_size = len(seqs)
    while remaining_seqs:
        # Run one chunk. If the disk is too full for it, this retries with a smaller `chunk_size`.
        count_and_result, chunk_size = yield from chunks.run_chunk_shrinking_on_full_disk(
            make_chunk, chunk_size
        )
        handled_count, result = count_and_result
        results.append(result)
        remaining_seqs = remaining_seqs[handled_count:]
    return results


@operation()
def bulk_chunk(
    change: Callable[[list[int]], OperationSteps[T]], seqs: list[int]
) -> OperationSteps[tuple[int, T]]:
    """Applies `change` to as many of `seqs` as fit into one transaction. Returns that number, and
    the result of `change`."""
    fitting_count = yield from chunks.count_fitting_in_chunk(seqs)
    return fitting_count, (yield from change(seqs[:fitting_count]))
