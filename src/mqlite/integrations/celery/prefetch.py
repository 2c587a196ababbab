"""Tracks the messages that a Celery channel holds, and computes how many more it may take.

A message passes through three stages. The channel's fetcher thread *claims* it from its queue. The
channel *delivers* it to Celery. Celery *settles* it, by acknowledging or rejecting it.
"""

from __future__ import annotations

import threading
from collections import deque
from contextlib import suppress
from time import monotonic
from typing import Final

from mqlite.api.messages import Message
from mqlite.types.limits import MAX_RECEIVE_BATCH

SAMPLE_PERIOD_S: Final = 0.05
"""The period over which the rate of settlements is measured."""
_MIN_BUSY_SETTLEMENTS: Final = 10
"""A channel counts as busy only if it settles at least this many messages per sample period."""
_MAX_CLAIM_AHEAD: Final = 128
_MAX_CLAIM_S: Final = 0.2
"""A longer claim has probably waited for messages."""


class PrefetchWindow:
    """The messages that a channel holds. Celery's thread and the fetcher's thread share it."""

    def __init__(self) -> None:
        self.limit = 0
        """Celery's prefetch limit: the most messages that may be `unsettled`. 0 means no limit."""
        self.undelivered: deque[Message] = deque()
        """The claimed messages that Celery has not been given yet, oldest first."""
        self.unsettled: dict[int, Message] = {}
        """The messages that Celery has been given and has not settled, by delivery tag."""
        self.settled_count = 0
        """How many messages the channel has settled in total."""
        self.last_settled_at = monotonic()
        self.claim_ahead_count = 0
        """How many messages the fetcher may claim beyond `limit`. It is 0 unless the channel is
        busy; see `update_claim_ahead`."""
        self.capacity_changed = threading.Event()
        """Wakes the fetcher while it waits for free capacity."""
        self._wake_on_next_settlement = False
        """Whether the next settlement must wake the fetcher, however little capacity it frees."""
        self._sample_started_at = monotonic()
        self._settled_before_sample = 0

    @property
    def can_deliver(self) -> bool:
        if not self.undelivered:
            return False
        is_at_limit = 0 < self.limit <= len(self.unsettled)
        return not is_at_limit

    @property
    def free_capacity(self) -> int:
        """How many more messages the fetcher may claim; negative if the channel holds too many."""
        room_under_limit = (
            min(self.limit - len(self.unsettled), MAX_RECEIVE_BATCH)
            if self.limit
            else MAX_RECEIVE_BATCH
        )
        return max(room_under_limit, 0) + self.claim_ahead_count - len(self.undelivered)

    @property
    def preferred_claim_size(self) -> int:
        """The batch size worth waiting for: half of the free capacity of an empty window."""
        capped_limit = min(self.limit or MAX_RECEIVE_BATCH, MAX_RECEIVE_BATCH)
        return (capped_limit + self.claim_ahead_count) // 2

    def wake_fetcher_if_needed(self) -> None:
        """Wakes the fetcher if enough capacity has become free."""
        if not self.capacity_changed.is_set() and (
            self._wake_on_next_settlement or self.free_capacity >= self.preferred_claim_size
        ):
            self.capacity_changed.set()

    def update_claim_ahead(self) -> None:
        """Sets `claim_ahead_count`, at most once per sample period.

        Claiming many messages costs little more than claiming one. So a busy channel *claims
        ahead*: it takes the messages that it will probably need in the next period. For example, if
        `limit` is 4 and 50 messages were settled in the last period, the channel may hold 54.
        """
        now = monotonic()
        elapsed_s = now - self._sample_started_at
        if elapsed_s < SAMPLE_PERIOD_S:
            return
        settled_in_sample = self.settled_count - self._settled_before_sample
        settled_per_period = int(settled_in_sample * SAMPLE_PERIOD_S / elapsed_s)
        exceeds_limit = 0 < self.limit < settled_per_period
        is_busy = exceeds_limit and settled_per_period >= _MIN_BUSY_SETTLEMENTS
        self.claim_ahead_count = min(settled_per_period, _MAX_CLAIM_AHEAD) if is_busy else 0
        self._sample_started_at = now
        self._settled_before_sample = self.settled_count

    @property
    def empty_since(self) -> float | None:
        return None if self.undelivered or self.unsettled else self.last_settled_at

    def discount_wait_for_claim(self, since: float) -> None:
        """Call this when an empty window has waited for a claim that found a backlog. That time is
        no slowness of the tasks, and a distant worker would otherwise never claim ahead."""
        self._sample_started_at += min(monotonic() - since, _MAX_CLAIM_S)

    def read_capacity_and_request_wakeup(self) -> int:
        """Returns `free_capacity` to the fetcher, which may then wait for more.

        If there is none and the channel is not claiming ahead, that wait has no timeout. The very
        next settlement must then wake the fetcher, even if it frees room for only one message.
        """
        # Set the flag first, and clear it below if it is not needed. If it were set only after
        # reading the capacity, a settlement between those two steps would not wake the fetcher.
        self._wake_on_next_settlement = True
        capacity = self.free_capacity
        will_wait_without_timeout = capacity <= 0 and not self.claim_ahead_count
        self._wake_on_next_settlement = will_wait_without_timeout
        return capacity

    def remove_undelivered(self, count: int) -> list[Message]:
        """Removes and returns up to `count` undelivered messages, newest first."""
        removed = []
        with suppress(IndexError):
            for _ in range(count):
                removed.append(self.undelivered.pop())
        return removed
