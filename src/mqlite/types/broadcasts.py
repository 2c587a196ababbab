"""The values that `broadcast` passes to every loop that follows their channel."""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

MAX_BROADCAST_BYTES: Final = 64 * 1024
MAX_FOLLOWED_CHANNELS: Final = 100
MAX_BROADCASTS_PER_PAGE: Final = 1000
BROADCAST_PAGE_BYTES: Final = 1024 * 1024
"""The values of one page have at most this size."""


class Broadcast(msgspec.Struct, kw_only=True):
    """An item of `follow`. Only a "value" has a `channel` and a `value`."""

    kind: Literal["value", "reset", "heartbeat"]
    """After a "reset", load your state: the loop has just begun, or may have missed values."""
    position: str
    """Pass it as `after` to continue with the next item."""
    channel: str = ""
    value: Any = None


class StoredBroadcast(msgspec.Struct):
    """One value of a channel."""

    position: str
    channel: str
    value: msgspec.Raw


class BroadcastPage(msgspec.Struct, kw_only=True):
    """The values that follow a position, and the position at which the next read continues."""

    position: str
    events: list[StoredBroadcast] = []
    has_more: bool = False
    """Whether later broadcasts, of any channel, are already stored."""
    reset: bool = False
    """Whether the request's position was empty, has expired, or belongs to another database."""
