"""Claims, settles and lists deliveries by message id, as `/v1` does.

A message that was sent without such an id is called by a UUID made of its sequence number.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from mqlite.engine import columns
from mqlite.engine.catalog import Queue, backing_queue, existing_queue
from mqlite.engine.content import Room
from mqlite.engine.ids import is_uuid, number_of, uuid_of
from mqlite.engine.messages import browse, deadletters, receive, settle
from mqlite.engine.messages.receive import ClaimedMessages
from mqlite.engine.state import failure_history, fifo, removal, retries
from mqlite.engine.state.fifo import REF, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import LOCK_DUE, NOW, Due, Event, Last, Row, Statement, Steps, operation
from mqlite.errors import Finished, LockLost, MqliteError, NotFound, Paused
from mqlite.types.messages import Failure, MessageData, OutMessage

LONGEST_LEASE_MS: Final = 12 * 3600 * 1000
NO_REASON: Final = "delivery negatively acknowledged"

WITH_ID: Final = "message_id <> '' AND length(message_id) = 36"
"""Whether the id is a UUID, asked of the index first."""
BY_ID: Final = f"message_id = ? AND {WITH_ID}"
SELECT_LIVE: Final = Sql.for_update(f"""
    SELECT seq, state, lock_token, {REF} FROM mqlite_messages
     WHERE {BY_ID} AND queue_id = ? ORDER BY lock_token IS ? DESC, seq DESC LIMIT 1
""")
SELECT_LIVE_BY_SEQ: Final = Sql.for_update(f"""
    SELECT seq, state, lock_token, {REF} FROM mqlite_messages WHERE seq = ? AND queue_id = ?
""")
SELECT_FINISHED: Final = Sql.no_lock(f"""
    SELECT seq, outcome, lock_token FROM mqlite_finished
     WHERE {BY_ID} AND queue_id = ? ORDER BY lock_token IS ? DESC, seq DESC LIMIT 1
""")
SELECT_FINISHED_BY_SEQ: Final = Sql.no_lock("""
    SELECT seq, outcome, lock_token FROM mqlite_finished WHERE seq = ? AND queue_id = ?
""")
SELECT_NUMBERS: Final = Sql.no_lock(f"""
    SELECT message_id, max(seq) FROM mqlite_messages
     WHERE message_id IN (SELECT value FROM json_each(?)) AND {WITH_ID}
       AND queue_id = ? GROUP BY message_id
""")
SELECT_HELD: Final = Sql.for_update(f"""
    SELECT message_id, lock_token, {retries.COLUMNS} FROM mqlite_messages
     WHERE message_id IN (SELECT value FROM json_each(?)) AND {WITH_ID}
       AND queue_id = ? AND state = 'locked' AND locked_until > ?
""")
EXTEND: Final = Sql.write(
    """
    UPDATE mqlite_messages SET locked_until = min(locked_until + ?, ?)
     WHERE seq = ? AND queue_id = ? AND state = 'locked' AND lock_token = ? AND locked_until > ?
    RETURNING locked_until
    """,
    lease=True,
)
DEAD_SINCE: Final = "CASE WHEN state = 'dead_lettered' THEN dead_lettered_at ELSE 0 END"
WAITING: Final = ("active", "scheduled", "deferred")
SELECT_LISTED: Final = Sql.no_lock(f"""
    SELECT {columns.PEEKED}, coalesce(lock_token, ''), {DEAD_SINCE} FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) ORDER BY seq DESC
""")


class Found(NamedTuple):
    """A delivery. `ref` is None for one that is finished, whose state is its outcome."""

    seq: int
    state: str
    token: str | None
    ref: MessageRef | None = None


def shown_id(message: MessageData | OutMessage, seq: int) -> str:
    """The id by which the deliveries of a message are found."""
    return message.message_id if is_uuid(message.message_id) else uuid_of("message", seq)


def _find(queue: Queue, message_id: str, token: str = "") -> Steps[Found]:
    """The delivery of a message in this queue; where several have its id, which only happens to
    what was not published, that of the token or the latest. Raises NotFound."""
    if number := number_of("message", message_id):
        found = yield from _by_number(queue, number)
    else:
        found = yield from _by_id(queue, message_id, token)
    if found is None:
        raise NotFound(f"queue {queue.name!r} has no delivery of message {message_id!r}")
    return found


def _by_number(queue: Queue, seq: int) -> Steps[Found | None]:
    live = _live((yield Statement(SELECT_LIVE_BY_SEQ, (seq, queue.id))))
    return live or _finished((yield Statement(SELECT_FINISHED_BY_SEQ, (seq, queue.id))))


def _by_id(queue: Queue, message_id: str, token: str) -> Steps[Found | None]:
    live = _live((yield Statement(SELECT_LIVE, (message_id, queue.id, token))))
    if live and token in ("", live.token):
        return live
    done = _finished((yield Statement(SELECT_FINISHED, (message_id, queue.id, token))))
    return done if done and done.token == token else live or done


def _live(rows: Sequence[Row]) -> Found | None:
    if not rows:
        return None
    seq, state, token, *ref = rows[0]
    return Found(seq, state, token, MessageRef(*ref))


def _finished(rows: Sequence[Row]) -> Found | None:
    return Found(*rows[0]) if rows else None


@operation(optimistic=True)
def claim(
    topic: str, subscription: str, limit: int, lease_ms: int = 0, room: Room | None = None
) -> Steps[ClaimedMessages]:
    """Claim for a subscriber that is not to wait where it, or its topic, is paused. Raises
    NotFound, Paused, and what `room` raises."""
    queue = yield from backing_queue(topic, subscription)
    if queue.held_back:
        raise Paused(f"{subscription!r} is paused" if queue.paused else f"{topic!r} is paused")
    claiming = receive.claim(queue.name, limit, lease_ms=lease_ms, room=room, remote=True)
    return (yield from claiming.start())


@operation(settles=True)
def acknowledge(topic: str, subscription: str, message_id: str, token: str) -> Steps[None]:
    """Complete a delivery; again, for as long as it is retained. Raises NotFound, LockLost."""
    queue = yield from backing_queue(topic, subscription)
    yield from _acknowledge(queue, message_id, token)


def _acknowledge(queue: Queue, message_id: str, token: str) -> Steps[None]:
    found = yield from _find(queue, message_id, token)
    if found.state != "completed" or found.token != token:
        yield from settle.complete(queue.name, found.seq, token).start()


@operation(settles=True, once=True)
def fail(
    topic: str, subscription: str, message_id: str, token: str, delay_ms: int | None, error: str
) -> Steps[int | None]:
    """Give a delivery back as failed, after a delay or the policy's; answers when it is visible
    again, None for a dead letter. Raises NotFound, LockLost."""
    queue = yield from backing_queue(topic, subscription)
    return (yield from _fail(queue, message_id, token, delay_ms, error))


def _fail(
    queue: Queue, message_id: str, token: str, delay_ms: int | None, error: str
) -> Steps[int | None]:
    now: int = yield NOW
    row = yield from _held(queue, message_id, token, now)
    said = (yield from failure_history.kept(error)) or NO_REASON
    [due] = yield from retries.fail(
        queue, [row], now, delay_ms=delay_ms, visible_at=now, error=said
    )
    yield Event("abandoned", queue.id)
    return due


@operation(settles=True, once=True)
def snooze(
    topic: str, subscription: str, message_id: str, token: str, delay_ms: int
) -> Steps[int | None]:
    """Put a delivery off without a failure; answers when it is visible again. Raises NotFound,
    LockLost."""
    queue = yield from backing_queue(topic, subscription)
    now: int = yield NOW
    row = yield from _held(queue, message_id, token, now)
    [due] = yield from retries.fail(
        queue, [row], now, delay_ms=delay_ms, visible_at=now, snooze=True
    )
    yield Event("snoozed", queue.id)
    return due


def _held(queue: Queue, message_id: str, token: str, now: int) -> Steps[Row]:
    """The locked message, as a row of `retries.COLUMNS`. Raises NotFound, LockLost."""
    found = yield from _find(queue, message_id, token)
    rows = yield Statement(settle.SELECT_HELD, (found.seq, queue.id, token, now))
    if not rows:
        raise _lease_lost(message_id)
    held: Row = rows[0]
    return held


def _lease_lost(message_id: str) -> LockLost:
    return LockLost(f"the receipt does not hold a live lease on message {message_id!r}")


@operation(settles=True, once=True)
def extend(
    topic: str, subscription: str, message_id: str, token: str, extension_ms: int
) -> Steps[int]:
    """Add to a lease, 0 the queue's lock duration, up to twelve hours from now; answers its new
    end. Raises NotFound, LockLost."""
    queue = yield from backing_queue(topic, subscription)
    found = yield from _find(queue, message_id, token)
    now: int = yield NOW
    more = extension_ms or queue.config.lock_duration_ms
    end = now + LONGEST_LEASE_MS
    rows = yield Last(Statement(EXTEND, (more, end, found.seq, queue.id, token, now)))
    if not rows:
        raise _lease_lost(message_id)
    until: int = rows[0][0]
    yield Due(LOCK_DUE, until)
    return until


class Item(NamedTuple):
    """One of a batch: a message, the receipt for it, and what `fail` takes beside."""

    message_id: str
    token: str
    delay_ms: int | None = None
    error: str = ""


@operation(settles=True)
def acknowledge_batch(
    topic: str, subscription: str, items: Sequence[Item]
) -> Steps[list[MqliteError | None]]:
    """`acknowledge` each, in one transaction; answers why it could not be, in its place. Raises
    NotFound for the subscription."""
    queue = yield from backing_queue(topic, subscription)
    now: int = yield NOW
    held = yield from _all_held(queue, items, now)
    if held:
        refs = [fifo.ref(row) for row in held.values()]
        yield from removal.finish(queue, refs, "completed")
        yield Event("completed", queue.id, len(held))
    answers: list[MqliteError | None] = []
    for item in items:
        try:
            if (item.message_id, item.token) not in held:
                yield from _acknowledge(queue, item.message_id, item.token)
            answers.append(None)
        except (NotFound, LockLost) as refusal:
            answers.append(refusal)
    return answers


def _all_held(queue: Queue, items: Sequence[Item], now: int) -> Steps[dict[Row, Row]]:
    """The locked messages among them that were published, as rows of `retries.COLUMNS` by id and
    token."""
    asked = {(item.message_id, item.token) for item in items}
    ids = json.dumps([item.message_id for item in items])
    rows = yield Statement(SELECT_HELD, (ids, queue.id, now))
    return {row[:2]: row[2:] for row in rows if row[:2] in asked}


@operation(settles=True, once=True)
def fail_batch(
    topic: str, subscription: str, items: Sequence[Item]
) -> Steps[list[int | MqliteError | None]]:
    """`fail` each, in one transaction; answers what it does, or the error, in its place. Raises
    NotFound for the subscription."""
    queue = yield from backing_queue(topic, subscription)
    now: int = yield NOW
    held = yield from _all_held(queue, items, now)
    answers: list[int | MqliteError | None] = [None] * len(items)
    alike: dict[tuple[int | None, str], dict[int, Row]] = defaultdict(dict)
    others: list[int] = []
    for index, item in enumerate(items):
        row = held.pop((item.message_id, item.token), None)
        if row is None:
            others.append(index)
        else:
            said = (yield from failure_history.kept(item.error)) or NO_REASON
            alike[item.delay_ms, said][index] = row
    for (delay_ms, said), rows in alike.items():
        due = yield from retries.fail(
            queue, [*rows.values()], now, delay_ms=delay_ms, visible_at=now, error=said
        )
        yield Event("abandoned", queue.id, len(rows))
        for index, at in zip(rows, due, strict=True):
            answers[index] = at
    for index in others:
        try:
            answers[index] = yield from _fail(queue, *items[index])
        except (NotFound, LockLost) as refusal:
            answers[index] = refusal
    return answers


@operation()
def cancel(
    topic: str, subscription: str, message_id: str, reason: str, token: str = ""
) -> Steps[None]:
    """End a delivery that is not finished, whoever works on it; with a token, only while that holds
    a lease. One that is canceled already stays as it is. Raises NotFound, Finished, LockLost."""
    queue = yield from backing_queue(topic, subscription)
    found = yield from _find(queue, message_id, token)
    if token and found.ref is not None and found.state != "dead_lettered":
        now: int = yield NOW
        yield from _held(queue, message_id, token, now)
    yield from _cancel_found(queue, found, reason)


@operation()
def cancel_by_number(queue_name: str, seq: int, reason: str) -> Steps[None]:
    """`cancel` a message of any queue. Raises NotFound, Finished."""
    queue = yield from existing_queue(queue_name)
    found = yield from _by_number(queue, seq)
    if found is None:
        raise NotFound(f"queue {queue_name!r} has no message {seq}")
    yield from _cancel_found(queue, found, reason)


def _cancel_found(queue: Queue, found: Found, reason: str) -> Steps[None]:
    if found.state == "canceled":
        return
    if found.ref is None or found.state == "dead_lettered":
        raise Finished(f"message {found.seq} of queue {queue.name!r} is {found.state}")
    yield from cancel_live(queue, found.ref, reason)


def cancel_live(queue: Queue, ref: MessageRef, reason: str) -> Steps[None]:
    """`cancel` what is not finished, and no dead letter."""
    yield from removal.finish(queue, [ref], "canceled", (yield from failure_history.kept(reason)))
    yield Event("canceled", queue.id)


class Listed(NamedTuple):
    """A delivery in a list, with its receipt where there is one."""

    message: MessageData
    token: str
    dead_lettered_at: int


@operation(reads=True)
def list_deliveries(
    topic: str, subscription: str, *, dead: bool, before: int, limit: int, room: Room | None = None
) -> Steps[tuple[list[Listed], bool]]:
    """Deliveries that are not finished, or dead letters, below a sequence number, newest first;
    and whether there are more. Stops at 32 MiB. Raises NotFound, and what `room`
    raises."""
    queue = yield from backing_queue(topic, subscription)
    places = fifo.places(("dead_lettered",) if dead else (*WAITING, "locked"))
    sources = [(place, "") for place in places]
    seqs = yield from browse.find_seqs(queue, sources, before - 1, limit + 1, newest=True)
    rows, number = yield from browse.read_page(SELECT_LISTED, seqs[:limit], room)
    listed = [Listed(columns.message(row), *row[columns.WIDTH :]) for row in rows]
    return listed, number < len(seqs)


@operation()
def redrive(topic: str, subscription: str, message_ids: Iterable[str]) -> Steps[list[bool]]:
    """Make dead letters active again; answers which were some, each only once. Raises NotFound for
    the subscription."""
    queue = yield from backing_queue(topic, subscription)
    ids = [*message_ids]
    found: dict[str, int] = dict((yield Statement(SELECT_NUMBERS, (json.dumps(ids), queue.id))))
    places = [number_of("message", id_) or found.get(id_, 0) for id_ in ids]
    revived = yield from deadletters.revive(queue, set(places))
    answers: list[bool] = []
    for seq in places:
        answers.append(seq in revived)
        revived.discard(seq)
    return answers


@operation(reads=True)
def list_failures(
    topic: str, subscription: str, message_id: str, before: int, limit: int
) -> Steps[tuple[int, list[Failure]]]:
    """Why a delivery failed, newest first, below an id; with the id of its queue. Raises
    NotFound."""
    queue = yield from backing_queue(topic, subscription)
    found = yield from _find(queue, message_id)
    return queue.id, (yield from failure_history.read(found.seq, before, limit))
