"""Makes a receive-and-delete reversible, in case its response never reaches the receiver.

Such a receive deletes messages as it returns them. Each deleted row becomes a `DeletedMessage`,
from which `restore` can insert the row again.

A message's idempotency key must outlast the deletion, so that a repeated publish is still
recognized. `retain_idempotency_keys` therefore records such messages in `mqlite_finished`.

The generators yield steps, such as SQL statements, for a store to run; see `engine/steps.py`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

import msgspec

from mqlite.engine import columns, content
from mqlite.engine.catalog import Queue
from mqlite.engine.content import ContentColumns
from mqlite.engine.effects import TTL_EXPIRY_DUE, CountMessageEvent, MessagesReady, WorkDue
from mqlite.engine.messages import publish_payloads
from mqlite.engine.state import fifo, finished
from mqlite.engine.state.message_refs import MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import ExecuteMany, OperationSteps, Row
from mqlite.types.messages import MessageData


class DeletedMessage(msgspec.Struct, array_like=True):
    """A removed message, with the internal columns that are needed to restore it. It is stored in
    the records of receive attempts, so the order of its fields must not change."""

    message: MessageData
    sort_at: int
    """The time by which the message is ordered among those of the same priority."""
    visible_at: int
    ttl_ms: int
    expires_at: int
    terms: str = ""
    """The message's publish options, as a JSON array whose first item is the idempotency key. Empty
    if the message was published with neither a key nor a delivery time."""


_INTERNAL_COLUMNS: Final = ("sort_at", "visible_at", "ttl_ms", "expires_at")
DELETED_MESSAGE_COLUMNS: Final = ", ".join(
    (columns.CLAIM_COLUMNS, *_INTERNAL_COLUMNS, publish_payloads.PUBLISH_OPTIONS_JSON_SQL)
)
"""SQL for the fields of a `DeletedMessage`, in their order."""
DELETED_MESSAGE_COLUMN_COUNT: Final = columns.MESSAGE_COLUMN_COUNT + len(_INTERNAL_COLUMNS) + 1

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
    """Decodes a row that begins with `DELETED_MESSAGE_COLUMNS`, and counts this delivery."""
    message = columns.message_from_row(row)
    message.delivery_count += 1
    internal_columns_and_terms = row[columns.MESSAGE_COLUMN_COUNT : DELETED_MESSAGE_COLUMN_COUNT]
    return DeletedMessage(message, *internal_columns_and_terms)


def retain_idempotency_keys(
    queue: Queue, messages: Sequence[DeletedMessage], refs: Sequence[MessageRef], now: int
) -> OperationSteps[None]:
    """Writes a record to `mqlite_finished` for each message that has an idempotency key.

    The key itself is stored with the body, in a separate *payload* row. `refs` has the id of that
    row for each message. A payload row is deleted once nothing refers to it, so call this before
    unused payloads are deleted.
    """
    rows = []
    for deleted, ref in zip(messages, refs, strict=True):
        idempotency_key = json.loads(deleted.terms)[0] if deleted.terms else None
        if not idempotency_key:
            continue
        message = deleted.message
        # The properties and body are left empty, because the payload row holds them.
        content_columns = (ref.payload_id, "", b"")
        rows.append(
            (
                ref.seq,
                queue.id,
                now,
                message.delivery_count,
                message.failure_count,
                message.enqueued_at_ms,
                deleted.visible_at,
                *columns.sender_column_values(message, content_columns),
            )
        )
    if rows:
        yield ExecuteMany(INSERT_FINISHED, rows)


def restore(queue: Queue, messages: Sequence[DeletedMessage]) -> OperationSteps[int]:
    """Reinserts deleted messages as if they had not been delivered, and returns how many.

    They keep their sequence numbers and sort positions. FIFO order is not guaranteed, because a
    later message of the same group may have been delivered in the meantime.
    """
    contents = yield from _restore_contents(messages)
    fifo_groups = [queue.fifo_group_of(deleted.message.group_id) for deleted in messages]
    rows = [
        (
            deleted.message.seq_number,
            queue.id,
            fifo_group,  # the column `line`
            fifo_group is None,  # the column `head`: whether a receiver may take it
            deleted.message.delivery_count - 1,  # the undone delivery does not count
            deleted.message.failure_count,
            deleted.message.enqueued_at_ms,
            deleted.sort_at,
            deleted.visible_at,
            deleted.ttl_ms,
            deleted.expires_at,
            *columns.sender_column_values(deleted.message, content_columns),
        )
        for deleted, fifo_group, content_columns in zip(
            messages, fifo_groups, contents, strict=True
        )
    ]
    yield ExecuteMany(RESTORE, rows)
    # Delete any records that `retain_idempotency_keys` wrote.
    if retained_seqs := [(deleted.message.seq_number,) for deleted in messages if deleted.terms]:
        yield ExecuteMany(finished.DELETE, retained_seqs)
    yield CountMessageEvent("restored", queue.id, len(messages))
    if expiry_times := [deleted.expires_at for deleted in messages if deleted.expires_at]:
        yield WorkDue(TTL_EXPIRY_DUE, min(expiry_times))
    if ungrouped_count := fifo_groups.count(None):
        yield MessagesReady(queue.id, ungrouped_count)
    # Messages in FIFO groups were inserted with `head` unset. Set it on the first of each group.
    yield from fifo.correct_heads(queue.id, {group for group in fifo_groups if group is not None})
    return len(messages)


def _restore_contents(messages: Sequence[DeletedMessage]) -> OperationSteps[list[ContentColumns]]:
    """Stores the messages' bodies and properties again, and returns their content columns."""
    # The messages without publish options (`terms`) are stored together. The loop stores the others
    # one by one, and merges both kinds in the original order.
    stored = yield from content.store_contents(
        [deleted.message for deleted in messages if not deleted.terms]
    )
    contents_without_options = iter(stored)
    contents: list[ContentColumns] = []
    for deleted in messages:
        if deleted.terms:  # a message with publish options always has a payload row
            contents.append(
                (yield from publish_payloads.restore_payload(deleted.message, deleted.terms))
            )
        else:
            contents.append(next(contents_without_options))
    return contents
