"""Finds the largest message body that can be sent, so that a sender can check the size early."""

from __future__ import annotations

from typing import Any

from mqlite.types.limits import MAX_SEND_BYTES


def max_body_bytes(mq: Any) -> int:
    """Returns the largest body that a database handle, transaction or outbox accepts, or the
    default limit if that is unknown."""
    # An embedded handle keeps the limit in `core`, and a transaction or outbox in `_sender`.
    limit_owner = getattr(mq, "core", None) or getattr(mq, "_sender", None)
    return getattr(limit_owner, "max_message_bytes", MAX_SEND_BYTES)
