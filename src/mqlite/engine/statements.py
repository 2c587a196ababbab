"""SQL statements, each declared with the lock that it needs.

SQLite and libSQL allow one writer at a time, so their statements need no further locks. PostgreSQL
lets many transactions write concurrently, so each statement must declare how it protects the rows
that it reads. The class method that creates the statement, such as `Sql.for_update`, makes this
declaration. The stores accept only `Sql` objects, so that no statement can omit the declaration.

Some statements must lock something that has no row yet, such as an unused deduplication key. They
take an *advisory lock*: a lock on a name, which lasts until the transaction ends.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Literal

import msgspec

LockMode = Literal[
    "no_lock", "write", "for_update", "skip_locked", "try_update", "keep", "advisory", "exclusive"
]
"""How a statement locks on PostgreSQL. Each class method of `Sql` sets one of these modes, and
explains that mode. For "keep", see `for_key_share`; for "try_update", `skip_locked_no_delete`."""

LockKind = Literal[
    # An application can call mqlite inside its own transaction, and so hold a lock of the following
    # kinds for a long time. To avoid blocking unrelated work, each name gets a separate lock.
    "key",  # the default
    "unique",  # a job's unique key
    "dedup",  # a deduplication key
    "group_send",  # a FIFO group (messages that are delivered in order), while sending to it
    # Only mqlite's own transactions take locks of the following kinds. These transactions are
    # short, so it is harmless if several names share one lock.
    "engine",  # a name built from the statement's parameters
    "named",  # names that the statement lists in full, in a JSON parameter
]
"""The kind of name that an advisory lock protects. It tells the PostgreSQL store how to lock."""


def in_list(column: str) -> str:
    """Returns the SQL condition that a column's value is in a parameter, which is a JSON list. One
    statement then serves lists of every length, so a store prepares it only once."""
    return f"{column} IN (SELECT value FROM json_each(?))"


def no_index(column: str) -> str:
    """Returns SQL for a numeric column's value that the query planner cannot match with an index.
    The planner must then use the index of another condition, which selects fewer rows."""
    return f"{column} + 0"


def no_text_index(column: str) -> str:
    """Like `no_index`, for a column of text."""
    return f"{column} || ''"


class LockKeySpec(msgspec.Struct, frozen=True):
    """Says how a statement's parameters form the names of its advisory locks. For example,
    `LockKeySpec((0, 1))` takes one lock, which is named after the first two parameters."""

    parameter_indexes: tuple[int, ...]
    json_list_index: int | None = None
    """If set, the parameter at this index is a JSON list of strings, and each string gets its own
    lock. Each lock's name is the parameters at `parameter_indexes`, followed by the string. If
    `kind` is "named", the name is the string alone."""
    kind: LockKind = "key"

    def lock_names(self, values: Sequence[Any]) -> list[str]:
        """Returns the names of the locks, given the values of the statement's parameters.

        Do not change the format. Processes of mqlite 0.2 may share the database, and both versions
        must lock the same names.
        """
        name = "\n".join(str(values[index]) for index in self.parameter_indexes)
        if self.json_list_index is None:
            return [name]
        prefix = "" if self.kind == "named" else f"{name}\n"
        return [prefix + text for text in json.loads(values[self.json_list_index])]


class Sql(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A statement in SQLite's dialect. Create it with one of the class methods, and only once, as a
    constant, because stores cache statements by identity."""

    text: str
    lock_mode: LockMode
    postgres: str = ""
    """Replaces `text` on PostgreSQL, if automatic translation cannot handle the statement. This SQL
    refers to its parameters by number."""
    advisory_key: LockKeySpec | None = None
    only_changes_leases: bool = False
    """Whether the statement only takes or extends leases. The commit then need not wait for the
    disk: if a crash loses a lease, the message is simply delivered again.
    """
    stores_error_text: bool = False
    """Whether the statement stores errors, reasons or notes. The store then escapes any character
    that the database's encoding lacks, so that reporting a failure cannot itself fail."""
    lock_fifo_groups: bool = False
    """Whether the statement also locks the FIFO group of each message that it selects. It skips a
    message if another transaction has locked the message's group."""
    never_locked_by_app: bool = False
    """Whether the statement changes only rows that an application's own transaction never locks.
    Such a statement is never blocked for long, so it needs no lock timeout. The store can then skip
    the transaction that it would open to set that timeout."""

    @classmethod
    def no_lock(cls, text: str, *, postgres: str = "") -> Sql:
        """A SELECT that locks nothing. Other transactions may change the selected rows at any time,
        unless this transaction has already locked the rows."""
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
        """An INSERT, UPDATE or DELETE. The database locks the rows that it changes."""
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
        """A SELECT that locks its rows, and skips rows that other transactions have locked."""
        return cls(text, "skip_locked", lock_fifo_groups=lock_fifo_groups)

    @classmethod
    def for_key_share(cls, text: str) -> Sql:
        """A SELECT that protects its rows from deletion. Other transactions may still update
        them."""
        return cls(text, "keep")

    @classmethod
    def skip_locked_no_delete(cls, text: str) -> Sql:
        """Like `skip_locked`, for rows that the caller will update but not delete. It takes a
        weaker lock, so it also selects rows that another transaction holds with `for_key_share`."""
        return cls(text, "try_update")

    @classmethod
    def with_advisory_lock(cls, text: str, *, key: LockKeySpec, postgres: str = "") -> Sql:
        """A statement about rows that may not exist yet, and so cannot be locked themselves.

        The store first takes the advisory locks that `key` describes, and only then starts the
        statement. So the statement sees everything that the previous holder of a lock committed.
        """
        return cls(text, "advisory", postgres, key)

    @classmethod
    def exclusive(cls, text: str) -> Sql:
        """A statement that waits for all other writing transactions, and blocks new ones."""
        return cls(text, "exclusive")
