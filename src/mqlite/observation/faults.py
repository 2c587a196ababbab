"""Classifies storage errors for metrics and logs. The explanations are fixed texts, so they cannot
leak data from an error."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from mqlite.errors import Canceled, Closed, MqliteError, OutcomeUnknown, Unavailable
from mqlite.observation.schema import ErrorDetail
from mqlite.observation.vocabulary import ErrorCode, FailureCategory, StorageOutcome
from mqlite.runtime.lazy_imports import hashlib

_OUTCOME_BY_CODE: Final[dict[ErrorCode, StorageOutcome]] = {
    "application": "rejected",
    "outcome_unknown": "outcome_unknown",
}


class ServerFailure(Exception):
    """A request to a database server failed as a whole, rather than in one of its statements."""

    status: int | None = None
    """The HTTP status, if there was a response."""


class ErrorClassification(NamedTuple):
    """The kind of an error: two labels, and an explanation for people."""

    code: ErrorCode
    """The label under which the metrics count the error."""
    category: FailureCategory
    """The likely cause, which logs and error details show."""
    explanation: str
    http_status: int | None = None

    @property
    def outcome(self) -> StorageOutcome:
        return _OUTCOME_BY_CODE.get(self.code, "error")

    @property
    def interrupted(self) -> bool:
        """Whether the operation was stopped on purpose: its caller canceled it, or the database was
        being closed."""
        return self.category == "interrupted"


_CANCELED: Final = ErrorClassification(
    code="canceled", category="interrupted", explanation="the caller stopped waiting"
)
_CLOSED: Final = ErrorClassification(
    code="closed", category="interrupted", explanation="the queue was closing"
)
_BUSY: Final = ErrorClassification(
    code="busy",
    category="busy",
    explanation="the database was in use for longer than the operation could wait",
)
_FULL: Final = ErrorClassification(
    code="full",
    category="storage",
    explanation="the disk is full, or the database has reached its size limit",
)
_IO: Final = ErrorClassification(
    code="io", category="storage", explanation="the database could not be read or written"
)
_GONE: Final = ErrorClassification(
    code="io", category="storage", explanation="the database is not where it was opened"
)
_CORRUPT: Final = ErrorClassification(
    code="corrupt", category="storage", explanation="the database file is damaged"
)
_NO_MEMORY: Final = ErrorClassification(
    code="other", category="storage", explanation="SQLite is out of memory"
)
_CONSTRAINT: Final = ErrorClassification(
    code="other", category="constraint", explanation="a database constraint was violated"
)
_SCHEMA: Final = ErrorClassification(
    code="other", category="schema", explanation="the database schema is not the expected one"
)
_OUTCOME_UNKNOWN: Final = ErrorClassification(
    code="outcome_unknown",
    category="outcome_unknown",
    explanation=(
        "the acknowledgement was lost: it may or may not have been done; check before retrying"
    ),
)
_REJECTED: Final = ErrorClassification(
    code="application",
    category="application",
    explanation="the operation was refused as invalid, or rolled back by the program",
)
_OTHER: Final = ErrorClassification(
    code="other",
    category="other",
    explanation="the operation failed unexpectedly; the private log has details",
)
_UNREACHABLE: Final = ErrorClassification(
    code="connection",
    category="unavailable",
    explanation="the database server cannot be reached, or refuses service",
)
_DENIED: Final = ErrorClassification(
    code="connection",
    category="authentication",
    explanation="the database server refuses the credentials",
)
_THROTTLED: Final = ErrorClassification(
    code="busy", category="rate_limit", explanation="the database server limits the request rate"
)

_BY_HTTP_STATUS: Final[dict[int | None, ErrorClassification]] = {
    401: _DENIED,
    403: _DENIED,
    429: _THROTTLED,
}

_PSYCOPG_CONNECTION_ERRORS: Final = ("OperationalError", "ConnectionTimeout")
"""The names of psycopg's exception classes for a failed connection."""
CONNECTION_LOST_MARK: Final = "mqlite_connection_lost"
"""The attribute that the PostgreSQL store sets on a psycopg error whose connection has ended."""
_CONNECTION_SQLSTATES: Final = ("08", "57P")
"""The prefixes of PostgreSQL's SQLSTATE codes for a connection failure and a shutdown."""

_BY_SQLITE_NAME: Final = {
    "BUSY": _BUSY,
    "TRANSACTION_TIMEOUT": _BUSY,  # Only a libSQL server reports this.
    "LOCKED": _BUSY,
    "FULL": _FULL,
    "CORRUPT": _CORRUPT,
    "NOTADB": _CORRUPT,
    "IOERR": _IO,
    "READONLY": _IO,
    "READONLY_DBMOVED": _GONE,
    "CANTOPEN": _IO,
    "PERM": _IO,
    "NOMEM": _NO_MEMORY,
    "CONSTRAINT": _CONSTRAINT,
    "SCHEMA": _SCHEMA,
    "ERROR": _SCHEMA,
}
"""The classifications by SQLite's error name without `SQLITE_`. An extended name that is not
listed, such as IOERR_WRITE, is looked up by its first word.

The generic ERROR means that the database rejected a statement, so the schema is probably not the
expected one.
"""

_BY_UNAVAILABLE_REASON: Final = {
    "overloaded": _BUSY,
    "database_locked": _BUSY,
    "open_transaction": _REJECTED,  # Not a storage failure: the operation is retried later.
    "disk_full": _FULL,
    "database_gone": _GONE,
    "read_only": _IO,
}
"""The classifications by `Unavailable.reason`, for errors that did not come from SQLite."""


def classify_error(error: BaseException) -> ErrorClassification:
    """Classifies an error by its type and its chain of causes."""
    if isinstance(error, Canceled) or not isinstance(error, Exception):
        return _CANCELED
    if isinstance(error, Closed):
        return _CLOSED
    if isinstance(error, OutcomeUnknown):
        return _OUTCOME_UNKNOWN
    name = sqlite_error_name(error).removeprefix("SQLITE_")
    if name:
        key = name if name in _BY_SQLITE_NAME else name.partition("_")[0]
        return _BY_SQLITE_NAME.get(key, _OTHER)
    if isinstance(error, Unavailable):
        if error.reason == "storage":
            return _classify_connection_error(error) or _IO
        return _BY_UNAVAILABLE_REASON.get(error.reason, _OTHER)
    # The base class with a cause stands for a database's error that has no class of its own.
    if isinstance(error, MqliteError) and not (type(error) is MqliteError and error.__cause__):
        return _REJECTED
    return _classify_connection_error(error) or _OTHER


def _classify_connection_error(error: BaseException) -> ErrorClassification | None:
    """Classifies a failed connection to a database server. Returns None for any other error."""
    for cause in _causes(error):
        if isinstance(cause, ServerFailure):
            return _BY_HTTP_STATUS.get(cause.status, _UNREACHABLE)._replace(
                http_status=cause.status
            )
        # psycopg is optional, so its errors are recognized without importing it. Their `sqlstate`
        # is None if the server did not respond.
        sqlstate = getattr(cause, "sqlstate", "")
        no_response = sqlstate is None and type(cause).__name__ in _PSYCOPG_CONNECTION_ERRORS
        is_lost = hasattr(cause, CONNECTION_LOST_MARK)
        if no_response or is_lost or str(sqlstate).startswith(_CONNECTION_SQLSTATES):
            return _UNREACHABLE
    return None


def sqlite_error_name(error: BaseException) -> str:
    """Returns SQLite's name for an error, such as SQLITE_IOERR_WRITE, or an empty string if it did
    not come from SQLite."""
    names = (getattr(each, "sqlite_errorname", None) for each in _causes(error))
    return next((str(name) for name in names if name), "")


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yields the error itself, and then its chain of causes."""
    current: BaseException | None = error
    while current is not None:
        yield current
        current = current.__cause__


def make_error_detail(
    error: BaseException, classification: ErrorClassification, operation_name: str, at_ms: int
) -> ErrorDetail:
    """Describes an error without any of its own text, so that metrics can safely show it."""
    sqlite_name = sqlite_error_name(error)
    fingerprint_source = "|".join(
        (
            operation_name,
            classification.code,
            classification.category,
            type(error).__name__,
            sqlite_name,
        )
    )
    return ErrorDetail(
        at_ms=at_ms,
        step=operation_name,
        category=classification.category,
        explanation=classification.explanation,
        fingerprint=hashlib.sha256(fingerprint_source.encode()).hexdigest()[:16],
        sqlite_code=sqlite_name or None,
        http_status=classification.http_status,
    )
