"""Keeps a busy FIFO group fast while an open snapshot stops PostgreSQL from removing its messages.

A search for a group's first message would step over the index entry of each message that the group
has finished since that snapshot began. So it starts above the group's *floor*, a sequence number up
to which the group has no message. A promotion raises the floor when it has met many dead entries.
That inserts a row, because the old versions of an updated row would pile up in the same way.

A send cannot land below a floor: the senders of a group take turns, so an uncommitted message has a
higher number than every committed one. Whatever gives a group a message with an older number must
call `remove`, while it holds the group's lock. Removing a floor is always harmless.

The other databases remove rows immediately, and never have a floor.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import Final

from mqlite.engine import lookups
from mqlite.engine.operations import Tx, operation
from mqlite.engine.statements import LockKeySpec, Sql, dialects

MANY_DEAD_ENTRIES: Final = 64
_LIFETIME_MS: Final = 600_000
"""A busy group keeps getting new floors. An idle one pays for one long search after this time."""

PG_ENTRIES_READ: Final = "pg_stat_get_xact_tuples_returned('mqlite_messages_line'::regclass)"
"""SQL for the number of entries that this transaction has read from the index of groups."""
_OWN_HASH: Final = lookups.group_hash("fifo_group")
IN_ORDER_SQL: Final = lookups.by_seq(first=f"queue_id, {_OWN_HASH}")
_PG_NOW: Final = "floor(extract(epoch FROM now()) * 1000)::bigint"


def _is_floor_of(queue_id: str, group: str) -> str:
    first, second = (lookups.group_hash(group, seed) for seed in (0, 1))
    return (
        f"mark.queue_id = {queue_id} AND mark.first_hash = {first} AND mark.second_hash = {second}"
    )


def _floor_sql(queue_id: str, group: str) -> str:
    return f"""coalesce((
        SELECT mark.seq FROM mqlite_group_floors AS mark WHERE {_is_floor_of(queue_id, group)}
         ORDER BY mark.seq DESC LIMIT 1), 0)"""


def is_above_sql(seq: str, queue_id: str, group: str) -> str:
    """Returns an addition to a condition, which starts a search of a group at its floor. `seq` must
    be an expression that the primary key cannot serve."""
    return dialects("", postgres=f" AND {seq} > {_floor_sql(queue_id, group)}")


def in_group_sql(queue_id: str, group: str, after: str = "") -> str:
    """Like `lookups.in_group`, for a search from the group's front that runs for each message. Sort it
    with `IN_ORDER_SQL`.

    A plain `seq > floor` would let a plan for a nearly empty table read the whole primary key. Only the
    index of groups can serve a comparison of rows, and only if no other condition gives it a start.
    """
    floor = _floor_sql(queue_id, group)
    start = f"greatest({floor}, {after})" if after else floor
    wanted = lookups.group_hash(group)
    return f"{lookups.in_queue(queue_id)} AND " + dialects(
        f"fifo_group = {group}" + (f" AND seq > {after}" if after else ""),
        postgres=f"""({_OWN_HASH}, seq) > ({wanted}, {start}) AND {_OWN_HASH} <= {wanted}
        AND CASE WHEN fifo_group = {group} THEN 1 END IS NOT NULL""",
    )


def pg_raise_sql(select: str) -> str:
    """Returns an INSERT of the floors that `select` has, as a `name` and a `seq` that may be NULL."""
    hashes = ", ".join(lookups.group_hash("name", seed) for seed in (0, 1))
    return f"""INSERT INTO mqlite_group_floors (queue_id, first_hash, second_hash, seq, raised_at)
        SELECT :queue_id::bigint, {hashes}, seq, {_PG_NOW} FROM ({select}) AS new
         WHERE seq IS NOT NULL ON CONFLICT DO NOTHING"""


REMOVE: Final = Sql.with_advisory_lock(
    "SELECT :queue_id, :groups",
    writes=True,
    key=LockKeySpec(parameter_indexes=(0,), json_list_index=1, kind="group_send"),
    postgres=f"""
    DELETE FROM mqlite_group_floors AS mark
     USING unnest(ARRAY(SELECT jsonb_array_elements_text(:groups::text::jsonb))) AS place (name)
     WHERE {_is_floor_of(":queue_id", "place.name")}
    """,
)
REMOVE_OF_QUEUE: Final = Sql.exclusive("DELETE FROM mqlite_group_floors WHERE queue_id = ?")
REMOVE_ALL: Final = Sql.exclusive("DELETE FROM mqlite_group_floors")
REMOVE_OLD: Final = Sql.write(
    "SELECT 1 WHERE ? < 0",
    postgres=f"""
    DELETE FROM mqlite_group_floors WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM mqlite_group_floors WHERE raised_at < {_PG_NOW} - {_LIFETIME_MS}
         LIMIT ? FOR UPDATE SKIP LOCKED)) RETURNING 1
    """,
)
SELECT_HIDDEN_SQL: Final = dialects(
    "SELECT seq FROM mqlite_group_floors",
    postgres=f"""SELECT DISTINCT m.seq FROM mqlite_messages AS m JOIN mqlite_group_floors AS mark
        ON {_is_floor_of("m.queue_id", "m.fifo_group")} WHERE m.seq <= mark.seq""",
)
"""Selects the messages that a floor wrongly hides."""


def remove(tx: Tx, queue_id: int, groups: Collection[str]) -> None:
    if groups and tx.can_combine_writes:
        tx.query_named(REMOVE, queue_id=queue_id, groups=json.dumps([*groups]))


@operation(try_without_write_lock=True)
def remove_old(tx: Tx, limit: int) -> int:
    return len(tx.query(REMOVE_OLD, (limit,))) if tx.can_combine_writes else 0
