"""The locks on keys: FIFO groups, dedup ids, unique keys, stored values and limits.

A lock lasts until its transaction ends, which in an application can take long. So there are two kinds:

- A *row lock* in `mqlite_locks` is on exactly one key, and needs no shared memory however many there
  are. Only operations that write under that key take it.
- An *engine lock* is one of 1,024 advisory locks that all keys share. Claims, settlements and
  maintenance take these, and an application's transaction never does.

Version 0.2 takes one of 1,024 other advisory locks for either purpose. Taking that one in shared mode
keeps its processes out during an upgrade, and makes no transaction of this version wait for another.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from mqlite.engine.statements import LockKind

_CLASS: Final = "'mqlite_messages'::regclass::oid::int4"
_BUCKETS: Final = 1024


def _bucket(name: str) -> str:
    return f"(hashtextextended({name}, 0) & {_BUCKETS - 1})::int"


def try_engine_lock(name: str) -> str:
    """Returns an SQL condition that tries to take the engine lock for the expression `name`."""
    return f"""(pg_try_advisory_xact_lock_shared({_CLASS}, {_bucket(name)})
        AND pg_try_advisory_xact_lock({_CLASS}, {_BUCKETS} + {_bucket(name)}))"""


LOCK_ADVISORY: Final = f"""
    SELECT count(CASE WHEN bucket < {_BUCKETS} THEN pg_advisory_xact_lock_shared({_CLASS}, bucket)
                      ELSE pg_advisory_xact_lock({_CLASS}, bucket) END)
      FROM (SELECT {_bucket("name")} AS bucket FROM unnest($1::text[]) AS name
             UNION
            SELECT {_BUCKETS} + {_bucket("name")} FROM unnest($2::text[]) AS name
             ORDER BY bucket) AS buckets
"""
LOCK_ROWS: Final = """
    INSERT INTO mqlite_locks (hash)
    SELECT DISTINCT hashtextextended(name, 0) FROM unnest($3::text[]) AS name ORDER BY 1
        ON CONFLICT (hash) DO UPDATE SET hash = excluded.hash WHERE false
"""
"""An existing row is locked without being rewritten."""
LOCK_BOTH: Final = f"""
    WITH locked AS ({LOCK_ROWS} RETURNING 1) {LOCK_ADVISORY} WHERE (SELECT count(*) FROM locked) >= 0
"""
"""The WHERE clause forces the row locks to come first, because a transaction must not wait for them
while it holds an engine lock."""
TRY_ENGINE: Final = f"SELECT 1 FROM unnest($1::text[]) AS name WHERE NOT {try_engine_lock('name')}"
"""Tries to take the engine locks. Returns no row if it got all of them."""


class KeyLocks(NamedTuple):
    """A set of locks: the key names for each kind of lock."""

    previous_version: frozenset[str] = frozenset()
    engine: frozenset[str] = frozenset()
    rows: frozenset[str] = frozenset()

    @classmethod
    def of(cls, kind: LockKind, names: Iterable[str], *, in_caller: bool) -> KeyLocks:
        given: frozenset[str] = frozenset(names)
        if kind in ("engine", "named"):
            return cls(given, given)
        rows = frozenset(row_name(kind, name) for name in given)
        if kind == "unique":  # the unique index already excludes version 0.2
            return cls(rows=rows)
        return cls(given, given if kind == "group_send" and not in_caller else frozenset(), rows)

    def plus(self, other: KeyLocks) -> KeyLocks:
        return KeyLocks(*(own | more for own, more in zip(self, other, strict=True)))

    def minus(self, other: KeyLocks) -> KeyLocks:
        return KeyLocks(*(own - held for own, held in zip(self, other, strict=True)))

    def statement(self) -> tuple[str, Sequence[Any]]:
        """Returns the SQL and parameters that take these locks, in an order common to all
        transactions."""
        names = [[*each] for each in self]
        return (LOCK_BOTH, names) if self.rows else (LOCK_ADVISORY, names[:2])


NO_LOCKS: Final = KeyLocks()


def row_name(kind: LockKind, name: str) -> str:
    """Prefixes the kind, so that a FIFO group and a dedup id with the same text get different
    locks."""
    return f"{kind} {name}"
