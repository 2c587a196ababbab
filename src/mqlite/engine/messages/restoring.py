"""Supports receive-and-delete: retains deleted messages in `mqlite_finished` if they have an
idempotency key, and restores messages whose response never reached the receiver.

The generators here yield SQL for the store to run; see `engine/steps.py`. After the commit, `Ready`
wakes receivers, `Due` sets a maintenance timer and `Event` updates a metric.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

import msgspec

from mqlite.engine import columns, content
from mqlite.engine.catalog import Queue
from mqlite.engine.content import Content
from mqlite.engine.messages import publishing
from mqlite.engine.state import fifo, finished
from mqlite.engine.state.fifo import MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import EXPIRY_DUE, Due, Event, Many, Ready, Row, Steps
from mqlite.types.messages import MessageData


class Taken(msgspec.Struct, array_like=True):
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


_INTERNAL_COLUMNS: Final = Taken.__struct_fields__[1:-1]
"""The fields of `Taken` between `message` and `terms`, each of which is a column."""

TAKEN: Final = ", ".join((columns.CLAIMED, *_INTERNAL_COLUMNS, publishing.TERMS))
"""The columns that are read from a message as it is deleted."""
WIDTH: Final = columns.WIDTH + len(_INTERNAL_COLUMNS) + 1
"""The number of columns in `TAKEN`."""

RESTORE: Final = Sql.write(f"""
    INSERT INTO mqlite_messages (
        seq, queue_id, state, line, head, delivery_count, failure_count, enqueued_at,
        {", ".join(_INTERNAL_COLUMNS)}, {columns.SENDER_COLUMN_LIST})
    VALUES (?, ?, 'active', ?, ?, ?, ?, ?, ?, ?, ?, ?, {columns.SENT_VALUES})
""")
INSERT_FINISHED: Final = Sql.write(f"""
    INSERT INTO mqlite_finished (
        seq, queue_id, outcome, finished_at, delivery_count, failure_count, enqueued_at, visible_at,
        {columns.SENDER_COLUMN_LIST})
    VALUES (?, ?, 'completed', ?, ?, ?, ?, ?, {columns.SENT_VALUES})
""")


def taken_from_row(row: Row) -> Taken:
    """Decodes a row that begins with `TAKEN`, and adds this delivery to the message's count."""
    message = columns.message(row)
    message.delivery_count += 1
    return Taken(message, *row[columns.WIDTH : WIDTH])


def keep_keys(
    queue: Queue, messages: Sequence[Taken], refs: Sequence[MessageRef], now: int
) -> Steps[None]:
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
            *columns.sent(taken.message, (ref.payload_id, "", b"")),
        )
        for taken, ref in zip(messages, refs, strict=True)
        if taken.terms and json.loads(taken.terms)[0]
    ]
    if rows:
        yield Many(INSERT_FINISHED, rows)


def restore(queue: Queue, messages: Sequence[Taken]) -> Steps[int]:
    """Reinserts deleted messages as if they had not been delivered, and returns how many. They keep
    their sequence numbers and sort positions. A later message of the same FIFO group may already be
    in flight."""
    contents = yield from _restore_contents(messages)
    # The `line` column names a message's FIFO group, and is None outside any group.
    lines = [queue.line_of(taken.message.group_id) for taken in messages]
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
            *columns.sent(taken.message, stored_content),
        )
        for taken, line, stored_content in zip(messages, lines, contents, strict=True)
    ]
    yield Many(RESTORE, rows)
    # Delete the copies that `keep_keys` retained.
    if retained := [(taken.message.seq_number,) for taken in messages if taken.terms]:
        yield Many(finished.DELETE, retained)
    yield Event("restored", queue.id, len(messages))
    if deadlines := [taken.expires_at for taken in messages if taken.expires_at]:
        yield Due(EXPIRY_DUE, min(deadlines))
    if ungrouped := lines.count(None):
        yield Ready(queue.id, ungrouped)
    yield from fifo.correct_heads(queue.id, {line for line in lines if line is not None})
    return len(messages)


def _restore_contents(messages: Sequence[Taken]) -> Steps[list[Content]]:
    """Stores the messages' bodies and properties again, and returns their content columns."""
    stored = yield from content.store([taken.message for taken in messages if not taken.terms])
    contents_without_terms = iter(stored)
    contents: list[Content] = []
    for taken in messages:
        if taken.terms:
            contents.append((yield from publishing.restore_content(taken.message, taken.terms)))
        else:
            contents.append(next(contents_without_terms))
    return contents
