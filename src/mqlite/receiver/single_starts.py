"""Makes the claim of a job that must not start twice durable, before it starts.

On PostgreSQL a claim does not wait for the disk, so a crash of the server may undo it and deliver the job
again. A renewal that does wait flushes the claim too, and fails if the claim is gone already.
"""

from __future__ import annotations

from typing import Any

from mqlite.errors import MqliteError, Unsupported
from mqlite.receiver.outcomes import Release, released
from mqlite.requests.base import Asking
from mqlite.requests.settling import Renew


def secure_claim(message: Any) -> Asking[Release | None]:
    """Returns the outcome of a job that must not start now."""
    mq = message.mq
    if not mq.remote and mq.opened.location.backend != "postgresql":
        return None
    seq, token = message.lease
    try:
        yield Renew(queue=message.queue, seq_number=seq, lock_token=token, durable=True)
    except Unsupported:  # an older broker
        return None
    except MqliteError as error:
        return released(f"not started, because its claim could not be made durable: {error}", 1)
    return None
