"""Tracks the messages that a dispatcher holds, and decides from which queue to claim how many more.

Terms:
- To claim is to receive and lease messages; a `Claim` object is one leased message.
- A batch is the messages of one handler call.
- A lane is the state of one queue in one process, and a group has all lanes of a process.
- A slot is a lane's capacity for one batch. `slots_in_use` counts the slots in use.
- To prefetch is to claim messages for which no handler is free yet.
- A queue is ready if it might have messages. It has a backlog if it has more than the idle
  handlers can take.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from mqlite.clock import Clock
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.state import Batch, Claim, LaneGroup, QueueLane
from mqlite.runtime.locks import new_lock
from mqlite.types.limits import MAX_RECEIVE_BATCH

MAX_UNSETTLED: Final = 2 * MAX_RECEIVE_BATCH
"""The limit on a lane's finished but unsettled messages, at which it stops claiming."""
PREFETCH_WINDOW_MS: Final = 50
"""While a lane prefetches, it has one slot for each handler call that ended within this period."""
_BY_RANK: Final = attrgetter("rank")
_BY_SLOTS_TAKEN: Final = attrgetter("slots_in_use")


class SlotReservation(NamedTuple):
    """The slots reserved for one receive request. `idle_handlers` says how many of them have a handler that
    could start immediately.

    A request that adds to a partial batch has `slots=0`, because that batch already has a slot.
    """

    lane: QueueLane
    slots: int
    idle_handlers: int


class InFlight:
    """Allocates slots. A batch occupies one from its receive request until its handler ends; its
    messages then wait to be settled.

    A lane has one slot for each concurrent handler. While its handlers are fast and the queue has a
    backlog, it gets extra slots for prefetching, which are refilled when half of them are free.

    A redelivered message might have crashed the process last time. If it does so again, every other
    held message loses a delivery too. So after a redelivery, a lane holds no more messages than it
    has handlers, including finished messages that are not settled yet.

    A lane's `rank` decides which queue is served next, lowest first. With `strict_order` it is the
    queue's fixed position. Otherwise it grows with each batch, more slowly for a higher `weight`.
    """

    on_claim_possible: Callable[[], object]
    """A callback, set by the dispatcher, that is called when `reserve_slots` might succeed again."""

    def __init__(
        self,
        groups: Sequence[LaneGroup],
        clock: Clock,
        on_change_while_stopped: Callable[[], object],
    ) -> None:
        """After `stop`, `on_change_while_stopped` is called whenever the held messages change."""
        self.groups = groups
        self.strict_order = groups[0].strict_order
        self.stopped = False
        self._rotation = [*groups]
        """The groups, least recently chosen first, so that equally busy processes take turns."""
        self._clock = clock
        self._on_change_while_stopped = on_change_while_stopped
        self._lock = new_lock()
        self._ready_queues = dict.fromkeys(groups[0].lanes)
        self._filling_lanes: dict[QueueLane, None] = {}
        """The lanes with a partial batch that waits for more messages."""
        self._unsettled: dict[Claim, None] = {}
        """The claims whose handlers have ended, but which are not settled yet. Like the two dicts
        above, this is used as an ordered set."""

    def reserve_slots(self) -> SlotReservation | None:
        """Reserves slots for the next receive request, or returns None if no lane can send one.
        Partial batches are served first; after that, the least busy process is preferred."""
        with self._lock:
            if self.stopped:
                return None
            for lane in self._filling_lanes:
                if (
                    lane.queue in self._ready_queues
                    or partial_batch_deadline(lane) <= self._clock.elapsed()
                ):
                    self._ready_queues.pop(lane.queue, None)
                    return SlotReservation(lane, slots=0, idle_handlers=1)
            for group in sorted(self._rotation, key=_BY_SLOTS_TAKEN):
                if not group.paused and (reservation := self._reserve_in_group(group)):
                    self._rotation.remove(group)
                    self._rotation.append(group)
                    return reservation
        return None

    @property
    def has_ready_queues(self) -> bool:
        return bool(self._ready_queues)

    def earliest_partial_batch_deadline(self) -> int:
        """Returns the earliest time at which a partial batch must start."""
        return min(map(partial_batch_deadline, self._filling_lanes), default=NEVER)

    def _reserve_in_group(self, group: LaneGroup) -> SlotReservation | None:
        """Reserves slots in the group's lowest-ranked lane that is ready and has free slots."""
        for lane in sorted([group.lanes[queue] for queue in self._ready_queues], key=_BY_RANK):
            if slots := min(
                self._free_slots(lane), 1 if lane.settings.batch else MAX_RECEIVE_BATCH
            ):
                idle = min(self._idle_handlers(lane), slots)
                # Clear the ready mark now, so that a mark set during the request is not lost.
                del self._ready_queues[lane.queue]
                group.last_chosen_rank = lane.rank
                self._add_taken_slots(lane, slots)
                return SlotReservation(lane, slots, idle)
            if lane.slots_in_use < lane.concurrency and group.slots_in_use >= group.max_running:
                # Only the process's `max_running` limit holds this lane back. Skip the lanes after
                # it, which could otherwise keep the process at that limit by prefetching.
                break
        return None

    def _idle_handlers(self, lane: QueueLane) -> int:
        """Returns how many more handlers the lane could start immediately."""
        return max(
            min(
                lane.concurrency - lane.slots_in_use,
                lane.group.max_running - lane.group.slots_in_use,
            ),
            0,
        )

    def _free_slots(self, lane: QueueLane) -> int:
        """Returns how many slots the lane can reserve now, including those for prefetching."""
        total_slots, idle = lane.concurrency, self._idle_handlers(lane)
        # Prefetch only if the last request returned no redelivery, no queue has priority over
        # another (`has_queue_priorities`), and there is a backlog. `recent_end_times` has the times at which the
        # latest handler calls ended.
        if (
            not (lane.last_response_had_redelivery or lane.group.has_queue_priorities)
            and not lane.no_backlog
        ):
            window_start = self._clock.elapsed() - PREFETCH_WINDOW_MS
            while lane.recent_end_times and lane.recent_end_times[0] <= window_start:
                lane.recent_end_times.popleft()
            total_slots = max(total_slots, len(lane.recent_end_times))
        # The lane receives again when `slots_in_use` has fallen to `refill_threshold`: once half of the slots are
        # free, or as soon as a handler would be idle.
        lane.refill_threshold = max(total_slots // 2, lane.concurrency - 1)
        must_start = (
            lane.batch_blocking_receive
        )  # no claims until this batch has started; see `assign_slots`
        if lane.slots_in_use > lane.refill_threshold or (
            must_start and must_start.began_at is None
        ):
            return 0
        # Finished messages that are not settled yet also count toward the limit.
        max_held = lane.concurrency + (0 if lane.last_response_had_redelivery else MAX_UNSETTLED)
        free = max(min(total_slots, max_held - lane.unsettled_count) - lane.slots_in_use, 0)
        # Without prefetch slots, claim only for handlers that can start immediately.
        return free if total_slots > lane.concurrency else min(free, idle)

    def _add_taken_slots(self, lane: QueueLane, slots: int) -> None:
        lane.slots_in_use += slots
        lane.group.slots_in_use += slots

    def assign_slots(
        self,
        reservation: SlotReservation,
        batches: Sequence[Batch],
        *,
        crash_kills_dispatcher: bool,
    ) -> None:
        """Assigns the reserved slots to these batches, and frees the remaining slots.

        Set `crash_kills_dispatcher` if a crashing handler would kill the dispatcher too. A message that might be on
        its last allowed (final) delivery must then start before the lane claims again. Otherwise
        another handler could crash the process first, and make it a dead letter that never ran.
        """
        lane, slots, idle = reservation
        with self._lock:
            lane.group.batches.update(dict.fromkeys(batches))
            self._add_taken_slots(lane, len(batches) - slots)
            # Assume a backlog only if the request had prefetch slots, and filled all its slots.
            lane.no_backlog = len(batches) < slots or slots <= idle
            delivery_counts = [c.message.delivery_count for b in batches for c in b.claims]
            lane.last_response_had_redelivery = max(delivery_counts, default=0) > 1
            # With `crash_kills_dispatcher`, a response has at most one final delivery. Assume one if a message was
            # redelivered, or came alone, as it does if the queue allows only one delivery.
            # Handlers start in order, so waiting for the last batch covers them all.
            may_be_final_delivery = crash_kills_dispatcher and (
                len(batches) == 1 or lane.last_response_had_redelivery
            )
            lane.batch_blocking_receive = batches[-1] if may_be_final_delivery else None
            if not self.strict_order:
                lane.rank += len(batches) / lane.settings.weight
            if self.stopped:
                self._on_change_while_stopped()

    def on_batch_started(self, batch: Batch) -> None:
        """Lets claims resume if they were waiting for this batch to start."""
        if (
            batch.lane.batch_blocking_receive is batch
            and batch.lane.slots_in_use <= batch.lane.refill_threshold
        ):
            self.on_claim_possible()

    def set_partial_batch(self, lane: QueueLane, batch: Batch | None) -> None:
        """Sets the partial batch that waits for more messages, or clears it with None."""
        with self._lock:
            lane.partial_batch = batch
            if batch is None:
                self._filling_lanes.pop(lane, None)
            else:
                self._filling_lanes[lane] = None

    def take_partial_batches(self) -> list[Batch]:
        """Returns the partial batches, and stops filling them."""
        batches = [lane.partial_batch for lane in self._filling_lanes if lane.partial_batch]
        for batch in batches:
            self.set_partial_batch(batch.lane, None)
        return batches

    def add_to_partial_batch(self, batch: Batch, claims: Sequence[Claim]) -> bool:
        """Adds claims to a partial batch. Returns False if the batch was released meanwhile."""
        with self._lock:
            if held := batch in batch.lane.group.batches:
                batch.claims += claims
            return held

    def mark_queues_ready(self, queues: Iterable[str]) -> bool:
        """Marks the queues as ready. Returns whether any was not ready before."""
        with self._lock:
            new = [queue for queue in queues if queue not in self._ready_queues]
            for queue in new:
                self._ready_queues[queue] = None
                for group in () if self.strict_order else self.groups:
                    lane = group.lanes[queue]
                    # A rank does not grow while its queue is empty. Raise it to that of the lane
                    # chosen last (`group.rank`), or the queue would be preferred for a long time.
                    lane.rank = max(lane.rank, group.last_chosen_rank)
            if self._ready_queues:
                self.on_claim_possible()
        return bool(new)

    def end_batches(self, batches: Iterable[Batch]) -> list[Batch]:
        """Frees the batches' slots, and marks their messages as waiting to be settled. Returns the
        batches that had not ended before."""
        ended, can_claim_again, now = [], False, self._clock.elapsed()
        with self._lock:
            for batch in batches:
                lane = batch.lane
                group = lane.group
                if group.batches.pop(batch, True):  # values are None, so True means not found
                    continue
                ended.append(batch)
                for claim in batch.claims:
                    self._unsettled[claim] = None
                lane.unsettled_count += len(batch.claims)
                lane.slots_in_use -= 1
                group.slots_in_use -= 1
                if lane.batch_blocking_receive is batch:
                    lane.batch_blocking_receive = None
                # Released without starting: the handlers have slowed down, so stop prefetching.
                if batch.began_at is None:
                    lane.recent_end_times.clear()
                else:
                    lane.recent_end_times.append(now)
                    # If the queue has been marked as ready again, allow prefetching again.
                    lane.no_backlog &= lane.queue not in self._ready_queues
                # The lane needs a refill, or the process has just dropped below `max_running`.
                if (
                    lane.slots_in_use <= lane.refill_threshold
                    or group.slots_in_use == group.max_running - 1
                ):
                    can_claim_again = True
            if can_claim_again or self.stopped:
                self._notify_change()
        return ended

    def forget_claims(self, claims: Iterable[Claim]) -> None:
        """Forgets claims that need no further work."""
        with self._lock:
            for claim in claims:
                if claim in self._unsettled:
                    del self._unsettled[claim]
                    claim.lane.unsettled_count -= 1
                claim.clear_references()
            self._notify_change()

    def stop(self) -> None:
        """Makes all further reservations fail."""
        with self._lock:
            self.stopped = True

    def held_claims(self) -> list[Claim]:
        """Returns all claims: those that are waiting, running or not yet settled."""
        with self._lock:
            running = [c for group in self.groups for batch in group.batches for c in batch.claims]
            return [*running, *self._unsettled]

    def active_batches(self) -> list[Batch]:
        """Returns the batches that are running or waiting for a handler."""
        with self._lock:
            return [batch for group in self.groups for batch in group.batches]

    def prefetched_batches(self) -> list[Batch]:
        """Returns the batches for which no handler is free, newest first."""
        batches, surplus = self.active_batches(), []
        per_lane = Counter(batch.lane for batch in batches)
        per_group = Counter(batch.lane.group for batch in batches)
        for batch in reversed(batches):
            lane = batch.lane
            exceeds_limit = (
                per_lane[lane] > lane.concurrency or per_group[lane.group] > lane.group.max_running
            )
            if batch.began_at is None and exceeds_limit:
                surplus.append(batch)
                per_lane[lane] -= 1
                per_group[lane.group] -= 1
        return surplus

    def has_prefetched(self, lane: QueueLane) -> bool:
        """Returns whether the lane has batches that wait for a handler.

        Taken slots alone do not prove that, because those reserved by a long poll are still empty.
        """
        group = lane.group
        return len(group.batches) > min(lane.concurrency, group.max_running) and (
            lane.slots_in_use > lane.concurrency or group.slots_in_use > group.max_running
        )

    @property
    def is_empty(self) -> bool:
        with self._lock:
            return not (self._unsettled or any(group.slots_in_use for group in self.groups))

    def _notify_change(self) -> None:
        if self.stopped:
            self._on_change_while_stopped()
        elif self._ready_queues:
            self.on_claim_possible()


def partial_batch_deadline(lane: QueueLane) -> int:
    """Returns when the lane's partial batch must start, however few messages it has."""
    return (
        lane.partial_batch.claimed_at + lane.settings.batch_wait_ms if lane.partial_batch else NEVER
    )
