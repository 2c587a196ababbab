"""Encodes and decodes what a worker's supervisor and its child processes send to each other.

They exchange the frames that `protocol.py` defines. On the socket, each frame is its length
followed by MessagePack. Frames hold only plain data, so this module also converts what they carry:
queue messages, errors, and outcomes (what a handler decided about a message, such as `Complete`).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, Generic, TypeVar

import msgspec

from mqlite import errors
from mqlite.api.messages import BaseMessage, Message
from mqlite.durations import to_ms
from mqlite.receiver.outcomes import Abandon, Complete, Defer, Outcome, Reject, Release, Snooze
from mqlite.supervisor.protocol import (
    EncodedError,
    EncodedMessage,
    EncodedOutcome,
    ToChild,
    ToSupervisor,
)

T = TypeVar("T")

READ_BYTES: Final = 1 << 16
"""The size of one read from the socket. Each read allocates this much, and the allocator would map
and unmap a larger block every time, which is slow."""
_HEADER_BYTES: Final = 4
_MESSAGE_FIELD_COUNT: Final = len(BaseMessage.__struct_fields__)
_encode: Final = msgspec.msgpack.Encoder().encode


def encode_frame(frame: ToChild | ToSupervisor) -> bytes:
    data = _encode(frame)
    return len(data).to_bytes(_HEADER_BYTES) + data


class FrameDecoder(Generic[T]):
    """Splits a stream of bytes into frames, and decodes them."""

    def __init__(self, frame_type: Any) -> None:
        self._decode = msgspec.msgpack.Decoder(frame_type).decode
        self._buffer = bytearray()

    @property
    def missing_bytes(self) -> int:
        """How many more bytes the current frame needs, or 0 if its length is not known yet."""
        buffer = self._buffer
        if len(buffer) < _HEADER_BYTES:
            return 0
        return _HEADER_BYTES + int.from_bytes(buffer[:_HEADER_BYTES]) - len(buffer)

    def feed(self, data: bytes) -> Iterator[T]:
        """Adds data, and yields the frames that are now complete. Raises msgspec.DecodeError."""
        buffer = self._buffer
        buffer += data
        # `end` is where the first frame ends. It is never less than the header's size, so an
        # incomplete header ends the loop too.
        while len(buffer) >= (end := _HEADER_BYTES + int.from_bytes(buffer[:_HEADER_BYTES])):
            body = buffer[_HEADER_BYTES:end]
            del buffer[:end]
            yield self._decode(body)


def encode_message(message: BaseMessage) -> EncodedMessage:
    """Returns the values of the fields that `BaseMessage` declares. The fields of a subclass, such
    as its database handle, cannot be sent to another process."""
    return msgspec.structs.astuple(message)[:_MESSAGE_FIELD_COUNT]


def decode_message(fields: EncodedMessage) -> Message:
    return Message(*fields)


_OUTCOME_CLASSES: Final = {
    outcome_class.__name__: outcome_class
    for outcome_class in (Complete, Abandon, Snooze, Reject, Defer, Release)
}
_OUTCOME_ATTRIBUTES: Final = {
    name: [
        attribute
        for base in outcome_class.__mro__
        for attribute in getattr(base, "__annotations__", {})
        if attribute not in ("answer", "counted_as")
    ]
    for name, outcome_class in _OUTCOME_CLASSES.items()
}
"""The attributes to send for each outcome class. The handler's return value (`answer`) is sent
separately, and `counted_as` is a class constant."""


def encode_outcome(outcome: Outcome) -> EncodedOutcome:
    """Encodes an outcome. An application's subclass is encoded as the built-in outcome that it
    derives from. A direct subclass of `Outcome` completes the message."""
    matches = (name for name, class_ in _OUTCOME_CLASSES.items() if isinstance(outcome, class_))
    name = next(matches, "Complete")
    values = {attribute: getattr(outcome, attribute) for attribute in _OUTCOME_ATTRIBUTES[name]}
    if "delay" in values:
        # A delay can have several types, such as `timedelta`. Send it as a number of seconds.
        values["delay"] = to_ms(values["delay"], "delay") / 1000
    return name, values


def decode_outcome(encoded: EncodedOutcome) -> Outcome:
    """Rebuilds an outcome from `encode_outcome`, without calling its constructor."""
    name, attributes = encoded
    outcome_class = _OUTCOME_CLASSES[name]
    outcome = outcome_class.__new__(outcome_class)
    vars(outcome).update(attributes)
    return outcome


def encode_error(error: BaseException) -> EncodedError:
    return type(error).__name__, str(error)


def decode_error(encoded: EncodedError) -> Exception:
    """Rebuilds one of mqlite's errors or a TimeoutError from its class name and text. Other errors
    become MqliteError."""
    name, text = encoded
    if name == "TimeoutError":
        return TimeoutError(text)
    try:
        error: Exception = getattr(errors, name)(text)
    except (AttributeError, TypeError):
        return errors.MqliteError(f"{name}: {text}")
    return error
