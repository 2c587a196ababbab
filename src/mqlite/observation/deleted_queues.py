"""Keeps the event counts of deleted queues, so that their metrics do not drop to zero."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import islice
from typing import Final

from mqlite.observation.vocabulary import MESSAGE_EVENTS

MAX_DELETED_QUEUES: Final = 1_000
"""How many deleted queues stay in the metrics. Beyond this limit, the oldest are *evicted*: their
names and individual counts are forgotten. Otherwise a program that keeps creating and deleting
queues would use ever more memory."""

_EVICTION_BATCH: Final = 100
"""How many deleted queues are evicted at a time. Each eviction must scan the names of all queues,
so evicting one queue at a time would be slow."""

CountsByEvent = dict[str, int]
"""One queue's number of messages for each event."""


class DeletedQueueCounts:
    """The counts of deleted queues. Not thread-safe: the caller must hold a lock."""

    def __init__(self) -> None:
        self.counts_by_name: dict[str, CountsByEvent] = {}
        """The counts by queue name, oldest deletion first."""
        self.total: Counter[str] = Counter()
        """The total for all deleted queues, including evicted ones."""
        self.names_by_id: dict[int, str] = {}
        """The names of recently deleted queues, by id. An event that another process committed may
        be noticed only after its queue was deleted, and is then counted under this name."""
        self._evict_above = MAX_DELETED_QUEUES
        """Eviction starts when `counts_by_name` has more entries than this."""

    def remember_name(self, queue_id: int, name: str) -> None:
        self.names_by_id[queue_id] = name
        if len(self.names_by_id) > MAX_DELETED_QUEUES:
            oldest_id = next(iter(self.names_by_id))
            del self.names_by_id[oldest_id]

    def add(self, name: str, counts: CountsByEvent, names_in_use: Callable[[], set[str]]) -> None:
        """Adds a deleted queue's counts, and evicts the oldest deleted queues if too many are kept.

        `name` is empty if it is unknown. `names_in_use` returns the names of the existing queues.
        """
        self.total.update(counts)
        if not name:
            return
        # Removing and reinserting the name moves it to the end, as the newest deletion.
        previous = self.counts_by_name.pop(name, dict.fromkeys(MESSAGE_EVENTS, 0))
        self.counts_by_name[name] = {
            event: previous[event] + count for event, count in counts.items()
        }
        if len(self.counts_by_name) > self._evict_above:
            self._evict_oldest(names_in_use())

    def _evict_oldest(self, names_in_use: set[str]) -> None:
        # Keep a name that an existing queue has reused, or the metrics of that queue would drop.
        evictable = (name for name in self.counts_by_name if name not in names_in_use)
        target_size = MAX_DELETED_QUEUES - _EVICTION_BATCH
        eviction_count = len(self.counts_by_name) - target_size
        for oldest in list(islice(evictable, eviction_count)):
            del self.counts_by_name[oldest]
        # If many names are reused, the dict may still be too large. Wait until it has grown by
        # another batch, or every further deletion would start a useless eviction.
        self._evict_above = max(MAX_DELETED_QUEUES, len(self.counts_by_name) + _EVICTION_BATCH)
