"""Retries, cancels or deletes the jobs and messages that match a filter, one page at a time.

Each call of the function `apply_to_next_page` handles one page and returns a cursor for the next. It finds
messages with the search of `peek`, and finished jobs with the search of `find_jobs`, so an action
applies to exactly the items that those two list. Queues are visited in id order and messages oldest
first (by `seq`, their sequence number), which preserves the order of FIFO groups.

A failed job's *dependents* are the jobs that were to run after it, and that its failure has
canceled. A *workflow* is a set of jobs that are linked by such dependencies.

A generator of type `OperationSteps` yields SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. A `TransactionPlan` yields whole operations instead, each of which is one transaction. In
SQL, no-ops such as `+ 0` and `|| ''` keep the planner from choosing a worse index.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from mqlite.engine.catalog import Queue, require_queue
from mqlite.engine.jobs import job_retry, job_search
from mqlite.engine.messages import browse, deadletters, dependents
from mqlite.engine.messages.browse import PeekCriteria
from mqlite.engine.names import check_choice, check_name
from mqlite.engine.state import chunks, delayed, fifo, job_retention, removal
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    CountMessageEvent,
    GetQueueById,
    Operation,
    OperationSteps,
    Statement,
    TransactionPlan,
    operation,
)
from mqlite.errors import InvalidArgument
from mqlite.types.activity import BulkProgress
from mqlite.types.integers import MAX_INT64
from mqlite.types.jobs import JOB_STATE_BY_MESSAGE_STATE, JOB_STATES, MAX_JOBS_PER_PAGE, JobPage
from mqlite.types.messages import MESSAGE_STATES, PeekedMessage, PeekedMessages

T = TypeVar("T")

PAGE_SIZE: Final = 500
_QUEUES_PER_CALL: Final = 50
_CANCEL_REASON: Final = "canceled by a bulk action"
_STATES_BY_ACTION: Final[dict[str, Sequence[str]]] = {
    "retry": ("dead_lettered", "scheduled"),
    "cancel": ("active", "locked", "deferred", "scheduled"),
    "delete": MESSAGE_STATES,
}
"""The message states to which each action applies."""
_STATES_OF_MESSAGE: Final[dict[str, Sequence[str]]] = {
    **{job: (message,) for message, job in JOB_STATE_BY_MESSAGE_STATE.items()},
    "blocked": ("deferred",),
    "limited": ("deferred", "active"),
}
"""For each job state, the states that the job's message can be in."""
_FINISHED_STATES: Final = ("completed", "failed", "canceled")

SELECT_HIGHEST_SEQS: Final = Sql.no_lock("""
    SELECT (SELECT max(seq) FROM mqlite_messages WHERE seq > 0),
           (SELECT max(seq) FROM mqlite_jobs WHERE seq > 0)
""")
SELECT_QUEUES_FROM: Final = Sql.no_lock(
    "SELECT id, name FROM mqlite_queues WHERE id >= ? AND +deleted_at IS NULL ORDER BY id LIMIT ?"
)
"""The unary plus stops the planner from scanning the whole index of queue names."""
LOCK_MESSAGES: Final = Sql.for_update(
    f"""
    SELECT {fifo.MESSAGE_REF_COLUMNS}, state FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? ORDER BY seq
    """
)
"""Locks the given messages of a queue. Each row has the columns from which `fifo.message_ref_from_row` builds a
reference to the message, followed by the message's state."""
SELECT_IN_WORKFLOW: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_jobs WHERE seq IN (SELECT value FROM json_each(?))
       AND workflow + 0 = (SELECT w.workflow FROM mqlite_jobs AS w WHERE w.job_id = ?)
""")
SELECT_FAILED_JOBS: Final = Sql.no_lock("""
    SELECT job_id FROM mqlite_jobs WHERE seq IN (SELECT value FROM json_each(?)) AND phase || '' = 'failed'
""")
SELECT_EXISTING_MESSAGES: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages WHERE seq IN (SELECT value FROM json_each(?))
""")
"""Selects the given sequence numbers that still have a message, even a dead letter."""


class BulkFilter(msgspec.Struct, frozen=True, kw_only=True):
    """The filter of a bulk action.

    `states` can mix job states and message states; if it is empty, all states match. `workflow_job_id` is
    the id of any job in the workflow. `peek_filter` has the search conditions of `peek`, such as the
    subject (a job's task) and the error. With `restore_dependents`, a retry also restores the dependents.
    """

    queue: str
    states: Sequence[str]
    jobs_only: bool
    workflow_job_id: str
    peek_filter: PeekCriteria
    restore_dependents: bool = False

    def includes(self, message: PeekedMessage) -> bool:
        """Whether the message meets the conditions that the search by `peek_filter` cannot check."""
        # `hold` says why the message is not being delivered. For a job, the reason may be "blocked"
        # (by other jobs) or "limited" (by a concurrency or rate limit); both are also job states.
        hold_reason = message.hold.reason if message.hold else ""
        if self.jobs_only and not message.job_id:
            return False
        if message.state not in ("active", "deferred") or not self.states:
            return True
        if message.state == "active":
            state_of_job = "limited" if hold_reason == "limited" else "queued"
            return "active" in self.states or state_of_job in self.states
        return hold_reason in self.states or (not self.jobs_only and "deferred" in self.states)

    def finished_states(self) -> Sequence[str]:
        """Returns the selected states in which a job has finished and may have no message left."""
        wanted = self.peek_filter
        # Without its message, a job can be matched only by task and error. If `is_search` is still
        # true without these two, the filter has another condition, which no such job can meet.
        if replace(wanted, subject="", error="").is_search:
            return ()
        states = [JOB_STATE_BY_MESSAGE_STATE.get(state, state) for state in self.states]
        if self.jobs_only:
            return [state for state in _FINISHED_STATES if state in states or not states]
        # Without `jobs_only`, a failed job is reached only through its dead letter.
        return [state for state in ("completed", "canceled") if state in states]


class _BulkCursor(NamedTuple):
    """Where the next call of `apply_to_next_page` continues.

    A delete first visits the jobs in the selected `_FINISHED_STATES`, newest first. Every action
    then visits the messages of each queue.
    """

    newest: int
    """The highest sequence number at the start of the action. Later messages are ignored."""
    place: int
    """The finished state or queue to continue with. -3 to -1 are indexes into `_FINISHED_STATES`, 0
    means the first queue, and a positive value is a queue's id."""
    seq: int
    """The sequence number at which to continue within that state or queue, or 0 at its start."""

    @classmethod
    def parse(cls, text: str) -> _BulkCursor:
        try:
            cursor = cls(*map(int, text.split(":")))
        except (TypeError, ValueError):
            cursor = cls(-1, 0, 0)  # The range check below rejects this.
        if (
            min(cursor.newest, cursor.place + len(_FINISHED_STATES), cursor.seq) < 0
            or max(cursor) >= MAX_INT64
        ):
            raise InvalidArgument("cursor must be one that an earlier step returned")
        return cursor

    def __str__(self) -> str:
        return ":".join(map(str, self))


def apply_to_next_page(
    action: str, selection: BulkFilter, cursor: str, dry_run: bool
) -> TransactionPlan[BulkProgress]:
    """Applies the action to the next page after `cursor`, and returns the progress. Raises
    InvalidArgument, NotFound."""
    check_choice("action", action, tuple(_STATES_BY_ACTION))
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
    finished_states = selection.finished_states() if action == "delete" else ()
    position = (
        _BulkCursor.parse(cursor)
        if cursor
        else _BulkCursor((yield _highest_seq()), -len(_FINISHED_STATES), 0)
    )
    # Delete finished jobs before messages. Deleting a message can cancel other jobs, and in the
    # opposite order those would be deleted too, although they did not match at the start.
    for place in range(position.place, 0):
        if _FINISHED_STATES[place] in finished_states:
            seq = position.seq if place == position.place else 0
            return (
                yield from _delete_finished(
                    selection, _BulkCursor(position.newest, place, seq), dry_run
                )
            )
    position = position if position.place > 0 else _BulkCursor(position.newest, 0, 0)
    queues: list[tuple[int, str]] = yield _queues_from(position.place, selection.queue)
    message_states = {
        each for state in selection.states for each in _STATES_OF_MESSAGE.get(state, [state])
    }
    states = [
        state
        for state in _STATES_BY_ACTION[action]
        if state in message_states or not message_states
    ]
    # `with_diagnostics` makes `peek` fill in each message's `hold` and `failure_group` (the id of its kind
    # of failure).
    wanted = replace(selection.peek_filter, states=states, with_diagnostics=True)
    examined = count = 0
    outcomes: list[dependents.RestoreOutcome] = []
    for index, (queue_id, name) in enumerate(queues if states else ()):
        # Go on to another queue only if this call has found nothing and done little work so far.
        if count or examined >= PAGE_SIZE or index == _QUEUES_PER_CALL:
            next_position = _BulkCursor(position.newest, queue_id, 0)
            return _progress(examined, count, outcomes, str(next_position))
        from_seq = position.seq if queue_id == position.place else 0
        page: PeekedMessages = yield from browse.peek(name, wanted, from_seq, PAGE_SIZE)
        seqs = [
            message.seq_number
            for message in page
            if message.seq_number <= position.newest
            and selection.includes(message)
            # A retry skips messages that have never failed, which have no failure group.
            and (action != "retry" or message.failure_group)
        ]
        if seqs and selection.workflow_job_id:
            seqs = yield _in_workflow(selection.workflow_job_id, seqs)
        examined += page.examined or len(page)
        if dry_run:
            count += len(seqs)
            if seqs and action == "retry":
                outcomes.append((yield _preview_dependents(seqs, selection.restore_dependents)))
        else:
            if seqs and selection.restore_dependents:
                # A failure can leave the canceling of its dependents until after its commit. Run
                # such pending work first, so that the retry finds them.
                yield job_retry.settle_follow_ups()
            apply = partial(_apply, action, queue_id, states, restore=selection.restore_dependents)
            for changed, outcome in (yield from _in_chunks(apply, seqs)):
                count += changed
                outcomes.append(outcome)
        if 0 < page.next_from_seq <= position.newest:
            next_position = _BulkCursor(position.newest, queue_id, page.next_from_seq)
            return _progress(examined, count, outcomes, str(next_position))
    return _progress(examined, count, outcomes, "")


def _progress(
    examined: int, count: int, outcomes: Sequence[dependents.RestoreOutcome], cursor: str
) -> BulkProgress:
    restored = dict.fromkeys(id_ for each in outcomes for id_ in each.restored)
    still_canceled = dict.fromkeys(
        id_ for each in outcomes for id_ in each.still_canceled if id_ not in restored
    )
    return BulkProgress(
        examined=examined,
        count=count,
        cursor=cursor,
        restored=tuple(restored)[:MAX_JOBS_PER_PAGE],
        still_canceled=tuple(still_canceled)[:MAX_JOBS_PER_PAGE],
    )


@operation(read_only=True)
def _preview_dependents(
    seqs: Sequence[int], restore: bool
) -> OperationSteps[dependents.RestoreOutcome]:
    """For a dry run: returns the dependent jobs that would stay canceled. With `restore` it reports
    none."""
    rows = [] if restore else (yield Statement(SELECT_FAILED_JOBS, (json.dumps(seqs),)))
    return (
        yield from dependents.mark_dependents_left_canceled({id_ for (id_,) in rows}, dry_run=True)
    )


def _delete_finished(
    selection: BulkFilter, position: _BulkCursor, dry_run: bool
) -> TransactionPlan[BulkProgress]:
    """Deletes one page of the finished jobs in the cursor's state. After the last page, the cursor
    moves to the next state."""
    search = job_search.JobFilter(
        queue=selection.queue,
        state=_FINISHED_STATES[position.place],
        workflow=selection.workflow_job_id,
        task=selection.peek_filter.subject,
        error=selection.peek_filter.error,
    )
    page: JobPage = yield job_search.find_jobs(
        search, position.seq or position.newest + 1, PAGE_SIZE
    )
    ids = {job.seq_number: job.id for job in page.jobs}
    # Unless canceled jobs are selected too, keep the jobs that a later retry may need.
    keep_restorable = "canceled" not in selection.finished_states()
    count = sum(
        (yield from _in_chunks(partial(_delete_jobs, ids, dry_run, keep_restorable), [*ids]))
    )
    # `next_before_seq` is 0 after the last page, and then `place` advances by one.
    next_position = _BulkCursor(
        position.newest, position.place + (not page.next_before_seq), page.next_before_seq
    )
    return BulkProgress(examined=page.examined, count=count, cursor=str(next_position))


def _in_chunks(
    change: Callable[[list[int]], OperationSteps[T]], seqs: list[int]
) -> TransactionPlan[list[T]]:
    """Applies `change` to all `seqs`, and returns the result of each transaction. A *chunk* is the
    part of a page that one transaction handles; `run_chunk_shrinking_on_full_disk` makes it smaller if the disk is too
    full."""

    def chunk(size: int) -> Operation[tuple[int, T]]:
        return bulk_chunk(change, seqs[:size])

    results, size = [], len(seqs)
    while seqs:
        (handled, changed), size = yield from chunks.run_chunk_shrinking_on_full_disk(chunk, size)
        results.append(changed)
        seqs = seqs[handled:]
    return results


@operation()
def bulk_chunk(
    change: Callable[[list[int]], OperationSteps[T]], seqs: list[int]
) -> OperationSteps[tuple[int, T]]:
    """Applies `change` to as many of `seqs` as fit into one transaction. Returns that number and
    the result."""
    handled = yield from chunks.count_fitting_in_chunk(seqs)
    return handled, (yield from change(seqs[:handled]))


@operation(read_only=True)
def _highest_seq() -> OperationSteps[int]:
    [row] = yield Statement(SELECT_HIGHEST_SEQS)
    return max(seq or 0 for seq in row)


@operation(read_only=True)
def _queues_from(first: int, name: str) -> OperationSteps[list[tuple[int, str]]]:
    """Returns the ids and names of the queues for one call of `apply_to_next_page`, starting at the id `first`,
    plus the queue at which the next call begins. If `name` is given, only that queue is
    considered."""
    if name:
        queue = yield from require_queue(name)
        return [(queue.id, name)] if queue.id >= first else []
    return [*(yield Statement(SELECT_QUEUES_FROM, (first, _QUEUES_PER_CALL + 1)))]


@operation(read_only=True)
def _in_workflow(job_id: str, seqs: Sequence[int]) -> OperationSteps[list[int]]:
    check_name(job_id, "workflow")
    return [seq for (seq,) in (yield Statement(SELECT_IN_WORKFLOW, (json.dumps(seqs), job_id)))]


def _delete_jobs(
    ids: Mapping[int, str], dry_run: bool, spare_steps: bool, seqs: Sequence[int]
) -> OperationSteps[int]:
    """Deletes the jobs that have no message, and returns how many. A job that still has a dead
    letter is deleted later, together with it. With `spare_steps`, a job is kept if the retry of
    a failed job might restore it or need its result."""
    with_message = {
        seq for (seq,) in (yield Statement(SELECT_EXISTING_MESSAGES, (json.dumps(seqs),)))
    }
    ids_without_message = [ids[seq] for seq in seqs if seq not in with_message]
    if dry_run:
        return len(ids_without_message)
    return (
        yield from job_retention.delete_finished(
            ids_without_message, keep_if_needed_for_retry=spare_steps
        )
    )


def _apply(
    action: str, queue_id: int, states: Sequence[str], seqs: Sequence[int], restore: bool = False
) -> OperationSteps[tuple[int, dependents.RestoreOutcome]]:
    """Applies the action to the messages that are still in one of `states`. Returns how many it
    changed, and which dependents of retried jobs were restored or stay canceled."""
    outcome = dependents.RestoreOutcome([], [])
    queue: Queue | None = yield GetQueueById(queue_id)
    if queue is None:
        return 0, outcome
    rows = yield Statement(LOCK_MESSAGES, (json.dumps(seqs), queue_id))
    rows = [row for row in rows if row[-1] in states]
    dead = [fifo.message_ref_from_row(row) for row in rows if row[-1] == "dead_lettered"]
    not_dead = [fifo.message_ref_from_row(row) for row in rows if row[-1] != "dead_lettered"]
    if action == "retry":
        revived = yield from deadletters.redrive_messages(queue, [ref.seq for ref in dead])
        if jobs := {ref.job_id: ref.seq for ref in dead if ref.job_id and ref.seq in revived}:
            outcome = yield from (
                job_retry.restore_dependents_and_waits(jobs)
                if restore
                else dependents.mark_dependents_left_canceled(jobs)
            )
        yield from delayed.deliver_now(queue.name, [ref.seq for ref in not_dead]).create_steps()
        return len(revived) + len(not_dead), outcome
    if not_dead:
        # A queue may retain copies of canceled messages. For a delete, `retain_only_with_idempotency_key` limits that to
        # the messages that have an idempotency key.
        yield from removal.finish_messages(
            queue,
            not_dead,
            "canceled",
            _CANCEL_REASON,
            retain_only_with_idempotency_key=action == "delete",
        )
        yield CountMessageEvent("canceled", queue_id, len(not_dead))
    if dead:
        yield from removal.delete_and_clean_up(queue_id, dead)
        yield CountMessageEvent("purged", queue_id, len(dead))
    if action == "delete":
        yield from job_retention.delete_finished(
            [ref.job_id for ref in not_dead + dead if ref.job_id]
        )
    return len(rows), outcome
