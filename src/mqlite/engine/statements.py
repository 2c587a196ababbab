"""SQL statements, each declared with the lock that it needs.

SQLite and libSQL allow one writer at a time, so their statements need no further locks. PostgreSQL
lets many transactions write concurrently, so each statement must declare how it protects the rows
that it reads. The class method that creates the statement, such as `Sql.for_update`, makes this
declaration. The stores accept only `Sql` objects, so that no statement can omit the declaration.

Some statements must lock something that has no row yet, such as an unused deduplication key. They
take an *advisory lock*: a lock on a name, which lasts until the transaction ends.

A statement with four or more parameters, or a repeated one, names them, as in `seq > :after`. Its
declaration replaces each name with a `?`, so the stores see only positional parameters. Two forms
send a repeated value only once:

- With `numbered=("queue_id", "now")`, those names become `?1` and `?2`.
- In the SQL for PostgreSQL, `$now` becomes a parameter such as `$2`, which no translation rewrites.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from operator import itemgetter
from typing import Any, Final, Literal, NamedTuple

import msgspec

from mqlite.runtime.lazy_regex import lazy_regex

SqlValue = int | float | str | bytes | None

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
    "group_order",  # the same group, but only against other senders
    # Only mqlite's own transactions take locks of the following kind. These transactions are
    # short, so it is harmless if several names share one lock.
    "engine",  # a name built from the statement's parameters
]
"""The kind of name that an advisory lock protects. It tells the PostgreSQL store how to lock."""


_NAMED_PARAMETER: Final = lazy_regex(r"'[^']*'|::|([:$])([a-z_][a-z0-9_]*)")
"""Also matches strings and casts, so that their colons are skipped."""


_VALUES_OF_PLACEHOLDERS: Final = lazy_regex(
    r"\bVALUES (\(\?(?:,\s+(?:\?|nullif\(\?, \S+?\)|'\w+'|0))*\))"
)


def in_list(column: str, parameter: str = "?") -> str:
    """Returns the SQL condition that a column's value is in a parameter, which is a JSON list. One
    statement then serves lists of every length, so a store prepares it only once."""
    return f"{column} IN (SELECT value FROM json_each({parameter}))"


def named_values(column_list: str) -> str:
    """Returns a parameter for each of these columns, with the column's name."""
    return ", ".join(f":{column.strip()}" for column in column_list.split(","))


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
    lock. Each lock's name is the parameters at `parameter_indexes`, followed by the string. """
    kind: LockKind = "key"
    lists_full_names: bool = False
    """Whether each name is the list's string alone."""

    def lock_names(self, values: Sequence[Any]) -> list[str]:
        """Returns the names of the locks, given the values of the statement's parameters.

        Do not change the format. Processes of the previous release may share the database, and both
        versions must lock the same names.
        """
        name = "\n".join(str(values[index]) for index in self.parameter_indexes)
        if self.json_list_index is None:
            return [name]
        prefix = "" if self.lists_full_names else f"{name}\n"
        return [prefix + text for text in json.loads(values[self.json_list_index])]


class Sql(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A statement in SQLite's dialect. Create it with one of the class methods, and only once, as a
    constant, because stores cache statements by identity."""

    text: str
    lock_mode: LockMode
    postgres: str = ""
    """Replaces `text` on PostgreSQL, if automatic translation cannot handle the statement. It
    takes the same parameters."""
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
    names: tuple[str, ...] = ()
    """The name of each positional parameter, if the statement names them."""
    _name_count: int = 0
    _get_values: Callable[[Mapping[str, Any]], tuple[Any, ...]] = tuple

    def bind(self, /, **values: SqlValue) -> tuple[Any, ...]:
        """Returns the positional parameters. Raises TypeError for a missing or unknown name."""
        return self.order_values(values)

    def order_values(self, values: Mapping[str, SqlValue]) -> tuple[Any, ...]:
        try:
            if len(values) == self._name_count:
                return self._get_values(values)
        except KeyError:
            pass
        wrong = {"missing": {*self.names} - {*values}, "unknown": {*values} - {*self.names}}
        problems = (f"{kind} {', '.join(sorted(names))}" for kind, names in wrong.items() if names)
        raise TypeError(f"wrong parameters for {self._find_name()}: {'; '.join(problems)}")

    def _find_name(self) -> str:
        """Returns the name of the constant that holds the statement, if there is one, and its text."""
        text = " ".join(self.text.split())[:100]
        for module in [each for name, each in [*sys.modules.items()] if name.startswith("mqlite.")]:
            for name, value in [*vars(module).items()]:
                members = value.values() if type(value) is dict else [value]
                if name.isupper() and any(each is self for each in members):
                    return f"{name} ({text})"
        return text

    @classmethod
    def _declare(
        cls,
        text: str,
        lock_mode: LockMode,
        postgres: str = "",
        key: LockKeySpec | None = None,
        numbered: tuple[str, ...] = (),
        **flags: Any,
    ) -> Sql:
        names = numbered or _find_names(text)
        if not names:
            return cls(text, lock_mode, postgres, key, **flags)
        return cls(
            _replace_names(text, names, bool(numbered)),
            lock_mode,
            _replace_names(postgres, names, bool(numbered)),
            key,
            names=names,
            _name_count=len({*names}),
            _get_values=itemgetter(*names) if len(names) > 1 else lambda one: (one[names[0]],),
            **flags,
        )

    @classmethod
    def no_lock(cls, text: str, *, postgres: str = "", numbered: tuple[str, ...] = ()) -> Sql:
        """A SELECT that locks nothing. Other transactions may change the selected rows at any time,
        unless this transaction has already locked the rows."""
        return cls._declare(text, "no_lock", postgres, numbered=numbered)

    @classmethod
    def write(
        cls,
        text: str,
        *,
        postgres: str = "",
        numbered: tuple[str, ...] = (),
        only_changes_leases: bool = False,
        stores_error_text: bool = False,
        never_locked_by_app: bool = False,
    ) -> Sql:
        """An INSERT, UPDATE or DELETE. The database locks the rows that it changes."""
        return cls._declare(
            text,
            "write",
            postgres,
            numbered=numbered,
            only_changes_leases=only_changes_leases,
            stores_error_text=stores_error_text,
            never_locked_by_app=never_locked_by_app,
        )

    @classmethod
    def for_update(cls, text: str) -> Sql:
        """A SELECT that locks its rows, and waits for rows that other transactions have locked."""
        return cls._declare(text, "for_update")

    @classmethod
    def skip_locked(cls, text: str, *, lock_fifo_groups: bool = False) -> Sql:
        """A SELECT that locks its rows, and skips rows that other transactions have locked."""
        return cls._declare(text, "skip_locked", lock_fifo_groups=lock_fifo_groups)

    @classmethod
    def for_key_share(cls, text: str) -> Sql:
        """A SELECT that protects its rows from deletion. Other transactions may still update
        them."""
        return cls._declare(text, "keep")

    @classmethod
    def skip_locked_no_delete(cls, text: str) -> Sql:
        """Like `skip_locked`, for rows that the caller will update but not delete. It takes a
        weaker lock, so it also selects rows that another transaction holds with `for_key_share`."""
        return cls._declare(text, "try_update")

    @classmethod
    def with_advisory_lock(
        cls, text: str, *, key: LockKeySpec, postgres: str = "", numbered: tuple[str, ...] = ()
    ) -> Sql:
        """A statement about rows that may not exist yet, and so cannot be locked themselves.

        The store first takes the advisory locks that `key` describes, and only then starts the
        statement. So the statement sees everything that the previous holder of a lock committed.
        """
        return cls._declare(text, "advisory", postgres, key, numbered)

    @classmethod
    def exclusive(cls, text: str) -> Sql:
        """A statement that waits for all other writing transactions, and blocks new ones."""
        return cls._declare(text, "exclusive")


def _find_names(text: str) -> tuple[str, ...]:
    if ":" not in text:
        return ()
    return tuple(name for prefix, name in _NAMED_PARAMETER.findall(text) if prefix == ":")


def _replace_names(text: str, names: tuple[str, ...], is_numbered: bool) -> str:
    """Raises ValueError if a value would reach the wrong parameter."""
    expected = iter(names)

    def replace(match: re.Match[str]) -> str:
        prefix, name = match.groups()
        if not name:
            return match[0]
        if prefix == ":" and not is_numbered:
            if name == next(expected, None):
                return "?"
        elif name in names:
            return f"{'?' if prefix == ':' else '$'}{names.index(name) + 1}"
        raise ValueError(
            f"the parameters are {', '.join(names)}, so {match[0]} is wrong in: {text}"
        )

    if "?" in text:
        raise ValueError(f"a statement must name all its parameters, or none: {text}")
    return _NAMED_PARAMETER.sub(replace, text)


class InsertParts(NamedTuple):
    before_values: str
    placeholders: str
    after_values: str
    """For example, an ON CONFLICT clause."""


@cache
def split_insert(sql: str) -> InsertParts | None:
    """Splits an INSERT around its `VALUES (?, ...)`. Returns None for any other statement."""
    match = _VALUES_OF_PLACEHOLDERS.search(sql)
    if match is None:
        return None
    return InsertParts(sql[: match.start()], match[1], sql[match.end() :])
