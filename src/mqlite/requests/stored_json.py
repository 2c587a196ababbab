"""Encodes the values that a job stores: its result, steps, checkpoints and signals."""

from __future__ import annotations

from typing import Any

import msgspec

from mqlite.requests import checks
from mqlite.serialization.encoders import to_json
from mqlite.serialization.type_notes import SIGNAL, Use, encode_notes
from mqlite.serialization.value_codec import UNREAD, ValueCodec
from mqlite.types.jobs import MAX_CONFIGURABLE_RESULT_BYTES


class StoredJson(msgspec.Struct):
    """`copy` and `error` are those of `value_codec.Written`."""

    json: msgspec.Raw | None = None
    type_notes: str = ""
    copy: Any = UNREAD
    error: Exception | None = None
    lost: str = ""
    """Names a class or field that will not arrive as it was."""


def encode_value(value: Any, codec: ValueCodec, use: Use, field: str) -> StoredJson:
    """Applies only the highest size limit that can be configured. Raises InvalidArgument,
    MessageTooLarge."""
    if value is None:
        return StoredJson()
    # A signal's reader may ignore the notes, which alone restore keys such as None.
    data = to_json(value, field) if use is SIGNAL else codec.encode(value, field)
    plain = checks.decode_checked(data, field, MAX_CONFIGURABLE_RESULT_BYTES)
    written = codec.write(value, data, use, plain)
    json, notes = msgspec.Raw(written.data), encode_notes(written.note)
    if notes and not checks.fit_their_value(notes, len(json)):
        return StoredJson(json, lost=f"a {type(value).__name__} with too many type notes")
    lost = min(map(str, written.losses)) if written.losses else ""
    return StoredJson(json, notes, written.copy, written.error, lost)
