"""The limits and field types that the requests and responses of the `/v1` API share.

The annotations on the types are msgspec constraints, and they also appear in the OpenAPI document.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec

MAX_REQUEST_BYTES: Final = 16 * 1024 * 1024
MAX_MESSAGE_BYTES: Final = 1024 * 1024
MAX_HEADERS_BYTES: Final = 16 * 1024
MAX_ITEMS: Final = 1000
"""The most items in a batch or a page."""
MAX_NAME_BYTES: Final = 150
"""The limit for the name of a topic, subscriber or schedule."""
MAX_IDEMPOTENCY_KEY_BYTES: Final = 128
MAX_PRIORITY: Final = 1000
LONGEST_LEASE: Final = "12h"
LONGEST_POLL: Final = "60s"

DeliveryState = Literal["pending", "delivered", "processed", "dead_letter", "cancelled"]
DELIVERY_STATE_BY_ENGINE_STATE: Final[dict[str, DeliveryState]] = {
    "active": "pending",
    "scheduled": "pending",
    "deferred": "pending",
    "locked": "delivered",
    "completed": "processed",
    "dead_lettered": "dead_letter",
    "canceled": "cancelled",
}
"""Maps mqlite's own message states to the delivery states that `/v1` shows."""


def describe_field(description: str, **constraints: Any) -> msgspec.Meta:
    """Returns a field's description, and any constraints, for the OpenAPI document."""
    return msgspec.Meta(description=description, **constraints)


def _schema_format(name: str, *examples: str) -> msgspec.Meta:
    """Returns a field's JSON Schema `format` and examples, for the OpenAPI document."""
    return msgspec.Meta(extra_json_schema={"format": name}, examples=[*examples])


ResourceName = Annotated[
    str, msgspec.Meta(min_length=1, max_length=MAX_NAME_BYTES), _schema_format("name", "orders")
]
"""The name of a topic or subscriber. JSON Schema cannot express its further rules, which the broker
checks."""
GoDuration = Annotated[str, _schema_format("go-duration", "30s")]
"""A duration in Go's syntax, such as "1h30m"."""
Timestamp = Annotated[str, _schema_format("date-time")]
Id = Annotated[str, _schema_format("uuid")]
ReceiptToken = Annotated[str, describe_field("The `receipt_token` of the claim.", min_length=1)]
"""Proves that the client holds the lease on a delivery."""
Headers = Annotated[
    dict[str, str], describe_field(f"String values, up to {MAX_HEADERS_BYTES:,} bytes as JSON.")
]
CorrelationId = Annotated[
    str, describe_field("Application-defined, up to 255 bytes.", max_length=255)
]
Priority = Annotated[
    int, describe_field("Higher priorities are claimed first.", ge=-MAX_PRIORITY, le=MAX_PRIORITY)
]
Reason = Annotated[str, describe_field("The reason, truncated to 16 KiB.")]
"""Why a client reports a delivery as failed, or cancels it."""
