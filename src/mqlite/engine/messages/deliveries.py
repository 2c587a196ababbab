"""Claims, settles and lists deliveries by message id, for the `/v1` API.

A *delivery* is the copy of a published message in one subscription's *backing queue*, the queue
that holds the subscription's messages. A delivery is *live* while it is in that queue. A completed
or canceled one is *finished*, and may be retained in `mqlite_finished`.

The API identifies a message by a UUID. If the message's own id is not a UUID, the API shows a
*derived id*, which encodes the sequence number. `decode_row_uuid` decodes a derived id, and returns 0 for
any other id.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `create_steps()` runs another operation within the current transaction. `is_settlement` marks
an operation that ends or extends a lease, and `not_idempotent` one that is not safe to run twice.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from mqlite.engine import columns
from mqlite.engine.catalog import Queue, require_backing_queue, require_queue
from mqlite.engine.content import ReserveMemory
from mqlite.engine.ids import decode_row_uuid, encode_row_uuid, is_uuid
from mqlite.engine.messages import browse, deadletters, receive, settle
from mqlite.engine.messages.claimed import ClaimedMessages
from mqlite.engine.state import failure_history, fifo, removal, retries
from mqlite.engine.state.fifo import MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    LEASE_EXPIRY_DUE,
    CountMessageEvent,
    FinalStatement,
    OperationSteps,
    Row,
    Statement,
    WorkDue,
    operation,
)
from mqlite.errors import Finished, LockLost, MqliteError, NotFound, Paused
from mqlite.types.messages import Failure, MessageData, OutMessage

MAX_LEASE_MS: Final = 12 * 3600 * 1000
DEFAULT_ERROR: Final = "delivery negatively acknowledged"
"""The error that is recorded if the subscriber gives none."""

HAS_UUID_LENGTH: Final = "message_id <> '' AND length(message_id) = 36"
"""The SQL condition that the id has the length of a UUID. Its first term lets the planner use the
partial index of message ids."""
MESSAGE_ID_CONDITION: Final = f"message_id = ? AND {HAS_UUID_LENGTH}"
SELECT_LIVE: Final = Sql.for_update(f"""
    SELECT seq, state, lock_token, {MESSAGE_REF_COLUMNS} FROM mqlite_messages
     WHERE {MESSAGE_ID_CONDITION} AND queue_id = ? ORDER BY lock_token IS ? DESC, seq DESC LIMIT 1
""")
"""Locks a delivery by message id. Parameters: that id, the queue id and a token. If several
messages have the id, it prefers the one with that token, and then the latest."""
SELECT_LIVE_BY_SEQ: Final = Sql.for_update(f"""
    SELECT seq, state, lock_token, {MESSAGE_REF_COLUMNS} FROM mqlite_messages WHERE seq = ? AND queue_id = ?
""")
SELECT_FINISHED: Final = Sql.no_lock(f"""
    SELECT seq, outcome, lock_token FROM mqlite_finished
     WHERE {MESSAGE_ID_CONDITION} AND queue_id = ? ORDER BY lock_token IS ? DESC, seq DESC LIMIT 1
""")
SELECT_FINISHED_BY_SEQ: Final = Sql.no_lock("""
    SELECT seq, outcome, lock_token FROM mqlite_finished WHERE seq = ? AND queue_id = ?
""")
SELECT_SEQS_BY_ID: Final = Sql.no_lock(f"""
    SELECT message_id, max(seq) FROM mqlite_messages
     WHERE message_id IN (SELECT value FROM json_each(?)) AND {HAS_UUID_LENGTH}
       AND queue_id = ? GROUP BY message_id
""")
"""Selects the highest sequence number for each of the given message ids."""
SELECT_HELD: Final = Sql.for_update(f"""
    SELECT message_id, lock_token, {retries.FAILED_MESSAGE_COLUMNS} FROM mqlite_messages
     WHERE message_id IN (SELECT value FROM json_each(?)) AND {HAS_UUID_LENGTH}
       AND queue_id = ? AND state = 'locked' AND locked_until > ?
""")
"""Locks the messages with the given ids that have an unexpired lease. It does not compare their
tokens. Parameters: the ids, the queue id and the current time."""
EXTEND: Final = Sql.write(
    """
    UPDATE mqlite_messages SET locked_until = min(locked_until + ?, ?)
     WHERE seq = ? AND queue_id = ? AND state = 'locked' AND lock_token = ? AND locked_until > ?
    RETURNING locked_until
    """,
    only_changes_leases=True,
)
"""Extends a lease. Parameters: the extension, the latest allowed deadline, the sequence number, the
queue id, the token and the current time."""
DEAD_LETTERED_AT_SQL: Final = "CASE WHEN state = 'dead_lettered' THEN dead_lettered_at ELSE 0 END"
"""SQL for the time at which a message became a dead letter, or 0 if it is not one now."""
WAITING_STATES: Final = ("active", "scheduled", "deferred")
"""The states of a message that is neither leased nor a dead letter."""
SELECT_LISTED: Final = Sql.no_lock(f"""
    SELECT {columns.PEEK_COLUMNS}, coalesce(lock_token, ''), {DEAD_LETTERED_AT_SQL} FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) ORDER BY seq DESC
""")


class FoundDelivery(NamedTuple):
    """A delivery that was looked up. `ref` has its sequence number and its links to other rows. For
    a finished delivery, `ref` is None and `state` is its outcome."""

    seq: int
    state: str
    token: str | None
    ref: MessageRef | None = None


def api_message_id(message: MessageData | OutMessage, seq: int) -> str:
    """Returns the id under which the API shows and finds a message."""
    return message.message_id if is_uuid(message.message_id) else encode_row_uuid("message", seq)


def _find(queue: Queue, message_id: str, token: str = "") -> OperationSteps[FoundDelivery]:
    """Finds a message's delivery in this queue. Raises NotFound.

    A plain send, unlike a publish, can give several messages the same id. Among those, this prefers
    the one that has `token`, and otherwise takes the latest.
    """
    if seq := decode_row_uuid("message", message_id):
        delivery = yield from _find_by_seq(queue, seq)
    else:
        delivery = yield from _find_by_id(queue, message_id, token)
    if delivery is None:
        raise NotFound(f"queue {queue.name!r} has no delivery of message {message_id!r}")
    return delivery


def _find_by_seq(queue: Queue, seq: int) -> OperationSteps[FoundDelivery | None]:
    live = _live_from_rows((yield Statement(SELECT_LIVE_BY_SEQ, (seq, queue.id))))
    return live or _finished_from_rows((yield Statement(SELECT_FINISHED_BY_SEQ, (seq, queue.id))))


def _find_by_id(queue: Queue, message_id: str, token: str) -> OperationSteps[FoundDelivery | None]:
    """Returns the live or finished delivery that has the token. If the token is empty or neither
    has it, returns the live one, or else the finished one."""
    live = _live_from_rows((yield Statement(SELECT_LIVE, (message_id, queue.id, token))))
    if live and token in ("", live.token):
        return live
    finished = _finished_from_rows(
        (yield Statement(SELECT_FINISHED, (message_id, queue.id, token)))
    )
    return finished if finished and finished.token == token else (live or finished)


def _live_from_rows(rows: Sequence[Row]) -> FoundDelivery | None:
    if not rows:
        return None
    seq, state, token, *ref = rows[0]
    return FoundDelivery(seq, state, token, MessageRef(*ref))


def _finished_from_rows(rows: Sequence[Row]) -> FoundDelivery | None:
    return FoundDelivery(*rows[0]) if rows else None


@operation(try_without_write_lock=True)
def claim(
    topic: str,
    subscription: str,
    limit: int,
    lease_ms: int = 0,
    reserve: ReserveMemory | None = None,
) -> OperationSteps[ClaimedMessages]:
    """Claims deliveries for a subscriber. `reserve` is a callback that reserves memory for them, or
    raises.

    If the subscription or its topic is paused (`is_delivery_paused`), this raises Paused, so that the
    subscriber does not wait. It also raises NotFound, and any error from `reserve`.
    """
    queue = yield from require_backing_queue(topic, subscription)
    if queue.is_delivery_paused:
        raise Paused(f"{subscription!r} is paused" if queue.paused else f"{topic!r} is paused")
    claiming = receive.claim(
        queue.name, limit, lease_ms=lease_ms, reserve_memory=reserve, remote=True
    )
    return (yield from claiming.create_steps())


@operation(is_settlement=True)
def acknowledge(topic: str, subscription: str, message_id: str, token: str) -> OperationSteps[None]:
    """Completes a delivery. A repeated call succeeds for as long as the delivery is retained.
    Raises NotFound, LockLost."""
    queue = yield from require_backing_queue(topic, subscription)
    yield from _acknowledge(queue, message_id, token)


def _acknowledge(queue: Queue, message_id: str, token: str) -> OperationSteps[None]:
    delivery = yield from _find(queue, message_id, token)
    # If this token has already completed the delivery, the call is a retry and does nothing.
    if delivery.state != "completed" or delivery.token != token:
        yield from settle.complete(queue.name, delivery.seq, token).create_steps()


@operation(is_settlement=True, not_idempotent=True)
def fail(
    topic: str, subscription: str, message_id: str, token: str, delay_ms: int | None, error: str
) -> OperationSteps[int | None]:
    """Records a failure, and requeues the delivery after `delay_ms` or the retry policy's delay.
    Returns when it becomes visible again, or None if it was dead-lettered. Raises NotFound,
    LockLost."""
    queue = yield from require_backing_queue(topic, subscription)
    return (yield from _fail(queue, message_id, token, delay_ms, error))


def _fail(
    queue: Queue, message_id: str, token: str, delay_ms: int | None, error: str
) -> OperationSteps[int | None]:
    now: int = yield GET_TIME
    row = yield from _lock_held(queue, message_id, token, now)
    error_text = (yield from failure_history.truncate_to_fit_disk(error)) or DEFAULT_ERROR
    [due] = yield from retries.retry_or_dead_letter(
        queue, [row], now, delay_ms=delay_ms, visible_at=now, error=error_text
    )
    yield CountMessageEvent("abandoned", queue.id)
    return due


@operation(is_settlement=True, not_idempotent=True)
def snooze(
    topic: str, subscription: str, message_id: str, token: str, delay_ms: int
) -> OperationSteps[int | None]:
    """Postpones a delivery without counting a failure, and returns when it becomes visible again.
    If the queue limits deliveries and this was the last, the message is dead-lettered instead, and
    the result is None. Raises NotFound, LockLost."""
    queue = yield from require_backing_queue(topic, subscription)
    now: int = yield GET_TIME
    row = yield from _lock_held(queue, message_id, token, now)
    [due] = yield from retries.retry_or_dead_letter(
        queue, [row], now, delay_ms=delay_ms, visible_at=now, snooze=True
    )
    yield CountMessageEvent("snoozed", queue.id)
    return due


def _lock_held(queue: Queue, message_id: str, token: str, now: int) -> OperationSteps[Row]:
    """Locks the row of the message on which `token` has an unexpired lease, and returns its
    `retries.FAILED_MESSAGE_COLUMNS`. Raises NotFound, LockLost."""
    delivery = yield from _find(queue, message_id, token)
    rows = yield Statement(settle.SELECT_LEASED, (delivery.seq, queue.id, token, now))
    if not rows:
        raise _lease_lost(message_id)
    row: Row = rows[0]
    return row


def _lease_lost(message_id: str) -> LockLost:
    # The API calls a lock token a "receipt".
    return LockLost(f"the receipt does not hold a live lease on message {message_id!r}")


@operation(is_settlement=True, not_idempotent=True)
def extend(
    topic: str, subscription: str, message_id: str, token: str, extension_ms: int
) -> OperationSteps[int]:
    """Extends a lease by `extension_ms`, or by the queue's lock duration if that is 0. Returns the
    new deadline, which is at most twelve hours from now. Raises NotFound, LockLost."""
    queue = yield from require_backing_queue(topic, subscription)
    delivery = yield from _find(queue, message_id, token)
    now: int = yield GET_TIME
    extension = extension_ms or queue.config.lock_duration_ms
    latest_deadline = now + MAX_LEASE_MS
    rows = yield FinalStatement(
        Statement(EXTEND, (extension, latest_deadline, delivery.seq, queue.id, token, now))
    )
    if not rows:
        raise _lease_lost(message_id)
    until: int = rows[0][0]
    yield WorkDue(LEASE_EXPIRY_DUE, until)
    return until


class SettlementItem(NamedTuple):
    """One entry of a batch settlement. Only `fail_batch` uses `delay_ms` and `error`."""

    message_id: str
    token: str
    delay_ms: int | None = None
    error: str = ""


@operation(is_settlement=True)
def acknowledge_batch(
    topic: str, subscription: str, items: Sequence[SettlementItem]
) -> OperationSteps[list[MqliteError | None]]:
    """Acknowledges all items in one transaction. Returns None or an error for each item. Raises
    NotFound if the subscription does not exist."""
    queue = yield from require_backing_queue(topic, subscription)
    now: int = yield GET_TIME
    held = yield from _lock_all_held(queue, items, now)
    if held:
        refs = [fifo.message_ref_from_row(row) for row in held.values()]
        yield from removal.finish_messages(queue, refs, "completed")
        yield CountMessageEvent("completed", queue.id, len(held))
    # The remaining items take the slow path, which recognizes retries and finds derived ids.
    results: list[MqliteError | None] = []
    for item in items:
        try:
            if (item.message_id, item.token) not in held:
                yield from _acknowledge(queue, item.message_id, item.token)
            results.append(None)
        except (NotFound, LockLost) as refusal:
            results.append(refusal)
    return results


def _lock_all_held(
    queue: Queue, items: Sequence[SettlementItem], now: int
) -> OperationSteps[dict[Row, Row]]:
    """Locks and returns the messages on which the items' tokens have an unexpired lease. The result
    maps each pair of message id and token to the message's `retries.FAILED_MESSAGE_COLUMNS`. Items with a derived
    id are not found."""
    requested = {(item.message_id, item.token) for item in items}
    ids = json.dumps([item.message_id for item in items])
    rows = yield Statement(SELECT_HELD, (ids, queue.id, now))
    return {row[:2]: row[2:] for row in rows if row[:2] in requested}


@operation(is_settlement=True, not_idempotent=True)
def fail_batch(
    topic: str, subscription: str, items: Sequence[SettlementItem]
) -> OperationSteps[list[int | MqliteError | None]]:
    """Fails all items in one transaction. Returns the result of `fail` or an error for each item.
    Raises NotFound if the subscription does not exist."""
    queue = yield from require_backing_queue(topic, subscription)
    now: int = yield GET_TIME
    held = yield from _lock_all_held(queue, items, now)
    results: list[int | MqliteError | None] = [None] * len(items)
    # Items with the same delay and error are failed together. Items that `_lock_all_held` did not
    # find are tried one by one.
    by_options: dict[tuple[int | None, str], dict[int, Row]] = defaultdict(dict)
    unmatched_indexes: list[int] = []
    for index, item in enumerate(items):
        row = held.pop((item.message_id, item.token), None)
        if row is None:
            unmatched_indexes.append(index)
        else:
            error_text = (
                yield from failure_history.truncate_to_fit_disk(item.error)
            ) or DEFAULT_ERROR
            by_options[item.delay_ms, error_text][index] = row
    for (delay_ms, error_text), rows in by_options.items():
        retry_times = yield from retries.retry_or_dead_letter(
            queue, [*rows.values()], now, delay_ms=delay_ms, visible_at=now, error=error_text
        )
        yield CountMessageEvent("abandoned", queue.id, len(rows))
        for index, retry_at in zip(rows, retry_times, strict=True):
            results[index] = retry_at
    for index in unmatched_indexes:
        try:
            results[index] = yield from _fail(queue, *items[index])
        except (NotFound, LockLost) as refusal:
            results[index] = refusal
    return results


@operation()
def cancel(
    topic: str, subscription: str, message_id: str, reason: str, token: str = ""
) -> OperationSteps[None]:
    """Cancels an unfinished delivery, even a leased one. If a `token` is given, it must hold the
    lease. Canceling again has no effect. Raises NotFound, Finished, LockLost."""
    queue = yield from require_backing_queue(topic, subscription)
    delivery = yield from _find(queue, message_id, token)
    # Check the token only if the delivery can still be canceled. `_cancel_found` handles finished
    # deliveries and dead letters.
    if token and delivery.ref is not None and delivery.state != "dead_lettered":
        now: int = yield GET_TIME
        yield from _lock_held(queue, message_id, token, now)
    yield from _cancel_found(queue, delivery, reason)


@operation()
def cancel_by_number(queue_name: str, seq: int, reason: str) -> OperationSteps[None]:
    """Like `cancel`, for a message of any queue, given by sequence number. Raises NotFound,
    Finished."""
    queue = yield from require_queue(queue_name)
    delivery = yield from _find_by_seq(queue, seq)
    if delivery is None:
        raise NotFound(f"queue {queue_name!r} has no message {seq}")
    yield from _cancel_found(queue, delivery, reason)


def _cancel_found(queue: Queue, delivery: FoundDelivery, reason: str) -> OperationSteps[None]:
    if delivery.state == "canceled":
        return
    if delivery.ref is None or delivery.state == "dead_lettered":
        raise Finished(f"message {delivery.seq} of queue {queue.name!r} is {delivery.state}")
    yield from cancel_unfinished_message(queue, delivery.ref, reason)


def cancel_unfinished_message(queue: Queue, ref: MessageRef, reason: str) -> OperationSteps[None]:
    """Cancels a message that the calling code has found to be neither finished nor a dead letter."""
    yield from removal.finish_messages(
        queue, [ref], "canceled", (yield from failure_history.truncate_to_fit_disk(reason))
    )
    yield CountMessageEvent("canceled", queue.id)


class DeliveryListEntry(NamedTuple):
    """A delivery in a listing. `token` is empty unless it is leased."""

    message: MessageData
    token: str
    dead_lettered_at: int


@operation(read_only=True)
def list_deliveries(
    topic: str,
    subscription: str,
    *,
    dead: bool,
    before: int,
    limit: int,
    reserve: ReserveMemory | None = None,
) -> OperationSteps[tuple[list[DeliveryListEntry], bool]]:
    """Returns a page of deliveries, newest first, and whether more follow. It lists dead letters if
    `dead` is set, and otherwise waiting and leased deliveries. Only sequence numbers below `before`
    are listed.

    A page ends at 32 MiB. Raises NotFound, and any error from `reserve`.
    """
    queue = yield from require_backing_queue(topic, subscription)
    ranges = fifo.index_ranges(("dead_lettered",) if dead else (*WAITING_STATES, "locked"))
    sources = [(range_name, "") for range_name in ranges]
    seqs = yield from browse.find_seqs(queue, sources, before - 1, limit + 1, newest_first=True)
    rows, count = yield from browse.read_page(SELECT_LISTED, seqs[:limit], reserve)
    deliveries = [
        DeliveryListEntry(columns.message_from_row(row), *row[columns.MESSAGE_COLUMN_COUNT :])
        for row in rows
    ]
    return deliveries, count < len(seqs)


@operation()
def redrive(
    topic: str, subscription: str, message_ids: Iterable[str]
) -> OperationSteps[list[bool]]:
    """Redrives dead letters, and returns for each id whether it was redriven. A repeated id is True
    only the first time. Raises NotFound if the subscription does not exist."""
    queue = yield from require_backing_queue(topic, subscription)
    ids = [*message_ids]
    seq_by_id: dict[str, int] = dict(
        (yield Statement(SELECT_SEQS_BY_ID, (json.dumps(ids), queue.id)))
    )
    # An unknown id gets the sequence number 0, which no message has.
    seqs = [decode_row_uuid("message", id_) or seq_by_id.get(id_, 0) for id_ in ids]
    revived = yield from deadletters.redrive_messages(queue, set(seqs))
    results: list[bool] = []
    for seq in seqs:
        results.append(seq in revived)
        revived.discard(seq)
    return results


@operation(read_only=True)
def list_failures(
    topic: str, subscription: str, message_id: str, before: int, limit: int
) -> OperationSteps[tuple[int, list[Failure]]]:
    """Returns the backing queue's id, and the delivery's failures with ids below `before`, newest
    first. Raises NotFound."""
    queue = yield from require_backing_queue(topic, subscription)
    delivery = yield from _find(queue, message_id)
    return queue.id, (yield from failure_history.read_failures(delivery.seq, before, limit))
