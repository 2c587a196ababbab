"""Measures messages, in Python and in SQL, and checks their size limits.

Sizes serve two purposes:

- A write is refused if a message is too large.
- A read is split so that each response stays small enough. A read never refuses a message for its
  size, because an earlier version of mqlite may have stored one that exceeds today's limits.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from mqlite.engine.content import encode_properties
from mqlite.engine.operations import Row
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


_CONCATENATED_TEXT_FIELDS_SQL: Final = " || ".join(MESSAGE_TEXT_FIELDS).replace(
    "group_id", "coalesce(group_id, '')"
)
MESSAGE_SIZE_SQL: Final = f"""(
    body_size + {byte_length_sql(_CONCATENATED_TEXT_FIELDS_SQL)}
    + CASE WHEN payload_id IS NULL THEN {byte_length_sql("properties")} ELSE coalesce(
        (SELECT {byte_length_sql("p.properties")} FROM mqlite_payloads AS p WHERE p.id = payload_id), 0) END)
"""
"""The SQL equivalent of `size_of`, for a stored message. If the message has a `payload_id`, its
properties are in that row of `mqlite_payloads`."""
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
    """Returns the number of characters in a message's text fields and properties.

    Counting characters is cheaper than encoding them, so sends use this count to estimate the size.
    The encoded size is at most six bytes for each character, plus six bytes of JSON punctuation for
    each property.
    """
    length = len(
        message.message_id
        + message.group_id
        + message.subject
        + message.correlation_id
        + message.reply_to
        + message.content_type
    )
    if message.properties:
        length += sum(map(len, message.properties)) + sum(map(len, message.properties.values()))
    return length


def size_with_dead_letter_text(message: MessageData) -> int:
    """Returns `size_of` the message, plus its dead-letter reason and description."""
    explanation = message.dead_letter_reason + message.dead_letter_description
    return size_of(message) + utf8_length(explanation)


def _properties_bytes(properties: dict[str, str]) -> int:
    """Returns the size of the properties as JSON.

    Encoding huge properties could exhaust memory, for example if many of them share one large
    string. So if the number of characters already exceeds `MAX_PROPERTIES_BYTES`, this function
    skips the encoding and returns that number.
    """
    characters = sum(map(len, properties)) + sum(map(len, properties.values()))
    if characters > MAX_PROPERTIES_BYTES:
        return characters
    return utf8_length(encode_properties(properties))


def check_text(text: str, field: str) -> None:
    """Raises MessageTooLarge if the text is over `MAX_TEXT_BYTES`."""
    if len(text) > MAX_TEXT_BYTES or utf8_length(text) > MAX_TEXT_BYTES:
        raise MessageTooLarge(f"{field} is over the limit of {MAX_TEXT_BYTES} bytes")


def check_metadata(message: OutMessage, field_prefix: str) -> None:
    """Raises MessageTooLarge for an oversized text field or properties. The error puts
    `field_prefix` before the field's name, to show which message of the request is meant."""
    for field in MESSAGE_TEXT_FIELDS:
        check_text(getattr(message, field), f"{field_prefix}{field}")
    key_count = len(message.properties)
    if key_count > MAX_PROPERTIES:
        raise MessageTooLarge(
            f"{field_prefix}properties has {key_count} keys, the limit is {MAX_PROPERTIES}"
        )
    if _properties_bytes(message.properties) > MAX_PROPERTIES_BYTES:
        raise MessageTooLarge(
            f"{field_prefix}properties are over the limit of {MAX_PROPERTIES_BYTES} bytes of JSON"
        )


def check_fan_out(deliveries: int) -> None:
    """Raises MessageTooLarge if publishing a batch would create too many deliveries."""
    if deliveries > MAX_FAN_OUT:
        raise MessageTooLarge(
            f"the batch makes more than {MAX_FAN_OUT} deliveries to the topic's subscriptions;"
            " split it"
        )


def count_rows_fitting_response(rows: Sequence[Row], max_bytes: int = 0) -> tuple[int, int]:
    """Returns how many of the rows fit into one response, and their total size.

    Each row is an id and a size in bytes. A `max_bytes` of 0 means `MAX_RESPONSE_BYTES`. The row
    that crosses the limit is included, so that even a very large message can be read.
    """
    max_bytes = max_bytes or MAX_RESPONSE_BYTES
    total_bytes = 0
    for count, (_, size) in enumerate(rows):
        if total_bytes >= max_bytes:
            return count, total_bytes
        total_bytes += size
    return len(rows), total_bytes


def split_into_read_batches(messages: Iterable[tuple[int, int]]) -> list[list[int]]:
    """Splits messages, given as pairs of sequence number and size, into batches of sequence
    numbers. The messages of a batch total at most `MAX_READ_BATCH_BYTES`. A message that is larger
    than that gets a batch of its own."""
    batches: list[list[int]] = []
    bytes_left = -1  # so that the first message starts a batch
    for seq, size in messages:
        if size > bytes_left:
            batches.append([])
            bytes_left = MAX_READ_BATCH_BYTES
        batches[-1].append(seq)
        bytes_left -= size
    return batches
