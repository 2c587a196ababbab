"""What can go wrong on the way to a libSQL server and there: what may be tried again, and what a caller
is told. What statements say are errors of sqlite3, as with a file."""

from __future__ import annotations

import sqlite3
from typing import Final, NoReturn

from mqlite.errors import InvalidArgument, MessageTooLarge, MqliteError, OutcomeUnknown, Unavailable
from mqlite.observation.faults import ServerFailure
from mqlite.stores.libsql.location import TOKEN
from mqlite.stores.remote import Unacknowledged
from mqlite.stores.sqlite.failures import is_busy, unavailable

_PAUSE_S: Final = 0.04
_CODES: Final = {
    "TRANSACTION_TIMEOUT": sqlite3.SQLITE_BUSY,
    "TRANSACTION_BUSY": sqlite3.SQLITE_BUSY,
    "BLOCKED": sqlite3.SQLITE_READONLY,
    "RESPONSE_TOO_LARGE": sqlite3.SQLITE_TOOBIG,
}
"""The server's own, by what a file would say."""
_BROKER: Final = "if it is a broker, use mqlite.connect or MQLITE_ENDPOINT"
_BUSY: Final = ("database is locked", "database table is locked", "database is busy")


class Unreachable(ServerFailure):
    """The server was not reached: nothing was done."""


class Unheard(ServerFailure):
    """A request was handed over, and its answer was lost."""


class Refused(ServerFailure):
    """The server, or what stands before it, has not looked at the statements. `kept`: it was to have a
    transaction open."""

    def __init__(self, status: int, message: str, *, kept: bool) -> None:
        super().__init__(message)
        self.status: int = status
        self.kept = kept


LOST: Final = (Unreachable, Unheard, Refused)
"""After these the server has nothing open for us, or soon will not have."""


def statement_error(code: str, message: str) -> sqlite3.Error:
    """The error that sqlite3 would raise."""
    number = _CODES.get(code, sqlite3.SQLITE_ERROR)
    if code.startswith("SQLITE_"):
        number = getattr(sqlite3, code, number)
    if any(words in message for words in _BUSY):
        number = sqlite3.SQLITE_BUSY
    constraint = number == sqlite3.SQLITE_CONSTRAINT or "constraint failed" in message
    kind = sqlite3.IntegrityError if constraint else sqlite3.OperationalError
    error = kind(message)
    error.sqlite_errorcode = number
    error.sqlite_errorname = code
    return error


def pause_after(error: Exception) -> float | None:
    """How many seconds to wait before the whole operation is run again, which does no harm."""
    if isinstance(error, Unheard | Unacknowledged) or (
        isinstance(error, sqlite3.Error) and is_busy(error)
    ):
        return _PAUSE_S
    if isinstance(error, Refused) and (error.kept or error.status == 429):
        return _PAUSE_S
    return None


def too_much(error: BaseException) -> bool:
    """Whether a statement has failed because its response, or a row, would be too large."""
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_TOOBIG


def row_too_large(error: BaseException) -> bool:
    return getattr(error, "sqlite_errorname", None) == "SQLITE_TOOBIG"


def reraise(error: BaseException) -> NoReturn:
    """Raise what a caller is told: the error itself where it is not the database's."""
    found = translated(error)
    if found is None:
        raise error
    raise found from error


def translated(error: BaseException) -> MqliteError | None:
    """What a caller is told of a failure of the database; None for any other."""
    if isinstance(error, sqlite3.Error):
        if row_too_large(error):
            return MessageTooLarge(f"the row is too large for the libSQL server ({error})")
        if too_much(error):
            return Unavailable(
                f"the response exceeds the database server's size limit ({error})",
                reason="storage",
            )
        return unavailable(error, "the database")
    if isinstance(error, Unreachable | Unheard):
        return Unavailable(
            f"the database server cannot be reached ({error})", reason="storage", retry_after=1
        )
    if not isinstance(error, Refused):
        return None
    if error.status in (401, 403):
        return Unavailable(
            f"the database server refuses the token of {TOKEN}; {_BROKER}", reason="storage"
        )
    if error.status == 404:
        return InvalidArgument(f"there is no libSQL database at this address; {_BROKER}")
    return Unavailable(f"the database server refuses the request ({error})", reason="storage")


def unknown(error: Unheard, *, repeatable: bool) -> OutcomeUnknown:
    """What may have been carried out."""
    return (Unacknowledged if repeatable else OutcomeUnknown)(
        "the database's response was lost during the commit: the operation may have been "
        f"carried out ({error})"
    )
