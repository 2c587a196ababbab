"""Gets the exclusive catalog lock on a site that always has a transaction open.

A request for that lock waits for the open writers, and stalls all new ones meanwhile. So the tries
are short at first, later ones are longer, and the site catches up in between. No try is made while a
transaction is open that would probably outlast it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from time import monotonic, sleep
from typing import Any, Final, TypeVar

from psycopg.errors import DeadlockDetected, LockNotAvailable

from mqlite.errors import Unavailable
from mqlite.stores.postgres.connections import Connection
from mqlite.stores.postgres.locking import blockers
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S

T = TypeVar("T")

LONGEST_WAIT_S: Final = 3.0
"""Writers behind the request fail after five seconds."""
_SHORT_WAIT_S: Final = 0.25
_SHORT_TRIES_FOR_S: Final = 5.0
"""A longer try fails the transactions of a site with a short `lock_timeout`."""
_WAITS_S: Final = (1.0, LONGEST_WAIT_S, LONGEST_WAIT_S)
_POLL_S: Final = 0.1


class CatalogLockBusy(Exception):
    """A try has timed out, and has written nothing."""


def _waits() -> Iterator[float]:
    short_until = monotonic() + _SHORT_TRIES_FOR_S
    while monotonic() < short_until:
        yield _SHORT_WAIT_S
    yield from _WAITS_S


class ExclusiveTries:
    """Remembers the open writers of one schema, so that one which stays open stalls the site only
    once, even if its start is hidden from our role."""

    def __init__(
        self, schema: str, with_connection: Callable[[Callable[[Connection], Any]], Any]
    ) -> None:
        self._schema = schema
        self._with_connection = with_connection
        self._first_seen: dict[str, float] = {}

    def run(
        self, work: Callable[[int], T], action: str, deadline: float, *, fails_fast: bool = False
    ) -> T:
        """Calls `work` with its lock timeout in milliseconds, until it raises no CatalogLockBusy.

        A long transaction has until `deadline` to end, or no time with `fails_fast`. Raises
        Unavailable, which names the open transactions.
        """
        pause_s = 0.0
        for wait_s in _waits():
            if not self._wait_for_long_writers(deadline, fails_fast):
                break
            sleep(pause_s)
            try:
                return work(int(wait_s * 1000))
            except CatalogLockBusy:
                pause_s = max(wait_s / 2, _SHORT_WAIT_S)
        holders = self._with_connection(lambda each: blockers.of_tables(each, self._schema))
        advice = (
            self._with_connection(blockers.describe_missing_standby)
            or "it is still open, so end it, and try again"
        )
        raise Unavailable(
            f"an open transaction delays {action}: {holders}; {advice}",
            reason="open_transaction" if fails_fast else "database_locked",
            retry_after=1,
        )

    def _wait_for_long_writers(self, deadline: float, fails_fast: bool) -> bool:
        """Waits without a lock for the writers that are long now. Returns whether they have ended."""
        ages = self._read_ages()
        awaited = {each for each, (age_s, _) in ages.items() if age_s >= LONGEST_WAIT_S}
        while awaited := awaited & ages.keys():
            is_stuck = any(
                age_s >= blockers.LONG_HOLD_S or seen_s >= LONGEST_WAIT_S
                for age_s, seen_s in map(ages.__getitem__, awaited)
            )
            if is_stuck and (fails_fast or monotonic() >= deadline):
                return False
            sleep(_POLL_S)
            ages = self._read_ages()
        return True

    def _read_ages(self) -> dict[str, tuple[float, float]]:
        """Returns how long each open writer has lasted, and how long we have seen it hold the lock."""
        ages = self._with_connection(lambda each: blockers.writer_ages(each, self._schema))
        now = monotonic()
        seen = self._first_seen = {each: self._first_seen.get(each, now) for each in ages}
        return {each: (max(ages[each], now - at), now - at) for each, at in seen.items()}


def run_in_transaction(
    connection: Connection, schema: str, action: str, work: Callable[[int], T]
) -> T:
    """Like `ExclusiveTries.run`, for work that has a connection of its own."""

    def try_once(wait_ms: int) -> T:
        try:
            with connection.transaction():
                return work(wait_ms)
        except (LockNotAvailable, DeadlockDetected) as error:
            raise CatalogLockBusy from error

    tries = ExclusiveTries(schema, lambda read: read(connection))
    return tries.run(try_once, action, monotonic() + DEFAULT_LOCK_TIMEOUT_S)
