"""The SQL that locks a key: a text that names something which may have no row to lock, such as a
FIFO group or a deduplication id.

A lock lasts until its transaction ends. An application's transaction can stay open for long, and
must not block unrelated keys meanwhile. So a key can need up to three locks, which `KeyLocks`
describes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from mqlite.engine.statements import LockKind


class KeyLocks(NamedTuple):
    """A set of locks, as the keys that need each of the three types of lock."""

    legacy_lock_keys: frozenset[str] = frozenset()
    """A legacy lock is an advisory lock that mqlite 0.2 takes exclusively. That version may still
    run during an upgrade. We take the lock in shared mode, which excludes its processes without
    making our own transactions wait for each other."""
    engine_lock_keys: frozenset[str] = frozenset()
    """An engine lock is an exclusive advisory lock. Unrelated keys can hash to the same one, so
    only the engine's own short transactions take it, never an application's."""
    row_lock_keys: frozenset[str] = frozenset()
    """A row lock is on a row of `mqlite_locks`. It covers one key, and needs no shared memory."""

    @classmethod
    def for_keys(cls, kind: LockKind, keys: Iterable[str], *, in_app_transaction: bool) -> KeyLocks:
        """Returns the locks that keys of this kind need."""
        key_set: frozenset[str] = frozenset(keys)
        # An application's transaction never locks these two kinds, so they need no row lock.
        if kind in ("engine", "named"):
            return cls(legacy_lock_keys=key_set, engine_lock_keys=key_set)
        row_keys = frozenset(row_lock_key(kind, key) for key in key_set)
        # For a job's unique key, the unique index already stops a duplicate from version 0.2.
        if kind == "unique":
            return cls(row_lock_keys=row_keys)
        # A send to a FIFO group must also keep the engine from changing which message is first in
        # that group. An application must not hold an engine lock, so its send goes without one.
        engine_keys = key_set if kind == "group_send" and not in_app_transaction else frozenset()
        return cls(legacy_lock_keys=key_set, engine_lock_keys=engine_keys, row_lock_keys=row_keys)

    def plus(self, other: KeyLocks) -> KeyLocks:
        return KeyLocks(*(own | added for own, added in zip(self, other, strict=True)))

    def minus(self, other: KeyLocks) -> KeyLocks:
        return KeyLocks(*(own - held for own, held in zip(self, other, strict=True)))

    def build_statement(self) -> tuple[str, Sequence[Any]]:
        """Returns the SQL and parameters that take these locks. All transactions take them in the
        same order, to avoid deadlocks."""
        advisory_parameters = [[*self.legacy_lock_keys], [*self.engine_lock_keys]]
        if self.row_lock_keys:
            return LOCK_ROWS_THEN_ADVISORY, [*advisory_parameters, [*self.row_lock_keys]]
        return LOCK_ADVISORY, advisory_parameters


NO_LOCKS: Final = KeyLocks()


def row_lock_key(kind: LockKind, key: str) -> str:
    """Returns the text that is hashed for a key's row lock. It starts with the kind, so that a FIFO
    group and a deduplication id that are spelled alike get different locks."""
    return f"{kind} {key}"


_LOCK_NAMESPACE: Final = "'mqlite_messages'::regclass::oid::int4"
"""The first of the two integers that identify an advisory lock. It is the OID of a table, so that
each schema has its own locks."""
_BUCKET_COUNT: Final = 1024
"""The second integer is a bucket, computed from the key's hash. The first 1,024 buckets are the
legacy locks, and the next 1,024 are the engine locks."""


def _bucket_sql(key_sql: str) -> str:
    return f"(hashtextextended({key_sql}, 0) & {_BUCKET_COUNT - 1})::int"


def try_engine_lock_sql(key_sql: str) -> str:
    """Returns an SQL condition that tries to take a key's legacy lock and its engine lock."""
    return f"""(pg_try_advisory_xact_lock_shared({_LOCK_NAMESPACE}, {_bucket_sql(key_sql)})
        AND pg_try_advisory_xact_lock({_LOCK_NAMESPACE}, {_BUCKET_COUNT} + {_bucket_sql(key_sql)}))"""


LOCK_ADVISORY: Final = f"""
    SELECT count(CASE WHEN bucket < {_BUCKET_COUNT} THEN pg_advisory_xact_lock_shared({_LOCK_NAMESPACE}, bucket)
                      ELSE pg_advisory_xact_lock({_LOCK_NAMESPACE}, bucket) END)
      FROM (SELECT {_bucket_sql("name")} AS bucket FROM unnest($1::text[]) AS name
             UNION
            SELECT {_BUCKET_COUNT} + {_bucket_sql("name")} FROM unnest($2::text[]) AS name
             ORDER BY bucket) AS buckets
"""
"""Takes the legacy locks for the keys in `$1`, and the engine locks for those in `$2`."""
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
