"""Chooses how long an operation, such as a send, waits for a lock that another transaction holds.

A waiting operation occupies a connection. If all operations could wait long, one open transaction
could tie up every connection. So an operation waits in two stages:

1. Its first try waits only briefly, and then raises LockContended.
2. The store's thread pool runs it again with `may_wait_long`, and it waits until its deadline. The
   pool limits how many operations are in this stage at the same time.

An operation that `combines_requests` waits in stage 2 through a series of short tries. A lock can
pass from one of mqlite's transactions to an application's, and the store must notice that.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final, TypeVar

from psycopg.errors import LockNotAvailable

from mqlite.stores.store import LockContended

T = TypeVar("T")

_PROBE_TIMEOUT_S: Final = 0.005
_FIRST_TRY_TIMEOUT_S: Final = 0.05
_FAIL_FAST_TIMEOUT_S: Final = 0.25
"""The timeout, in either stage, of an operation whose caller prefers an error to a long wait. It is
long enough for one of mqlite's own transactions to end."""
_SERIAL_TRY_TIMEOUT_S: Final = 0.25
"""The timeout of each try in such a series. It is well below the second after which PostgreSQL looks
for a deadlock, and could end an application's transaction."""


def run_with_lock_timeout(
    run: Callable[[float], T],
    deadline: float,
    *,
    may_wait_long: bool,
    fails_fast: bool,
    is_probe: bool = False,
    waits_in_series: bool = False,
) -> T:
    """Calls `run` with the lock timeout in seconds. If stage 1 or a try of a series uses up that
    timeout, raises LockContended. Any other LockNotAvailable propagates, for the caller's ordinary
    retries."""
    started = monotonic()
    if is_probe and not may_wait_long:
        timeout_s = _PROBE_TIMEOUT_S
    elif fails_fast:
        timeout_s = _FAIL_FAST_TIMEOUT_S
    elif may_wait_long and waits_in_series:
        timeout_s = _SERIAL_TRY_TIMEOUT_S
    elif may_wait_long:
        timeout_s = max(deadline - started, _FIRST_TRY_TIMEOUT_S)
    else:
        timeout_s = _FIRST_TRY_TIMEOUT_S
    try:
        return run(timeout_s)
    except LockNotAvailable as error:
        if may_wait_long and not waits_in_series:
            raise  # this was already the whole of stage 2
        if monotonic() - started < timeout_s:
            raise  # `run` ended the wait early to avoid a deadlock, so a longer timeout is no help
        raise LockContended from error
