"""Makes the claim of a job durable before the job starts, if it must never start twice.

A claim is the write that leases a message to a worker. On PostgreSQL it is committed without
waiting for the disk, so a server crash can undo it and the job is delivered again. A durable
renewal flushes the claim too, and fails if the claim has already been undone.
"""

from __future__ import annotations

from typing import Any

from mqlite.errors import MqliteError, Unsupported
from mqlite.receiver.outcomes import Release, release_with_reason
from mqlite.requests.base import RequestGenerator
from mqlite.requests.settling import Renew


def make_claim_durable(message: Any) -> RequestGenerator[Release | None]:
    """Renews the lease durably. Returns None if the job may start, and a `Release` if it must
    not."""
    mq = message.mq
    # Only PostgreSQL needs this, but a broker's database is unknown here.
    if not mq.remote and mq.opened.location.backend != "postgresql":
        return None
    seq_number, lock_token = message.lease
    try:
        yield Renew(queue=message.queue, seq_number=seq_number, lock_token=lock_token, durable=True)
    except Unsupported:  # an older broker
        return None
    except MqliteError as error:
        return release_with_reason(
            f"not started, because its claim could not be made durable: {error}", delay=1
        )
    return None
