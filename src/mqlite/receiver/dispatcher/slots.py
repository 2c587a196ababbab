"""Computes how many more messages the dispatcher may receive for a queue.

Capacity is counted in slots. A slot holds one batch, which is the messages for one handler call. A
`QueueLane` has the counters of one queue in one process, and its `group` has the totals of that
process. A lane normally has one slot for each concurrent handler. If its handlers are fast, it gets
extra slots to prefetch: to receive messages before a handler is free.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from mqlite.clock import Clock
from mqlite.receiver.backoff import NEVER
from mqlite.receiver.state import Batch, QueueLane
from mqlite.types.limits import MAX_RECEIVE_BATCH

MAX_UNSETTLED: Final = 2 * MAX_RECEIVE_BATCH
"""A lane stops receiving when about this many finished messages wait for their outcomes to be
stored (settled)."""
PREFETCH_WINDOW_MS: Final = 50
"""A lane gets one slot for each handler call that ended within this period. It thus holds only as
much work as its handlers are likely to finish in the next such period."""


def count_idle_handlers(lane: QueueLane) -> int:
    """Returns how many more handlers the lane could start immediately."""
    idle_in_lane = lane.concurrency - lane.slots_in_use
    idle_in_process = lane.group.max_running - lane.group.slots_in_use
    return max(min(idle_in_lane, idle_in_process), 0)


def refresh_capacity(lane: QueueLane, clock: Clock) -> int:
    """Returns the lane's total number of slots, and updates its `refill_threshold` to match."""
    capacity = lane.concurrency
    must_not_prefetch = (
        lane.last_response_had_redelivery  # see `count_reservable_slots`
        or lane.group.has_queue_priorities  # prefetched messages would overtake preferred ones
        or lane.queue_seems_empty
    )
    if not must_not_prefetch:
        window_start = clock.elapsed() - PREFETCH_WINDOW_MS
        while lane.recent_end_times and lane.recent_end_times[0] <= window_start:
            lane.recent_end_times.popleft()
        capacity = max(capacity, len(lane.recent_end_times))
    # Receive again once half of the slots are free, or as soon as a handler would be idle.
    lane.refill_threshold = max(capacity // 2, lane.concurrency - 1)
    return capacity


def count_reservable_slots(lane: QueueLane, capacity: int, idle_handlers: int) -> int:
    """Returns how many of the lane's `capacity` slots a receive request may reserve now."""
    if lane.slots_in_use > lane.refill_threshold:
        return 0
    batch_to_start_first = lane.batch_blocking_receive
    if batch_to_start_first and batch_to_start_first.began_at is None:
        return 0
    # A redelivered message might have crashed the process last time. If it does so again, every
    # other unsettled message uses up a delivery too. So hold as few messages as possible then.
    max_held = lane.concurrency + (0 if lane.last_response_had_redelivery else MAX_UNSETTLED)
    usable_slots = min(capacity, max_held - lane.unsettled_count)
    free_slots = max(usable_slots - lane.slots_in_use, 0)
    may_prefetch = capacity > lane.concurrency
    return free_slots if may_prefetch else min(free_slots, idle_handlers)


def has_prefetched(lane: QueueLane) -> bool:
    """Returns whether the lane has batches that wait for a handler."""
    group = lane.group
    # Count the batches too, because the slots that a long poll has reserved are still empty.
    has_more_batches_than_handlers = len(group.batches) > min(lane.concurrency, group.max_running)
    return has_more_batches_than_handlers and (
        lane.slots_in_use > lane.concurrency or group.slots_in_use > group.max_running
    )


def select_prefetched(batches: Sequence[Batch]) -> list[Batch]:
    """Given all active batches, returns those for which no handler is free, newest first."""
    prefetched = []
    count_by_lane = Counter(batch.lane for batch in batches)
    count_by_group = Counter(batch.lane.group for batch in batches)
    for batch in reversed(batches):
        lane = batch.lane
        exceeds_limit = (
            count_by_lane[lane] > lane.concurrency
            or count_by_group[lane.group] > lane.group.max_running
        )
        if batch.began_at is None and exceeds_limit:
            prefetched.append(batch)
            count_by_lane[lane] -= 1
            count_by_group[lane.group] -= 1
    return prefetched


def partial_batch_deadline(lane: QueueLane) -> int:
    """Returns when the lane's batch that waits for more messages must start, even if not full."""
    batch = lane.partial_batch
    return batch.claimed_at + lane.settings.batch_wait_ms if batch else NEVER
