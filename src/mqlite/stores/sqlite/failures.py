"""Translates SQLite's error codes into mqlite's errors."""

from __future__ import annotations

import sqlite3
from typing import Final

from mqlite.engine import doctor
from mqlite.errors import InvalidArgument, Unavailable
from mqlite.runtime.lazy_regex import lazy_regex
from mqlite.stores import sqlite_codes

_BUSY_CODES: Final = frozenset({sqlite_codes.BUSY, sqlite_codes.LOCKED, sqlite_codes.PROTOCOL})
_REASONS: Final = {
    sqlite_codes.BUSY: ("database_locked", "another connection holds {file}"),
    sqlite_codes.LOCKED: ("database_locked", "another connection holds {file}"),
    sqlite_codes.PROTOCOL: ("database_locked", "another connection holds {file}"),
    sqlite_codes.FULL: (
        "disk_full",
        "the disk is full, or the database has reached its size limit",
    ),
    # SQLite reports an exceeded quota or file size limit with this code.
    sqlite_codes.IOERR_WRITE: (
        "disk_full",
        "a write failed: a disk quota or size limit was reached, or the disk is failing",
    ),
    sqlite_codes.IOERR_SHMSIZE: ("disk_full", "the disk is full"),
    sqlite_codes.READONLY_DBMOVED: ("database_gone", "{file} is not where it was opened"),
    sqlite_codes.READONLY: ("read_only", "{file} cannot be written"),
    sqlite_codes.CANTOPEN: ("read_only", "{file} cannot be opened for writing"),
    sqlite_codes.PERM: ("read_only", "{file} may not be written"),
    sqlite_codes.IOERR: ("storage", "the storage failed"),
    sqlite_codes.CORRUPT: ("storage", "{file} is damaged"),
    sqlite_codes.NOTADB: ("storage", "{file} is damaged"),
    sqlite_codes.NOMEM: ("storage", "SQLite is out of memory"),
}
"""The result codes that count as a *database failure*: a problem with the file, the disk, memory or
a lock, rather than with the statement. Each code maps to the `reason` and the message of the
`Unavailable` error that mqlite raises for it."""
_REUSED_NUMBER: Final = lazy_regex(r"UNIQUE constraint failed: mqlite_(jobs|finished)\.seq")
DAMAGED_HELP: Final = "; see 'The database fails' in docs/operations.md"
_HELP_BY_CODE: Final = {
    sqlite_codes.CORRUPT: DAMAGED_HELP,
    sqlite_codes.NOTADB: DAMAGED_HELP,
    sqlite_codes.READONLY_DBMOVED: "; see 'The database is gone' in docs/operations.md",
}


class FileLost(sqlite3.OperationalError):
    """The database file was moved or deleted.

    SQLite has an error code for this, but does not detect the situation when it uses a write-ahead
    log. So mqlite detects it, and raises this imitation of SQLite's error.
    """

    sqlite_errorcode = sqlite_codes.READONLY_DBMOVED
    sqlite_errorname = "SQLITE_READONLY_DBMOVED"


def _result_code(error: sqlite3.Error) -> int:
    """Returns the error's code for a lookup in `_REASONS`.

    SQLite reports a specific *extended* code, such as SQLITE_IOERR_READ. If `_REASONS` does not
    list that code, this function returns the general *primary* code, such as SQLITE_IOERR.
    """
    code: int = getattr(error, "sqlite_errorcode", sqlite_codes.ERROR)
    return code if code in _REASONS else code & 0xFF  # the low byte is the primary code


def is_busy(error: sqlite3.Error) -> bool:
    """Whether the error is a lock conflict, so that a later retry may succeed."""
    return _result_code(error) in _BUSY_CODES


def is_disk_full(error: sqlite3.Error) -> bool:
    """Whether the error means that the disk is full, or that a quota or size limit was hit."""
    reason, _message = _REASONS.get(_result_code(error), ("", ""))
    return reason == "disk_full"


def is_statement_error(error: sqlite3.Error) -> bool:
    """Whether the error has SQLite's generic code. In a statement that covers the application's
    tables, it usually means that one needs a function or collation which this connection lacks."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite_codes.ERROR


def is_missing_table(error: sqlite3.Error) -> bool:
    """Whether the statement names a table that does not exist. SQLite has no result code of its own
    for that, so only the message shows it."""
    return "no such table" in str(error)


def as_unavailable_error(
    error: BaseException, file: str = "the database file"
) -> Unavailable | None:
    """Converts a database failure to an `Unavailable` error. Returns None for any other error.
    `file` is the text by which the error's message refers to the database."""
    if isinstance(error, sqlite3.IntegrityError) and _REUSED_NUMBER.search(str(error)):
        return Unavailable(
            f"{doctor.SEQUENCE_IS_BEHIND} ({error}), {doctor.REPAIR_ADVICE}", reason="storage"
        )
    if not isinstance(error, sqlite3.Error) or (code := _result_code(error)) not in _REASONS:
        return None
    reason, text = _REASONS[code]
    return Unavailable(
        f"{text.format(file=file)} ({error}){_HELP_BY_CODE.get(code, '')}",
        reason=reason,
        retry_after=1 if reason == "database_locked" else None,
    )


def raise_if_database_failure(error: sqlite3.Error, file: str = "the database file") -> None:
    """Raises Unavailable if `error` is a database failure. For any other error, this function does
    nothing, so that the caller can re-raise that error unchanged."""
    if (translated := as_unavailable_error(error, file)) is not None:
        raise translated from error


def refuse_replaced_driver() -> None:
    """Raises InvalidArgument if the module `sqlite3` cannot say why a statement has failed."""
    if not hasattr(sqlite3, "SQLITE_BUSY_SNAPSHOT"):
        raise InvalidArgument(
            f"this program has replaced sqlite3 with {sqlite3.__name__}, which lacks SQLite's extended"
            " error codes; keep the standard library's sqlite3, or use PostgreSQL or a broker"
        )
