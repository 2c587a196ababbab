"""Decides which libSQL errors are retried, and translates the others into mqlite's errors.

A statement that fails on the server raises the same `sqlite3` exception as it would on a local
file. Failures of the HTTP request raise the classes defined here.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Final, NoReturn, TypeVar

from mqlite.errors import (
    TOKEN_REFUSAL_PHRASE,
    InvalidArgument,
    MessageTooLarge,
    MqliteError,
    OutcomeUnknown,
    Unavailable,
)
from mqlite.observation.faults import ServerFailure
from mqlite.stores import retries, sqlite_codes
from mqlite.stores.libsql.location import TOKEN_ENV_VAR
from mqlite.stores.retries import CommitUnacknowledged, call_with_retries
from mqlite.stores.sqlite.failures import as_unavailable_error, is_busy
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S

T = TypeVar("T")

_RETRY_DELAY_S: Final = 0.04
_RESTART_RETRY_DELAY_S: Final = 0.25
"""The delay before a retry while the server may be restarting."""
_SQLITE_CODES: Final = {
    "TRANSACTION_TIMEOUT": sqlite_codes.BUSY,
    "TRANSACTION_BUSY": sqlite_codes.BUSY,
    "BLOCKED": sqlite_codes.READONLY,
    "RESPONSE_TOO_LARGE": sqlite_codes.TOOBIG,
}
"""Maps the server's own error codes to the closest ones of SQLite."""
_BROKER_HINT: Final = "if it is a broker, use mqlite.connect or MQLITE_ENDPOINT"
DENIED_STATUSES: Final = (401, 403)
_BUSY_MESSAGES: Final = ("database is locked", "database table is locked", "database is busy")


class Unreachable(ServerFailure):
    """The request did not reach the server, so nothing was executed."""


class ResponseLost(ServerFailure):
    """The request was sent, but its response was lost."""


class Refused(ServerFailure):
    """The server or a proxy rejected the request without running its statements."""

    def __init__(self, status: int, message: str, *, in_open_transaction: bool) -> None:
        super().__init__(message)
        self.status: int = status
        self.in_open_transaction = in_open_transaction
        """Whether the request continued a transaction. The refusal may then only mean that the
        server has dropped that transaction."""


class NoDatabase(Refused):
    """The server does not have the database. sqld also reports this while it shuts down, and a
    proxy may do so while the server behind it restarts."""


TRANSACTION_LOST_ERRORS: Final = (Unreachable, ResponseLost, Refused)
"""After these errors, our transaction on the server has ended or will soon time out."""
LATE_RETRY: Final = retries.LateRetry(
    lambda error: isinstance(error, ResponseLost | CommitUnacknowledged), DEFAULT_LOCK_TIMEOUT_S
)


def statement_error(code: str, message: str) -> sqlite3.Error:
    """Returns the error that `sqlite3` would raise for this failure."""
    sqlite_code = _SQLITE_CODES.get(code, sqlite_codes.ERROR)
    if code.startswith("SQLITE_"):
        sqlite_code = getattr(sqlite3, code, sqlite_code)
    if any(words in message for words in _BUSY_MESSAGES):
        sqlite_code = sqlite_codes.BUSY
    is_constraint = sqlite_code == sqlite_codes.CONSTRAINT or "constraint failed" in message
    error_type = sqlite3.IntegrityError if is_constraint else sqlite3.OperationalError
    error = error_type(message)
    error.sqlite_errorcode = sqlite_code
    error.sqlite_errorname = code
    return error


def retry_delay_s(error: Exception) -> float | None:
    """Returns the seconds to wait before retrying the operation, or None if it must not be
    retried."""
    if isinstance(error, ResponseLost | CommitUnacknowledged) or (
        isinstance(error, sqlite3.Error) and is_busy(error)
    ):
        return _RETRY_DELAY_S
    if isinstance(error, NoDatabase):
        return _RESTART_RETRY_DELAY_S
    if not isinstance(error, Refused) or error.status in DENIED_STATUSES:
        return None
    # If the server has dropped an open transaction, the operation can start again. Status 429 is a
    # rate limit.
    return _RETRY_DELAY_S if error.in_open_transaction or error.status == 429 else None


def open_with_retries(
    work: Callable[[], T], deadline: float, on_retry: Callable[[], None] = lambda: None
) -> T:
    """Calls `work`, which makes the first requests to a server, and retries it until `deadline`.

    No request has succeeded yet, so NoDatabase may mean that the address is wrong. A restarting
    sqld gives the same response, so the request is retried first. If the address still seems wrong
    after that, this function raises InvalidArgument.
    """

    def get_retry_delay_s(error: Exception) -> float | None:
        # sqld calls a database a "Namespace" in its errors. An error without that word comes from
        # some other server, so do not retry.
        if isinstance(error, NoDatabase) and "Namespace" not in str(error):
            return None
        return retry_delay_s(error)

    try:
        return call_with_retries(lambda _: work(), deadline, on_retry, get_retry_delay_s)
    except NoDatabase as error:
        # A 404 normally means that the address is wrong. But a running sqld always has the database
        # `default`, so a 404 for that database means that the server is restarting.
        if error.status != 404 or "`default`" in str(error):
            raise
        raise InvalidArgument(
            f"there is no libSQL database at this address; {_BROKER_HINT}"
        ) from error


def is_response_or_row_too_large(error: BaseException) -> bool:
    """Whether a statement has failed because its response, or a row, would be too large."""
    return getattr(error, "sqlite_errorcode", None) == sqlite_codes.TOOBIG


def is_row_too_large(error: BaseException) -> bool:
    """Whether a statement has failed because a row or parameter, and not its response, is too
    large."""
    return getattr(error, "sqlite_errorname", None) == "SQLITE_TOOBIG"


def raise_translated(error: BaseException, *, is_application_sql: bool = False) -> NoReturn:
    """Raises the error in translated form, or unchanged if it is not a database failure.

    A `sqlite3` error without a specific translation becomes Unavailable, unless it came from the
    application's own SQL.
    """
    translation = translate_error(error)
    if translation is None and isinstance(error, sqlite3.Error) and not is_application_sql:
        translation = Unavailable(
            f"the database server refuses a statement ({error})", reason="storage"
        )
    if translation is None:
        raise error
    raise translation from error


def translate_error(error: BaseException) -> MqliteError | None:
    """Returns mqlite's error for a database failure, or None for any other error."""
    if isinstance(error, sqlite3.Error):
        if is_row_too_large(error):
            return MessageTooLarge(f"the row is too large for the libSQL server ({error})")
        if is_response_or_row_too_large(error):
            return Unavailable(
                f"the response exceeds the database server's size limit ({error})",
                reason="storage",
            )
        if getattr(error, "sqlite_errorname", None) == "TRANSACTION_TIMEOUT":
            return Unavailable(
                "the transaction outlasted the libSQL server's time limit (5 s on sqld) and was"
                " rolled back; split a large batch, or shorten the transaction",
                reason="database_locked",
                retry_after=1,
            )
        return as_unavailable_error(error, "the database")
    if isinstance(error, Unreachable | ResponseLost):
        return Unavailable(
            f"the database server cannot be reached ({error})", reason="storage", retry_after=1
        )
    if not isinstance(error, Refused):
        return None
    if error.status in DENIED_STATUSES:
        return Unavailable(
            f"the database server {TOKEN_REFUSAL_PHRASE} of {TOKEN_ENV_VAR} ({error});"
            f" {_BROKER_HINT}",
            reason="storage",
        )
    if isinstance(error, NoDatabase):
        return Unavailable(
            f"the database server is restarting, or no longer has the database ({error})",
            reason="storage",
            retry_after=1,
        )
    return Unavailable(f"the database server refuses the request ({error})", reason="storage")


def unknown_outcome_error(error: ResponseLost, retry_period_s: float) -> OutcomeUnknown:
    """Returns the error for a commit whose response was lost. If a retry is safe, the error is
    CommitUnacknowledged, which makes `retry_delay_s` allow the retry."""
    return retries.unknown_outcome_error(
        "the database's response was lost during the commit: the operation may have been "
        f"carried out ({error})",
        retry_period_s,
    )
