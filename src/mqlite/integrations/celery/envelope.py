"""Converts between mqlite's messages and those of kombu.

kombu's content encoding, headers and properties are stored as a JSON array in one message property,
whose name is `ENVELOPE_PROPERTY`.
"""

from __future__ import annotations

import math
from base64 import b64encode
from datetime import UTC, datetime
from typing import Any, Final

from kombu.message import Message as KombuMessage
from kombu.utils import json

from mqlite.types.limits import MAX_PRIORITY
from mqlite.types.messages import MessageData
from mqlite.wire.celery import ENVELOPE_PROPERTY

_TRANSIENT_DELIVERY_MODE: Final = 1


def to_send_arguments(message: dict[str, Any], *, low_priority_first: bool) -> dict[str, Any]:
    """Returns the arguments of `mq.send` for a message from the channel's `prepare_message`."""
    headers, properties = message["headers"], message["properties"]
    priority = max(-MAX_PRIORITY, min(int(properties["priority"]), MAX_PRIORITY))
    arguments = {
        "body": message["body"],
        "content_type": message["content-type"] or "",
        "subject": str(headers.get("task") or ""),
        # The task id is not used as `message_id`, because a retry has the same id and deduplication
        # would drop it.
        "correlation_id": str(properties.get("correlation_id") or ""),
        "priority": -priority if low_priority_first else priority,
        "properties": {
            ENVELOPE_PROPERTY: json.dumps([message["content-encoding"], headers, properties])
        },
    }
    if "task" in headers:
        # Tasks get no TTL, because the worker must receive an expired task to mark it as revoked.
        if headers.get("eta") and (delay_ms := _ms_until(headers["eta"])) > 0:
            arguments["delay"] = f"{delay_ms}ms"
    elif properties.get("expiration") is not None:
        arguments["ttl"] = f"{max(int(properties['expiration']), 1)}ms"
    return arguments


def may_be_lost(headers: dict[str, Any], properties: dict[str, Any]) -> bool:
    """Whether the sender allows a message to be lost with the broker, as for Celery's events and
    commands. An idle worker sends some every two seconds, so these must cause no flush. A task is
    always kept."""
    return properties.get("delivery_mode") == _TRANSIENT_DELIVERY_MODE and "task" not in headers


def _ms_until(eta: Any) -> int:
    """Returns the milliseconds until `eta`, a task's earliest start. Returns 0 unless `eta` is an
    ISO 8601 time with a UTC offset, which leaves other forms for Celery's worker to interpret."""
    try:
        return math.ceil((datetime.fromisoformat(eta) - datetime.now(UTC)).total_seconds() * 1000)
    except (TypeError, ValueError):
        return 0


def unpack(stored: MessageData) -> tuple[str, dict[str, Any], dict[str, Any]]:
    """Returns kombu's content encoding, headers and properties. If kombu did not send the message,
    its properties become the headers."""
    try:
        encoding, headers, properties, *_ = json.loads(stored.properties[ENVELOPE_PROPERTY])
        if isinstance(properties["delivery_info"], dict):
            return encoding, headers, properties
    except (KeyError, TypeError, ValueError):
        pass
    return "utf-8", dict(stored.properties), {}


def to_redis_json(stored: MessageData) -> bytes:
    """Returns a stored message in the form that kombu keeps in a Redis list."""
    encoding, headers, properties = unpack(stored)
    added = {"body_encoding": "base64", "delivery_tag": str(stored.seq_number)}
    text: str = json.dumps(
        {
            "body": b64encode(stored.body).decode(),
            "content-encoding": encoding,
            "content-type": stored.content_type or None,
            "headers": headers,
            "properties": {"delivery_info": {}} | properties | added,
        }
    )
    return text.encode()


def to_kombu(stored: MessageData, channel: Any, delivery_tag: int) -> Any:
    """Converts a stored message for kombu."""
    encoding, headers, properties = unpack(stored)
    delivery_info = properties.get("delivery_info", {})
    if properties:
        delivery_info["redelivered"] = stored.delivery_count > 1
    return KombuMessage(
        body=stored.body,
        channel=channel,
        delivery_tag=delivery_tag,
        content_type=stored.content_type or None,
        content_encoding=encoding,
        headers=headers,
        properties=properties,
        delivery_info=delivery_info,
    )
