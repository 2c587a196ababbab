"""Supports receive-and-delete: retains deleted messages that have an idempotency key, and restores
messages whose response never reached the receiver.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. After the commit, `Ready` wakes receivers, `Due` sets a maintenance timer and
`Event` updates a metric.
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
    """For a published message, its idempotency key and requested time as a JSON array that starts
    with the key; see `publishing.TERMS`. Empty if it has neither."""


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
    """Retains the messages that were published with an idempotency key, so that a repeated publish
    is still recognized. The key is in the message's payload row, so call this before the payloads
    are deleted."""
    rows = [
        (
            ref.seq,
            queue.id,
            now,
            each.message.delivery_count,
            each.message.failure_count,
            each.message.enqueued_at_ms,
            each.visible_at,
            # The properties and body are left empty, because the payload row holds them.
            *columns.sent(each.message, (ref.payload_id, "", b"")),
        )
        for each, ref in zip(messages, refs, strict=True)
        if each.terms and json.loads(each.terms)[0]
    ]
    if rows:
        yield Many(INSERT_FINISHED, rows)


def restore(queue: Queue, messages: Sequence[Taken]) -> Steps[int]:
    """Reinserts deleted messages as if they had not been delivered, and returns how many. They keep
    their sequence numbers and sort positions. A later message of the same FIFO group may already be
    in flight, as after a redrive."""
    contents = yield from _restore_contents(messages)
    # A line is the name of a message's FIFO group, or None if the message is in no group.
    lines = [queue.line_of(each.message.group_id) for each in messages]
    rows = [
        (
            each.message.seq_number,
            queue.id,
            line,
            line is None,  # `head`: claimable at once; for groups, `correct_heads` decides below
            each.message.delivery_count - 1,
            each.message.failure_count,
            each.message.enqueued_at_ms,
            *msgspec.structs.astuple(each)[1:-1],  # the values of `_INTERNAL_COLUMNS`
            *columns.sent(each.message, stored_content),
        )
        for each, line, stored_content in zip(messages, lines, contents, strict=True)
    ]
    yield Many(RESTORE, rows)
    # Delete the copies that `keep_keys` retained.
    if retained := [(each.message.seq_number,) for each in messages if each.terms]:
        yield Many(finished.DELETE, retained)
    yield Event("restored", queue.id, len(messages))
    if deadlines := [each.expires_at for each in messages if each.expires_at]:
        yield Due(EXPIRY_DUE, min(deadlines))
    if ungrouped := lines.count(None):
        yield Ready(queue.id, ungrouped)
    yield from fifo.correct_heads(queue.id, {line for line in lines if line is not None})
    return len(messages)


def _restore_contents(messages: Sequence[Taken]) -> Steps[list[Content]]:
    """Stores the messages' bodies and properties again, and returns their content columns."""
    without_terms = yield from content.store([each.message for each in messages if not each.terms])
    plain_contents = iter(without_terms)
    contents: list[Content] = []
    for each in messages:
        if each.terms:
            contents.append((yield from publishing.restore_content(each.message, each.terms)))
        else:
            contents.append(next(plain_contents))
    return contents
