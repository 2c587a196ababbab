"""The locks on *keys*. A key is a text that names something which may have no row to lock, such as
a FIFO group or a dedup id. The code also calls it a `name`.

A lock lasts until its transaction ends, and an application's transaction can take long. It must not
block unrelated keys meanwhile. So a key can need up to three locks:

- A *row lock* is a row of `mqlite_locks`. It covers one key, and needs no shared memory.
- An *engine lock* is one of 1,024 advisory locks, to which all keys are hashed. Unrelated keys can
  share one, so only mqlite's own short transactions take these.
- A *lock of version 0.2* is one of another 1,024 advisory locks. That version of mqlite may still
  be running during an upgrade, and takes them exclusively. We take them in shared mode, which
  excludes its processes without making our own transactions wait for each other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

from psycopg.errors import LockNotAvailable

from mqlite.engine.statements import LockKeySpec, LockKind
from mqlite.engine.steps import Row
from mqlite.errors import Unavailable

_LOCK_NAMESPACE: Final = "'mqlite_messages'::regclass::oid::int4"
"""The first of the two integers that identify an advisory lock. It is the OID of a table, so that
each schema has its own locks."""
_BUCKETS: Final = 1024
"""The second integer is a *bucket*, computed from the key's hash. The first 1,024 buckets are the
locks of version 0.2, and the next 1,024 are the engine locks."""


def _bucket(name: str) -> str:
    return f"(hashtextextended({name}, 0) & {_BUCKETS - 1})::int"


def try_engine_lock_sql(name: str) -> str:
    """Returns an SQL condition that tries to take a key's engine lock, and its lock of version 0.2.
    `name` is the SQL expression for the key."""
    return f"""(pg_try_advisory_xact_lock_shared({_LOCK_NAMESPACE}, {_bucket(name)})
        AND pg_try_advisory_xact_lock({_LOCK_NAMESPACE}, {_BUCKETS} + {_bucket(name)}))"""


LOCK_ADVISORY: Final = f"""
    SELECT count(CASE WHEN bucket < {_BUCKETS} THEN pg_advisory_xact_lock_shared({_LOCK_NAMESPACE}, bucket)
                      ELSE pg_advisory_xact_lock({_LOCK_NAMESPACE}, bucket) END)
      FROM (SELECT {_bucket("name")} AS bucket FROM unnest($1::text[]) AS name
             UNION
            SELECT {_BUCKETS} + {_bucket("name")} FROM unnest($2::text[]) AS name
             ORDER BY bucket) AS buckets
"""
"""Takes the locks of version 0.2 for the keys in `$1`, and the engine locks for those in `$2`."""
LOCK_ROWS: Final = """
    INSERT INTO mqlite_locks (hash)
    SELECT DISTINCT hashtextextended(name, 0) FROM unnest($3::text[]) AS name ORDER BY 1
        ON CONFLICT (hash) DO UPDATE SET hash = excluded.hash WHERE false
"""
"""Takes the row locks for the keys in `$3`. `WHERE false` locks an existing row without rewriting
it."""
LOCK_ROWS_THEN_ADVISORY: Final = f"""
    WITH locked AS ({LOCK_ROWS} RETURNING 1) {LOCK_ADVISORY} WHERE (SELECT count(*) FROM locked) >= 0
"""
"""Takes the locks of `LOCK_ROWS` and `LOCK_ADVISORY`. The WHERE clause forces the row locks to come
first, because a transaction must not wait for them while it holds an engine lock."""
TRY_ENGINE_LOCKS: Final = (
    f"SELECT 1 FROM unnest($1::text[]) AS name WHERE NOT {try_engine_lock_sql('name')}"
)
"""Tries to take the engine locks for the keys in `$1`. Returns no row if it got all of them."""
SET_TIMEOUT: Final = "SELECT set_config('lock_timeout', $1, true)"


class KeyLocks(NamedTuple):
    """A set of locks. The fields hold the keys that need a lock of version 0.2, an engine lock and
    a row lock. In that order, they are the parameters `$1` to `$3` of the statements above."""

    legacy_lock_keys: frozenset[str] = frozenset()
    engine_lock_keys: frozenset[str] = frozenset()
    row_lock_keys: frozenset[str] = frozenset()

    @classmethod
    def for_keys(
        cls, kind: LockKind, names: Iterable[str], *, in_app_transaction: bool
    ) -> KeyLocks:
        """Returns the locks that the keys in `names` need. `in_app_transaction` means that the transaction
        is an application's."""
        keys: frozenset[str] = frozenset(names)
        # Keys of these two kinds are never locked by an application, so they need no row lock.
        if kind in ("engine", "named"):
            return cls(legacy_lock_keys=keys, engine_lock_keys=keys)
        rows = frozenset(row_lock_key(kind, name) for name in keys)
        # For a job's unique key, the unique index already stops a duplicate from version 0.2.
        if kind == "unique":
            return cls(row_lock_keys=rows)
        # A send to a FIFO group must also keep the engine from changing which message is first in
        # that group. An application must not hold an engine lock, so its send goes without one.
        engine = keys if kind == "group_send" and not in_app_transaction else frozenset()
        return cls(legacy_lock_keys=keys, engine_lock_keys=engine, row_lock_keys=rows)

    def plus(self, other: KeyLocks) -> KeyLocks:
        return KeyLocks(*(own | added for own, added in zip(self, other, strict=True)))

    def minus(self, other: KeyLocks) -> KeyLocks:
        return KeyLocks(*(own - held for own, held in zip(self, other, strict=True)))

    def build_statement(self) -> tuple[str, Sequence[Any]]:
        """Returns the SQL and parameters that take these locks, in an order common to all
        transactions."""
        key_lists = [[*each] for each in self]
        return (
            (LOCK_ROWS_THEN_ADVISORY, key_lists)
            if self.row_lock_keys
            else (LOCK_ADVISORY, key_lists[:2])
        )


NO_LOCKS: Final = KeyLocks()


class RestartWithLocks(Exception):
    """The operation holds locks, and needs one that another transaction holds. Waiting could
    deadlock, so the operation must restart, and take all of `locks` at its beginning."""

    def __init__(self, locks: KeyLocks) -> None:
        super().__init__()
        self.locks = locks


class KeyLocker:
    """Takes the key locks of one connection's transactions, and tracks their lock timeout.

    `execute` runs a statement in the current transaction, and opens one if needed.
    """

    def __init__(self, execute: Callable[[str, Sequence[Any]], list[Row]]) -> None:
        self._execute = execute
        self.reset(NO_LOCKS, 0, in_app_transaction=True, no_wait=False)

    def reset(
        self, locks: KeyLocks, wait_ms: int, *, in_app_transaction: bool, no_wait: bool
    ) -> None:
        """Prepares for a transaction that starts with `locks` and a lock timeout of `wait_ms`.

        `in_app_transaction` means that it is an application's transaction. With `no_wait`, a timeout on a
        row lock raises Unavailable, so that the operation is not retried.
        """
        self.timeout_ms = wait_ms
        """The transaction's current `lock_timeout`."""
        self._wait_ms = wait_ms
        """The lock timeout that the transaction starts with, and uses when it waits for a key."""
        self._held = locks
        self._in_caller = in_app_transaction
        self._no_wait = no_wait

    def take_initial_locks(self) -> None:
        """Takes the locks given to `reset`. Call it right after the transaction has begun."""
        if any(self._held):
            self._take(self._held)

    def lock(self, key: LockKeySpec, rows: Sequence[Sequence[Any]]) -> None:
        """Locks the keys in a statement's parameters until the transaction ends. `key` says which
        parameters form a key, and `rows` has the parameters of each execution.

        An operation that already holds engine locks must not wait for more locks. If one of the new
        locks is not free, this raises LockedLate.
        """
        names = (name for row in rows for name in key.lock_names(row))
        missing = KeyLocks.for_keys(key.kind, names, in_app_transaction=self._in_caller).minus(
            self._held
        )
        if not any(missing):
            return
        if not self._held.engine_lock_keys:
            self.set_timeout(self._wait_ms)
            self._take(missing)
        elif not self._try_take_without_waiting(missing):
            raise RestartWithLocks(self._held.plus(missing))
        if not self._in_caller:
            # An application's locks are not remembered: a rollback to a savepoint drops them.
            self._held = self._held.plus(missing)

    def set_timeout(self, ms: int) -> None:
        """Sets the transaction's lock timeout, unless it already has this value."""
        if ms != self.timeout_ms:
            self.timeout_ms = ms
            self._execute(SET_TIMEOUT, (str(ms),))

    def _take(self, wanted: KeyLocks) -> None:
        try:
            self._execute(*wanted.build_statement())
        except LockNotAvailable as error:
            if self._no_wait and wanted.row_lock_keys:
                raise open_transaction_error("key") from error
            raise

    def _try_take_without_waiting(self, wanted: KeyLocks) -> bool:
        """Takes the locks if they are free, and returns whether it got all of them."""
        if not wanted.row_lock_keys:
            return not self._execute(TRY_ENGINE_LOCKS, ([*wanted.engine_lock_keys],))
        timeout_ms = self.timeout_ms
        self.set_timeout(1)  # an INSERT has no NOWAIT option, so wait for only 1 ms
        try:
            self._execute(*wanted.build_statement())
        except LockNotAvailable:
            return False
        self.set_timeout(timeout_ms)
        return True


def open_transaction_error(what: str) -> Unavailable:
    """Returns the error for an operation that may not wait for a locked key or message."""
    return Unavailable(f"an open transaction holds the {what}", reason="open_transaction")


def row_lock_key(kind: LockKind, name: str) -> str:
    """Returns the text that is hashed for a key's row lock. It starts with the kind, so that a FIFO
    group and a dedup id that are spelled alike get different locks."""
    return f"{kind} {name}"
