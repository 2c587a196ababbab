"""Redrives and purges dead letters, in chunks so that the work can be canceled."""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from mqlite.durations import MAX_MS
from mqlite.engine import columns
from mqlite.engine.catalog import Queue, existing_queue
from mqlite.engine.messages import dependents
from mqlite.engine.messages.browse import COUNT
from mqlite.engine.state import chunks, failure_history, fifo, job_state, removal, superseded
from mqlite.engine.state.fifo import REF, REF_WIDTH, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    EXPIRY_DUE,
    NOW,
    Due,
    Event,
    Operation,
    Pause,
    Plan,
    Ready,
    Row,
    Statement,
    Steps,
    operation,
)
from mqlite.errors import Canceled, InvalidArgument, MqliteError
from mqlite.types.jobs import MAX_LISTED
from mqlite.types.messages import MoveResult

CHUNK: Final = 500
_MAX_PREVIEWED: Final = 10_000

SELECT_DEAD: Final = Sql.skip_locked(f"""
    SELECT {REF}, enqueued_at, group_id FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' AND seq > ? AND seq <= ?
     ORDER BY seq LIMIT ?
""")
SELECT_THESE_DEAD: Final = Sql.for_update(f"""
    SELECT {REF}, enqueued_at, group_id FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'dead_lettered'
""")
SELECT_LAST_DEAD: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' ORDER BY seq DESC LIMIT 1
""")
COUNT_OLD: Final = Sql.no_lock("""
    SELECT count(*) FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' AND enqueued_at < ?
""")
COUNT_THESE: Final = Sql.no_lock("""
    SELECT count(*) FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'dead_lettered'
       AND enqueued_at < ?
""")
SELECT_DEAD_JOBS: Final = Sql.no_lock("""
    SELECT job_id FROM mqlite_messages
     WHERE queue_id = ? AND state = 'dead_lettered' AND enqueued_at < ? ORDER BY seq LIMIT ?
""")
SELECT_THESE_DEAD_JOBS: Final = Sql.no_lock("""
    SELECT job_id FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'dead_lettered'
       AND enqueued_at < ? ORDER BY +seq LIMIT ?
""")
REVIVE: Final = Sql.write("""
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
COPY: Final = Sql.write(f"""
    INSERT INTO mqlite_messages (
        queue_id, state, head, line, sort_at, visible_at, enqueued_at, ttl_ms, expires_at,
        job_id, {columns.SENT})
    SELECT ?, 'active', CASE WHEN ? = 1 OR group_id IS NOT NULL THEN 0 ELSE 1 END,
           CASE WHEN ? = 1 THEN '' ELSE group_id END, ?, ?, ?, 0, 0,
           job_id, {columns.SENT}
      FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND state = 'dead_lettered'
     ORDER BY seq
    RETURNING job_id, seq
""")


class Scope(NamedTuple):
    """The dead letters that a redrive or purge applies to.

    - `last`: the highest sequence number among the dead letters when the request began.
    - `before`: only messages that were enqueued before this time are included.
    - `chosen`: if given, only these sequence numbers, which are sorted.
    """

    last: int
    before: int
    chosen: Sequence[int] | None = None


class Chunk(NamedTuple):
    """The result of one transaction of a redrive or purge.

    - `number`: how many messages it moved or deleted.
    - `after`: the sequence number after which the next chunk starts, if there is `more`.
    - `still_canceled`: the ids of dependent jobs that the redrive left canceled.
    """

    number: int
    after: int
    more: bool
    still_canceled: Sequence[str] = ()


def redrive(
    queue_name: str,
    *,
    target: str = "",
    limit: int = 0,
    older_than_ms: int = 0,
    rate: int = 0,
    chosen: Iterable[int] | None = None,
) -> Plan[MoveResult]:
    """Makes all or the `chosen` dead letters active again, oldest first, in their own queue or in
    `target`.

    In their own queue they keep their sequence numbers and expiry times; a time to live that has
    run out starts again. In another queue they become new messages without an expiry, as in Go
    mqlite. `rate` is in messages per second, and 0 means unlimited. Raises InvalidArgument,
    NotFound.
    """
    _check_bounds(max=limit, older_than_ms=older_than_ms, rate_per_sec=rate)
    target = "" if target == queue_name else target

    def chunk(scope: Scope, after: int, count: int) -> Operation[Chunk]:
        return redrive_chunk(queue_name, target, scope, after, count)

    scope: Scope = yield survey(queue_name, target, older_than_ms, chosen)
    return (yield from _move(chunk, scope, limit, rate))


def purge(
    queue_name: str,
    *,
    limit: int = 0,
    older_than_ms: int = 0,
    chosen: Iterable[int] | None = None,
) -> Plan[MoveResult]:
    """Deletes all or the `chosen` dead letters, oldest first. A `limit` of 0 means unlimited.
    Raises InvalidArgument, NotFound."""
    _check_bounds(max=limit, older_than_ms=older_than_ms)

    def chunk(scope: Scope, after: int, count: int) -> Operation[Chunk]:
        return purge_chunk(queue_name, scope, after, count)

    scope: Scope = yield survey(queue_name, "", older_than_ms, chosen)
    return (yield from _move(chunk, scope, limit, 0))


def preview(
    queue_name: str,
    *,
    target: str = "",
    limit: int = 0,
    older_than_ms: int = 0,
    chosen: Iterable[int] | None = None,
    redrive: bool = False,
) -> Plan[MoveResult]:
    """Returns how many dead letters a redrive or purge would affect. Raises InvalidArgument,
    NotFound."""
    _check_bounds(max=limit, older_than_ms=older_than_ms)
    scope: Scope = yield survey(queue_name, target, older_than_ms, chosen)
    number: int = yield count(queue_name, scope)
    number = min(number, limit) if limit else number
    left: list[str] = (yield _dependents(queue_name, scope, number)) if redrive and number else []
    return MoveResult(number, still_canceled=tuple(left[:MAX_LISTED]))


@operation(reads=True)
def _dependents(queue_name: str, scope: Scope, number: int) -> Steps[list[str]]:
    """Returns the ids of the jobs that a redrive would leave canceled. Only the first `_MAX_PREVIEWED`
    dead letters are examined."""
    queue = yield from existing_queue(queue_name)
    bounds = queue.id, scope.before, min(number, _MAX_PREVIEWED)
    if scope.chosen is None:
        rows = yield Statement(SELECT_DEAD_JOBS, bounds)
    else:
        rows = yield Statement(SELECT_THESE_DEAD_JOBS, (json.dumps(scope.chosen), *bounds))
    ids = {id_ for (id_,) in rows if id_}
    return (yield from dependents.leave(ids, dry_run=True)).still_canceled


@operation(reads=True)
def count(queue_name: str, scope: Scope) -> Steps[int]:
    queue = yield from existing_queue(queue_name)
    if scope.chosen is not None:
        chosen = json.dumps(scope.chosen)
        rows = yield Statement(COUNT_THESE, (chosen, queue.id, scope.before))
    elif scope.before < MAX_MS:
        rows = yield Statement(COUNT_OLD, (queue.id, scope.before))
    else:
        rows = yield Statement(COUNT["dead_lettered"], (queue.id,))
    number: int = rows[0][0]
    return number


def _check_bounds(**bounds: int) -> None:
    for name, value in bounds.items():
        if value < 0:
            raise InvalidArgument(f"{name} must not be negative, got {value}")


def _move(
    chunk: Callable[[Scope, int, int], Operation[Chunk]], scope: Scope, limit: int, rate: int
) -> Plan[MoveResult]:
    """Runs one chunk after another. If the plan is canceled, or fails after moving some messages,
    it returns the partial count instead of raising."""
    moved, after, more, size = 0, 0, True, min(rate or CHUNK, CHUNK)
    left: tuple[str, ...] = ()
    try:
        while more and (not limit or moved < limit):
            wanted = min(size, limit - moved) if limit else size
            done, fitted = yield from chunks.run_shrinking(partial(chunk, scope, after), wanted)
            size = fitted if fitted < wanted else size
            moved, after, more = moved + done.number, done.after, done.more
            left = tuple(dict.fromkeys((*left, *done.still_canceled)))[:MAX_LISTED]
            if rate and more:
                yield Pause(1000 * max(done.number, 1) // rate)
    except Canceled:
        return MoveResult(moved, False, left)
    except MqliteError:
        if not moved:
            raise
        return MoveResult(moved, False, left)
    return MoveResult(moved, True, left)


@operation()
def survey(
    queue_name: str, target: str, older_than_ms: int, chosen: Iterable[int] | None = None
) -> Steps[Scope]:
    """Checks that the queues exist, and returns the scope of the request."""
    queue = yield from existing_queue(queue_name)
    if target:
        yield from existing_queue(target)
    now: int = yield NOW
    last = yield Statement(SELECT_LAST_DEAD, (queue.id,))
    return Scope(
        last[0][0] if last else 0,
        now - older_than_ms if older_than_ms else MAX_MS,
        None if chosen is None else sorted({*chosen}),
    )


@operation()
def redrive_chunk(
    queue_name: str, target: str, scope: Scope, after: int, limit: int
) -> Steps[Chunk]:
    queue = yield from existing_queue(queue_name)
    selected = yield from _select(queue, scope, after, limit)
    if not selected.refs:
        return selected.chunk
    if target:
        replaced = yield from _move_to_queue((yield from existing_queue(target)), selected)
    else:
        replaced = yield from _revive(queue, selected)
    yield Event("redriven", queue.id, len(selected.refs))
    left = yield from dependents.leave({ref.job_id for ref in selected.refs if ref.job_id})
    number = len(selected.refs) - len(replaced)
    return selected.chunk._replace(number=number, still_canceled=left.still_canceled)


@operation()
def purge_chunk(queue_name: str, scope: Scope, after: int, limit: int) -> Steps[Chunk]:
    queue = yield from existing_queue(queue_name)
    selected = yield from _select(queue, scope, after, limit)
    if selected.refs:
        yield from removal.remove(queue.id, selected.refs)
        yield Event("purged", queue.id, len(selected.refs))
    return selected.chunk


class Selected(NamedTuple):
    """The dead letters of one chunk. `grouped` counts those with a group id, and `groups` has these
    ids."""

    refs: list[MessageRef]
    grouped: int
    groups: set[str]
    chunk: Chunk


def _select(queue: Queue, scope: Scope, after: int, limit: int) -> Steps[Selected]:
    """Locks and returns the next chunk of dead letters in scope."""
    if scope.chosen is None:
        found = yield Statement(SELECT_DEAD, (queue.id, after, scope.last, limit))
        last = found[-1][0] if found else scope.last
    else:
        place = bisect_right(scope.chosen, after)
        seqs = scope.chosen[place : place + limit]
        found = yield Statement(SELECT_THESE_DEAD, (json.dumps(seqs), queue.id))
        last = seqs[-1] if seqs else scope.last
    found.sort()
    if (number := (yield from chunks.count_that_fits([row[0] for row in found]))) < len(found):
        found, last = found[:number], found[number - 1][0]
    in_scope = [row for row in found if row[0] <= scope.last and row[REF_WIDTH] < scope.before]
    return _selected(in_scope, Chunk(len(in_scope), last, last < scope.last))


def _selected(rows: list[Row], chunk: Chunk) -> Selected:
    return Selected(
        [fifo.ref(row) for row in rows],
        sum(row[-1] is not None for row in rows),
        {row[-1] for row in rows if row[-1] is not None},
        chunk,
    )


def revive(queue: Queue, seqs: Iterable[int]) -> Steps[set[int]]:
    """Redrives those of the messages that are dead letters of the queue. Returns the sequence
    numbers that will run again, which excludes superseded jobs."""
    rows = yield Statement(SELECT_THESE_DEAD, (json.dumps([*seqs]), queue.id))
    found = {row[0] for row in rows}
    if not found:
        return found
    selected = _selected(rows, Chunk(len(rows), 0, False))
    replaced = yield from _revive(queue, selected)
    yield Event("redriven", queue.id, len(found))
    return {ref.seq for ref in selected.refs if ref.job_id not in replaced}


def _revive(queue: Queue, selected: Selected) -> Steps[Collection[str]]:
    """Redrives dead letters within their queue. Returns the ids of the jobs that are canceled
    instead, because a later debounced job has superseded them."""
    now: int = yield NOW
    seqs = _seqs(selected)
    strict, sort_at = queue.strict, queue.sort_at(now)
    rows = yield Statement(REVIVE, (strict, strict, sort_at, sort_at, now, now, seqs))
    deadlines = [row[1] for row in rows if row[1]]
    if deadlines:
        yield Due(EXPIRY_DUE, min(deadlines))
    yield from _enter(queue, selected, sum(row[0] for row in rows))
    jobs = {ref.job_id: ref.seq for ref in selected.refs if ref.job_id}
    yield from job_state.reopen(queue, jobs)
    replaced = yield from superseded.successors([*jobs.values()])
    yield from superseded.cancel(replaced)
    return replaced


def _move_to_queue(target: Queue, selected: Selected) -> Steps[Collection[str]]:
    """Copies dead letters to `target` as new messages, and deletes the originals in the same
    transaction. Returns the ids of superseded jobs, as `_revive` does."""
    now: int = yield NOW
    seqs = _seqs(selected)
    strict, sort_at = target.strict, target.sort_at(now)
    replaced = yield from superseded.successors([ref.seq for ref in selected.refs if ref.job_id])
    copies = yield Statement(COPY, (target.id, strict, strict, sort_at, now, now, seqs))
    yield removal.delete(selected.refs)
    ungrouped = 0 if strict else len(selected.refs) - selected.grouped
    yield from _enter(target, selected, ungrouped)
    yield from job_state.reopen(target, {id_: seq for id_, seq in copies if id_})
    yield from failure_history.forget_if_failed(selected.refs)
    yield from superseded.cancel(replaced)
    return replaced


def _enter(queue: Queue, selected: Selected, ungrouped: int) -> Steps[None]:
    if ungrouped:
        yield Ready(queue.id, ungrouped)
    yield from fifo.correct_heads(queue.id, {""} if queue.strict else selected.groups)


def _seqs(selected: Selected) -> str:
    return json.dumps([ref.seq for ref in selected.refs])
