"""Supports receive-and-delete: retains deleted messages in `mqlite_finished` if they have an
idempotency key, and restores messages whose response never reached the receiver.

The generators here yield SQL for the store to run; see `engine/steps.py`. After the commit, `MessagesReady`
wakes receivers, `WorkDue` sets a maintenance timer and `CountMessageEvent` updates a metric.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

import msgspec

from mqlite.engine import columns, content
from mqlite.engine.catalog import Queue
from mqlite.engine.content import ContentColumns
from mqlite.engine.messages import publishing
from mqlite.engine.state import fifo, finished
from mqlite.engine.state.fifo import MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    TTL_EXPIRY_DUE,
    CountMessageEvent,
    ExecuteMany,
    MessagesReady,
    OperationSteps,
    Row,
    WorkDue,
)
from mqlite.types.messages import MessageData


class DeletedMessage(msgspec.Struct, array_like=True):
    """A message that receive-and-delete removed, with the internal columns that are needed to
    restore it."""

    message: MessageData
    sort_at: int
    visible_at: int
    ttl_ms: int
    expires_at: int
    terms: str = ""
    """The options that the message was published with, as a JSON array whose first item is the
    idempotency key. Empty if it was given neither a key nor a delivery time."""


_INTERNAL_COLUMNS: Final = DeletedMessage.__struct_fields__[1:-1]
"""The fields of `DeletedMessage` between `message` and `terms`, each of which is a column."""

DELETED_MESSAGE_COLUMNS: Final = ", ".join(
    (columns.CLAIM_COLUMNS, *_INTERNAL_COLUMNS, publishing.PUBLISH_OPTIONS_JSON_SQL)
)
"""The columns that are read from a message as it is deleted."""
DELETED_MESSAGE_COLUMN_COUNT: Final = columns.MESSAGE_COLUMN_COUNT + len(_INTERNAL_COLUMNS) + 1
"""The number of columns in `DELETED_MESSAGE_COLUMNS`."""

RESTORE: Final = Sql.write(f"""
    INSERT INTO mqlite_messages (
        seq, queue_id, state, line, head, delivery_count, failure_count, enqueued_at,
        {", ".join(_INTERNAL_COLUMNS)}, {columns.SENDER_COLUMN_LIST})
    VALUES (?, ?, 'active', ?, ?, ?, ?, ?, ?, ?, ?, ?, {columns.SENDER_PLACEHOLDERS})
""")
INSERT_FINISHED: Final = Sql.write(f"""
    INSERT INTO mqlite_finished (
        seq, queue_id, outcome, finished_at, delivery_count, failure_count, enqueued_at, visible_at,
        {columns.SENDER_COLUMN_LIST})
    VALUES (?, ?, 'completed', ?, ?, ?, ?, ?, {columns.SENDER_PLACEHOLDERS})
""")


def deleted_message_from_row(row: Row) -> DeletedMessage:
    """Decodes a row that begins with `DELETED_MESSAGE_COLUMNS`, and adds this delivery to the message's count."""
    message = columns.message_from_row(row)
    message.delivery_count += 1
    return DeletedMessage(
        message, *row[columns.MESSAGE_COLUMN_COUNT : DELETED_MESSAGE_COLUMN_COUNT]
    )


def retain_idempotency_keys(
    queue: Queue, messages: Sequence[DeletedMessage], refs: Sequence[MessageRef], now: int
) -> OperationSteps[None]:
    """Retains the messages that have an idempotency key, so that a repeated publish is still
    recognized. The key is stored with the body in a separate *payload* row, so call this before the
    payloads are deleted. `refs` has each message's sequence number and payload id."""
    rows = [
        (
            ref.seq,
            queue.id,
            now,
            taken.message.delivery_count,
            taken.message.failure_count,
            taken.message.enqueued_at_ms,
            taken.visible_at,
            # The properties and body are left empty, because the payload row holds them.
            *columns.sender_column_values(taken.message, (ref.payload_id, "", b"")),
        )
        for taken, ref in zip(messages, refs, strict=True)
        if taken.terms and json.loads(taken.terms)[0]
    ]
    if rows:
        yield ExecuteMany(INSERT_FINISHED, rows)


def restore(queue: Queue, messages: Sequence[DeletedMessage]) -> OperationSteps[int]:
    """Reinserts deleted messages as if they had not been delivered, and returns how many. They keep
    their sequence numbers and sort positions. A later message of the same FIFO group may already be
    in flight."""
    contents = yield from _restore_contents(messages)
    # The `line` column names a message's FIFO group, and is None outside any group.
    lines = [queue.fifo_group_of(taken.message.group_id) for taken in messages]
    rows = [
        (
            taken.message.seq_number,
            queue.id,
            line,
            line is None,  # `head`: claimable at once; for groups, `correct_heads` decides below
            taken.message.delivery_count - 1,
            taken.message.failure_count,
            taken.message.enqueued_at_ms,
            *msgspec.structs.astuple(taken)[1:-1],  # the values of `_INTERNAL_COLUMNS`
            *columns.sender_column_values(taken.message, stored_content),
        )
        for taken, line, stored_content in zip(messages, lines, contents, strict=True)
    ]
    yield ExecuteMany(RESTORE, rows)
    # Delete the copies that `retain_idempotency_keys` retained.
    if retained := [(taken.message.seq_number,) for taken in messages if taken.terms]:
        yield ExecuteMany(finished.DELETE, retained)
    yield CountMessageEvent("restored", queue.id, len(messages))
    if deadlines := [taken.expires_at for taken in messages if taken.expires_at]:
        yield WorkDue(TTL_EXPIRY_DUE, min(deadlines))
    if ungrouped := lines.count(None):
        yield MessagesReady(queue.id, ungrouped)
    yield from fifo.correct_heads(queue.id, {line for line in lines if line is not None})
    return len(messages)


def _restore_contents(messages: Sequence[DeletedMessage]) -> OperationSteps[list[ContentColumns]]:
    """Stores the messages' bodies and properties again, and returns their content columns."""
    stored = yield from content.store_contents(
        [taken.message for taken in messages if not taken.terms]
    )
    contents_without_terms = iter(stored)
    contents: list[ContentColumns] = []
    for taken in messages:
        if taken.terms:
            contents.append((yield from publishing.restore_content(taken.message, taken.terms)))
        else:
            contents.append(next(contents_without_terms))
    return contents
