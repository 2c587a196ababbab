"""FIFO order of message groups and strict queues.

The messages of a group, or all those of a strict queue, form a *line*. Only its head can be
claimed, so a claim never reads blocked messages. A line that is not empty has exactly one head: its
smallest sequence number, in any live state. Only while a follow-up is pending can it have none.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from mqlite.engine.state import follow_ups
from mqlite.engine.statements import LockKey, Sql
from mqlite.engine.steps import IN_CALLER, Many, Ready, Row, Statement, Steps
from mqlite.types.messages import STATES

_PG_PROMOTE: Final = """
    WITH first AS MATERIALIZED (
        SELECT found.seq AS place, left_by.name FROM {lines} AS left_by (name)
         CROSS JOIN LATERAL (
            SELECT seq, head FROM mqlite_messages WHERE queue_id = $1 AND line = left_by.name
             ORDER BY seq LIMIT 1) AS found
         WHERE found.head = 0),
    next AS MATERIALIZED (
        SELECT seq AS place FROM mqlite_messages
         WHERE head = 0 AND seq = ANY (ARRAY(SELECT place FROM first)) FOR UPDATE SKIP LOCKED),
    promoted AS (
        UPDATE mqlite_messages SET head = 1 WHERE seq = ANY (ARRAY(SELECT place FROM next))
        RETURNING seq AS place, state)
    SELECT state, name FROM first LEFT JOIN promoted USING (place)
"""
"""The state is NULL where another transaction holds the message. That may be waiting for the line's
lock, or be an application's."""
PROMOTE: Final = Sql.advisory(
    """
    UPDATE mqlite_messages SET head = 1
     WHERE head = 0 AND seq = (
        SELECT seq FROM mqlite_messages WHERE queue_id = ? AND line = ? ORDER BY seq LIMIT 1)
    RETURNING state, ''
    """,
    key=LockKey((0, 1), kind="engine"),
    postgres=_PG_PROMOTE.format(lines="(SELECT $2::text)"),
)
PROMOTE_SEVERAL: Final = Sql.advisory(
    """
    UPDATE mqlite_messages SET head = 1
     WHERE head = 0 AND seq IN (
        SELECT (SELECT seq FROM mqlite_messages WHERE queue_id = ? AND line = value
                 ORDER BY seq LIMIT 1)
          FROM json_each(?))
    RETURNING state, ''
    """,
    key=LockKey((0,), each=1, kind="engine"),
    postgres=_PG_PROMOTE.format(lines="jsonb_array_elements_text($2::text::jsonb)"),
)
DEMOTE: Final = Sql.advisory(
    """
    UPDATE mqlite_messages SET head = 0
     WHERE queue_id = ? AND line = ? AND head = 1 AND EXISTS (
        SELECT 1 FROM mqlite_messages AS m
         WHERE m.queue_id = mqlite_messages.queue_id AND m.line = mqlite_messages.line
           AND m.seq < mqlite_messages.seq)
    """,
    key=LockKey((0, 1), kind="group_send"),
    postgres="""
    UPDATE mqlite_messages SET head = 0 WHERE seq = (
        SELECT seq FROM mqlite_messages AS m
         WHERE queue_id = $1 AND line = $2 AND head = 1 AND EXISTS (
            SELECT 1 FROM mqlite_messages AS before
             WHERE before.queue_id = $1 AND before.line = $2 AND before.seq < m.seq)
           FOR UPDATE NOWAIT)
    """,
)
"""NOWAIT: we hold the line's lock, which whoever holds the head may be waiting for."""
SELECT_TAKEN: Final = Sql.advisory(
    """
    SELECT line FROM mqlite_messages WHERE queue_id = ? AND line = ? ORDER BY seq LIMIT 1
    """,
    key=LockKey((0, 1), kind="group_send"),
)
SELECT_SEVERAL_TAKEN: Final = Sql.advisory(
    """
    SELECT value FROM json_each(?) WHERE (
        SELECT seq FROM mqlite_messages WHERE queue_id = ? AND line = value
         ORDER BY seq LIMIT 1) IS NOT NULL
    """,
    key=LockKey((1,), each=0, kind="group_send"),
    postgres="""
    SELECT place.name FROM jsonb_array_elements_text($1::text::jsonb) AS place (name)
     CROSS JOIN LATERAL (
        SELECT 1 FROM mqlite_messages WHERE queue_id = $2 AND line = place.name LIMIT 1) AS taken
    """,
)
"""With EXISTS, PostgreSQL reads all messages where it expects many."""
COUNT_READY: Final = Sql.no_lock("""
    SELECT count(*) FROM (
        SELECT 1 FROM mqlite_messages
         WHERE queue_id = ? AND state = 'active' AND head = 1
         ORDER BY priority DESC, sort_at, seq LIMIT ?
    ) AS ready
""")
IN_STATE: Final[dict[str, str]] = {
    "active": "state = 'active' AND head = 1 AND priority = 0 AND sort_at = 0",
    "aside": "state = 'active' AND (head = 0 OR priority <> 0 OR sort_at <> 0)",
    **{state: f"state = '{state}'" for state in STATES if state != "active"},
}
"""The SQL conditions by which an index returns a queue's messages in sequence order. Active
messages need two: most are in that order in the index for claims, and only the rest, `aside`, pay
for another index."""
TO_STRICT: Final = tuple(
    Sql.exclusive(f"UPDATE mqlite_messages SET line = '', head = 0 WHERE queue_id = ? AND {found}")
    for place, found in IN_STATE.items()
    if place != "dead_lettered"
)
FROM_STRICT: Final = tuple(
    Sql.exclusive(f"""UPDATE mqlite_messages SET line = group_id, head = CASE WHEN group_id IS NULL THEN 1 ELSE 0 END
         WHERE queue_id = ? AND {found}""")
    for place, found in IN_STATE.items()
    if place != "dead_lettered"
)
PROMOTE_ALL: Final = Sql.write("""
    UPDATE mqlite_messages SET head = 1
     WHERE seq IN (SELECT min(seq) FROM mqlite_messages
                    WHERE queue_id = ? AND line IS NOT NULL GROUP BY line)
""")

_WAKE_AT_MOST: Final = 10_000


def places(states: Collection[str]) -> list[str]:
    """Where in `IN_STATE` the messages in these states are."""
    return [place for place in IN_STATE if ("active" if place == "aside" else place) in states]


def count(state: str, queue: str = "?1") -> str:
    """SQL: how many messages of a queue are in a state."""
    return " + ".join(
        f"(SELECT count(*) FROM mqlite_messages WHERE queue_id = {queue} AND {IN_STATE[place]})"
        for place in places((state,))
    )


class MessageRef(NamedTuple):
    """What has to be known of a message that leaves: its line, its payload, its job, and whether it
    has a history of failures."""

    seq: int
    line: str | None
    payload_id: int | None
    failure_count: int
    dead_lettered_at: int
    job_id: str

    @property
    def failed(self) -> bool:
        """Whether it can have a history; a redrive keeps that, and counts from 0 again."""
        return bool(self.failure_count or self.dead_lettered_at)


REF: Final = ", ".join(MessageRef._fields)
"""The columns of a `MessageRef`."""
REF_WIDTH: Final = len(MessageRef._fields)


def ref(row: Row) -> MessageRef:
    """The message in a row that begins with `REF`."""
    return MessageRef(*row[:REF_WIDTH])


def leave(queue_id: int, lines: Iterable[str | None]) -> Steps[None]:
    """After messages have left these lines: the smallest that is left of each is its head.

    Who was head is looked up here: what was read before another message left is not true any
    more.
    """
    left = {line for line in lines if line is not None}
    if left and (yield IN_CALLER):
        yield from follow_ups.record("group", left, queue_id)
        return
    ready = 0
    for some in listed(left):
        if len(some) == 1:  # a list of one takes five times as long
            promoted = yield Statement(PROMOTE, (queue_id, some[0]))
        else:
            promoted = yield Statement(PROMOTE_SEVERAL, (queue_id, json.dumps(some)))
        ready += sum([state == "active" for state, _ in promoted])
        if held := [line for state, line in promoted if state is None]:
            yield from follow_ups.retry("group", held, queue_id)
    if ready:
        yield Ready(queue_id, ready)


def listed(texts: Collection[str]) -> Iterable[list[str]]:
    """Split texts into lists to pass as JSON. SQLite cuts a JSON string at a NUL, so such a text
    gets a list of its own, which callers bind as a plain parameter."""
    if len(texts) > 1 and (cut := [text for text in texts if "\0" in text]):
        return [*([text] for text in cut), [text for text in texts if "\0" not in text]]
    return [[*texts]] if texts else []


def heads(queue_id: int, places: Sequence[str | None]) -> Steps[list[int]]:
    """Before new messages take these places, in their order: which will be the head of a line, as 1
    or 0. Who stands in no line is always one."""
    taken: set[str] = set()
    for some in listed({line for line in places if line is not None}):
        if len(some) == 1:
            found = yield Statement(SELECT_TAKEN, (queue_id, some[0]))
        else:
            found = yield Statement(SELECT_SEVERAL_TAKEN, (json.dumps(some), queue_id))
        taken.update(line for (line,) in found)
    if taken and (yield IN_CALLER):  # the messages before these may leave without seeing them
        yield from follow_ups.record("group", taken, queue_id)
    answer: list[int] = []
    for line in places:
        answer.append(0 if line in taken else 1)
        if line is not None:
            taken.add(line)
    return answer


def enter(queue_id: int, lines: Collection[str]) -> Steps[None]:
    """After messages that are not head have entered these lines, perhaps before the head."""
    if lines:
        yield Many(DEMOTE, [(queue_id, line) for line in lines])
        yield from leave(queue_id, lines)


def reorder(queue_id: int, *, strict: bool) -> Steps[None]:
    """Rewrite the lines of all live messages after the queue became strict, or no longer is."""
    for sql in TO_STRICT if strict else FROM_STRICT:
        yield Statement(sql, (queue_id,))
    if strict:
        yield Statement(PROMOTE, (queue_id, ""))
    else:
        yield Statement(PROMOTE_ALL, (queue_id,))
    yield from wake(queue_id)


def wake(queue_id: int) -> Steps[None]:
    """Wake as many receivers as there are claimable messages."""
    rows = yield Statement(COUNT_READY, (queue_id, _WAKE_AT_MOST))
    if rows[0][0]:
        yield Ready(queue_id, rows[0][0])
