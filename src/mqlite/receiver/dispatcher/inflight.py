"""Every message that a dispatcher holds, and from which queue it may claim how many more."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from operator import attrgetter
from typing import Final, NamedTuple

from mqlite.clock import Clock
from mqlite.model import MAX_BATCH
from mqlite.receiver.backoff import NEVER, wait_until
from mqlite.receiver.claims import Batch, Claim
from mqlite.receiver.lanes import QueueLane
from mqlite.receiver.options import PoolSettings

UNSETTLED: Final = 2 * MAX_BATCH
"""How many finished messages of a queue may wait to be settled before claims pause."""
AHEAD_MS: Final = 50
"""As many messages are prefetched as were handled in this time."""
_RANK: Final = attrgetter("rank")


class SlotReservation(NamedTuple):
    """Slots for one claim, of which `idle` have a handler that could begin immediately. A lane that is
    `filling` a batch gets none."""

    lane: QueueLane
    slots: int
    idle: int


class InFlight:
    """A batch has a slot from the claim to the end of its handler; then its messages wait to be settled.

    There is a slot for each handler. Quick handlers get more, so that messages are prefetched: half of
    the slots at a time, and none once a claim has found fewer than it asked for.

    A redelivered message may have ended the process the last time, with everything that was held next
    to it. So then no more is held than there are handlers, finished messages included.
    """

    def __init__(
        self,
        lanes: Sequence[QueueLane],
        pool: PoolSettings,
        clock: Clock,
        changed: Callable[[], object],
    ) -> None:
        self._lanes = {lane.queue: lane for lane in lanes}
        self._most = pool.max_running or NEVER
        self.strict_order = pool.strict_order
        # Prefetched messages would run before those of a queue that goes first.
        self._ordered = (
            bool(pool.max_running)
            and len(lanes) > 1
            and (self.strict_order or len({lane.settings.weight for lane in lanes}) > 1)
        )
        self._clock = clock
        self._changed_while_stopping = changed
        self._lock = threading.Lock()
        self._room = threading.Event()
        self._ready = dict.fromkeys(lanes)
        """The lanes that may have messages."""
        self._filling: dict[QueueLane, None] = {}
        self._batches: dict[Batch, None] = {}
        self._unsettled: dict[Claim, None] = {}
        self._taken = 0
        self._rank = 0.0
        self._paused = False
        self._stopped = False
        for place, lane in enumerate(lanes if self.strict_order else ()):
            lane.rank = place

    def reserve(self) -> SlotReservation | None:
        """Wait until a lane may claim. None after `stop`."""
        while True:
            self._room.clear()
            with self._lock:
                if self._stopped:
                    return None
                if reservation := self._choose():
                    return reservation
                until = min(map(fill_deadline, self._filling), default=NEVER)
            if until == NEVER:
                self._room.wait()
            else:
                wait_until(self._clock, until, self._room)

    def _choose(self) -> SlotReservation | None:
        for lane in self._filling:
            if lane in self._ready or fill_deadline(lane) <= self._clock.elapsed():
                self._ready.pop(lane, None)
                return SlotReservation(lane, 0, 1)
        for lane in () if self._paused else sorted(self._ready, key=_RANK):
            if slots := min(self._free(lane), 1 if lane.settings.batch else MAX_BATCH):
                idle = min(self._idle(lane), slots)
                del self._ready[lane]  # now, so that news during the claim is not lost
                self._rank = lane.rank
                self._take(lane, slots)
                return SlotReservation(lane, slots, idle)
            if lane.taken < lane.concurrency and self._taken >= self._most:
                break  # it waits for the pool, which others must not keep full by prefetching
        return None

    def _idle(self, lane: QueueLane) -> int:
        return max(min(lane.concurrency - lane.taken, self._most - self._taken), 0)

    def _free(self, lane: QueueLane) -> int:
        slots, idle = lane.concurrency, self._idle(lane)
        if not (lane.redelivered or self._ordered) and (idle or not lane.scarce):
            since = self._clock.elapsed() - AHEAD_MS
            while lane.lately and lane.lately[0] <= since:
                lane.lately.popleft()
            slots = max(slots, len(lane.lately))
        lane.enough = max(slots // 2, lane.concurrency - 1)
        first = lane.must_begin
        if lane.taken > lane.enough or (first and first.began is None):
            return 0
        most = lane.concurrency + (0 if lane.redelivered else UNSETTLED)
        free = max(min(slots, most - lane.unsettled) - lane.taken, 0)
        return free if slots > lane.concurrency else min(free, idle)

    def _take(self, lane: QueueLane, slots: int) -> None:
        lane.taken += slots
        self._taken += slots

    def admit(
        self, reservation: SlotReservation, batches: Sequence[Batch], *, singly: bool
    ) -> None:
        """The slots are used for these; those left over are free again. `singly`: a last delivery must
        begin before the next is claimed."""
        lane, slots, _ = reservation
        with self._lock:
            self._batches.update(dict.fromkeys(batches))
            self._take(lane, len(batches) - slots)
            lane.scarce = len(batches) < slots
            counts = [c.message.delivery_count for b in batches for c in b.claims]
            lane.redelivered = max(counts, default=0) > 1
            # A claim holds one last delivery at most, and ends before a second.
            maybe_last = singly and (len(batches) == 1 or lane.redelivered)
            lane.must_begin = batches[-1] if maybe_last else None
            if not self.strict_order:
                lane.rank += len(batches) / lane.settings.weight
            if self._stopped:
                self._changed_while_stopping()

    def began(self, batch: Batch) -> None:
        if batch.lane.must_begin is batch and batch.lane.taken <= batch.lane.enough:
            self._room.set()

    def fill(self, lane: QueueLane, batch: Batch | None) -> None:
        """This batch waits for more messages; None when it no longer does."""
        with self._lock:
            lane.filling = batch
            if batch is None:
                self._filling.pop(lane, None)
            else:
                self._filling[lane] = None

    def add(self, batch: Batch, claims: Sequence[Claim]) -> bool:
        """The batch has these, too; not if it was handed back meanwhile."""
        with self._lock:
            if batch in self._batches:
                batch.claims += claims
            return batch in self._batches

    def may_have_messages(self, queues: Iterable[str]) -> bool:
        """Returns whether that is new for any of them."""
        with self._lock:
            new = [lane for queue in queues if (lane := self._lanes[queue]) not in self._ready]
            for lane in new:
                self._ready[lane] = None
                if not self.strict_order:  # an empty queue saves up no turns
                    lane.rank = max(lane.rank, self._rank)
        if new:
            self._room.set()
        return bool(new)

    def ended(self, batches: Iterable[Batch]) -> list[Batch]:
        """Their slots are free, and their messages are to be settled. Returns those that had not ended."""
        ended, changed, now = [], False, self._clock.elapsed()
        with self._lock:
            for batch in batches:
                if self._batches.pop(batch, True):
                    continue
                ended.append(batch)
                lane = batch.lane
                for claim in batch.claims:
                    self._unsettled[claim] = None
                lane.unsettled += len(batch.claims)
                lane.taken -= 1
                self._taken -= 1
                if lane.must_begin is batch:
                    lane.must_begin = None
                if batch.began is None:  # handed back: handlers are not as quick as they were
                    lane.lately.clear()
                else:
                    lane.lately.append(now)
                if lane.taken <= lane.enough or self._taken == self._most - 1:
                    changed = True
            if changed or self._stopped:
                self._changed()
        return ended

    def settled(self, claims: Iterable[Claim]) -> None:
        """Nothing is left to do for these."""
        with self._lock:
            for claim in claims:
                if claim in self._unsettled:
                    del self._unsettled[claim]
                    self._lanes[claim.queue].unsettled -= 1
                claim.let_go()
            self._changed()

    def pause(self, paused: bool) -> None:
        """Give out no slots while no handler could begin."""
        self._paused = paused
        self._room.set()

    def stop(self) -> None:
        """No more slots."""
        with self._lock:
            self._stopped = True
        self._room.set()

    def held(self) -> list[Claim]:
        with self._lock:
            return [*chain.from_iterable([b.claims for b in self._batches]), *self._unsettled]

    def batches(self) -> list[Batch]:
        """Those that are with handlers, or wait for one."""
        with self._lock:
            return list(self._batches)

    def prefetched(self) -> list[Batch]:
        """The batches for which there is no handler, newest first."""
        batches = self.batches()
        held, total, found = Counter(batch.lane for batch in batches), len(batches), []
        for batch in reversed(batches):
            lane = batch.lane
            if batch.began is None and (held[lane] > lane.concurrency or total > self._most):
                found.append(batch)
                held[lane] -= 1
                total -= 1
        return found

    def has_prefetched(self, lane: QueueLane) -> bool:
        """Slots that a long poll has reserved hold nothing yet."""
        return len(self._batches) > min(lane.concurrency, self._most) and (
            lane.taken > lane.concurrency or self._taken > self._most
        )

    @property
    def empty(self) -> bool:
        return not self._taken and not self._unsettled

    def _changed(self) -> None:
        if self._ready and not self._room.is_set():
            self._room.set()
        if self._stopped:
            self._changed_while_stopping()


def fill_deadline(lane: QueueLane) -> int:
    """When its open batch begins, however few messages it has."""
    return lane.filling.claimed + lane.settings.batch_wait_ms if lane.filling else NEVER
