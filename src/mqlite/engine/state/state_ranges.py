"""SQL conditions for reading a queue's messages by state, without scanning the table.

Each condition selects one range of an index, in which messages are in order of sequence number. The
exception is the index of locked messages, which is ordered by lock deadline and mixes all queues.

Most states have one range. Active messages, which are waiting to be received, are split between two
indexes, so a query for them must read two ranges.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from mqlite.engine import lookups
from mqlite.types.messages import MESSAGE_STATES

_OTHER_ACTIVE: Final = "aside"
"""The name of the second range of active messages. Every other range is named after its state."""

INDEX_RANGE_CONDITIONS: Final[dict[str, str]] = {
    # Ordinary active messages, in the index that receives use. No earlier message of their FIFO
    # group blocks them (`head = 1`), and neither `priority` nor `sort_at` changes their order.
    "active": "state = 'active' AND head = 1 AND priority = 0 AND sort_at = 0",
    # A second, small index holds all other active messages.
    _OTHER_ACTIVE: "state = 'active' AND (head = 0 OR priority <> 0 OR sort_at <> 0)",
    **{state: f"state = '{state}'" for state in MESSAGE_STATES if state != "active"},
}
"""The condition of each range, by the range's name."""


def index_ranges(states: Collection[str]) -> list[str]:
    """Returns the names of the ranges that cover these states."""
    return [
        name
        for name in INDEX_RANGE_CONDITIONS
        if ("active" if name == _OTHER_ACTIVE else name) in states
    ]


def in_range_order_sql(name: str, queue: str, order: str = "ASC") -> str:
    """Returns the condition and ORDER BY clause that read a range in the order of `seq`.

    Locked messages must be sorted. They have no index by `seq`, because every receive would have to
    update it. The plus sign keeps the database from walking the primary key to avoid that sort.
    """
    order_by = f"ORDER BY +seq {order}" if name == "locked" else lookups.by_seq(order=order)
    return f"{lookups.in_queue(queue)} AND {INDEX_RANGE_CONDITIONS[name]} {order_by}"


def count_in_state_sql(state: str, queue: str = ":queue_id") -> str:
    """Returns the SQL expression that counts a queue's messages in a state. `queue` is SQL for the
    queue's id."""
    conditions = (INDEX_RANGE_CONDITIONS[name] for name in index_ranges((state,)))
    return " + ".join(
        f"(SELECT count(*) FROM mqlite_messages WHERE {lookups.rarely_equal('queue_id', queue)} AND {condition})"
        for condition in conditions
    )
