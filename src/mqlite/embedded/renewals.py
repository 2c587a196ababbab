"""Keeps a worker's leases alive while another transaction holds the SQLite file's write lock.

A renewal cannot be written during that time. Instead, the store postpones the expiry of all
workers' leases in memory that the processes share, and a read determines which leases are still
held.
"""

from __future__ import annotations

from typing import Final

from mqlite.engine.messages import renew
from mqlite.engine.messages.renew import Renewals
from mqlite.engine.state.worker_leases import is_marked
from mqlite.errors import Unavailable
from mqlite.requests.settling import RenewBatch
from mqlite.stores.store import Store
from mqlite.types.messages import Lease

_POSTPONE_MS: Final = 3000
_WAIT_S: Final = 0.1
_SHORT_WAIT_S: Final = 0.01


def can_postpone(store: Store, request: RenewBatch) -> bool:
    """Whether the store can postpone expiry, and all the lock tokens belong to a worker."""
    tokens = [item.lock_token for item in request.messages]
    return store.postpones_expiry and bool(tokens) and all(map(is_marked, tokens))


def renew_or_postpone(store: Store, queue: str, leases: list[Lease]) -> Renewals:
    """Renews leases, or postpones their expiry if the write lock is not available in time."""
    try:
        return store.run(renew.renew_batch(queue, leases), _wait_s(store))
    except Unavailable as error:
        until = _postpone(store, error)
    return store.run(renew.still_held(queue, leases, until)).recheck(store.clock.now())


async def renew_or_postpone_async(store: Store, queue: str, leases: list[Lease]) -> Renewals:
    try:
        return await store.run_async(renew.renew_batch(queue, leases), _wait_s(store))
    except Unavailable as error:
        until = _postpone(store, error)
    held = await store.run_async(renew.still_held(queue, leases, until))
    return held.recheck(store.clock.now())


def _wait_s(store: Store) -> float:
    """Returns how long to wait for the write lock. The wait is shorter during a postponement,
    because a worker must renew the leases of all its queues before that ends."""
    return _SHORT_WAIT_S if store.postpone_expiry(0) > store.clock.now() else _WAIT_S


def _postpone(store: Store, error: Unavailable) -> int:
    if error.reason not in ("database_locked", "overloaded"):
        raise error
    return store.postpone_expiry(store.clock.now() + _POSTPONE_MS)
