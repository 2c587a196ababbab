"""Encodes messages, and defines the broadcasts that carry them between processes."""

from __future__ import annotations

import secrets
from typing import Any, Final, Literal

import msgspec
from channels.exceptions import MessageTooLarge

import mqlite

MAX_BYTES: Final = 1024 * 1024
SIZE_ADVICE: Final = "send an id, and let the consumer load the data"
RETENTION: Final = "6m"
"""A broadcast is normally gone after this time, so what belongs to it need not stay longer."""
_MAX_INLINE_BYTES: Final = 45_000
"""In base64, this still fits a broadcast."""


class LayerCommand(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One broadcast of the layer. A send names a group or a channel, and the others name both."""

    action: Literal["send", "add", "discard"]
    group: str = ""
    channel: str = ""
    key: str = ""
    """Identifies a send."""
    data: bytes | None = None
    """A send's encoded message. If it is None, the message is the stored value of `key`."""


def encode(message: dict[str, Any]) -> bytes:
    """Returns MessagePack. Raises TypeError, and Channels' MessageTooLarge."""
    if not isinstance(message, dict):
        raise TypeError(f"a message must be a dict, got {type(message).__name__}")
    # Without this step, a datetime with a time zone would be the only one not to become text.
    plain = msgspec.to_builtins(
        message, builtin_types=(bytes, bytearray, memoryview), enc_hook=_to_base_class
    )
    data = msgspec.msgpack.encode(plain)
    if len(data) > MAX_BYTES:
        raise MessageTooLarge(
            f"the message has {len(data)} bytes, and the limit is {MAX_BYTES}; {SIZE_ADVICE}"
        )
    return data


def _to_base_class(value: object) -> object:
    """msgspec refuses subclasses, such as the `SafeString` of a rendered template."""
    if isinstance(value, str):
        return str.__str__(value)  # `str` would return a SafeString unchanged.
    for base in (int, float):
        if isinstance(value, base):
            return base(value)
    if isinstance(value, bytes):
        return bytes(value)
    raise TypeError(
        f"a message cannot contain a {type(value).__name__}; convert it to text, bytes, a number,"
        " a list or a dict"
    )


async def broadcast_message(
    mq: mqlite.AsyncMQ, namespace: str, data: bytes, *, group: str = "", channel: str = ""
) -> None:
    key = f"{namespace}:{secrets.token_hex(8)}"
    command = LayerCommand(action="send", group=group, channel=channel, key=key)
    if len(data) <= _MAX_INLINE_BYTES:
        command.data = data
    else:
        await mq.set_value(key, data, ttl=RETENTION)
    await mq.broadcast(namespace, command)
