"""Reports the status of a published message in each subscription of its topic, and cancels its
deliveries.

A *delivery* is the copy of a message in one subscription's queue. It is *live* while it is in that
queue, and may be retained in `mqlite_finished` afterwards.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Final

import msgspec

from mqlite.engine import columns
from mqlite.engine.catalog import Queue, Topic, require_topic
from mqlite.engine.ids import decode_row_uuid
from mqlite.engine.messages.deliveries import (
    DEAD_LETTERED_AT_SQL,
    MESSAGE_ID_CONDITION,
    SELECT_LIVE_BY_SEQ,
    WAITING_STATES,
    cancel_unfinished_message,
)
from mqlite.engine.state import failure_history
from mqlite.engine.state.fifo import MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import GET_TIME, GetQueueById, OperationSteps, Statement, operation
from mqlite.errors import NotFound
from mqlite.types.messages import DeliveryStatus, MessageStatus

_UNFINISHED: Final = (*WAITING_STATES, "locked")
_sort_key: Final = attrgetter("subscription", "seq_number")
_STATUS: Final = "queue_id, seq, {state}, delivery_count, failure_count, visible_at, {rest}"
"""The columns of a delivery's status. `state` and `rest` differ between live and finished
deliveries; `rest` is the time at which the delivery ended and the reason."""
_LIVE_STATUS: Final = _STATUS.format(state="state", rest=f"{DEAD_LETTERED_AT_SQL}, ''")
_FINISHED_STATUS: Final = _STATUS.format(state="outcome", rest="finished_at, coalesce(reason, '')")
SELECT_DELIVERIES_BY_MESSAGE_ID: Final = Sql.no_lock(f"""
    SELECT {_LIVE_STATUS} FROM mqlite_messages WHERE {MESSAGE_ID_CONDITION}
    UNION ALL SELECT {_FINISHED_STATUS} FROM mqlite_finished WHERE {MESSAGE_ID_CONDITION}
""")
SELECT_DELIVERY_BY_SEQ: Final = Sql.no_lock(f"""
    SELECT {_LIVE_STATUS} FROM mqlite_messages WHERE seq = ?
    UNION ALL SELECT {_FINISHED_STATUS} FROM mqlite_finished WHERE seq = ?
""")
SELECT_MESSAGE: Final = tuple(
    Sql.no_lock(
        f"SELECT enqueued_at, payload_id, {columns.OUT_MESSAGE_COLUMNS} FROM {table} WHERE seq = ?"
    )
    for table in ("mqlite_messages", "mqlite_finished")
)
"""Two statements that read a message: the first from a live delivery, the second from a finished
one."""
SELECT_PUBLICATION: Final = Sql.no_lock("""
    SELECT coalesce(idempotency_key, ''), scheduled_at, coalesce(conflicts, 0)
      FROM mqlite_payloads WHERE id = ?
""")
"""Selects a publication's idempotency key, its requested time, and how often that key was reused
with other content. They are stored in the payload row, which the message's deliveries share."""


@operation()
def cancel_message(
    topic: str, message_id: str, reason: str
) -> OperationSteps[list[DeliveryStatus]]:
    """Cancels every unfinished delivery of a message, and returns the status of all its deliveries.
    Raises NotFound."""
    stored_topic = yield from require_topic(topic)
    now: int = yield GET_TIME
    canceled: dict[int, DeliveryStatus] = {}
    for delivery in (yield from _deliveries(stored_topic, message_id)):
        if delivery.state not in _UNFINISHED:
            continue
        # A delivery's `generation` is the id of its queue, as a string.
        queue: Queue = yield GetQueueById(int(delivery.generation))
        # The listing took no lock, so on PostgreSQL the delivery may have been settled since. Lock
        # it and check again.
        rows = yield Statement(SELECT_LIVE_BY_SEQ, (delivery.seq_number, queue.id))
        for seq, state, _, *ref in rows:
            if state in _UNFINISHED:
                yield from cancel_unfinished_message(queue, MessageRef(*ref), reason)
                # The status is built here, because the queue may not retain a canceled delivery.
                canceled[seq] = msgspec.structs.replace(
                    delivery,
                    state="canceled",
                    finished_at_ms=now,
                    reason=failure_history.truncate_for_storage(reason),
                )
    remaining = {
        each.seq_number: each for each in (yield from _deliveries(stored_topic, message_id))
    }
    if not (remaining or canceled):
        raise _no_message(topic, message_id)
    return sorted((remaining | canceled).values(), key=_sort_key)


@operation(read_only=True)
def get_message(topic: str, message_id: str) -> OperationSteps[MessageStatus]:
    """Returns a published message with the status of each delivery. Raises NotFound."""
    stored_topic = yield from require_topic(topic)
    deliveries = yield from _deliveries(stored_topic, message_id)
    for delivery in deliveries:
        if status := (yield from _read_message_status(delivery.seq_number, deliveries)):
            return status
    raise _no_message(topic, message_id)


def _read_message_status(
    seq: int, deliveries: list[DeliveryStatus]
) -> OperationSteps[MessageStatus | None]:
    """Reads the message from its delivery with the sequence number `seq`. Returns None if that
    delivery has been deleted since it was listed. That can happen on a database server, where each
    statement sees the latest commits of other transactions."""
    live, finished = SELECT_MESSAGE
    rows = (yield Statement(live, (seq,))) or (yield Statement(finished, (seq,)))
    if not rows:
        return None
    published_at, payload_id, *fields = rows[0]
    key, scheduled_at, conflicts = "", None, 0
    if payload_id is not None:
        rows = yield Statement(SELECT_PUBLICATION, (payload_id,))
        if not rows:
            return None
        [(key, scheduled_at, conflicts)] = rows
    return MessageStatus(
        message=columns.out_message_from_row(tuple(fields)),
        idempotency_key=key,
        scheduled_at_ms=published_at if scheduled_at is None else scheduled_at,
        published_at_ms=published_at,
        conflicts=conflicts,
        deliveries=deliveries,
    )


def _deliveries(topic: Topic, message_id: str) -> OperationSteps[list[DeliveryStatus]]:
    """Returns the live and retained deliveries of a message, sorted by subscription name."""
    subscription_names = {each.queue_id: each.name for each in topic.subscriptions}
    # A message whose own id is not a UUID is shown with a UUID that encodes its sequence number.
    # `decode_row_uuid` decodes such a UUID, and returns 0 for any other id.
    if encoded_seq := decode_row_uuid("message", message_id):
        rows = yield Statement(SELECT_DELIVERY_BY_SEQ, (encoded_seq, encoded_seq))
    else:
        rows = yield Statement(SELECT_DELIVERIES_BY_MESSAGE_ID, (message_id, message_id))
    statuses = [
        DeliveryStatus(
            subscription=subscription_names[queue_id],
            generation=str(queue_id),
            seq_number=seq,
            state=state,
            delivery_count=count,
            failure_count=failures,
            visible_at_ms=visible_at,
            finished_at_ms=finished_at,
            reason=reason,
        )
        for queue_id, seq, state, count, failures, visible_at, finished_at, reason in rows
        if queue_id in subscription_names
    ]
    return sorted(statuses, key=_sort_key)


def _no_message(topic: str, message_id: str) -> NotFound:
    return NotFound(f"topic {topic!r} has no message {message_id!r}")
