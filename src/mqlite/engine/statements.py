"""SQL statements, each declared with the lock that it needs.

SQLite and libSQL have one writer at a time, and run `Sql.text` unchanged. On PostgreSQL many
transactions write concurrently, so each statement must declare how it protects the rows that it
reads. The choice of `Sql` constructor is that declaration, so stores accept no plain strings.
docs/architecture.md explains why these locks are sufficient.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Literal

import msgspec

LockMode = Literal[
    "no_lock", "write", "for_update", "skip_locked", "try_update", "keep", "advisory", "exclusive"
]
LockKind = Literal["key", "unique", "dedup", "group_send", "engine", "named"]
"""The kinds of advisory lock. Such a lock is on a name instead of a row, and lasts until the
transaction ends.

Two kinds are taken only in the engine's own short transactions:

- `engine`: the general kind.
- `named`: like `engine`, but each string in the statement's JSON list is a complete lock name,
  which gets no prefix; see `LockKeySpec.lock_names`.

The others are also taken in an application's transaction, which may stay open for long:

- `key` (the default), `unique` (for a job's unique key) and `dedup` (for a deduplication key) block
  only the transactions that need the lock of exactly the same name.
- `group_send` blocks other senders to a FIFO group, and also stops the engine from changing which
  message is first in it.
"""


class LockKeySpec(msgspec.Struct, frozen=True):
    """Says which parameters of a statement form the name of its advisory lock.

    `parameter_indexes` has their indexes, from 0. For example, `LockKey((0, 1))` names the lock after the
    first two. If `json_list_index` is set, it is the index of a JSON list, and one lock is taken for each
    string in that list. The other parameters then form the prefix of each lock's name.
    """

    parameter_indexes: tuple[int, ...]
    json_list_index: int | None = None
    kind: LockKind = "key"

    def lock_names(self, values: Sequence[Any]) -> list[str]:
        """Returns the names of the locks, given the statement's parameters. A process of version
        0.2 may share the database, and excludes this one only if both use the same names, so the
        format must not change."""
        name = "\n".join(str(values[index]) for index in self.parameter_indexes)
        if self.json_list_index is None:
            return [name]
        prefix = "" if self.kind == "named" else f"{name}\n"
        return [prefix + text for text in json.loads(values[self.json_list_index])]


class Sql(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A statement in SQLite's dialect. Stores cache statements by identity, so create each one
    once, as a constant.

    `postgres` replaces the text on PostgreSQL, for statements that automatic translation cannot
    handle. It uses numbered parameters. The constructors below explain the other fields.
    """

    text: str
    lock_mode: LockMode
    postgres: str = ""
    advisory_key: LockKeySpec | None = None
    only_changes_leases: bool = False
    stores_error_text: bool = False
    lock_fifo_groups: bool = False
    never_locked_by_app: bool = False

    @classmethod
    def no_lock(cls, text: str, *, postgres: str = "") -> Sql:
        """A SELECT that locks nothing. Other transactions may change its rows immediately, unless
        an earlier statement has locked them."""
        return cls(text, "no_lock", postgres)

    @classmethod
    def write(
        cls,
        text: str,
        *,
        postgres: str = "",
        only_changes_leases: bool = False,
        stores_error_text: bool = False,
        never_locked_by_app: bool = False,
    ) -> Sql:
        """An INSERT, UPDATE or DELETE. The database locks the rows that it changes.

        - `only_changes_leases`: it only takes or extends leases, so its commit need not wait for the disk. If the
          server crashes, the message is delivered again.
        - `stores_error_text`: it stores errors, reasons or notes. Characters that the database's encoding
          lacks are escaped, because a settlement must not fail because of its error text.
        - `never_locked_by_app`: it changes a row that an application's transaction never locks. So the store
          need not set a lock timeout, and can run it without opening a transaction.
        """
        return cls(
            text,
            "write",
            postgres,
            only_changes_leases=only_changes_leases,
            stores_error_text=stores_error_text,
            never_locked_by_app=never_locked_by_app,
        )

    @classmethod
    def for_update(cls, text: str) -> Sql:
        """A SELECT that locks its rows, and waits for rows that other transactions have locked."""
        return cls(text, "for_update")

    @classmethod
    def skip_locked(cls, text: str, *, lock_fifo_groups: bool = False) -> Sql:
        """A SELECT that locks its rows, and skips rows that other transactions have locked. With
        `lock_fifo_groups`, it also locks each message's FIFO group, and skips the messages of locked
        groups."""
        return cls(text, "skip_locked", lock_fifo_groups=lock_fifo_groups)

    @classmethod
    def for_key_share(cls, text: str) -> Sql:
        """A SELECT that protects its rows from deletion. Other transactions may still update
        them."""
        return cls(text, "keep")

    @classmethod
    def skip_locked_no_delete(cls, text: str) -> Sql:
        """Like `skip_locked`, for rows that will be updated but not deleted. It does not skip rows
        that other transactions only `for_key_share`."""
        return cls(text, "try_update")

    @classmethod
    def with_advisory_lock(cls, text: str, *, key: LockKeySpec, postgres: str = "") -> Sql:
        """A statement about rows that may not exist yet, and so cannot be locked themselves. The
        store takes the advisory locks that `key` describes. It does that in a separate, earlier
        statement, so that this statement sees everything that the previous holder of a lock has
        committed."""
        return cls(text, "advisory", postgres, key)

    @classmethod
    def exclusive(cls, text: str) -> Sql:
        """A statement that waits for all other writing transactions, and blocks new ones."""
        return cls(text, "exclusive")
