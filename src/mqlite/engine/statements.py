"""SQL statements, each declared with the lock that it needs.

SQLite and libSQL have one writer at a time, and run `Sql.text` as it is. On PostgreSQL many
transactions write at once, so a statement must say how it protects the rows that it reads. It does
so by the constructor that makes it; steps accept nothing else. docs/architecture.md explains why
these locks are enough.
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
"""What is locked. `engine` is for the engine's own short transactions only, as is `named`, whose
list holds complete names. The others also last in an application's transaction, and hold up only
writers of exactly that key. `group_send` is both: it also keeps the engine from changing the head
of the FIFO group."""


class LockKey(msgspec.Struct, frozen=True):
    """What an advisory lock is taken on: the values of these parameters, counted from 0. With `each`,
    there is one lock for each text in the JSON list that is this parameter."""

    parameters: tuple[int, ...]
    each: int | None = None
    kind: LockKind = "key"

    def names(self, values: Sequence[Any]) -> list[str]:
        """The names of the locks, given the statement's parameters. Version 0.2 uses the same."""
        name = "\n".join(str(values[index]) for index in self.parameters)
        if self.each is None:
            return [name]
        prefix = "" if self.kind == "named" else f"{name}\n"
        return [prefix + text for text in json.loads(values[self.each])]


class Sql(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A statement in SQLite's dialect. Stores cache by identity, so make each one once, as a constant.

    `postgres` replaces the text on PostgreSQL where translation by rules is not enough. It has
    numbered parameters.
    """

    text: str
    lock: LockMode
    postgres: str = ""
    key: LockKey | None = None
    lease: bool = False
    diagnostics: bool = False
    lines: bool = False
    own_row: bool = False

    @classmethod
    def no_lock(cls, text: str, *, postgres: str = "") -> Sql:
        """A SELECT that locks nothing. Others may change its rows at once, unless an earlier statement
        has locked them."""
        return cls(text, "no_lock", postgres)

    @classmethod
    def write(
        cls,
        text: str,
        *,
        postgres: str = "",
        lease: bool = False,
        diagnostics: bool = False,
        own_row: bool = False,
    ) -> Sql:
        """An INSERT, UPDATE or DELETE. The database locks the rows that it changes.

        - `lease`: it only takes or extends leases, so its commit need not wait for the disk. If the
          server crashes, the message is delivered again.
        - `diagnostics`: it stores errors, reasons or notes. Characters that the database's encoding
          lacks are escaped, because a settlement must not fail for its explanation.
        - `own_row`: no application's transaction can hold the row that it changes, so it needs no lock
          timeout, nor a transaction to set one.
        """
        return cls(text, "write", postgres, lease=lease, diagnostics=diagnostics, own_row=own_row)

    @classmethod
    def for_update(cls, text: str) -> Sql:
        """A SELECT that locks its rows, and waits for those that others hold."""
        return cls(text, "for_update")

    @classmethod
    def skip_locked(cls, text: str, *, lines: bool = False) -> Sql:
        """A SELECT that locks its rows, and leaves out those that others hold. `lines`: it also locks
        the line of each message, and leaves out the lines that others hold."""
        return cls(text, "skip_locked", lines=lines)

    @classmethod
    def keep(cls, text: str) -> Sql:
        """A SELECT that keeps its rows from being deleted. Others may still update them."""
        return cls(text, "keep")

    @classmethod
    def try_update(cls, text: str) -> Sql:
        """`skip_locked` for rows that will only be updated. It includes those that others `keep`."""
        return cls(text, "try_update")

    @classmethod
    def advisory(cls, text: str, *, key: LockKey, postgres: str = "") -> Sql:
        """A statement about rows that may not exist yet. An advisory lock is taken before it, so that
        its snapshot is newer than the lock."""
        return cls(text, "advisory", postgres, key)

    @classmethod
    def exclusive(cls, text: str) -> Sql:
        """A statement that waits for all other writing transactions, and keeps new ones out."""
        return cls(text, "exclusive")
