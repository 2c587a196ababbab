"""Decides which PostgreSQL errors are retried, and translates the others into mqlite's errors."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NoReturn, TypeVar

import psycopg
from psycopg import errors

from mqlite.errors import (
    InvalidArgument,
    MqliteError,
    OutcomeUnknown,
    TransactionNotWritable,
    Unavailable,
)
from mqlite.stores import retries
from mqlite.stores.postgres.connections import Connection

T = TypeVar("T")

_SHORT_PAUSE_S: Final = 0.007
"""The pause before retrying after a conflict or a dropped connection."""
_LONG_PAUSE_S: Final = 0.2
"""The pause before retrying a server that could not be reached."""

CONFLICT_ERRORS: Final = (
    errors.DeadlockDetected,
    errors.SerializationFailure,
    errors.LockNotAvailable,
    errors.UniqueViolation,
)
"""The errors that a concurrent transaction causes, so that a retry can succeed. For
`UniqueViolation`, see `is_lost_insert_race`."""
_READ_ONLY_CODE: Final = "25006"
_IDLE_TIMEOUT_CODES: Final = ("57P05", "25P03")
"""The SQLSTATEs of an idle timeout. The server closed the connection before our command arrived, so
the command did not run."""
_DISCONNECT_CODES: Final = ("57P01", "57P02", "57P03", "25P04", *_IDLE_TIMEOUT_CODES)
"""The SQLSTATEs with which the server closes a connection, for example when it shuts down."""

# A refused connection has no SQLSTATE, only a message. If the server localizes it, nothing here
# matches, and the error gets the generic reason.
_TOO_MANY_CONNECTIONS_TEXTS: Final = (
    "too many clients",
    "too many connections",
    "remaining connection slots",
    "no more connections allowed",
)
_STANDBY_TEXTS: Final = ("session is read-only", "server is in hot standby mode")
_TRANSIENT_TEXTS: Final = (
    *_TOO_MANY_CONNECTIONS_TEXTS,
    *_STANDBY_TEXTS,
    "starting up",
    "shutting down",
    "in recovery mode",
    "not yet accepting connections",
    "not accepting connections",
)

_STATEMENT_REFUSED: Final = ("storage", "the database server refuses the statement")
_REASONS: Final = {
    "53100": ("disk_full", "the disk of the database server is full"),
    _READ_ONLY_CODE: ("read_only", "the database server is read-only"),
    "42501": ("read_only", "the role lacks a required privilege"),
    "42P01": ("database_gone", "the tables of the queue are gone"),
    "3F000": ("database_gone", "the schema of the queue is gone"),
    "57014": ("overloaded", "the database server has canceled the statement"),
    "25P03": ("storage", "idle_in_transaction_session_timeout has rolled the transaction back"),
    "25P04": ("storage", "transaction_timeout has rolled the transaction back"),
    "42P10": _STATEMENT_REFUSED,  # caused by a publication with a row filter or column list
    "42939": ("storage", "the database server refuses the name"),
    "53": ("overloaded", "the database server is short of resources"),
    "55P03": ("database_locked", "another transaction holds a required lock"),
    "40": ("database_locked", "another transaction holds a required lock"),
}
"""The `reason` and message of Unavailable, by SQLSTATE or by its class, which is the first two
characters."""


class FenceBusy(errors.LockNotAvailable):
    """An operation timed out waiting for the *fence*, the table lock that excludes all other
    writers (`fence.py`). The operation waits only briefly, because its pending request for the lock
    already blocks new writers."""


def with_retries(work: Callable[[], T], deadline: float, on_retry: Callable[[], None]) -> T:
    """Retries `work` after lock conflicts and connection failures: see `retries.call_with_retries`.

    `work` must raise a driver's error only if nothing was written. The last error is translated.
    """
    try:
        return retries.call_with_retries(work, deadline, on_retry, _retry_pause)
    except psycopg.Error as error:
        raise_translated(error)


def retry_while_fence_busy(work: Callable[[], T], deadline: float) -> T:
    """Retries `work` until the deadline, but only after FenceBusy. Raises the driver's errors."""
    return retries.call_with_retries(
        work, deadline, lambda: None, lambda e: _LONG_PAUSE_S if isinstance(e, FenceBusy) else None
    )


def _retry_pause(error: Exception) -> float | None:
    """Returns the pause before a retry, or None if the error is permanent."""
    if isinstance(error, retries.CommitUnacknowledged):
        return _SHORT_PAUSE_S
    if not isinstance(error, psycopg.Error):
        return None
    if isinstance(error, FenceBusy):
        return _LONG_PAUSE_S
    # A read-only error is retried because the server may have become a standby in a failover.
    if isinstance(error, CONFLICT_ERRORS) or error.sqlstate in (
        _READ_ONLY_CODE,
        *_DISCONNECT_CODES,
    ):
        return _SHORT_PAUSE_S
    if error.sqlstate is not None or not isinstance(error, psycopg.OperationalError):
        return None
    text = str(error)
    # "FATAL:" means that the server itself has refused the connection. Most such refusals, like
    # that of a wrong password, are permanent.
    if "FATAL:" in text and not _mentions(text, _TRANSIENT_TEXTS):
        return None
    # psycopg's message starts with "connection" if connecting has failed.
    return _LONG_PAUSE_S if text.startswith("connection") else _SHORT_PAUSE_S


def is_lost_insert_race(error: BaseException) -> bool:
    """Whether another transaction committed the same key first, such as a job with the same id. A
    retry of the operation, even in the same transaction, finds that row."""
    return isinstance(error, errors.UniqueViolation)


@contextmanager
def classify_commit_errors(connection: Connection, *, repeatable: bool) -> Iterator[None]:
    """Wraps the call that commits, and classifies its errors.

    If nothing was written, the driver's error propagates. If the outcome is unknown, this raises
    Unacknowledged for a `repeatable` operation, and OutcomeUnknown for any other.
    """
    try:
        yield
    except psycopg.Error as error:
        # Nothing was written if the server had closed the idle connection before the commit
        # arrived, or if it has reported an error and kept the connection open.
        if error.sqlstate in _IDLE_TIMEOUT_CODES or not (
            connection.closed or error.sqlstate in _DISCONNECT_CODES
        ):
            raise
        raise (retries.CommitUnacknowledged if repeatable else OutcomeUnknown)(
            "the connection to the database was lost while it committed: the operation may"
            " have been carried out"
        ) from error


def raise_translated(error: BaseException) -> NoReturn:
    """Raises the error in translated form, or unchanged if it is not a database failure.

    The driver's message may contain the host and the role, but never the password.
    """
    translation = _translated(error) if isinstance(error, psycopg.Error) else None
    if translation is None:
        raise error
    raise translation from error


def _translated(error: psycopg.Error) -> MqliteError | None:
    if isinstance(error, errors.CharacterNotInRepertoire) and "0x00" in str(error):
        return InvalidArgument("PostgreSQL cannot store the character NUL in text")
    if isinstance(error, psycopg.DataError | errors.ProgramLimitExceeded):
        return InvalidArgument(f"PostgreSQL cannot store this: {_first_line(error)}")
    if isinstance(error, errors.InFailedSqlTransaction):
        return TransactionNotWritable("a statement of the transaction has failed: roll it back")
    code = error.sqlstate or ""
    reason_and_text = _REASONS.get(code) or _REASONS.get(code[:2])
    if reason_and_text is None and isinstance(error, psycopg.OperationalError):
        # Class 08 is for connection errors, and 57P for shutdowns.
        is_statement_error = code and not code.startswith(("08", "57P"))
        reason_and_text = (
            _STATEMENT_REFUSED if is_statement_error else _reason_from_text(str(error))
        )
    if reason_and_text is None:
        return None
    reason, text = reason_and_text
    retry_after = None if reason in ("read_only", "disk_full", "database_gone") else 1
    return Unavailable(f"{text} ({_first_line(error)})", reason=reason, retry_after=retry_after)


def _reason_from_text(text: str) -> tuple[str, str]:
    """Returns the reason and message for a connection error, judging by its text."""
    if _mentions(text, _TOO_MANY_CONNECTIONS_TEXTS):
        return "overloaded", "the database server has reached its connection limit"
    if _mentions(text, _STANDBY_TEXTS):
        return "read_only", (
            "the database server is read-only: it is a standby, or"
            " default_transaction_read_only is on"
        )
    if "FATAL:" in text:
        return "storage", "the database server refuses the connection"
    return "storage", "the database server cannot be reached"


def _mentions(text: str, words: tuple[str, ...]) -> bool:
    return any(word in text for word in words)


def _first_line(error: psycopg.Error) -> str:
    return str(error).strip().partition("\n")[0]
