"""Keeps a database crash from starting a job twice, for jobs that must start at most once.

PostgreSQL commits a claim without waiting for the disk, so a server crash can undo the claim, and
the job is then delivered again.

So before such a job starts, the worker renews the lease with a commit that does wait for the disk.
That puts the earlier claim on disk too. If the claim was already undone, the renewal fails.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mqlite.errors import MqliteError
from mqlite.receiver.outcomes import Release, release_with_reason
from mqlite.requests.base import RequestGenerator
from mqlite.requests.settling import Renew

if TYPE_CHECKING:
    from mqlite.receiver.deliveries import AnyDelivery


def flush_lease_to_disk(message: AnyDelivery) -> RequestGenerator[Release | None]:
    """Renews the lease, and waits for the disk. Returns None if the job may start. Otherwise
    returns a `Release`, the outcome that puts the message back in its queue."""
    mq: Any = message.mq  # Only a handle that is not remote has `opened`.
    # Only PostgreSQL needs the renewal. Through a broker, always renew: its database is unknown.
    if not mq.remote and mq.opened.location.backend != "postgresql":
        return None
    seq_number, lock_token = message.lease
    try:
        yield Renew(queue=message.queue, seq_number=seq_number, lock_token=lock_token, durable=True)
    except MqliteError as error:
        return release_with_reason(
            f"not started, because its claim could not be made durable: {error}", delay=1
        )
    return None
