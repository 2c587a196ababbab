"""The request bodies of the `/v1` API, and their decoding. A `null` field counts as omitted.

Docstrings and `describe_field` texts become the API's OpenAPI descriptions.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, TypeVar

import msgspec

from mqlite.errors import InvalidArgument, MessageTooLarge
from mqlite.wire.blockqueue.fields import (
    MAX_IDEMPOTENCY_KEY_BYTES,
    MAX_ITEMS,
    MAX_MESSAGE_BYTES,
    MAX_NAME_BYTES,
    CorrelationId,
    GoDuration,
    Headers,
    Priority,
    Reason,
    ReceiptToken,
    ResourceName,
    describe_field,
)

T = TypeVar("T")

_COUNT_VALUES_ABOVE_BYTES: Final = 64 * 1024
"""Only a body above this size is checked against `_MAX_VALUES`."""
_MAX_VALUES: Final = 200_000
"""The most JSON values that a body may contain."""

_RetryDelay = Annotated[
    GoDuration, describe_field("Delay before redelivery. By default the retry policy's.")
]


class _Input(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The base class of request structs. Unknown fields are refused."""


class RetryPolicy(_Input):
    """How long a failed delivery waits for the next one."""

    initial_delay: Annotated[
        GoDuration, describe_field("Delay after the first failure. By default 1s.")
    ] = ""
    max_delay: Annotated[GoDuration, describe_field("The longest delay. By default 1h.")] = ""
    multiplier: Annotated[
        float,
        describe_field(
            "Growth factor of the delay. By default 2.",
            extra_json_schema={"anyOf": [{"const": 0}, {"minimum": 1}]},
        ),
    ] = 0
    jitter: Annotated[
        float,
        describe_field(
            "Random fraction of a delay, from 0 to 1. By default 0.2; ignored with "
            "`disable_jitter`."
        ),
    ] = 0
    disable_jitter: Annotated[
        bool, describe_field("Turns jitter off, which a `jitter` of 0 does not.")
    ] = False


class SubscriberOptions(_Input, omit_defaults=False):
    """How messages are delivered to a subscriber."""

    max_attempts: Annotated[
        int,
        describe_field(
            "Failures before a delivery is dead-lettered. By default 3.", ge=-(2**63), le=2**63 - 1
        ),
    ] = 0
    visibility_duration: Annotated[
        GoDuration, describe_field("Length of a lease, from 1ms to 12h. By default 5m.")
    ] = ""
    dequeue_batch_size: (
        Annotated[
            int,
            describe_field(
                "Ignored; a claim has its own `limit`.",
                ge=-(2**63),
                le=MAX_ITEMS,
            ),
        ]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    retry_policy: RetryPolicy = msgspec.field(default_factory=RetryPolicy)


class Subscriber(_Input, omit_defaults=False):
    """Gets its own delivery of every message that is published from now on."""

    name: ResourceName
    option: SubscriberOptions = msgspec.field(default_factory=SubscriberOptions)


NewSubscribers = Annotated[list[Subscriber], msgspec.Meta(min_length=1, max_length=MAX_ITEMS)]


class NewTopic(_Input):
    """A topic with its first subscribers."""

    name: ResourceName
    subscribers: NewSubscribers


class Message(_Input):
    """A message to publish. `delay` and `schedule_at` are mutually exclusive."""

    message: Annotated[str, describe_field(f"Up to {MAX_MESSAGE_BYTES:,} bytes.")] = ""
    headers: Headers = {}
    correlation_id: CorrelationId = ""
    idempotency_key: Annotated[
        str,
        describe_field(
            "Up to 128 bytes. Retries with the same key are delivered once.",
            max_length=MAX_IDEMPOTENCY_KEY_BYTES,
        ),
    ] = ""
    priority: Priority = 0
    delay: Annotated[GoDuration, describe_field("Delay before delivery.")] = ""
    schedule_at: Annotated[
        str,
        describe_field(
            "Time of delivery.",
            extra_json_schema={"anyOf": [{"format": "date-time"}, {"maxLength": 0}]},
        ),
    ] = ""


NewMessages = Annotated[list[Message], msgspec.Meta(min_length=1, max_length=MAX_ITEMS)]


class Ack(_Input):
    """An acknowledgement."""

    receipt_token: ReceiptToken


class Nack(_Input):
    """A report of a failed delivery."""

    receipt_token: ReceiptToken
    retry_delay: _RetryDelay = ""
    error: Reason = ""


class Extension(_Input):
    """A lease extension."""

    receipt_token: ReceiptToken
    extension: Annotated[
        GoDuration,
        describe_field("Added to the lease, up to 12h. By default the subscriber's lease length."),
    ] = ""


class Snooze(_Input):
    """A request to postpone a delivery."""

    receipt_token: ReceiptToken
    delay: Annotated[GoDuration, describe_field("Delay before redelivery. By default none.")] = ""


class Cancellation(_Input):
    """A request to cancel a message."""

    reason: Reason = ""


class DeliveryCancellation(Cancellation):
    """A request to cancel one subscriber's delivery."""

    receipt_token: Annotated[
        str, describe_field("Cancel only while this claim holds. By default unconditionally.")
    ] = ""


class BatchAck(_Input):
    """One `Ack` in a batch."""

    message_id: Annotated[str, describe_field("The `id` of the delivery.")] = ""
    receipt_token: Annotated[str, describe_field("The `receipt_token` of the claim.")] = ""


class BatchNack(BatchAck):
    """One `Nack` in a batch."""

    retry_delay: _RetryDelay = ""
    error: Reason = ""


Acks = Annotated[list[BatchAck], msgspec.Meta(min_length=1, max_length=MAX_ITEMS)]
Nacks = Annotated[list[BatchNack], msgspec.Meta(min_length=1, max_length=MAX_ITEMS)]


class Replay(_Input):
    """Dead letters to deliver again."""

    message_ids: Annotated[list[str], msgspec.Meta(min_length=1, max_length=MAX_ITEMS)]


class ScheduleInput(_Input):
    """A message and when to publish it."""

    name: Annotated[
        str, describe_field("Unique within the topic.", min_length=1, max_length=MAX_NAME_BYTES)
    ]
    cron: Annotated[
        str,
        describe_field(
            "Minute, hour, day, month and weekday.",
            examples=["0 3 * * *"],
            extra_json_schema={"format": "cron"},
        ),
    ]
    timezone: Annotated[
        str,
        describe_field(
            "Time zone of `cron`. By default UTC.",
            examples=["Europe/Berlin"],
            extra_json_schema={"format": "timezone"},
        ),
    ] = ""
    message: Annotated[str, describe_field(f"Up to {MAX_MESSAGE_BYTES:,} bytes.")] = ""
    headers: Headers = {}
    correlation_id: CorrelationId = ""
    priority: Priority = 0
    misfire_policy: Annotated[
        str,
        describe_field(
            "What happens to a missed run. By default fire_once.",
            extra_json_schema={"enum": ["", "fire_once", "skip"]},
        ),
    ] = ""
    overlap_policy: Annotated[
        str,
        describe_field(
            "What happens if the previous run is unfinished. By default skip.",
            extra_json_schema={"enum": ["", "skip", "allow", "queue"]},
        ),
    ] = ""


class ScheduleUpdate(ScheduleInput, kw_only=True):
    """The complete new settings of a schedule."""

    version: Annotated[int, describe_field("The schedule's version when it was read.", ge=1)]


def decode_body(decoder: msgspec.json.Decoder[T], body: bytes | bytearray) -> T:
    """Decodes a request's body. Raises InvalidArgument, and MessageTooLarge if it has so many
    values that decoding it would delay other requests."""
    if len(body) > _COUNT_VALUES_ABOVE_BYTES and _estimate_value_count(body) > _MAX_VALUES:
        raise MessageTooLarge(f"the request holds more than {_MAX_VALUES:,} values; split it")
    try:
        return decoder.decode(body)
    except msgspec.ValidationError:
        # The structs do not accept null. Perhaps that was the cause, so try again without nulls.
        target_type: Any = decoder.type
        try:
            decoded: T = msgspec.convert(_without_nulls(msgspec.json.decode(body)), target_type)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as problem:
            raise InvalidArgument(str(problem)) from None
        return decoded
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as problem:
        raise InvalidArgument(
            f"the body is not one JSON value in UTF-8 without a byte order mark: {problem}"
        ) from None


def _estimate_value_count(body: bytes | bytearray) -> int:
    """Estimates the number of values in a JSON text without decoding it. Commas and brackets inside
    strings are not counted."""
    # Remove escaped backslashes and quotes, so that each remaining quote starts or ends a string.
    without_escapes = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    string_count = without_escapes.count(b'"') // 2
    if string_count > _MAX_VALUES:
        return string_count  # already too many
    # Splitting at the quotes gives pieces that are alternately outside and inside of strings.
    outside_strings = b"".join(without_escapes.split(b'"')[::2])
    return sum(map(outside_strings.count, (b",", b"[", b"{")))


def _without_nulls(data: Any) -> Any:
    """Removes the null fields from decoded JSON. A null value in `headers` becomes an empty string
    instead."""
    if isinstance(data, list):
        return [_without_nulls(each) for each in data]
    if not isinstance(data, dict):
        return data
    cleaned = {name: _without_nulls(each) for name, each in data.items() if each is not None}
    if isinstance(headers := data.get("headers"), dict):
        cleaned["headers"] = {name: "" if text is None else text for name, text in headers.items()}
    return cleaned
