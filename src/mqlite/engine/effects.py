"""Defines effects: announcements of what a transaction has done, such as "messages are ready".

An operation (a generator that runs one transaction; see `steps.py`) yields effects between its SQL
statements. The store publishes them only after the commit, so a rolled-back change wakes no
receiver and changes no metric.
"""

from __future__ import annotations

from typing import ClassVar, Final, Literal
from zlib import crc32

import msgspec

# The kinds of maintenance work that become due at a known time.
LEASE_EXPIRY_DUE: Final = "lock"
"""A message's lease expires."""
SCHEDULED_MESSAGE_DUE: Final = "schedule"
"""A scheduled message becomes visible. Earlier versions use this value too, so it must not
change."""
TTL_EXPIRY_DUE: Final = "expiry"
"""A message's time to live ends."""
SCHEDULE_RUN_DUE: Final = "run"
"""A cron schedule is due."""
LIMIT_SLOT_DUE: Final = "slot"
"""A concurrency or rate limit lets another job run.

This kind has a second use: a transaction has postponed some work until after its commit. One
maintenance pass handles both.
"""
DUE_KINDS: Final = (
    LEASE_EXPIRY_DUE,
    SCHEDULED_MESSAGE_DUE,
    TTL_EXPIRY_DUE,
    SCHEDULE_RUN_DUE,
    LIMIT_SLOT_DUE,
)

FilterFailureStage = Literal["compile", "evaluate"]
"""When a filter failed: while it was compiled, or while it was evaluated for a message."""


class _Effect(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Effects are stored in the database and sent to other processes, which may run another
    release. So their tags and the order of their fields must not change."""


class WorkDue(_Effect, frozen=True, tag="Due"):
    """Announces that maintenance work will be due, so that the store sets a timer for it."""

    kind: str
    """One of `DUE_KINDS`."""
    at: int
    """The time, in epoch milliseconds."""


class MessagesReady(_Effect, frozen=True, tag="Ready"):
    """Announces that `count` messages can now be received. The store wakes that many receivers,
    starting with the one that has waited longest."""

    queue_id: int
    count: int


class QueueDeleted(_Effect, frozen=True, tag="Gone"):
    """Announces that a queue was deleted. The store wakes all its waiting receivers."""

    queue_id: int
    name: str


class QueuePaused(_Effect, frozen=True, tag="HeldBack"):
    """Announces that a queue or its topic was paused. The store wakes the queue's waiting
    receivers, because a receive through the broker's `/v1` API must return immediately if the queue
    is paused."""

    queue_id: int


class WakeWaiters(_Effect, frozen=True, tag="Signal"):
    """Wakes all threads and tasks that wait on a numbered channel. Each then checks again for its
    condition, such as the end of a job.

    The store keeps all waiters in one table, by number. The numbers have three ranges:

    - Below `FIRST_CHANNEL`: queue ids, on which receivers wait. This effect does not use them.
    - From `FIRST_CHANNEL`: ordinary channels.
    - From `FIRST_RARE_CHANNEL`: channels that are rarely woken. They are separate so that a process
      that waits only on these need not be notified about the ordinary ones.

    The last two ranges have 2**32 channels together, because the libSQL store records a channel as
    a 32-bit offset from `FIRST_CHANNEL`.
    """

    FIRST_CHANNEL: ClassVar[int] = 2**32
    RARE_CHANNEL_COUNT: ClassVar[int] = 2**20
    FIRST_RARE_CHANNEL: ClassVar[int] = FIRST_CHANNEL + 2**32 - RARE_CHANNEL_COUNT

    channel: int

    @classmethod
    def for_name(cls, name: str, *, rare: bool = False) -> WakeWaiters:
        """Hashes a name to its channel. A collision only causes a spurious wake-up."""
        name_hash = crc32(name.encode())
        if rare:
            return cls(cls.FIRST_RARE_CHANNEL + name_hash % cls.RARE_CHANNEL_COUNT)
        return cls(cls.FIRST_CHANNEL + name_hash)


class CatalogChanged(_Effect, frozen=True, tag="Changed"):
    """Announces that the queue or topic of this name was created, changed or deleted. The store's
    cached data about it is stale immediately, even within this transaction."""

    name: str


class CountMessageEvent(_Effect, frozen=True, tag="Event"):
    """Counts an event, such as "completed", for `count` messages in the queue's metrics."""

    event: str
    queue_id: int
    count: int = 1


class FilterFailed(_Effect, frozen=True, tag="Unrouted"):
    """Reports that a subscription's filter failed for `count` messages, which the subscription
    therefore did not get."""

    queue_id: int
    subscription: str
    expr: str
    error: str
    count: int
    stage: FilterFailureStage = "evaluate"


Effect = (
    WorkDue
    | MessagesReady
    | QueueDeleted
    | QueuePaused
    | WakeWaiters
    | CatalogChanged
    | CountMessageEvent
    | FilterFailed
)
