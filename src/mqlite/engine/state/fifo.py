"""Maintains the FIFO order of message groups and strict queues.

The messages of a group, or all messages of a strict queue, form a *line*, named in the `line`
column. Only the line's `head` can be claimed, so a claim never reads blocked messages. A non-empty
line has exactly one head: the message with its smallest sequence number, in any live state. It can
be without a head only while a follow-up is pending (see `follow_ups`).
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
"""Returns a NULL state for a message that another transaction has locked. Waiting for it would be
unsafe: that transaction may be waiting for our lock on the line, or may be an application's long
transaction."""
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
"""NOWAIT prevents a deadlock: we hold the line's lock, and the transaction that has locked the head
may be waiting for it."""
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
"""The PostgreSQL text uses a lateral join, because with EXISTS the planner scans all messages if it
expects many matches."""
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
"""For each state, the SQL condition under which an index returns a queue's messages in sequence
order.

Active messages need two conditions. Most are already in that order in the index for claims. The
others, under the key `aside`, use a second index, which thus stays small.
"""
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

_MAX_WOKEN: Final = 10_000


def places(states: Collection[str]) -> list[str]:
    """Returns the keys of `IN_STATE` that cover these states."""
    return [place for place in IN_STATE if ("active" if place == "aside" else place) in states]


def count(state: str, queue: str = "?1") -> str:
    """Returns the SQL expression that counts a queue's messages in a state."""
    return " + ".join(
        f"(SELECT count(*) FROM mqlite_messages WHERE queue_id = {queue} AND {IN_STATE[place]})"
        for place in places((state,))
    )


class MessageRef(NamedTuple):
    """The columns that are needed to remove a message and update the rows that depend on it: its
    line, payload, failure history and job."""

    seq: int
    line: str | None
    payload_id: int | None
    failure_count: int
    dead_lettered_at: int
    job_id: str

    @property
    def failed(self) -> bool:
        """Whether the message may have a failure history. A redrive resets `failure_count`, but
        keeps the history and `dead_lettered_at`."""
        return bool(self.failure_count or self.dead_lettered_at)


REF: Final = ", ".join(MessageRef._fields)
"""The columns of a `MessageRef`."""
REF_WIDTH: Final = len(MessageRef._fields)


def ref(row: Row) -> MessageRef:
    """Builds a `MessageRef` from a row that begins with `REF`."""
    return MessageRef(*row[:REF_WIDTH])


def leave(queue_id: int, lines: Iterable[str | None]) -> Steps[None]:
    """Makes the first remaining message of each line its head, after messages have left these
    lines.

    This does not rely on whether the removed messages were heads when the caller read them, because
    another removal may have changed that since.
    """
    left = {line for line in lines if line is not None}
    if left and (yield IN_CALLER):
        yield from follow_ups.record("group", left, queue_id)
        return
    ready = 0
    for some in listed(left):
        if len(some) == 1:  # a JSON list of one takes five times as long
            promoted = yield Statement(PROMOTE, (queue_id, some[0]))
        else:
            promoted = yield Statement(PROMOTE_SEVERAL, (queue_id, json.dumps(some)))
        ready += sum([state == "active" for state, _ in promoted])
        if held := [line for state, line in promoted if state is None]:
            yield from follow_ups.retry("group", held, queue_id)
    if ready:
        yield Ready(queue_id, ready)


def listed(texts: Collection[str]) -> Iterable[list[str]]:
    """Splits texts into lists to pass as JSON. SQLite truncates a JSON string at a NUL, so a text
    with a NUL gets a list of its own, which callers bind as a plain parameter."""
    if len(texts) > 1 and (cut := [text for text in texts if "\0" in text]):
        return [*([text] for text in cut), [text for text in texts if "\0" not in text]]
    return [[*texts]] if texts else []


def heads(queue_id: int, places: Sequence[str | None]) -> Steps[list[int]]:
    """Returns 1 for each new message that will be a head, and 0 for the others. `places` has the
    line of each message, in order. A message without a line always counts as a head."""
    taken: set[str] = set()
    for some in listed({line for line in places if line is not None}):
        if len(some) == 1:
            found = yield Statement(SELECT_TAKEN, (queue_id, some[0]))
        else:
            found = yield Statement(SELECT_SEVERAL_TAKEN, (json.dumps(some), queue_id))
        taken.update(line for (line,) in found)
    # The earlier messages may be removed by transactions that cannot see the new ones yet, so check
    # the heads again after the commit.
    if taken and (yield IN_CALLER):
        yield from follow_ups.record("group", taken, queue_id)
    is_head: list[int] = []
    for line in places:
        is_head.append(0 if line in taken else 1)
        if line is not None:
            taken.add(line)
    return is_head


def enter(queue_id: int, lines: Collection[str]) -> Steps[None]:
    """Corrects the heads of these lines, after messages were put back into them with `head = 0`.
    Such a message may be older than the current head."""
    if lines:
        yield Many(DEMOTE, [(queue_id, line) for line in lines])
        yield from leave(queue_id, lines)


def reorder(queue_id: int, *, strict: bool) -> Steps[None]:
    """Reassigns the lines of all live messages, after the queue became or stopped being strict."""
    for sql in TO_STRICT if strict else FROM_STRICT:
        yield Statement(sql, (queue_id,))
    if strict:
        yield Statement(PROMOTE, (queue_id, ""))
    else:
        yield Statement(PROMOTE_ALL, (queue_id,))
    yield from wake(queue_id)


def wake(queue_id: int) -> Steps[None]:
    """Wakes as many receivers as there are claimable messages."""
    rows = yield Statement(COUNT_READY, (queue_id, _MAX_WOKEN))
    if rows[0][0]:
        yield Ready(queue_id, rows[0][0])
