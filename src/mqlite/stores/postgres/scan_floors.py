"""Keeps claims fast while a long transaction stops the server from removing finished messages.

A *claim* takes the first ready messages of a queue, by scanning an index. PostgreSQL keeps the
index entries of finished messages for as long as any transaction's snapshot may need them. These
*dead entries* pile up at the front of the index, and every claim would visit them all.

So after a slow claim, a *probe* query counts the dead entries. If there are many, later claims skip
them by starting at a *floor*, which is a position in the index. Each priority has its own floor:
the first ready message that the probe saw, or the last message that this process claimed, whichever
comes first.

A message can become ready at a position before its floor, through a retry or a late commit. Claims
then miss it until the next probe moves the floor, so probes repeat as long as there are floors.
This cannot reorder a FIFO group, because only the group's first message is ever ready (`head = 1`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import cache
from time import monotonic
from typing import Any, Final

from mqlite.engine import columns
from mqlite.engine.messages import receive
from mqlite.engine.steps import CountMessageEvent, Effect, MessagesReady, QueueDeleted, Row
from mqlite.stores.postgres.columns import format_array_literal
from mqlite.types.integers import MAX_INT64
from mqlite.types.messages import MessageData

QUEUE_ID_INDEX_BY_STATEMENT: Final = {
    receive.LEASE_ONE: 2,
    receive.LEASE_BATCH: 2,
    receive.DELETE_BATCH: 0,
    receive.SELECT_BATCH_BYTES: 0,
    receive.SELECT_OBSTACLES: 0,
}
"""The statements that scan the ready index, and which of their parameters is the queue's id."""

SLOW_CLAIM_SECONDS: Final = 0.001
"""A claim that takes this long triggers a probe."""
_MANY_DEAD_ENTRIES: Final = 2000
"""This many dead entries about double the time of a claim."""
_IDLE_PAUSE_S: Final = 1.0
"""The minimum pause between probes while there are no floors."""
_MIN_PAUSE_S: Final = 0.1
_PAUSE_FACTOR: Final = 20
"""The pause between probes while there are floors, in multiples of a probe's duration."""
_PAUSE_FACTOR_IF_EMPTY: Final = 4
"""Replaces `_PAUSE_FACTOR` after a claim that found nothing. It is smaller, because that claim may
have missed a message before a floor."""
_MAX_PRIORITIES: Final = 32
"""The most priorities for which a probe finds the first message, or the last claim is
remembered."""
_PRIORITY_COLUMN: Final = MessageData.__struct_fields__.index("priority")

_ENTRIES_VISITED: Final = "pg_stat_get_xact_tuples_returned('mqlite_messages_ready'::regclass)"
"""SQL for the server's count of the entries that this transaction has read from the index of ready
messages."""
_SELECT_FIRST_READY: Final = """
    SELECT priority, sort_at, seq FROM mqlite_messages
     WHERE queue_id = $1 AND state = 'active' AND head = 1 {}
     ORDER BY priority DESC, sort_at, seq LIMIT 1
"""
PROBE: Final = f"""
    SELECT {_ENTRIES_VISITED}, ARRAY(
        WITH RECURSIVE firsts AS (
            ({_SELECT_FIRST_READY.format("")})
            UNION ALL
            SELECT next.* FROM firsts, LATERAL ({_SELECT_FIRST_READY.format("AND priority < firsts.priority")}) AS next)
        SELECT ARRAY[priority, sort_at, seq] FROM firsts LIMIT {_MAX_PRIORITIES}), {_ENTRIES_VISITED}
"""
"""Selects the first ready message of each priority. The counter of visited index entries is read
before and after, which shows how many dead entries the scan passed."""
_READY_SCAN: Final = re.compile(
    r"FROM \S+\.mqlite_messages(?: AS this)?\s+WHERE\s+(queue_id = \$\d AND state = 'active' AND head = 1"
    r".*?)ORDER BY priority DESC, sort_at, seq\s+(LIMIT (?:nullif\(.*?\)|[$\d]+(?: \+ 1)?))"
    r"( FOR UPDATE SKIP LOCKED)?",
    re.DOTALL,
)
"""Matches the index scan in a claim. The groups are its conditions, its LIMIT and its row lock."""
_LOWEST_POSITION: Final = (-MAX_INT64, 0)

Position = tuple[int, int]
"""A message's position within its priority: `sort_at` and `seq`."""


@cache
def rewrite_claim_with_floors(sql: str, parameters: int, schema: str) -> str:
    """Rewrites a claim to scan only the ranges in `ScanFloors.scan_range_arrays`.

    `parameters` is the number of parameters that the statement has. The rewritten statement takes
    four more after those: the arrays of `ScanFloors.scan_range_arrays`.
    """
    spans = ", ".join(f"${parameters + number}::bigint[]" for number in range(1, 5))
    return _READY_SCAN.sub(
        rf"""FROM unnest({spans}) AS span (high, low, first_at, first_seq), LATERAL (
            SELECT * FROM "{schema}".mqlite_messages
             WHERE \1 AND priority BETWEEN low AND high AND (sort_at, seq) >= (first_at, first_seq)
             ORDER BY priority DESC, sort_at, seq \2\3) AS this \2""",
        sql,
    )


class ScanFloors:
    """The floors of one queue. Threads share them without a lock: a race only costs a probe."""

    def __init__(self) -> None:
        self.scan_range_arrays: Sequence[str] = ()
        """The ranges of priorities to scan, as four array literals: each range's highest and lowest
        priority, and the `sort_at` and `seq` of its floor. It is empty while scans are cheap."""
        self.expected_message_count = 0
        """The number of messages that this process has made ready since the last probe, and has not
        claimed yet. If a claim finds nothing although some are expected, they may be below a
        floor."""
        self._last_claimed: dict[int, Position] = {}
        """The position of the last claimed message, by priority."""
        self._last_claim_was_slow = False
        self._probed_at = float("-inf")
        self._probe_s = 0.0

    def is_probe_due(self, *, after_empty_claim: bool = False) -> bool:
        """Whether a probe should run now. Ask before a claim, and again with `after_empty_claim=True` after a
        claim that found nothing."""
        elapsed = monotonic() - self._probed_at
        if not self.scan_range_arrays:
            return self._last_claim_was_slow and elapsed >= _IDLE_PAUSE_S
        if after_empty_claim:
            return (
                self.expected_message_count > 0 or elapsed >= _PAUSE_FACTOR_IF_EMPTY * self._probe_s
            )
        return elapsed >= max(_PAUSE_FACTOR * self._probe_s, _MIN_PAUSE_S)

    def probe(self, fetch: Callable[[], list[Row]]) -> None:
        """Runs `PROBE` by calling `fetch`. Sets the floors if the probe has passed many dead
        entries, and drops them otherwise."""
        started = self._probed_at = monotonic()
        self._last_claim_was_slow, self.expected_message_count = False, 0
        [(visited_before, first_messages, visited_after)] = fetch()
        if visited_after - visited_before >= _MANY_DEAD_ENTRIES and not self.scan_range_arrays:
            # A scan marks the dead entries that no transaction needs any more, and later scans skip
            # those. So the first count may be too high; a second probe counts only what remains.
            started = monotonic()
            [(visited_before, first_messages, visited_after)] = fetch()
        floors = self._last_claimed.copy()
        for priority, *position in first_messages:
            floors[priority] = min(tuple(position), floors.get(priority, tuple(position)))
        self.scan_range_arrays = (
            _spans_from_floors(floors)
            if visited_after - visited_before >= _MANY_DEAD_ENTRIES
            else ()
        )
        self._probed_at = monotonic()
        self._probe_s = self._probed_at - started

    def record_claim(self, claimed: Sequence[Row], seconds: float) -> None:
        """Records a claim's rows and its duration."""
        self._last_claim_was_slow = seconds >= SLOW_CLAIM_SECONDS
        if claimed:
            last = claimed[-1]
            if len(self._last_claimed) >= _MAX_PRIORITIES:
                self._last_claimed = {}
            # A claimed row starts with `seq`, and has `sort_at` after the message's own columns.
            self._last_claimed[last[_PRIORITY_COLUMN]] = last[columns.MESSAGE_COLUMN_COUNT], last[0]


class ScanFloorsByQueue(dict[int, ScanFloors]):
    """The `ScanFloors` of the queues that this process claims from, by id."""

    def __missing__(self, queue_id: int) -> ScanFloors:
        return self.setdefault(queue_id, ScanFloors())

    def on_commit(self, effects: Sequence[Effect]) -> None:
        """Updates the counts of expected messages from committed effects."""
        for effect in effects:
            if type(effect) is MessagesReady and (floors := self.get(effect.queue_id)):
                floors.expected_message_count += effect.count
            elif type(effect) is CountMessageEvent and effect.event == "delivered":
                if floors := self.get(effect.queue_id):
                    floors.expected_message_count = max(
                        floors.expected_message_count - effect.count, 0
                    )
            elif type(effect) is QueueDeleted:
                self.pop(effect.queue_id, None)


def _spans_from_floors(floors: dict[int, Position]) -> list[str]:
    """Returns the four arrays of `ScanFloors.scan_range_arrays`.

    The spans cover all priorities, from the highest down. Each priority with a floor gets a span of
    its own. The ranges above, between and below those start at `_LOWEST_POSITION`, so they are
    scanned in full.
    """
    spans: list[tuple[Any, ...]] = []
    high = MAX_INT64
    for priority in sorted(floors, reverse=True):
        if priority < high:
            spans.append((high, priority + 1, *_LOWEST_POSITION))
        spans.append((priority, priority, *floors[priority]))
        high = priority - 1
    spans.append((high, -MAX_INT64, *_LOWEST_POSITION))
    return [format_array_literal(column) for column in zip(*spans, strict=True)]
