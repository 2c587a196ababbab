"""Measures messages, in Python and in SQL, and checks their size limits.

Only writes are checked. A message that an earlier version stored may exceed the limits, and counts
toward a page with its real size.

A *payload* is a separate row that holds a message's body and properties, if they are large or
shared.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from mqlite.engine.content import encode_properties
from mqlite.engine.steps import Row
from mqlite.errors import MessageTooLarge
from mqlite.types.limits import (
    MAX_FAN_OUT,
    MAX_PROPERTIES,
    MAX_PROPERTIES_BYTES,
    MAX_RESPONSE_BYTES,
    MAX_TEXT_BYTES,
)
from mqlite.types.messages import MESSAGE_TEXT_FIELDS, MessageData, OutMessage, get_text_fields

MAX_READ_BATCH_BYTES: Final = 5 * 1024 * 1024
"""The most bytes of messages that one statement reads, because libSQL refuses responses over 10 MB
after base64 encoding."""


def byte_length_sql(column: str) -> str:
    """Returns SQL for the size of a text or blob in bytes. It does not use `octet_length`, which
    SQLite lacks before version 3.43."""
    return f"length(CAST({column} AS BLOB))"


_TEXTS: Final = " || ".join(MESSAGE_TEXT_FIELDS).replace("group_id", "coalesce(group_id, '')")
"""SQL that concatenates a message's text fields."""
MESSAGE_SIZE_SQL: Final = f"""(
    body_size + {byte_length_sql(_TEXTS)}
    + CASE WHEN payload_id IS NULL THEN {byte_length_sql("properties")} ELSE coalesce(
        (SELECT {byte_length_sql("p.properties")} FROM mqlite_payloads AS p WHERE p.id = payload_id), 0) END)
"""
"""The SQL equivalent of `size_of`, for a stored message."""
SIZE_WITH_DEAD_LETTER_TEXT_SQL: Final = f"""{MESSAGE_SIZE_SQL} + coalesce({byte_length_sql("dead_letter_reason")}, 0)
    + coalesce({byte_length_sql("dead_letter_description")}, 0)
"""
"""The SQL equivalent of `size_with_dead_letter_text`."""


def utf8_length(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode())


def size_of(message: OutMessage | MessageData) -> int:
    """The bytes of a message's body, text fields, and properties as JSON."""
    size = len(message.body) + utf8_length("".join(get_text_fields(message)))
    return size + _properties_bytes(message.properties) if message.properties else size


def metadata_length(message: OutMessage) -> int:
    """Returns the number of characters in a message's text fields and properties, as a quick
    estimate for sends. The count also bounds their size as JSON, which is at most six bytes per
    character, plus six bytes per property."""
    m = message
    length = len(
        m.message_id + m.group_id + m.subject + m.correlation_id + m.reply_to + m.content_type
    )
    if m.properties:
        length += sum(map(len, m.properties)) + sum(map(len, m.properties.values()))
    return length


def size_with_dead_letter_text(message: MessageData) -> int:
    """Returns `size_of` the message, plus its dead-letter reason and description."""
    explanation = message.dead_letter_reason + message.dead_letter_description
    return size_of(message) + utf8_length(explanation)


def _properties_bytes(properties: dict[str, str]) -> int:
    """Returns the size of the properties as JSON. If their characters alone exceed the limit, it
    returns that count without encoding them. Many properties may refer to one large string, so
    encoding them could exhaust memory."""
    characters = sum(map(len, properties)) + sum(map(len, properties.values()))
    if characters > MAX_PROPERTIES_BYTES:
        return characters
    return utf8_length(encode_properties(properties))


def check_text(text: str, field: str) -> None:
    """Raises MessageTooLarge if the text is over `MAX_TEXT_BYTES`."""
    if len(text) > MAX_TEXT_BYTES or utf8_length(text) > MAX_TEXT_BYTES:
        raise MessageTooLarge(f"{field} is over the limit of {MAX_TEXT_BYTES} bytes")


def check_metadata(message: OutMessage, place: str) -> None:
    """Raises MessageTooLarge for an oversized text field or properties. `place` says where the
    message is in the request, and is prefixed to the field's name in the error."""
    for field in MESSAGE_TEXT_FIELDS:
        check_text(getattr(message, field), f"{place}{field}")
    if (number := len(message.properties)) > MAX_PROPERTIES:
        raise MessageTooLarge(f"{place}properties has {number} keys, the limit is {MAX_PROPERTIES}")
    if _properties_bytes(message.properties) > MAX_PROPERTIES_BYTES:
        raise MessageTooLarge(
            f"{place}properties are over the limit of {MAX_PROPERTIES_BYTES} bytes of JSON"
        )


def check_fan_out(deliveries: int) -> None:
    """Raises MessageTooLarge if a batch would create too many deliveries."""
    if deliveries > MAX_FAN_OUT:
        raise MessageTooLarge(
            f"the batch makes more than {MAX_FAN_OUT} deliveries to the topic's subscriptions;"
            " split it"
        )


def count_rows_fitting_response(rows: Sequence[Row], max_bytes: int = 0) -> tuple[int, int]:
    """Returns how many of the rows fit into one response, and their total size. Each row is an id
    and a size in bytes. A `max_bytes` of 0 means `MAX_RESPONSE_BYTES`. The row that crosses the
    limit is included, so that even a very large row gets into a page."""
    max_bytes = max_bytes or MAX_RESPONSE_BYTES
    total = 0
    for count, (_, size) in enumerate(rows):
        if total >= max_bytes:
            return count, total
        total += size
    return len(rows), total


def split_into_read_batches(messages: Iterable[tuple[int, int]]) -> list[list[int]]:
    """Splits messages, given as pairs of sequence number and size, into lists of sequence numbers.
    Each list has at most `MAX_READ_BATCH_BYTES`, or else a single message."""
    lists: list[list[int]] = []
    bytes_left = -1  # so that the first message starts a list
    for seq, size in messages:
        if size > bytes_left:
            lists.append([])
            bytes_left = MAX_READ_BATCH_BYTES
        lists[-1].append(seq)
        bytes_left -= size
    return lists
