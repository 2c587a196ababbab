"""Requests that send and read broadcasts. `api/following.py` builds `follow` on the reads."""

from __future__ import annotations

import os
from typing import Final

import msgspec

from mqlite.errors import MessageTooLarge
from mqlite.requests import checks
from mqlite.requests.base import Request, WatchRequest
from mqlite.types.broadcasts import MAX_BROADCAST_BYTES, BroadcastPage
from mqlite.types.integers import MAX_INT64, Int64

_NULL: Final = msgspec.Raw(b"null")


class SendBroadcast(Request[None]):
    """Passes a JSON value to every follower of a channel. `stamp` is an optional random number: a
    retry with the same stamp stores nothing, but a retry without one can repeat the value."""

    channel: str = ""
    stamp: Int64 = 0
    value: msgspec.Raw = msgspec.field(
        default_factory=lambda: _NULL
    )  # OpenAPI has no raw defaults.


class ReadBroadcasts(WatchRequest[BroadcastPage]):
    """Waits for the broadcasts that follow the position `after`, in `channels` or in all channels.
    Without a valid position, the response is a reset with the newest position."""

    after: str = ""
    channels: list[str] = []


def broadcast(channel: str, value: object = None) -> Request[None]:
    """Pass a JSON value of up to 64 KiB to every loop that follows the channel, in any process.

    A channel needs no set-up and no follower. The value is kept for five minutes, so that a loop
    can catch up. Raises InvalidArgument, MessageTooLarge.
    """
    return SendBroadcast(
        channel=checks.validate_text(channel, "channel"),
        stamp=new_stamp(),
        value=encode_value(value),
    )


def new_stamp() -> int:
    return 1 + int.from_bytes(os.urandom(7))


def encode_value(value: object) -> msgspec.Raw:
    """Returns JSON that every follower can decode. Raises InvalidArgument, MessageTooLarge."""
    encoded = checks.encode_result(value, "the value", max_bytes=MAX_INT64) or _NULL
    if len(encoded) > MAX_BROADCAST_BYTES:
        raise MessageTooLarge(
            f"the value has {len(encoded)} bytes of JSON, and the limit of a broadcast is"
            f" {MAX_BROADCAST_BYTES}; broadcast an id, and let the followers load the data"
        )
    checks.check_stored_nesting(encoded, "the value")
    return encoded
