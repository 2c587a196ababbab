"""Per-minute statistics of the last day, kept in bounded memory."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Mapping
from itertools import islice
from typing import Any, Final

from mqlite.engine.admin import inventory
from mqlite.observation.schema import Samples

INTERVAL_MS: Final = 60_000
KEPT: Final = 24 * 60
"""How many samples are kept for all queues combined."""
_SAMPLES_PER_QUEUE: Final = 6 * 60
_QUEUES: Final = 100
"""At most this many queues get a history of their own, which takes 4 MB in total."""

EVENTS: Final = {
    "enqueued": ("enqueued",),
    "delivered": ("delivered",),
    "completed": ("completed", "receive_deleted"),
    "failed": ("abandoned", "rejected", "lock_expired"),
    "dead_lettered": ("dead_lettered",),
}
"""The counter columns of a sample, and the message events that each one adds up."""
_GAUGES: Final = {
    "active": "active",
    "locked": "locked",
    "scheduled": "scheduled",
    "deferred": "deferred",
    "dead_letters": "dead_lettered",
}
"""The gauge columns of a sample, and the message state that each one counts."""
_UNKNOWN: Final = -1

EventsByQueue = Mapping[int, Mapping[str, int]]
"""The event counts of one sample, by queue id and column."""
Writes = tuple[int, float]
"""The total number of writes, and their total duration in seconds."""


class StatsHistory:
    """The samples for all queues combined, and for individual active queues. Not thread-safe."""

    def __init__(self) -> None:
        self._all = _Series(KEPT)
        self._queues: dict[int, _Series] = {}
        self._names: dict[str, int] = {}
        self._active: set[int] = set()
        self._writes: Writes = 0, 0.0

    def due(self, now: int) -> bool:
        """Whether a sample is due: a new minute has begun, or the clock was set back by more than a
        minute."""
        if not self._all.at:
            return True
        last = self._all.at[-1]
        return now // INTERVAL_MS > last // INTERVAL_MS or now < last - INTERVAL_MS

    def add(
        self,
        now: int,
        found: inventory.Inventory | None,
        counts: Mapping[int, EventsByQueue],
        writes: Writes,
    ) -> None:
        """Adds samples. `found` has the queues' message counts at `now`, or is None if they are
        unknown. `counts` has the event counts by sample time, up to `now`."""
        number, seconds = writes[0] - self._writes[0], writes[1] - self._writes[1]
        self._writes = writes
        write_us = round(1e6 * seconds / number) if number else _UNKNOWN
        for at, events in counts.items():
            current = found.queues if found and at == now else None
            self._all.add(at, current, events.values(), write_us if at == now else _UNKNOWN)
        if found is None:
            for id_, series in self._queues.items():
                series.add(now, None, [counts[now].get(id_, {})])
            return
        existing = {queue.id: queue for queue in found.queues}
        kept = {id_: series for id_, series in self._queues.items() if id_ in existing}
        self._active = existing.keys() & self._active.union(*counts.values())
        busy = (id_ for id_ in existing if id_ in self._active and id_ not in kept)
        kept |= {id_: _Series(_SAMPLES_PER_QUEUE) for id_ in islice(busy, _QUEUES - len(kept))}
        for at, events in [*counts.items()][-_SAMPLES_PER_QUEUE:]:
            for id_, series in kept.items():
                series.add(at, [existing[id_]] if at == now else None, [events.get(id_, {})])
        self._queues = kept
        self._names = {existing[id_].name: id_ for id_ in kept}

    def since(self, after: int, queue: str) -> Samples:
        """Returns the samples after a time for one queue, or for all queues if `queue` is empty. A
        queue without its own history has none."""
        if not queue:
            return self._all.since(after)
        return self._queues.get(self._names.get(queue, 0), _Series(0)).since(after)


class _Series:
    """A bounded time series, with one array for each column."""

    def __init__(self, kept: int) -> None:
        self.at = array("q")
        self._kept = kept
        names = (*EVENTS, *_GAUGES, "oldest_message_age_ms", "write_us")
        self._columns = {name: array("q") for name in names}

    def add(
        self,
        now: int,
        queues: Collection[inventory.QueueCounts] | None,
        events: Collection[Mapping[str, int]],
        write_us: int = _UNKNOWN,
    ) -> None:
        sample = dict.fromkeys(self._columns, _UNKNOWN) | {"write_us": write_us}
        for name in EVENTS:
            sample[name] = sum(each.get(name, 0) for each in events)
        if queues is not None:
            for name, state in _GAUGES.items():
                sample[name] = sum(getattr(queue, state) for queue in queues)
            oldest = min((each.oldest_at for each in queues if each.oldest_at), default=now)
            sample["oldest_message_age_ms"] = max(now - oldest, 0)
        # This keeps all samples, unless the clock was set back.
        earlier = bisect_left(self.at, now)
        del self.at[earlier:]
        self.at.append(now)
        del self.at[: -self._kept]
        for name, column in self._columns.items():
            del column[earlier:]
            column.append(sample[name])
            del column[: -self._kept]

    def since(self, after: int) -> Samples:
        first = bisect_right(self.at, after)
        columns: dict[str, Any] = {
            name: [None if value == _UNKNOWN else value for value in column[first:]]
            for name, column in self._columns.items()
        }
        columns["write_ms"] = [us if us is None else us / 1000 for us in columns.pop("write_us")]
        return Samples(interval_ms=INTERVAL_MS, at_ms=[*self.at[first:]], **columns)
