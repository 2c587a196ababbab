"""Every message that a receiver holds, and how many more it may claim."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import chain
from typing import Final

from mqlite.clock import Clock
from mqlite.model import MAX_BATCH
from mqlite.receiver.claims import Batch, Claim

UNSETTLED: Final = 2 * MAX_BATCH
"""How many finished messages may wait to be settled before nothing is claimed any more."""
AHEAD_MS: Final = 50
"""So much work is fetched ahead: as many messages are held as were handled in this time."""


class InFlight:
    """Counts by what is held. A batch has a slot from the claim to the end of its handler; then its
    messages wait to be settled.

    There is a slot for each handler. Handlers that are quick get more, up to `ahead`, so that
    messages are claimed in advance: half of the slots at a time, and none once a claim has found
    fewer than it asked for.

    One that comes again may have ended the process the last time, with everything that was held
    beside it. So then no more is held than there are handlers, finished messages included.
    """

    def __init__(
        self, concurrency: int, ahead: int, clock: Clock, emptied: Callable[[], object]
    ) -> None:
        self._concurrency = concurrency
        self._clock = clock
        self._emptied = emptied
        self._lock = threading.Lock()
        self._room = threading.Condition(self._lock)
        self._reserved = 0
        self._batches: dict[Batch, None] = {}
        self._unsettled: dict[Claim, None] = {}
        self._lately: deque[int] = deque(maxlen=concurrency + ahead)
        """When the last handlers ended."""
        self._enough = 0
        """More is claimed when no more than so many batches are held."""
        self._scarce = False
        self._again = False
        self._stopped = False

    def reserve(self, most: int) -> int:
        """Take free slots, waiting for one. 0 after `stop`."""
        with self._lock:
            while not self._stopped:
                if free := self._free():
                    taken = min(free, most)
                    self._reserved += taken
                    return taken
                self._room.wait()
        return 0

    @property
    def ahead(self) -> int:
        """How many batches are held beyond one for each handler; negative while some have none."""
        return len(self._batches) - self._concurrency

    def admit(self, batches: Collection[Batch], reserved: int) -> None:
        """The slots are used for these; those left over are free again."""
        with self._lock:
            self._batches.update(dict.fromkeys(batches))
            self._scarce = len(batches) < reserved
            self._again = any(c.message.delivery_count > 1 for b in batches for c in b.claims)
            self._reserved -= reserved
            if self._stopped:
                self._emptied()

    def add(self, batch: Batch, claims: Sequence[Claim]) -> bool:
        """The batch has these, too; not if it was handed back meanwhile."""
        with self._lock:
            if batch in self._batches:
                batch.claims += claims
            return batch in self._batches

    def ended(self, batch: Batch) -> bool:
        """Its slot is free, and its messages are to be settled: by who says so first, which is what
        this answers."""
        with self._lock:
            if batch not in self._batches:
                return False
            del self._batches[batch]
            for claim in batch.claims:
                self._unsettled[claim] = None
            if batch.began is None:  # given back: handlers are not as quick as they were
                self._lately.clear()
            else:
                self._lately.append(self._clock.elapsed())
            if self._reserved + len(self._batches) <= self._enough or self._stopped:
                self._changed()
            return True

    def settled(self, claims: Iterable[Claim]) -> None:
        """Nothing is left to do for these."""
        with self._lock:
            for claim in claims:
                self._unsettled.pop(claim, None)
                claim.let_go()
            self._changed()

    def stop(self) -> None:
        """No more slots."""
        with self._lock:
            self._stopped = True
            self._room.notify_all()

    def held(self) -> list[Claim]:
        with self._lock:
            return [*chain.from_iterable([b.claims for b in self._batches]), *self._unsettled]

    def batches(self) -> list[Batch]:
        """Those that are with handlers, or wait for one."""
        with self._lock:
            return list(self._batches)

    @property
    def empty(self) -> bool:
        return not self._reserved and not self._batches and not self._unsettled

    def _free(self) -> int:
        slots, taken = self._concurrency, self._reserved + len(self._batches)
        if not self._again and (taken < slots or not self._scarce):
            since = self._clock.elapsed() - AHEAD_MS
            while self._lately and self._lately[0] <= since:
                self._lately.popleft()
            slots = max(slots, len(self._lately))
        self._enough = max(slots // 2, self._concurrency - 1)
        if taken > self._enough:
            return 0
        most = self._concurrency + (0 if self._again else UNSETTLED)
        return max(min(slots, most - len(self._unsettled)) - taken, 0)

    def _changed(self) -> None:
        if self._free():
            self._room.notify()
        if self._stopped:
            self._emptied()
