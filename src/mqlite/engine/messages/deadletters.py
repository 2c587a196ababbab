"""Redrives dead letters, which makes them active again, and purges them, which deletes them.

Each transaction handles one small *chunk* of dead letters, so that other writers never wait long
and the work can be canceled between chunks.

The column `line` names a message's FIFO group. It is '' in a strict queue, where all messages form
one group. Only a message with `head = 1` can be claimed: the first of a group, or one in no group.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. A `TransactionPlan` yields whole operations instead, each of which is one transaction. After
the commit, `MessagesReady` wakes receivers, `WorkDue` sets a maintenance timer and `CountMessageEvent` updates a metric. In
SQL, no-ops such as `+seq` keep the planner from choosing a worse index.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from mqlite.durations import MAX_MS
from mqlite.engine import columns
from mqlite.engine.catalog import Queue, require_queue
from mqlite.engine.messages import dependents
from mqlite.engine.messages.browse import COUNT_BY_STATE
from mqlite.engine.state import chunks, failure_history, fifo, job_state, removal, superseded
from mqlite.engine.state.fifo import MESSAGE_REF_COLUMN_COUNT, MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    TTL_EXPIRY_DUE,
    CountMessageEvent,
    MessagesReady,
    Operation,
    OperationSteps,
    Pause,
    Row,
    Statement,
    TransactionPlan,
    WorkDue,
    operation,
)
from mqlite.errors import Canceled, InvalidArgument, MqliteError
from mqlite.types.jobs import MAX_JOBS_PER_PAGE
from mqlite.types.messages import MoveResult

CHUNK_ROWS: Final = 500
_MAX_PREVIEWED: Final = 10_000

SELECT_DEAD: Final = Sql.skip_locked(f"""
    SELECT {MESSAGE_REF_COLUMNS}, enqueued_at, group_id FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' AND seq > ? AND seq <= ?
     ORDER BY seq LIMIT ?
""")
"""Locks the next dead letters. Each row has the fields of `MessageRef` (a sequence number with its
links to other rows), the enqueue time and the group id. Parameters: the queue id, the sequence
numbers after which to start and at which to stop, and a limit."""
LOCK_CHOSEN_DEAD: Final = Sql.for_update(f"""
    SELECT {MESSAGE_REF_COLUMNS}, enqueued_at, group_id FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'dead_lettered'
""")
SELECT_LAST_DEAD: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' ORDER BY seq DESC LIMIT 1
""")
COUNT_ENQUEUED_BEFORE: Final = Sql.no_lock("""
    SELECT count(*) FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' AND enqueued_at < ?
""")
COUNT_CHOSEN: Final = Sql.no_lock("""
    SELECT count(*) FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'dead_lettered'
       AND enqueued_at < ?
""")
SELECT_DEAD_JOBS: Final = Sql.no_lock("""
    SELECT job_id FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' AND enqueued_at < ? ORDER BY seq LIMIT ?
""")
SELECT_CHOSEN_DEAD_JOBS: Final = Sql.no_lock("""
    SELECT job_id FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'dead_lettered'
       AND enqueued_at < ? ORDER BY +seq LIMIT ?
""")
REDRIVE_IN_PLACE: Final = Sql.write("""
    UPDATE mqlite_messages
       SET state = 'active', line = CASE WHEN ? = 1 THEN '' ELSE group_id END,
           head = CASE WHEN ? = 1 OR group_id IS NOT NULL THEN 0 ELSE 1 END,
           visible_at = ?, sort_at = ?, delivery_count = 0, failure_count = 0,
           expires_at = CASE WHEN expires_at > 0 AND expires_at <= ? THEN ? + ttl_ms
                             ELSE expires_at END,
           dead_letter_reason = NULL, dead_letter_description = NULL
     WHERE seq IN (SELECT value FROM json_each(?)) AND state = 'dead_lettered'
    RETURNING head, expires_at
""")
"""Makes dead letters active in their own queue, and restarts a time to live that has run out. A
message in a FIFO group gets `head = 0`; `_make_claimable` then marks the first of each group.

Parameters: whether the queue is strict (twice), the result of `Queue.sort_time_for` (twice), the current
time (twice), and the sequence numbers. The column `sort_at` orders the messages of equal priority.
"""
COPY_TO_QUEUE: Final = Sql.write(f"""
    INSERT INTO mqlite_messages (
        queue_id, state, head, line, sort_at, visible_at, enqueued_at, ttl_ms, expires_at,
        job_id, {columns.SENDER_COLUMN_LIST})
    SELECT ?, 'active', CASE WHEN ? = 1 OR group_id IS NOT NULL THEN 0 ELSE 1 END,
           CASE WHEN ? = 1 THEN '' ELSE group_id END, ?, ?, ?, 0, 0,
           job_id, {columns.SENDER_COLUMN_LIST}
      FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND state = 'dead_lettered'
     ORDER BY seq
    RETURNING job_id, seq
""")
"""Copies dead letters to another queue as new messages. Parameters: that queue's id, whether it
is strict (twice), `sort_at`, the current time (twice), and the sequence numbers."""


class DeadLetterScope(NamedTuple):
    """The dead letters that a redrive or purge applies to.

    - `last_seq`: the highest sequence number among the dead letters when the request began, or 0.
    - `enqueued_before_ms`: only messages that were enqueued before this time are included. It is `MAX_MS` if
      the request has no age limit.
    - `chosen_seqs`: if given, only these sequence numbers, which are sorted.
    """

    last_seq: int
    enqueued_before_ms: int
    chosen_seqs: Sequence[int] | None = None


class ChunkResult(NamedTuple):
    """The result of one transaction of a redrive or purge.

    - `message_count`: how many messages it moved or deleted.
    - `resume_after_seq`: the sequence number after which the next chunk starts.
    - `has_more`: whether another chunk follows.
    - `still_canceled`: the ids of the jobs that were canceled because a redriven job had failed.
      A redrive does not restore them.
    """

    message_count: int
    resume_after_seq: int
    has_more: bool
    still_canceled: Sequence[str] = ()


def redrive(
    queue_name: str,
    *,
    target: str = "",
    limit: int = 0,
    older_than_ms: int = 0,
    rate_per_sec: int = 0,
    chosen_seqs: Iterable[int] | None = None,
) -> TransactionPlan[MoveResult]:
    """Makes all or the `chosen_seqs` dead letters active again, oldest first, in their own queue or in
    `target`. A `limit` of 0 means unlimited.

    In their own queue they keep their sequence numbers and expiry times; a time to live that has
    run out starts again. In another queue they become new messages without an expiry, as in Go
    mqlite. `rate_per_sec` is in messages per second, and 0 means unlimited. Raises InvalidArgument,
    NotFound.
    """
    _check_not_negative(max=limit, older_than_ms=older_than_ms, rate_per_sec=rate_per_sec)
    target = "" if target == queue_name else target

    def chunk(scope: DeadLetterScope, after: int, count: int) -> Operation[ChunkResult]:
        return redrive_chunk(queue_name, target, scope, after, count)

    scope: DeadLetterScope = yield survey(queue_name, target, older_than_ms, chosen_seqs)
    return (yield from _run_chunks(chunk, scope, limit, rate_per_sec))


def purge(
    queue_name: str,
    *,
    limit: int = 0,
    older_than_ms: int = 0,
    chosen_seqs: Iterable[int] | None = None,
) -> TransactionPlan[MoveResult]:
    """Deletes all or the `chosen_seqs` dead letters, oldest first. A `limit` of 0 means unlimited.
    Raises InvalidArgument, NotFound."""
    _check_not_negative(max=limit, older_than_ms=older_than_ms)

    def chunk(scope: DeadLetterScope, after: int, count: int) -> Operation[ChunkResult]:
        return purge_chunk(queue_name, scope, after, count)

    scope: DeadLetterScope = yield survey(queue_name, "", older_than_ms, chosen_seqs)
    return (yield from _run_chunks(chunk, scope, limit, 0))


def preview(
    queue_name: str,
    *,
    target: str = "",
    limit: int = 0,
    older_than_ms: int = 0,
    chosen_seqs: Iterable[int] | None = None,
    is_redrive: bool = False,
) -> TransactionPlan[MoveResult]:
    """Returns how many dead letters a redrive or purge would affect. With `redrive`, it also lists
    the dependent jobs that would stay canceled. Raises InvalidArgument, NotFound."""
    _check_not_negative(max=limit, older_than_ms=older_than_ms)
    scope: DeadLetterScope = yield survey(queue_name, target, older_than_ms, chosen_seqs)
    number: int = yield count(queue_name, scope)
    number = min(number, limit) if limit else number
    still_canceled: list[str] = (
        (yield _jobs_left_canceled(queue_name, scope, number)) if is_redrive and number else []
    )
    return MoveResult(number, still_canceled=tuple(still_canceled[:MAX_JOBS_PER_PAGE]))


@operation(read_only=True)
def _jobs_left_canceled(
    queue_name: str, scope: DeadLetterScope, number: int
) -> OperationSteps[list[str]]:
    """Returns the ids of the jobs that a redrive would leave canceled. Only the first `_MAX_PREVIEWED`
    dead letters are examined."""
    queue = yield from require_queue(queue_name)
    bounds = queue.id, scope.enqueued_before_ms, min(number, _MAX_PREVIEWED)
    if scope.chosen_seqs is None:
        rows = yield Statement(SELECT_DEAD_JOBS, bounds)
    else:
        rows = yield Statement(SELECT_CHOSEN_DEAD_JOBS, (json.dumps(scope.chosen_seqs), *bounds))
    ids = {id_ for (id_,) in rows if id_}
    return (yield from dependents.mark_dependents_left_canceled(ids, dry_run=True)).still_canceled


@operation(read_only=True)
def count(queue_name: str, scope: DeadLetterScope) -> OperationSteps[int]:
    """Returns the number of dead letters in the scope."""
    queue = yield from require_queue(queue_name)
    if scope.chosen_seqs is not None:
        chosen = json.dumps(scope.chosen_seqs)
        rows = yield Statement(COUNT_CHOSEN, (chosen, queue.id, scope.enqueued_before_ms))
    elif scope.enqueued_before_ms < MAX_MS:
        rows = yield Statement(COUNT_ENQUEUED_BEFORE, (queue.id, scope.enqueued_before_ms))
    else:
        rows = yield Statement(COUNT_BY_STATE["dead_lettered"], (queue.id,))
    number: int = rows[0][0]
    return number


def _check_not_negative(**bounds: int) -> None:
    for name, value in bounds.items():
        if value < 0:
            raise InvalidArgument(f"{name} must not be negative, got {value}")


def _run_chunks(
    make_chunk: Callable[[DeadLetterScope, int, int], Operation[ChunkResult]],
    scope: DeadLetterScope,
    limit: int,
    rate: int,
) -> TransactionPlan[MoveResult]:
    """Runs one chunk after another, up to `limit` messages and at `rate` messages per second; 0
    means unlimited. `make_chunk` takes the scope, the sequence number to start after, and a size.

    If the plan is canceled, or fails after moving some messages, raising would lose the count. So
    it returns the count so far, with `complete` (the second field) set to False.
    """
    moved, after, more, size = 0, 0, True, min(rate or CHUNK_ROWS, CHUNK_ROWS)
    still_canceled: tuple[str, ...] = ()
    try:
        while more and (not limit or moved < limit):
            requested_size = min(size, limit - moved) if limit else size
            result, used_size = yield from chunks.run_chunk_shrinking_on_full_disk(
                partial(make_chunk, scope, after), requested_size
            )
            # If a full disk forced a smaller chunk, keep that size for the following chunks.
            size = used_size if used_size < requested_size else size
            moved, after, more = (
                moved + result.message_count,
                result.resume_after_seq,
                result.has_more,
            )
            # Append the new ids without repeating any, up to the most that a result may list.
            still_canceled = tuple(dict.fromkeys((*still_canceled, *result.still_canceled)))[
                :MAX_JOBS_PER_PAGE
            ]
            if rate and more:
                yield Pause(1000 * max(result.message_count, 1) // rate)
    except Canceled:
        return MoveResult(moved, False, still_canceled)
    except MqliteError:
        if not moved:
            raise
        return MoveResult(moved, False, still_canceled)
    return MoveResult(moved, True, still_canceled)


@operation()
def survey(
    queue_name: str, target: str, older_than_ms: int, chosen: Iterable[int] | None = None
) -> OperationSteps[DeadLetterScope]:
    """Checks that the queues exist, and returns the scope of the request."""
    queue = yield from require_queue(queue_name)
    if target:
        yield from require_queue(target)
    now: int = yield GET_TIME
    last = yield Statement(SELECT_LAST_DEAD, (queue.id,))
    return DeadLetterScope(
        last[0][0] if last else 0,
        now - older_than_ms if older_than_ms else MAX_MS,
        None if chosen is None else sorted({*chosen}),
    )


@operation()
def redrive_chunk(
    queue_name: str, target: str, scope: DeadLetterScope, after: int, limit: int
) -> OperationSteps[ChunkResult]:
    """Redrives up to `limit` dead letters that follow the sequence number `after`."""
    queue = yield from require_queue(queue_name)
    selected = yield from _lock_chunk(queue, scope, after, limit)
    if not selected.refs:
        return selected.chunk
    if target:
        superseded_ids = yield from _move_to_queue((yield from require_queue(target)), selected)
    else:
        superseded_ids = yield from _revive(queue, selected)
    yield CountMessageEvent("redriven", queue.id, len(selected.refs))
    dependent_jobs = yield from dependents.mark_dependents_left_canceled(
        {ref.job_id for ref in selected.refs if ref.job_id}
    )
    # A job is superseded if a later job has the same debounce key. The redrive has canceled such
    # jobs instead of running them again, so they do not count.
    number = len(selected.refs) - len(superseded_ids)
    return selected.chunk._replace(
        message_count=number, still_canceled=dependent_jobs.still_canceled
    )


@operation()
def purge_chunk(
    queue_name: str, scope: DeadLetterScope, after: int, limit: int
) -> OperationSteps[ChunkResult]:
    queue = yield from require_queue(queue_name)
    selected = yield from _lock_chunk(queue, scope, after, limit)
    if selected.refs:
        yield from removal.delete_and_clean_up(queue.id, selected.refs)
        yield CountMessageEvent("purged", queue.id, len(selected.refs))
    return selected.chunk


class SelectedDeadLetters(NamedTuple):
    """The dead letters of one chunk.

    - `refs`: the messages.
    - `grouped_count`: how many of them have a group id.
    - `group_ids`: their group ids.
    - `chunk`: the result to report for this chunk.
    """

    refs: list[MessageRef]
    grouped_count: int
    group_ids: set[str]
    chunk: ChunkResult


def _lock_chunk(
    queue: Queue, scope: DeadLetterScope, after: int, limit: int
) -> OperationSteps[SelectedDeadLetters]:
    """Locks and returns the next chunk of dead letters in scope."""
    if scope.chosen_seqs is None:
        rows = yield Statement(SELECT_DEAD, (queue.id, after, scope.last_seq, limit))
        last_seq = rows[-1][0] if rows else scope.last_seq
    else:
        start = bisect_right(scope.chosen_seqs, after)
        seqs = scope.chosen_seqs[start : start + limit]
        rows = yield Statement(LOCK_CHOSEN_DEAD, (json.dumps(seqs), queue.id))
        last_seq = seqs[-1] if seqs else scope.last_seq
    rows.sort()
    # If the messages are too large for one transaction, end the chunk early.
    if (count := (yield from chunks.count_fitting_in_chunk([row[0] for row in rows]))) < len(rows):
        rows, last_seq = rows[:count], rows[count - 1][0]
    # The column after `MESSAGE_REF_COLUMNS` is `enqueued_at`.
    in_scope = [
        row
        for row in rows
        if row[0] <= scope.last_seq and row[MESSAGE_REF_COLUMN_COUNT] < scope.enqueued_before_ms
    ]
    return _from_rows(in_scope, ChunkResult(len(in_scope), last_seq, last_seq < scope.last_seq))


def _from_rows(rows: list[Row], chunk: ChunkResult) -> SelectedDeadLetters:
    """Builds a `SelectedDeadLetters` from rows of `SELECT_DEAD`, whose last column is the group id."""
    return SelectedDeadLetters(
        [fifo.message_ref_from_row(row) for row in rows],
        sum(row[-1] is not None for row in rows),
        {row[-1] for row in rows if row[-1] is not None},
        chunk,
    )


def redrive_messages(queue: Queue, seqs: Iterable[int]) -> OperationSteps[set[int]]:
    """Redrives each of these messages that is a dead letter of the queue. Returns the sequence
    numbers that will run again, which excludes superseded jobs; see `_revive`."""
    rows = yield Statement(LOCK_CHOSEN_DEAD, (json.dumps([*seqs]), queue.id))
    dead_seqs = {row[0] for row in rows}
    if not dead_seqs:
        return dead_seqs
    # The `ChunkResult` is only a placeholder: `_revive` does not read it.
    selected = _from_rows(rows, ChunkResult(len(rows), 0, False))
    superseded_ids = yield from _revive(queue, selected)
    yield CountMessageEvent("redriven", queue.id, len(dead_seqs))
    return {ref.seq for ref in selected.refs if ref.job_id not in superseded_ids}


def _revive(queue: Queue, selected: SelectedDeadLetters) -> OperationSteps[Collection[str]]:
    """Redrives dead letters within their queue. Returns the ids of the jobs that are canceled
    instead, because a later debounced job has superseded them."""
    now: int = yield GET_TIME
    seqs = _seqs_json(selected)
    strict, sort_at = queue.is_strict_fifo, queue.sort_time_for(now)
    rows = yield Statement(REDRIVE_IN_PLACE, (strict, strict, sort_at, sort_at, now, now, seqs))
    deadlines = [expires_at for _, expires_at in rows if expires_at]
    if deadlines:
        yield WorkDue(TTL_EXPIRY_DUE, min(deadlines))
    yield from _make_claimable(queue, selected, sum(head for head, _ in rows))
    jobs = {ref.job_id: ref.seq for ref in selected.refs if ref.job_id}
    yield from job_state.reopen_failed_jobs(queue, jobs)
    superseded_ids = yield from superseded.find_successor_ids([*jobs.values()])
    yield from superseded.cancel_superseded_jobs(superseded_ids)
    return superseded_ids


def _move_to_queue(target: Queue, selected: SelectedDeadLetters) -> OperationSteps[Collection[str]]:
    """Copies dead letters to `target` as new messages, and deletes the originals in the same
    transaction. Returns the ids of superseded jobs, as `_revive` does."""
    now: int = yield GET_TIME
    seqs = _seqs_json(selected)
    strict, sort_at = target.is_strict_fifo, target.sort_time_for(now)
    superseded_ids = yield from superseded.find_successor_ids(
        [ref.seq for ref in selected.refs if ref.job_id]
    )
    copies = yield Statement(COPY_TO_QUEUE, (target.id, strict, strict, sort_at, now, now, seqs))
    yield removal.delete_rows_step(selected.refs)
    ungrouped = 0 if strict else len(selected.refs) - selected.grouped_count
    yield from _make_claimable(target, selected, ungrouped)
    yield from job_state.reopen_failed_jobs(target, {id_: seq for id_, seq in copies if id_})
    yield from failure_history.delete_history_if_failed(selected.refs)
    yield from superseded.cancel_superseded_jobs(superseded_ids)
    return superseded_ids


def _make_claimable(
    queue: Queue, selected: SelectedDeadLetters, ungrouped: int
) -> OperationSteps[None]:
    """Wakes receivers for the redriven messages, and corrects the heads of their FIFO groups.
    `ungrouped` is the number of messages that are in no group."""
    if ungrouped:
        yield MessagesReady(queue.id, ungrouped)
    # The only FIFO group of a strict queue is named "".
    yield from fifo.correct_heads(queue.id, {""} if queue.is_strict_fifo else selected.group_ids)


def _seqs_json(selected: SelectedDeadLetters) -> str:
    return json.dumps([ref.seq for ref in selected.refs])
