"""What can go wrong on the way to a libSQL server and there: what may be tried again, and what a caller
is told. What statements say are errors of sqlite3, as with a file."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Final, NoReturn, TypeVar

from mqlite.errors import InvalidArgument, MessageTooLarge, MqliteError, OutcomeUnknown, Unavailable
from mqlite.observation.faults import ServerFailure
from mqlite.stores.libsql.location import TOKEN
from mqlite.stores.remote import Unacknowledged, patiently
from mqlite.stores.sqlite.failures import is_busy, unavailable

T = TypeVar("T")

_PAUSE_S: Final = 0.04
_RESTART_PAUSE_S: Final = 0.25
_CODES: Final = {
    "TRANSACTION_TIMEOUT": sqlite3.SQLITE_BUSY,
    "TRANSACTION_BUSY": sqlite3.SQLITE_BUSY,
    "BLOCKED": sqlite3.SQLITE_READONLY,
    "RESPONSE_TOO_LARGE": sqlite3.SQLITE_TOOBIG,
}
"""The server's own, by what a file would say."""
_BROKER: Final = "if it is a broker, use mqlite.connect or MQLITE_ENDPOINT"
_DENIED: Final = (401, 403)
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


class NoDatabase(Refused):
    """The server does not have the database. sqld also says so while it shuts down, and a proxy may
    while the server behind it restarts."""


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
    if isinstance(error, NoDatabase):
        return _RESTART_PAUSE_S
    if not isinstance(error, Refused) or error.status in _DENIED:
        return None
    return _PAUSE_S if error.kept or error.status == 429 else None


def open_patiently(
    work: Callable[[], T], deadline: float, retried: Callable[[], None] = lambda: None
) -> T:
    """`patiently` for the first requests, when a missing database can mean a wrong address. Raises
    InvalidArgument for that: immediately, unless the response is sqld's."""

    def pause(error: Exception) -> float | None:
        foreign = isinstance(error, NoDatabase) and "Namespace" not in str(error)
        return None if foreign else pause_after(error)

    try:
        return patiently(work, deadline, retried, pause)
    except NoDatabase as error:
        if error.status != 404 or "`default`" in str(error):  # every running sqld has that one
            raise
        raise InvalidArgument(f"there is no libSQL database at this address; {_BROKER}") from error


def too_much(error: BaseException) -> bool:
    """Whether a statement has failed because its response, or a row, would be too large."""
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_TOOBIG


def row_too_large(error: BaseException) -> bool:
    return getattr(error, "sqlite_errorname", None) == "SQLITE_TOOBIG"


def reraise(error: BaseException, *, callers_sql: bool = False) -> NoReturn:
    """Raise what a caller is told: the error itself where it is not the database's. Only the
    caller's own SQL raises errors of sqlite3."""
    found = translated(error)
    if found is None and isinstance(error, sqlite3.Error) and not callers_sql:
        found = Unavailable(f"the database server refuses a statement ({error})", reason="storage")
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
    if error.status in _DENIED:
        return Unavailable(
            f"the database server refuses the token of {TOKEN}; {_BROKER}", reason="storage"
        )
    if isinstance(error, NoDatabase):
        return Unavailable(
            f"the database server is restarting, or no longer has the database ({error})",
            reason="storage",
            retry_after=1,
        )
    return Unavailable(f"the database server refuses the request ({error})", reason="storage")


def unknown(error: Unheard, *, repeatable: bool) -> OutcomeUnknown:
    """What may have been carried out."""
    return (Unacknowledged if repeatable else OutcomeUnknown)(
        "the database's response was lost during the commit: the operation may have been "
        f"carried out ({error})"
    )
