"""Writes and reads *wake codes*: the texts with which one process wakes the waiters of another.

A *waiter* is a blocked thread or task. It waits on a *channel*, which is a number. A receiver uses
the id of its queue. Other channels stand for events, such as the end of a job.

The code "7" wakes one receiver of queue 7. The code "-7" wakes all waiters on channel 7. For
`contention.py`, "?7" requests announcements for queue 7, and "=7" is one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from mqlite.engine.effects import Effect, QueueDeleted, QueuePaused, WakeWaiters
from mqlite.stores.waiters import Waiters


def wake_all_codes_for(effects: Iterable[Effect]) -> Iterator[str]:
    """Yields a code for each effect (consequence of a commit) that concerns all of a channel's
    waiters."""
    for effect in effects:
        if isinstance(effect, QueuePaused | QueueDeleted):
            yield str(-effect.queue_id)
        elif isinstance(effect, WakeWaiters):
            yield str(-effect.channel)


def wake_whole_channels(waiters: Waiters, codes: Collection[str]) -> None:
    """Acts on the received codes that concern all of a channel's waiters."""
    for channel in waiters.active_channels():
        if f"-{channel}" in codes:
            waiters.wake_channel(channel)
