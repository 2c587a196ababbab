"""Writes and reads wake codes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from mqlite.engine.effects import Effect, QueueDeleted, QueuePaused, WakeWaiters
from mqlite.stores.waiters import Waiters


def wake_all_codes_for(effects: Iterable[Effect]) -> Iterator[str]:
    """Yields a code for each effect that concerns all of a channel's waiters."""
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
