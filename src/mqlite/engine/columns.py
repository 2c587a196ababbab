"""The columns of a message, named once.

What a sender says is stored in columns that are called as the fields of `OutMessage`. Every
statement that writes, copies or reads a whole message is made of the texts here, so a new field
needs its column in a migration and nothing else in the engine.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Final

import msgspec

from mqlite.engine.content import BODY, PROPERTIES, Content, decode_properties
from mqlite.engine.steps import Row
from mqlite.types.messages import MessageData, OutMessage

_PLAIN: Final = tuple(
    name for name in OutMessage.__struct_fields__ if name not in ("group_id", "properties", "body")
)
_SENT: Final = ("group_id", "body_size", *_PLAIN, "payload_id", "properties", "body")
_plain: Final = attrgetter(*_PLAIN)

SENT: Final = ", ".join(_SENT)
"""What the sender said. Live and finished messages both have these columns."""
_OPTIONAL: Final = {"group_id": "nullif(?, '')", "payload_id": "nullif(?, 0)"}
"""`sqlite3` looks for an adapter for every None, which takes as long as to bind ten numbers."""
SENT_VALUES: Final = ", ".join(_OPTIONAL.get(name, "?") for name in _SENT)


def sent(message: OutMessage | MessageData, content: Content) -> Row:
    """The values of the columns `SENT`, as `SENT_VALUES` takes them."""
    payload_id, properties, body = content
    return (
        message.group_id,
        len(message.body),
        *_plain(message),
        payload_id or 0,
        properties,
        body,
    )


_STORED_AS: Final = {
    "seq_number": "seq",
    "lock_token": "coalesce(lock_token, '')",
    "dead_letter_reason": "coalesce(dead_letter_reason, '')",
    "dead_letter_description": "coalesce(dead_letter_description, '')",
    "group_id": "coalesce(group_id, '')",
    "properties": PROPERTIES,
    "body": BODY,
}
"""The fields of `MessageData` that are not simply the column of their name, without `_ms`."""


SAID: Final = ", ".join(_STORED_AS.get(name, name) for name in OutMessage.__struct_fields__)
"""What the sender said, read from a live or a finished message; see `said`."""


def said(row: Row) -> OutMessage:
    """The message in a row of `SAID`."""
    fields = dict(zip(OutMessage.__struct_fields__, row, strict=True))
    fields["properties"] = decode_properties(fields["properties"])
    return OutMessage(**fields)


def _reading(*untold: str) -> str:
    """A column for each field of `MessageData`, in order; the default for those `untold`."""
    return ", ".join(
        repr(field.default)
        if field.name in untold
        else _STORED_AS.get(field.name, field.name.removesuffix("_ms"))
        for field in msgspec.structs.fields(MessageData)
    )


CLAIMED: Final = _reading(
    "expires_at_ms",
    "visible_at_ms",
    "state",
    "dead_letter_reason",
    "dead_letter_description",
    "lease_ms",
)
"""What receive reports: never the state, visibility or expiry."""

PEEKED: Final = _reading("lock_token", "lease_ms")
"""What peek reports: never the lock token."""

WIDTH: Final = len(MessageData.__struct_fields__)
"""How many columns `CLAIMED` and `PEEKED` are; others may follow."""
_PROPERTIES: Final = MessageData.__struct_fields__.index("properties")


def message(row: Row) -> MessageData:
    """The message in a row that begins with `CLAIMED` or `PEEKED`."""
    found = MessageData(*row[:WIDTH])
    found.properties = decode_properties(row[_PROPERTIES])
    return found
