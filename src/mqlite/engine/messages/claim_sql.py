"""The SQL that takes the next ready messages of a queue for a receiver; `receive.py` runs it.

Taking messages is called a *claim*. A claim normally *leases* the messages: it reserves them for
the receiver until a deadline, and gives them the state 'locked'. In the mode receive-and-delete, a
claim deletes the messages instead.

A message is *ready* if it is active, has not expired, and does not wait behind another message of
its FIFO group. A FIFO group is a set of messages that are delivered one at a time, in order.

Jobs in different queues can share a concurrency or rate limit. A job that competes with another
queue's job under such a limit has the flag `standby = 1`. These statements cannot decide which job
may run. So a claim takes nothing if it would include a flagged message. The caller then chooses
between the competing jobs, and retries the claim.

A claim takes messages in *claim order*: highest priority first, then by `sort_at` (a time that sets
the message's position in the queue), and then by `seq` (the sequence number).

The file defines fragments for SQLite, then fragments for PostgreSQL, and then the statements.
"""

from __future__ import annotations

from operator import itemgetter
from typing import Final

from mqlite.engine import columns
from mqlite.engine.messages.restoring import DELETED_MESSAGE_COLUMNS
from mqlite.engine.sizes import (
    MESSAGE_SIZE_SQL,
)
from mqlite.engine.state.message_refs import MESSAGE_REF_COLUMNS
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    Row,
)
from mqlite.types.messages import MessageData

# The columns that a claim returns, and their positions in a row.

_LEASED_COLUMNS: Final = f"{columns.CLAIM_COLUMNS}, sort_at, visible_at"
SEQ_INDEX: Final = 0
_PRIORITY_INDEX: Final = MessageData.__struct_fields__.index("priority")
_SORT_AT_INDEX: Final = columns.MESSAGE_COLUMN_COUNT
VISIBLE_AT_INDEX: Final = columns.MESSAGE_COLUMN_COUNT + 1
MORE_READY_INDEX: Final = -1
"""The position of the column that says whether more messages are ready. `LEASE_ONE`, `LEASE_BATCH`
and `DELETE_BATCH` return this column.

More messages are ready only if the column is true in every row. SQLite computes the column while it
takes the messages one by one, so an early row also counts the rest of the same batch.
"""

TOKEN_SUFFIX_CHARS: Final = 8
"""The length of a lock token's suffix.

A lock token proves that a client holds a message's lease. Each token in a batch consists of the
batch's random prefix, followed by the last 8 hex digits of the message's sequence number. So only a
client that holds another token of the same batch could guess a token.
"""


def sort_in_claim_order(rows: list[Row]) -> None:
    """Sorts the rows of a claim by priority, then `sort_at`, then sequence number."""
    # Sorting is stable, so sort by the least significant column first.
    rows.sort(key=itemgetter(SEQ_INDEX))
    rows.sort(key=itemgetter(_SORT_AT_INDEX))
    rows.sort(key=itemgetter(_PRIORITY_INDEX), reverse=True)


# Fragments in SQLite's dialect.

_READY_IN_ORDER: Final = """
    queue_id = ? AND state = 'active' AND head = 1 AND (expires_at = 0 OR expires_at > ?)
    ORDER BY priority DESC, sort_at, seq
"""
"""Finds a queue's ready messages, in claim order. `head = 1` means that a message is first in its
FIFO group, or is in no group. Parameters: the queue id and the current time."""

_MORE_READY: Final = """
    EXISTS (SELECT 1 FROM mqlite_messages AS other INDEXED BY mqlite_messages_ready
             WHERE other.queue_id = mqlite_messages.queue_id AND other.state = 'active'
               AND other.head = 1 AND other.seq <> mqlite_messages.seq)
"""
"""An expression for a RETURNING clause: whether the queue has another ready message. Expiry is not
checked, so an expired message can count too."""

_BATCH_TEMPLATE: Final = f"""(
    SELECT seq, size FROM (
        SELECT seq, size, sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS before,
               max(standby) OVER () AS obstructed
          FROM (SELECT seq, {{size}} AS size, standby FROM mqlite_messages AS this
                 WHERE {_READY_IN_ORDER} LIMIT ?) AS ready
        ) AS summed
     WHERE before < ? AND obstructed = 0) AS fit
"""
"""A subquery for the messages of the next batch. From the inside out:

1. `ready` lists the candidates: the next ready messages, up to the message limit.
2. `summed` adds two columns. `before` is the total size of the candidates ahead of this one, and
   `obstructed` is 1 if any candidate has `standby = 1`.
3. `fit` keeps the candidates up to and including the one that reaches the byte limit. It is empty
   if `obstructed` is 1.

Parameters: the queue id, the current time, the message limit and the byte limit.
"""
_BATCH: Final = _BATCH_TEMPLATE.format(size=MESSAGE_SIZE_SQL)

_SET_LEASE: Final = """
       SET state = 'locked', locked_until = ?, lock_token = ? || printf('%08x', seq & 0xffffffff),
           delivery_count = delivery_count + 1
"""
"""Leases the messages of a batch. Parameters: the deadline and the token prefix."""

_SIZE_THAT_ENDS_BATCH_AT_GROUP: Final = f"""
    CASE WHEN line IS NOT NULL AND (
            SELECT next.seq FROM mqlite_messages AS next
             WHERE next.queue_id = this.queue_id AND next.line = this.line AND next.seq > this.seq
             ORDER BY next.seq LIMIT 1) IS NOT NULL
         THEN {2**40} ELSE {MESSAGE_SIZE_SQL} END
"""
"""The size that `DELETE_BATCH` counts for a message. The column `line` is the message's FIFO group.

Suppose the claim order is A1, A2, B1, where A1 and A2 are in one FIFO group. Only A1 and B1 are
ready. But a batch of A1 and B1 would deliver B1 ahead of A2, so the batch must end after A1.

This expression therefore gives a huge size to any message that has a successor in its group. That
message then reaches the byte limit, which ends the batch.
"""

# Fragments for PostgreSQL. A batch claim there defines two tables in a WITH clause. `next` locks
# the candidates, which are the next ready messages. `fit` keeps the candidates that the claim
# takes.

_PG_READY_IN_ORDER: Final = """
    queue_id = $3 AND state = 'active' AND head = 1 AND (expires_at = 0 OR expires_at > $4)
    AND EXISTS (SELECT 1 FROM mqlite_queues WHERE id = $3 AND paused = 0 AND deleted_at IS NULL)
    AND NOT EXISTS (
        SELECT 1 FROM mqlite_subscriptions AS s JOIN mqlite_topics AS t ON t.name = s.topic
         WHERE s.queue_id = $3 AND t.paused = 1)
    ORDER BY priority DESC, sort_at, seq
"""
"""Like `_READY_IN_ORDER`, with the queue id in `$3` and the current time in `$4`.

This condition also matches nothing if the queue is paused, or subscribes to a paused topic. The SQL
must check that, because this process's cache may not yet show a pause by another process.
"""
_PG_READY_IN_ORDER_FOR_DELETE: Final = _PG_READY_IN_ORDER.replace("$3", "$1").replace("$4", "$2")
"""The same, renumbered for `DELETE_BATCH`, which has no parameters for a deadline and a token."""

_PG_FIT_TABLE: Final = """
    fit AS MATERIALIZED (
        SELECT place FROM (
            SELECT seq AS place, sum(size) OVER (ORDER BY priority DESC, sort_at, seq) - size AS before
              FROM next) AS summed
         WHERE before < {budget} AND NOT EXISTS (SELECT FROM next WHERE standby = 1))
"""
"""Defines the table `fit` as the candidates up to and including the one that reaches `budget`
bytes. It is empty if any candidate has `standby = 1`. Its only column, `place`, is the sequence
number."""

_PG_IN_FIT_TABLE: Final = "seq = ANY (ARRAY(SELECT place FROM fit))"
"""Whether a message is in `fit`. This uses an array instead of a join. The query planner cannot
know how few rows `fit` has, so for a join it might scan all messages."""

_PG_MORE_READY: Final = """
    (SELECT count(*) FROM (
        SELECT 1 FROM mqlite_messages WHERE {queue} AND state = 'active' AND head = 1
         ORDER BY priority DESC, sort_at, seq LIMIT {limit} + 1) AS ready)
    > (SELECT count(*) FROM fit)
"""
"""Whether more messages were ready than this statement takes. It counts the ready messages, up to
one more than the message limit, and compares that count with the number of rows in `fit`. The ORDER
BY is there only to make the query planner use the index."""

# The statements.

ANY_READY: Final = Sql.no_lock(f"SELECT 1 FROM mqlite_messages WHERE {_READY_IN_ORDER} LIMIT 1")
"""Selects a row if any message is ready. Parameters: the queue id and the current time."""

LEASE_ONE: Final = Sql.write(
    f"""
    UPDATE mqlite_messages
       SET state = 'locked', locked_until = ?, lock_token = ?, delivery_count = delivery_count + 1
     WHERE seq = (SELECT seq FROM mqlite_messages WHERE {_READY_IN_ORDER} LIMIT 1) AND standby = 0
    RETURNING {_LEASED_COLUMNS}, {_MORE_READY}
    """,
    postgres=f"""
    WITH fit AS MATERIALIZED (
        SELECT seq AS place FROM mqlite_messages WHERE {_PG_READY_IN_ORDER} LIMIT 1 FOR UPDATE SKIP LOCKED)
    UPDATE mqlite_messages
       SET state = 'locked', locked_until = $1, lock_token = $2, delivery_count = delivery_count + 1
     WHERE {_PG_IN_FIT_TABLE} AND standby = 0
    RETURNING {_LEASED_COLUMNS}, {_PG_MORE_READY.format(queue="queue_id = $3", limit="1")}
    """,
    only_changes_leases=True,
)
"""Leases the next message. Parameters: the deadline, the token, the queue id and the current
time."""

SELECT_BATCH_BYTES: Final = Sql.no_lock(f"SELECT coalesce(sum(size), 0) FROM {_BATCH}")
"""Selects the total size of the batch that a claim would get. Parameters: the queue id, the current
time, the message limit and the byte limit."""

LEASE_BATCH: Final = Sql.write(
    f"""
    UPDATE mqlite_messages {_SET_LEASE} WHERE seq IN (SELECT seq FROM {_BATCH})
    RETURNING {_LEASED_COLUMNS}, {_MORE_READY}
    """,
    postgres=f"""
    WITH next AS MATERIALIZED (
        SELECT seq, {MESSAGE_SIZE_SQL} AS size, priority, sort_at, standby FROM mqlite_messages
         WHERE {_PG_READY_IN_ORDER} LIMIT $5 FOR UPDATE SKIP LOCKED),
    {_PG_FIT_TABLE.format(budget="$6")}
    UPDATE mqlite_messages
       SET state = 'locked', locked_until = $1, lock_token = $2 || lpad(to_hex(seq & 4294967295), 8, '0'),
           delivery_count = delivery_count + 1
     WHERE {_PG_IN_FIT_TABLE}
    RETURNING {_LEASED_COLUMNS}, {_PG_MORE_READY.format(queue="queue_id = $3", limit="$5")}
    """,
    only_changes_leases=True,
)
"""Leases a batch. Parameters: the deadline, the token prefix, and those of `SELECT_BATCH_BYTES`."""

LEASE_BY_SEQ: Final = Sql.write(
    f"""
    UPDATE mqlite_messages {_SET_LEASE} WHERE seq IN (SELECT value FROM json_each(?))
    RETURNING {_LEASED_COLUMNS}
    """,
    only_changes_leases=True,
)
"""Leases the given messages. Parameters: the deadline, the token prefix and the sequence
numbers."""

DELETE_BATCH: Final = Sql.write(
    f"""
    DELETE FROM mqlite_messages
     WHERE seq IN (SELECT seq FROM {_BATCH_TEMPLATE.format(size=_SIZE_THAT_ENDS_BATCH_AT_GROUP)})
    RETURNING {DELETED_MESSAGE_COLUMNS}, {MESSAGE_REF_COLUMNS}, {_MORE_READY}
    """,
    postgres=f"""
    WITH next AS MATERIALIZED (
        SELECT seq, {_SIZE_THAT_ENDS_BATCH_AT_GROUP} AS size, priority, sort_at, standby FROM mqlite_messages AS this
         WHERE {_PG_READY_IN_ORDER_FOR_DELETE} LIMIT $3 FOR UPDATE SKIP LOCKED),
    {_PG_FIT_TABLE.format(budget="$4")}
    DELETE FROM mqlite_messages WHERE {_PG_IN_FIT_TABLE}
    RETURNING {DELETED_MESSAGE_COLUMNS}, {MESSAGE_REF_COLUMNS}, {_PG_MORE_READY.format(queue="queue_id = $1", limit="$3")}
    """,
)
"""Deletes and returns a batch, for receive-and-delete. Parameters: those of
`SELECT_BATCH_BYTES`."""

SELECT_OBSTACLES: Final = Sql.no_lock(f"""
    SELECT (SELECT max(standby) FROM (
                SELECT standby FROM mqlite_messages WHERE {_READY_IN_ORDER} LIMIT ?) AS ready),
           (SELECT id FROM mqlite_follow_ups WHERE due_at <= ? ORDER BY due_at LIMIT 1)
""")
"""Finds out why a claim took nothing. It selects two values:

- The highest `standby` flag of the next ready messages, or NULL if none is ready.
- The id of a due follow-up, or NULL. A follow-up is work that an earlier transaction postponed, and
  that can make messages ready.

Parameters: the queue id, the current time, the message limit, and the current time again.
"""

LOCK_NEXT_READY_ROWS: Final = Sql.skip_locked(
    f"SELECT seq, standby FROM mqlite_messages WHERE {_READY_IN_ORDER} LIMIT ?"
)
"""Locks the rows of the next ready messages, without leasing the messages."""
