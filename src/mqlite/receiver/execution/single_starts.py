"""Keeps a power failure from starting a job twice, for jobs that must start at most once.

By default a claim does not wait for the disk, so a power failure or a crash of the database server
can undo it, and the job is then delivered again.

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
    mq: Any = message.mq  # Only a handle that is not remote has `core`.
    # Through a broker, always renew, because its database and level are unknown.
    if not mq.remote and not mq.core.store.flushes_leases_on_request:
        return None
    seq_number, lock_token = message.lease
    try:
        yield Renew(queue=message.queue, seq_number=seq_number, lock_token=lock_token, durable=True)
    except MqliteError as error:
        return release_with_reason(
            f"not started, because its claim could not be made durable: {error}", delay=1
        )
    return None
