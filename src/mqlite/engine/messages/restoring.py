"""Retains the messages that receive-and-delete took, and restores those that reached no receiver."""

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
    """A message that was deleted with its delivery, and what its receiver is not told of it."""

    message: MessageData
    sort_at: int
    visible_at: int
    ttl_ms: int
    expires_at: int
    terms: str = ""


_REST: Final = Taken.__struct_fields__[1:-1]

TAKEN: Final = ", ".join((columns.CLAIMED, *_REST, publishing.TERMS))
"""What is read of a message as it is deleted."""
WIDTH: Final = columns.WIDTH + len(_REST) + 1
"""How many columns that are."""

RESTORE: Final = Sql.write(f"""
    INSERT INTO mqlite_messages (
        seq, queue_id, state, line, head, delivery_count, failure_count, enqueued_at,
        {", ".join(_REST)}, {columns.SENT})
    VALUES (?, ?, 'active', ?, ?, ?, ?, ?, ?, ?, ?, ?, {columns.SENT_VALUES})
""")
KEEP: Final = Sql.write(f"""
    INSERT INTO mqlite_finished (
        seq, queue_id, outcome, finished_at, delivery_count, failure_count, enqueued_at, visible_at,
        {columns.SENT})
    VALUES (?, ?, 'completed', ?, ?, ?, ?, ?, {columns.SENT_VALUES})
""")


def taken(row: Row) -> Taken:
    """What a row that begins with `TAKEN` says, its delivery counted."""
    message = columns.message(row)
    message.delivery_count += 1
    return Taken(message, *row[columns.WIDTH : WIDTH])


def keep_keys(
    queue: Queue, messages: Sequence[Taken], refs: Sequence[MessageRef], now: int
) -> Steps[None]:
    """Retain those that were published under a key, or a repeat would be delivered. Their payloads
    must still be there."""
    rows = [
        (
            ref.seq,
            queue.id,
            now,
            each.message.delivery_count,
            each.message.failure_count,
            each.message.enqueued_at_ms,
            each.visible_at,
            *columns.sent(each.message, (ref.payload_id, "", b"")),
        )
        for each, ref in zip(messages, refs, strict=True)
        if each.terms and json.loads(each.terms)[0]
    ]
    if rows:
        yield Many(KEEP, rows)


def restore(queue: Queue, messages: Sequence[Taken]) -> Steps[int]:
    """Make deleted messages active again, under their numbers and in their places, as if they
    had not been delivered; answers how many. What came behind one in its line may be in flight
    by now, as when a dead letter is redriven."""
    contents = yield from _place(messages)
    in_lines = [queue.line_of(each.message.group_id) for each in messages]
    rows = [
        (
            each.message.seq_number,
            queue.id,
            line,
            line is None,
            each.message.delivery_count - 1,
            each.message.failure_count,
            each.message.enqueued_at_ms,
            *msgspec.structs.astuple(each)[1:-1],
            *columns.sent(each.message, where),
        )
        for each, line, where in zip(messages, in_lines, contents, strict=True)
    ]
    yield Many(RESTORE, rows)
    if kept := [(each.message.seq_number,) for each in messages if each.terms]:
        yield Many(finished.DELETE, kept)
    yield Event("restored", queue.id, len(messages))
    if deadlines := [each.expires_at for each in messages if each.expires_at]:
        yield Due(EXPIRY_DUE, min(deadlines))
    if free := in_lines.count(None):
        yield Ready(queue.id, free)
    yield from fifo.enter(queue.id, {line for line in in_lines if line is not None})
    return len(messages)


def _place(messages: Sequence[Taken]) -> Steps[list[Content]]:
    plain = yield from content.place([each.message for each in messages if not each.terms])
    placed = iter(plain)
    contents: list[Content] = []
    for each in messages:
        if each.terms:
            contents.append((yield from publishing.place_again(each.message, each.terms)))
        else:
            contents.append(next(placed))
    return contents
