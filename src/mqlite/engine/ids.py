"""Generates the ids of published messages, and the UUIDs of rows."""

from __future__ import annotations

import re
from typing import Final, Literal, get_args
from uuid import UUID, uuid5

IdentityKind = Literal["message", "subscription", "failure", "schedule", "run"]

_KINDS: Final[tuple[IdentityKind, ...]] = get_args(IdentityKind)
"""The place of each is part of the ids that clients hold: new ones come last."""
_UUID: Final = re.compile("[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_OURS: Final = int.from_bytes(b"mqlite")
_VERSION_8: Final = 0x8 << 12
_VARIANT: Final = 0b10 << 62
_NUMBER: Final = (1 << 62) - 1


def message_id_of(topic_uuid: str, key: str) -> str:
    """The id of what is published to a topic under an idempotency key; always the same."""
    return str(uuid5(UUID(topic_uuid), key))


def uuid_of(kind: IdentityKind, number: int) -> str:
    """A UUID, of version 8, that says no more than the number of a row."""
    return _text((_OURS << 16 | _VERSION_8 | _KINDS.index(kind)) << 64 | _VARIANT | number)


def number_of(kind: IdentityKind, text: str) -> int:
    """The number that `uuid_of` made this text of; 0 for every other text."""
    number = int(text[19:23] + text[24:], 16) & _NUMBER if is_uuid(text) else 0
    return number if number and uuid_of(kind, number) == text else 0


def is_uuid(text: str) -> bool:
    """Whether the text is a UUID, written in the one way in which ours are."""
    return _UUID.fullmatch(text) is not None


def _text(value: int) -> str:
    digits = f"{value:032x}"
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
