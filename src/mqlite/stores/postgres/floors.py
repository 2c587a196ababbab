"""Keeps claims fast while an old snapshot stops the server from removing finished messages.

Their dead entries then stay at the front of the index of ready messages, and every claim would
visit them all. After a slow claim, a probe counts them. If there are many, claims start at a
*floor* for each priority: the first ready message that the probe saw, or the last one that this
process claimed.

A message can become ready below a floor, through a retry or a late commit. The next probe finds it,
and probes repeat as long as there are floors. FIFO groups keep their order, because only the first
message of a group is ever ready.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import cache
from time import monotonic
from typing import Any, Final

from mqlite.engine import columns
from mqlite.engine.messages import receive
from mqlite.engine.steps import Effect, Event, Gone, Ready, Row
from mqlite.stores.postgres.columns import array
from mqlite.types.integers import MAX_INT64
from mqlite.types.messages import MessageData

QUEUE_PARAMETER: Final = {
    receive.CLAIM_ONE: 2,
    receive.CLAIM: 2,
    receive.TAKE: 0,
    receive.MEASURE: 0,
    receive.SELECT_OBSTACLES: 0,
}
"""The statements that scan the ready index, and which of their parameters is the queue's id."""

SLOW_S: Final = 0.001
"""A claim that takes this long triggers a probe."""
_MANY: Final = 2000
"""This many dead entries about double the time of a claim."""
_IDLE_PAUSE_S: Final = 1.0
"""The minimum pause between probes while there are no floors."""
_MIN_PAUSE_S: Final = 0.1
_PAUSE_FACTOR: Final = 20
"""The pause between probes, in multiples of a probe's duration."""
_PAUSE_FACTOR_IF_EMPTY: Final = 4
_PRIORITIES: Final = 32
_PRIORITY: Final = MessageData.__struct_fields__.index("priority")

_VISITED: Final = "pg_stat_get_xact_tuples_returned('mqlite_messages_ready'::regclass)"
_FIRST: Final = """
    SELECT priority, sort_at, seq FROM mqlite_messages
     WHERE queue_id = $1 AND state = 'active' AND head = 1 {}
     ORDER BY priority DESC, sort_at, seq LIMIT 1
"""
PROBE: Final = f"""
    SELECT {_VISITED}, ARRAY(
        WITH RECURSIVE firsts AS (
            ({_FIRST.format("")})
            UNION ALL
            SELECT next.* FROM firsts, LATERAL ({_FIRST.format("AND priority < firsts.priority")}) AS next)
        SELECT ARRAY[priority, sort_at, seq] FROM firsts LIMIT {_PRIORITIES}), {_VISITED}
"""
"""Selects the first ready message of each priority. The counter of visited index entries is read
before and after, which shows how many dead entries the scan passed."""
_SCAN: Final = re.compile(
    r"FROM \S+\.mqlite_messages(?: AS this)?\s+WHERE\s+(queue_id = \$\d AND state = 'active' AND head = 1"
    r".*?)ORDER BY priority DESC, sort_at, seq\s+(LIMIT (?:nullif\(.*?\)|[$\d]+(?: \+ 1)?))"
    r"( FOR UPDATE SKIP LOCKED)?",
    re.DOTALL,
)
_LOWEST: Final = (-MAX_INT64, 0)

Position = tuple[int, int]
"""A message's position within its priority: `sort_at` and `seq`."""


@cache
def from_floors(sql: str, parameters: int, schema: str) -> str:
    """Rewrites the statement to scan only `Floors.spans`, which are appended to its parameters."""
    spans = ", ".join(f"${parameters + number}::bigint[]" for number in range(1, 5))
    return _SCAN.sub(
        rf"""FROM unnest({spans}) AS span (high, low, first_at, first_seq), LATERAL (
            SELECT * FROM "{schema}".mqlite_messages
             WHERE \1 AND priority BETWEEN low AND high AND (sort_at, seq) >= (first_at, first_seq)
             ORDER BY priority DESC, sort_at, seq \2\3) AS this \2""",
        sql,
    )


class Floors:
    """Where claims on one queue start. Threads share it without a lock: a race only costs a
    probe."""

    def __init__(self) -> None:
        self.spans: Sequence[str] = ()
        """Ranges of priorities with their floors, as four arrays; empty while scans are cheap."""
        self.expected = 0
        """The number of messages made ready by this process since the last probe, minus those
        claimed."""
        self._claimed: dict[int, Position] = {}
        self._slow = False
        self._probed_at = float("-inf")
        self._probe_s = 0.0

    def is_due(self, *, empty: bool = False) -> bool:
        """Whether to probe before a claim, or after one that was `empty`."""
        elapsed = monotonic() - self._probed_at
        if not self.spans:
            return self._slow and elapsed >= _IDLE_PAUSE_S
        if empty:
            return self.expected > 0 or elapsed >= _PAUSE_FACTOR_IF_EMPTY * self._probe_s
        return elapsed >= max(_PAUSE_FACTOR * self._probe_s, _MIN_PAUSE_S)

    def probe(self, fetch: Callable[[], list[Row]]) -> None:
        """Set or drop the floors; `fetch` runs `PROBE`."""
        started = self._probed_at = monotonic()
        self._slow, self.expected = False, 0
        [(before, firsts, after)] = fetch()
        if after - before >= _MANY and not self.spans:
            # The first scan marks entries that no snapshot needs, so measure again without them.
            started = monotonic()
            [(before, firsts, after)] = fetch()
        floors = self._claimed.copy()
        for priority, *first in firsts:
            floors[priority] = min(tuple(first), floors.get(priority, tuple(first)))
        self.spans = _spans(floors) if after - before >= _MANY else ()
        self._probed_at = monotonic()
        self._probe_s = self._probed_at - started

    def note(self, claimed: Sequence[Row], seconds: float) -> None:
        """Records a claim's rows and its duration."""
        self._slow = seconds >= SLOW_S
        if claimed:
            last = claimed[-1]
            if len(self._claimed) >= _PRIORITIES:
                self._claimed = {}
            self._claimed[last[_PRIORITY]] = last[columns.WIDTH], last[0]


class QueueFloors(dict[int, Floors]):
    """The `Floors` of the queues that this process claims from, by id."""

    def __missing__(self, queue_id: int) -> Floors:
        return self.setdefault(queue_id, Floors())

    def on_commit(self, effects: Sequence[Effect]) -> None:
        """Updates the counts of expected messages from committed effects."""
        for effect in effects:
            if type(effect) is Ready and (floors := self.get(effect.queue_id)):
                floors.expected += effect.number
            elif type(effect) is Event and effect.event == "delivered":
                if floors := self.get(effect.queue_id):
                    floors.expected = max(floors.expected - effect.number, 0)
            elif type(effect) is Gone:
                self.pop(effect.queue_id, None)


def _spans(floors: dict[int, Position]) -> list[str]:
    """Returns the four arrays of `Floors.spans`. Priorities without a floor are scanned in full."""
    spans: list[tuple[Any, ...]] = []
    high = MAX_INT64
    for priority in sorted(floors, reverse=True):
        if priority < high:
            spans.append((high, priority + 1, *_LOWEST))
        spans.append((priority, priority, *floors[priority]))
        high = priority - 1
    spans.append((high, -MAX_INT64, *_LOWEST))
    return [array(column) for column in zip(*spans, strict=True)]
