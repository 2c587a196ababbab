"""Redrives and purges dead letters, in chunks so that the work can be cancelled."""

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
_PREVIEWED: Final = 10_000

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
    """Which dead letters a redrive or purge means: those present when it began, up to
    `last`, enqueued before `before`; and of these only the `chosen`, in order."""

    last: int
    before: int
    chosen: Sequence[int] | None = None


class Chunk(NamedTuple):
    """What one transaction of a plan did: the number of messages, where the next one starts, and
    whether there is one. `still_canceled` are the dependents that a redrive has left."""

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
    """Make dead letters active again, in place or in the queue `target`, oldest first; all, or
    those `chosen`.

    In place they keep sequence number and deadline (a deadline that has passed is set anew);
    in another queue they are new messages without one (source: mqlite). `rate` is messages
    a second; 0 means no bound. Raises InvalidArgument, NotFound.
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
    """Delete dead letters, oldest first, all or those `chosen`; 0 means no bound. Raises
    InvalidArgument, NotFound."""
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
    """How many dead letters a redrive or purge would mean. Raises as they do."""
    _check_bounds(max=limit, older_than_ms=older_than_ms)
    scope: Scope = yield survey(queue_name, target, older_than_ms, chosen)
    number: int = yield count(queue_name, scope)
    number = min(number, limit) if limit else number
    left: list[str] = (yield _dependents(queue_name, scope, number)) if redrive and number else []
    return MoveResult(number, still_canceled=tuple(left[:MAX_LISTED]))


@operation(reads=True)
def _dependents(queue_name: str, scope: Scope, number: int) -> Steps[list[str]]:
    """What a redrive would leave canceled, judged by its first dead letters."""
    queue = yield from existing_queue(queue_name)
    bounds = queue.id, scope.before, min(number, _PREVIEWED)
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
    """Run chunk after chunk. Once something was moved, a failure or a stop ends the plan with
    what was done, so that the count is not lost."""
    moved, after, more, size = 0, 0, True, min(rate or CHUNK, CHUNK)
    left: tuple[str, ...] = ()
    try:
        while more and (not limit or moved < limit):
            wanted = min(size, limit - moved) if limit else size
            done, fitted = yield from chunks.fitting(partial(chunk, scope, after), wanted)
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
    """Check the queues and note which dead letters are meant."""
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
        replaced = yield from _move_over((yield from existing_queue(target)), selected)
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
    """The dead letters of a chunk, how many of them are grouped, and by which groups."""

    refs: list[MessageRef]
    grouped: int
    groups: set[str]
    chunk: Chunk


def _select(queue: Queue, scope: Scope, after: int, limit: int) -> Steps[Selected]:
    """The next dead letters in scope."""
    if scope.chosen is None:
        found = yield Statement(SELECT_DEAD, (queue.id, after, scope.last, limit))
        last = found[-1][0] if found else scope.last
    else:
        place = bisect_right(scope.chosen, after)
        seqs = scope.chosen[place : place + limit]
        found = yield Statement(SELECT_THESE_DEAD, (json.dumps(seqs), queue.id))
        last = seqs[-1] if seqs else scope.last
    found.sort()
    if (number := (yield from chunks.affordable([row[0] for row in found]))) < len(found):
        found, last = found[:number], found[number - 1][0]
    meant = [row for row in found if row[0] <= scope.last and row[REF_WIDTH] < scope.before]
    return _selected(meant, Chunk(len(meant), last, last < scope.last))


def _selected(rows: list[Row], chunk: Chunk) -> Selected:
    return Selected(
        [fifo.ref(row) for row in rows],
        sum(row[-1] is not None for row in rows),
        {row[-1] for row in rows if row[-1] is not None},
        chunk,
    )


def revive(queue: Queue, seqs: Iterable[int]) -> Steps[set[int]]:
    """Make these messages active again, where they are dead letters of the queue; returns those
    that run again, which a superseded job does not."""
    rows = yield Statement(SELECT_THESE_DEAD, (json.dumps([*seqs]), queue.id))
    found = {row[0] for row in rows}
    if not found:
        return found
    selected = _selected(rows, Chunk(len(rows), 0, False))
    replaced = yield from _revive(queue, selected)
    yield Event("redriven", queue.id, len(found))
    return {ref.seq for ref in selected.refs if ref.job_id not in replaced}


def _revive(queue: Queue, selected: Selected) -> Steps[Collection[str]]:
    """Returns the ids of the jobs that are canceled instead, because they were superseded."""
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


def _move_over(target: Queue, selected: Selected) -> Steps[Collection[str]]:
    """New messages in the target, with the same content; the originals go in the same
    transaction. Returns what `_revive` returns."""
    now: int = yield NOW
    seqs = _seqs(selected)
    strict, sort_at = target.strict, target.sort_at(now)
    replaced = yield from superseded.successors([ref.seq for ref in selected.refs if ref.job_id])
    copies = yield Statement(COPY, (target.id, strict, strict, sort_at, now, now, seqs))
    yield removal.delete(selected.refs)
    unlined = 0 if strict else len(selected.refs) - selected.grouped
    yield from _enter(target, selected, unlined)
    yield from job_state.reopen(target, {id_: seq for id_, seq in copies if id_})
    yield from failure_history.forget_all(selected.refs)
    yield from superseded.cancel(replaced)
    return replaced


def _enter(queue: Queue, selected: Selected, unlined: int) -> Steps[None]:
    if unlined:
        yield Ready(queue.id, unlined)
    yield from fifo.enter(queue.id, {""} if queue.strict else selected.groups)


def _seqs(selected: Selected) -> str:
    return json.dumps([ref.seq for ref in selected.refs])
