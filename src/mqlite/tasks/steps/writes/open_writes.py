"""Describes what a step has written in the application's transactions."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any, Final

from mqlite.runtime.lazy_regex import lazy_regex

_COMMENT: Final = r"--[^\n]*|/\*.*?\*/"
_FIRST_WORDS: Final = lazy_regex(rf"(?s)(?:[\s(]+|{_COMMENT})*+(\w+)\s*(\w*)")
_WORD: Final = lazy_regex(rf"""(?s){_COMMENT}|'[^']*'|"[^"]*"|(\w+)""")
_CHANGES_ROWS: Final = frozenset({"INSERT", "UPDATE", "DELETE", "MERGE"})
_WRITES: Final = _CHANGES_ROWS | {"REPLACE", "TRUNCATE", "CALL", "CREATE", "ALTER"}


class OpenWrites:
    """One step's writes in one transaction."""

    on_commit: Callable[[], None] | None = None

    @property
    def is_committed(self) -> bool:
        raise NotImplementedError

    def holder(self) -> object:
        """Identifies the innermost open transaction or savepoint that has the writes. Returns None
        once they are committed or rolled back."""
        raise NotImplementedError

    def is_in_test_transaction(self, *, is_test_queue: bool) -> bool:
        """Whether the writes of a run that has ended are still in a transaction that a test has
        opened around it. Such a transaction never commits."""
        raise NotImplementedError


def is_write(statement: object) -> bool:
    """Whether a statement changes data. A SELECT does not count, although a function in it may."""
    if not (start := isinstance(statement, str) and _FIRST_WORDS.match(statement)):
        return False
    if start[1].upper() != "WITH":
        return start[1].upper() in _WRITES and start[2].upper() not in ("TEMP", "TEMPORARY")
    words = [word.upper() for word in _WORD.findall(str(statement)) if word]
    return any(
        word in _CHANGES_ROWS and previous not in ("FOR", "KEY")  # as in FOR NO KEY UPDATE
        for previous, word in pairwise(words)
    )


def has_changed_nothing(statement: str, cursor: Any) -> bool:
    """Whether a write was a single UPDATE or DELETE that has found no row. The count is not reliable
    with RETURNING, nor for an INSERT that a trigger redirects."""
    if cursor.rowcount != 0 or cursor.description or ";" in statement.rstrip("; \n"):
        return False
    start = _FIRST_WORDS.match(statement)
    return bool(start and start[1].upper() in ("UPDATE", "DELETE"))
