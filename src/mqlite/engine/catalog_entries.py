"""The queues and topics that a store caches, and that `catalog.py` looks up."""

from __future__ import annotations

from functools import cached_property

import msgspec

from mqlite.types.queues import QueueConfig, QueueKind


class Queue(msgspec.Struct, frozen=True):
    """A queue or a subscription's backing queue. `id` is never reused."""

    id: int
    name: str
    kind: QueueKind
    paused: bool
    topic_paused: bool
    config: QueueConfig
    expires_at: int = 0
    """When the subscription's lifetime ends, or 0."""

    def has_expired(self, now: int) -> bool:
        return 0 < self.expires_at <= now

    @property
    def delivers_only_once(self) -> bool:
        return self.config.max_delivery_count == 1

    @property
    def is_delivery_paused(self) -> bool:
        """Whether the queue or its topic is paused, so that no message can be received."""
        return self.paused or self.topic_paused

    @property
    def is_strict_fifo(self) -> bool:
        """Whether the whole queue is one FIFO group."""
        return self.config.ordering_mode == "strict_fifo"

    @property
    def generation(self) -> str:
        """The id as text. Clients use it to detect that a queue was deleted and created again."""
        return str(self.id)

    def sort_time_for(self, visible_at: int) -> int:
        """Returns the value for the `sort_at` column of a message that is due at `visible_at`.

        Messages are delivered in order of priority, `sort_at` and sequence number. A constant 0
        therefore makes the order ignore due times.
        """
        return visible_at if self.config.claim_order == "due_time" else 0

    def fifo_group_of(self, group_id: str | None) -> str | None:
        """Returns the FIFO group of a message with this group id.

        All messages of a strict FIFO queue are in the group "". In other queues, a message without
        a group id is in no group, which is None.
        """
        return "" if self.is_strict_fifo else group_id or None


class Subscription(msgspec.Struct, frozen=True):
    name: str
    queue_id: int
    expr: str
    """The filter expression, or "" for no filter."""
    ordering_mode: str
    """The backing queue's setting. A publish that does not wait checks it without a query."""


class Topic(msgspec.Struct, frozen=True, dict=True):
    """A topic with its subscriptions, in ascending name order."""

    id: int
    uuid: str
    name: str
    paused: bool
    created_at: int
    subscriptions: tuple[Subscription, ...]
    retain_ms: int = 0
    """How long its history keeps a message; 0 if it has none."""
    awaits_first_subscription: bool = False
    """Whether it has only late subscriptions that are not attached yet. Their replays will deliver
    what is published meanwhile."""

    @cached_property
    def has_filters(self) -> bool:
        return any(subscription.expr for subscription in self.subscriptions)

    @cached_property
    def takes_every_message(self) -> bool:
        """Whether the topic has subscriptions, and none has a filter or requires a group."""
        return bool(self.subscriptions) and not any(
            each.expr or each.ordering_mode == "group_fifo" for each in self.subscriptions
        )
