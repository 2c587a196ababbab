"""Encodes the result of a job, and checks it against the size limit for stored results."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from mqlite.requests import checks
from mqlite.requests.reports import GetResultLimit
from mqlite.types.jobs import DEFAULT_MAX_RESULT_BYTES, MAX_CONFIGURABLE_RESULT_BYTES

if TYPE_CHECKING:
    from mqlite.receiver.deliveries import AnyDelivery


def encode_result(message: AnyDelivery, value: Any) -> msgspec.Raw | None:
    """Encodes `value`, the result of the job that was received as `message`, and checks its size.

    The worker calls this before it reports the job as complete, while it can still report a failure
    instead. Once the queue has refused the completion, it would be too late for that.

    Raises InvalidArgument and MessageTooLarge, or Unavailable if the broker cannot report its
    limit.
    """
    encoded = checks.encode_result(value, max_bytes=MAX_CONFIGURABLE_RESULT_BYTES)
    # The configured limit is never below the default, so only a larger result needs to look it up.
    if encoded is not None and len(encoded) > DEFAULT_MAX_RESULT_BYTES:
        with message.mq.blocking() as mq:
            checks.check_result_size(len(encoded), mq.do(GetResultLimit()))
    return encoded
