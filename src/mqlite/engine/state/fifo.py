"""Maintains the FIFO order of message groups and strict queues.

The messages of a group, or all messages of a strict queue (one that is FIFO as a whole), form a
*line*, named in the `line` column. Only a line's first message, its *head* (`head = 1`), can be
claimed, so a claim never reads blocked messages. A message outside any line has a NULL `line` and
counts as a head.

A non-empty line has exactly one head: its message with the smallest sequence number (`seq`). A
transaction that cannot promote that message records a *follow-up*, which does so after the commit;
see `follow_ups`. Until then, the line can lack a head.

On PostgreSQL, the store locks the affected lines before it runs an `Sql.with_advisory_lock` statement. The
`LockKeySpec` says which parameters identify them: `(0, 1)` means that parameters 0 and 1 are the queue
id and the line. With `json_list_index=1`, parameter 1 is a JSON list of lines, and each of them is locked.

The generators here yield SQL for the store to run; see `engine/steps.py`. `IN_APP_TRANSACTION` is true
inside an application's own PostgreSQL transaction, which can stay open for long and so must not
lock rows that others need. After the commit, `MessagesReady` wakes receivers.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from mqlite.engine.state import follow_ups
from mqlite.engine.statements import LockKeySpec, Sql
from mqlite.engine.steps import (
    IN_APP_TRANSACTION,
    ExecuteMany,
    MessagesReady,
    OperationSteps,
    Row,
    Statement,
)
from mqlite.types.messages import MESSAGE_STATES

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
"""The PostgreSQL text of `PROMOTE` and `PROMOTE_SEVERAL`. It finds each line's first message. If
that message is not yet the head, it locks and promotes the message, and returns the message's state
and the line. `place` is only an alias for `seq`.

The state is NULL if another transaction has locked the message. The statement does not wait for it:
that transaction might be waiting for this one's lock on the line, or be an application's long
transaction.
"""
PROMOTE: Final = Sql.with_advisory_lock(
    """
    UPDATE mqlite_messages SET head = 1
     WHERE head = 0 AND seq = (
        SELECT seq FROM mqlite_messages WHERE queue_id = ? AND line = ? ORDER BY seq LIMIT 1)
    RETURNING state, ''
    """,
    key=LockKeySpec((0, 1), kind="engine"),
    postgres=_PG_PROMOTE.format(lines="(SELECT $2::text)"),
)
"""Makes a line's first message its head, and returns the message's state if that changed anything.
The empty second column gives the rows the same shape as those of the PostgreSQL text. Parameters:
the queue id and the line."""
PROMOTE_SEVERAL: Final = Sql.with_advisory_lock(
    """
    UPDATE mqlite_messages SET head = 1
     WHERE head = 0 AND seq IN (
        SELECT (SELECT seq FROM mqlite_messages WHERE queue_id = ? AND line = value
                 ORDER BY seq LIMIT 1)
          FROM json_each(?))
    RETURNING state, ''
    """,
    key=LockKeySpec((0,), json_list_index=1, kind="engine"),
    postgres=_PG_PROMOTE.format(lines="jsonb_array_elements_text($2::text::jsonb)"),
)
"""The same for a JSON list of lines."""
DEMOTE: Final = Sql.with_advisory_lock(
    """
    UPDATE mqlite_messages SET head = 0
     WHERE queue_id = ? AND line = ? AND head = 1 AND EXISTS (
        SELECT 1 FROM mqlite_messages AS m
         WHERE m.queue_id = mqlite_messages.queue_id AND m.line = mqlite_messages.line
           AND m.seq < mqlite_messages.seq)
    """,
    key=LockKeySpec((0, 1), kind="group_send"),
    postgres="""
    UPDATE mqlite_messages SET head = 0 WHERE seq = (
        SELECT seq FROM mqlite_messages AS m
         WHERE queue_id = $1 AND line = $2 AND head = 1 AND EXISTS (
            SELECT 1 FROM mqlite_messages AS before
             WHERE before.queue_id = $1 AND before.line = $2 AND before.seq < m.seq)
           FOR UPDATE NOWAIT)
    """,
)
"""Clears `head` on a line's head if the line now has an older message. Parameters: the queue id and
the line.

NOWAIT prevents a deadlock: this transaction holds the line's lock, and another transaction that has
locked the head's row might be waiting for the line's lock.
"""
SELECT_NONEMPTY_GROUP: Final = Sql.with_advisory_lock(
    """
    SELECT line FROM mqlite_messages WHERE queue_id = ? AND line = ? ORDER BY seq LIMIT 1
    """,
    key=LockKeySpec((0, 1), kind="group_send"),
)
"""Returns the line's name if it has any message."""
SELECT_NONEMPTY_LINES: Final = Sql.with_advisory_lock(
    """
    SELECT value FROM json_each(?) WHERE (
        SELECT seq FROM mqlite_messages WHERE queue_id = ? AND line = value
         ORDER BY seq LIMIT 1) IS NOT NULL
    """,
    key=LockKeySpec((1,), json_list_index=0, kind="group_send"),
    postgres="""
    SELECT place.name FROM jsonb_array_elements_text($1::text::jsonb) AS place (name)
     CROSS JOIN LATERAL (
        SELECT 1 FROM mqlite_messages WHERE queue_id = $2 AND line = place.name LIMIT 1) AS taken
    """,
)
"""The same for a JSON list of lines. The PostgreSQL text uses a lateral join, because with EXISTS
the planner scans all messages if it expects many matches."""
COUNT_CLAIMABLE: Final = Sql.no_lock("""
    SELECT count(*) FROM (
        SELECT 1 FROM mqlite_messages
         WHERE queue_id = ? AND state = 'active' AND head = 1
         ORDER BY priority DESC, sort_at, seq LIMIT ?
    ) AS ready
""")
"""Counts a queue's claimable messages, up to a limit."""
INDEX_RANGE_CONDITIONS: Final[dict[str, str]] = {
    "active": "state = 'active' AND head = 1 AND priority = 0 AND sort_at = 0",
    "aside": "state = 'active' AND (head = 0 OR priority <> 0 OR sort_at <> 0)",
    **{state: f"state = '{state}'" for state in MESSAGE_STATES if state != "active"},
}
"""The SQL conditions for reading a queue's messages by state. Each matches one index range, whose
entries are ordered by sequence number.

The dictionary's keys are the states, except that active messages are split in two:

- "active": the heads without a priority or a sort time (`sort_at`). The index for claims already
  holds these in sequence order.
- "aside": all other active messages. A second, small index holds them.
"""
ASSIGN_SINGLE_LINE: Final = tuple(
    Sql.exclusive(
        f"UPDATE mqlite_messages SET line = '', head = 0 WHERE queue_id = ? AND {condition}"
    )
    for index_range, condition in INDEX_RANGE_CONDITIONS.items()
    if index_range != "dead_lettered"
)
"""Puts all of a queue's messages, except dead letters, into the single line ''. There is one
statement for each index range."""
ASSIGN_GROUP_LINES: Final = tuple(
    Sql.exclusive(f"""UPDATE mqlite_messages SET line = group_id, head = CASE WHEN group_id IS NULL THEN 1 ELSE 0 END
         WHERE queue_id = ? AND {condition}""")
    for index_range, condition in INDEX_RANGE_CONDITIONS.items()
    if index_range != "dead_lettered"
)
"""The reverse: puts each message into the line of its group, if it has one."""
PROMOTE_ALL: Final = Sql.write("""
    UPDATE mqlite_messages SET head = 1
     WHERE seq IN (SELECT min(seq) FROM mqlite_messages
                    WHERE queue_id = ? AND line IS NOT NULL GROUP BY line)
""")
"""Makes the first message of each of a queue's lines its head."""

_MAX_WOKEN: Final = 10_000
"""The most receivers that `wake_receivers` wakes."""


def index_ranges(states: Collection[str]) -> list[str]:
    """Returns the keys of `INDEX_RANGE_CONDITIONS` that cover these states."""
    return [
        index_range
        for index_range in INDEX_RANGE_CONDITIONS
        if ("active" if index_range == "aside" else index_range) in states
    ]


def count_in_state_sql(state: str, queue: str = "?1") -> str:
    """Returns the SQL expression that counts a queue's messages in a state. `queue` is SQL for the
    queue's id."""
    return " + ".join(
        f"(SELECT count(*) FROM mqlite_messages WHERE queue_id = {queue} AND {INDEX_RANGE_CONDITIONS[index_range]})"
        for index_range in index_ranges((state,))
    )


class MessageRef(NamedTuple):
    """The columns that are needed to remove a message and to update the rows that depend on it: its
    line, its separately stored body (`payload_id`), its failure history and its job."""

    seq: int
    fifo_group: str | None
    payload_id: int | None
    failure_count: int
    dead_lettered_at: int
    """When the message last became a dead letter, or 0 if it never did."""
    job_id: str
    """The id of the message's job, or "" for a plain message."""

    @property
    def may_have_failure_history(self) -> bool:
        """Whether the message might have a failure history. Requeuing a dead letter resets
        `failure_count`, but keeps the history and `dead_lettered_at`."""
        return bool(self.failure_count or self.dead_lettered_at)


MESSAGE_REF_COLUMNS: Final = "seq, line, payload_id, failure_count, dead_lettered_at, job_id"
"""The columns of a `MessageRef`."""
MESSAGE_REF_COLUMN_COUNT: Final = len(MessageRef._fields)


def message_ref_from_row(row: Row) -> MessageRef:
    """Builds a `MessageRef` from a row that begins with `MESSAGE_REF_COLUMNS`."""
    return MessageRef(*row[:MESSAGE_REF_COLUMN_COUNT])


def make_group_heads_claimable(queue_id: int, lines: Iterable[str | None]) -> OperationSteps[None]:
    """Makes the first remaining message of each line its head. Call it after removing messages from
    these lines; None stands for no line, and is ignored.

    It checks every line, even if the removed message was not the head when the caller read it.
    Another removal may have promoted that message since.
    """
    line_names = {line for line in lines if line is not None}
    if line_names and (yield IN_APP_TRANSACTION):
        yield from follow_ups.record("group", line_names, queue_id)
        return
    claimable = 0
    for batch in split_into_json_safe_batches(line_names):
        if len(batch) == 1:  # a JSON list of one takes five times as long
            promoted = yield Statement(PROMOTE, (queue_id, batch[0]))
        else:
            promoted = yield Statement(PROMOTE_SEVERAL, (queue_id, json.dumps(batch)))
        claimable += sum([state == "active" for state, _ in promoted])
        if locked_lines := [line for state, line in promoted if state is None]:
            # Another transaction has locked the first message of each of these lines, so try again
            # shortly.
            yield from follow_ups.record_retry("group", locked_lines, queue_id)
    if claimable:
        yield MessagesReady(queue_id, claimable)


def split_into_json_safe_batches(texts: Collection[str]) -> Iterable[list[str]]:
    """Splits strings into lists to pass to SQL as JSON. SQLite truncates a JSON string at a NUL, so
    a string with a NUL gets a list of its own. The calling code must therefore bind the item of a
    one-item list as a plain parameter, not as JSON."""
    if len(texts) > 1 and (with_nul := [text for text in texts if "\0" in text]):
        return [
            *([text] for text in with_nul),
            [text for text in texts if "\0" not in text],
        ]
    return [[*texts]] if texts else []


def compute_head_flags(queue_id: int, lines: Sequence[str | None]) -> OperationSteps[list[int]]:
    """Returns the `head` column, 1 or 0, for messages that are about to be inserted. `lines` has
    the line of each message, in order. On PostgreSQL, it also locks these lines until the
    commit."""
    nonempty_lines: set[str] = set()
    for batch in split_into_json_safe_batches({line for line in lines if line is not None}):
        if len(batch) == 1:
            rows = yield Statement(SELECT_NONEMPTY_GROUP, (queue_id, batch[0]))
        else:
            rows = yield Statement(SELECT_NONEMPTY_LINES, (json.dumps(batch), queue_id))
        nonempty_lines.update(line for (line,) in rows)
    # While an application's transaction is open, other transactions might remove the older
    # messages. They cannot see the new messages, and so cannot promote them. A follow-up therefore
    # checks the heads again after the commit.
    if nonempty_lines and (yield IN_APP_TRANSACTION):
        yield from follow_ups.record("group", nonempty_lines, queue_id)
    is_head: list[int] = []
    for line in lines:
        is_head.append(0 if line in nonempty_lines else 1)
        if line is not None:
            nonempty_lines.add(line)
    return is_head


def correct_heads(queue_id: int, lines: Collection[str]) -> OperationSteps[None]:
    """Corrects the heads of these lines, after messages were put back into them with `head = 0`.
    Such a message may be older than the current head."""
    if lines:
        yield ExecuteMany(DEMOTE, [(queue_id, line) for line in lines])
        yield from make_group_heads_claimable(queue_id, lines)


def reassign_lines(queue_id: int, *, strict: bool) -> OperationSteps[None]:
    """Reassigns the lines of all messages except dead letters, after the queue became or stopped
    being strict."""
    for sql in ASSIGN_SINGLE_LINE if strict else ASSIGN_GROUP_LINES:
        yield Statement(sql, (queue_id,))
    if strict:
        yield Statement(PROMOTE, (queue_id, ""))
    else:
        yield Statement(PROMOTE_ALL, (queue_id,))
    yield from wake_receivers(queue_id)


def wake_receivers(queue_id: int) -> OperationSteps[None]:
    """Wakes as many receivers as there are claimable messages."""
    rows = yield Statement(COUNT_CLAIMABLE, (queue_id, _MAX_WOKEN))
    if rows[0][0]:
        yield MessagesReady(queue_id, rows[0][0])
