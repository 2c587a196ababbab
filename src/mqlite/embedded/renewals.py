"""Keeps a worker's leases alive while another transaction holds the SQLite file's write lock.

A worker must renew its leases regularly, but writing a renewal needs the write lock. If the lock is
not available, this module does two things that need no write lock:

1. It *postpones expiry*. The store records in shared memory that no process may expire any worker's
   lease for the next few seconds.
2. It reads the database to find out which leases the worker still holds.
"""

from __future__ import annotations

from typing import Final

from mqlite.engine.messages import renew
from mqlite.engine.messages.renew import Renewals
from mqlite.engine.state.worker_leases import is_worker_token
from mqlite.errors import Unavailable
from mqlite.requests.settling import RenewBatch
from mqlite.stores.store import Store
from mqlite.types.messages import Lease

_POSTPONE_MS: Final = 3000
_LOCK_TIMEOUT_S: Final = 0.1
_LOCK_TIMEOUT_WHILE_POSTPONED_S: Final = 0.01


def can_postpone(store: Store, request: RenewBatch) -> bool:
    """Whether expiry can be postponed for this request.

    The store must support postponing, and every lease must belong to a worker. A postponement does
    not protect the leases of an application that calls `receive` itself.
    """
    tokens = [item.lock_token for item in request.messages]
    return store.can_postpone_expiry and bool(tokens) and all(map(is_worker_token, tokens))


def renew_or_postpone(store: Store, queue: str, leases: list[Lease]) -> Renewals:
    """Renews leases, or postpones their expiry if the write lock is not available in time."""
    try:
        return store.run(renew.renew_batch(queue, leases), _lock_timeout_s(store))
    except Unavailable as error:
        postponed_until = _postpone_or_reraise(store, error)
    held_leases = store.run(renew.still_held(queue, leases, postponed_until))
    # Leases that have expired by now are reported as lost.
    return held_leases.check_leases_after_commit(store.clock.now())


async def renew_or_postpone_async(store: Store, queue: str, leases: list[Lease]) -> Renewals:
    try:
        return await store.run_async(renew.renew_batch(queue, leases), _lock_timeout_s(store))
    except Unavailable as error:
        postponed_until = _postpone_or_reraise(store, error)
    held_leases = await store.run_async(renew.still_held(queue, leases, postponed_until))
    return held_leases.check_leases_after_commit(store.clock.now())


def _lock_timeout_s(store: Store) -> float:
    """Returns how long to wait for the write lock.

    A worker renews the leases of each queue separately, so its waits add up. During a postponement,
    each wait is kept short, so that all queues get their turn before the postponement ends.
    """
    # A time in the past changes nothing, so this only reads the end of the current postponement.
    postponed_until = store.postpone_expiry(until=0)
    return (
        _LOCK_TIMEOUT_WHILE_POSTPONED_S if postponed_until > store.clock.now() else _LOCK_TIMEOUT_S
    )


def _postpone_or_reraise(store: Store, error: Unavailable) -> int:
    """Postpones expiry, and returns the time until which it is postponed. Re-raises `error` if its
    cause is not a busy database."""
    if error.reason not in ("database_locked", "overloaded"):
        raise error
    return store.postpone_expiry(store.clock.now() + _POSTPONE_MS)
