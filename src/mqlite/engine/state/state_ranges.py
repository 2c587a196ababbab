"""SQL conditions for reading a queue's messages by state.

Each condition matches one range of an index, whose entries are in order of sequence number. Active
messages need two ranges, and every other state needs one.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from mqlite.types.messages import MESSAGE_STATES

_OTHER_ACTIVE: Final = "aside"

INDEX_RANGE_CONDITIONS: Final[dict[str, str]] = {
    # The index for claims holds these in sequence order: the active messages that are not blocked
    # by their FIFO group (`head = 1`), and have no priority or sort time.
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


def count_in_state_sql(state: str, queue: str = "?1") -> str:
    """Returns the SQL expression that counts a queue's messages in a state. `queue` is SQL for the
    queue's id."""
    conditions = (INDEX_RANGE_CONDITIONS[name] for name in index_ranges((state,)))
    return " + ".join(
        f"(SELECT count(*) FROM mqlite_messages WHERE queue_id = {queue} AND {condition})"
        for condition in conditions
    )
