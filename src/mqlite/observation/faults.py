"""Classifies storage errors for metrics and logs. The descriptions are fixed texts, so they cannot
leak data from an error."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from mqlite.errors import Canceled, Closed, MqliteError, OutcomeUnknown, Unavailable
from mqlite.observation.schema import ErrorDetail
from mqlite.observation.vocabulary import ErrorCode, FailureCategory, StorageOutcome
from mqlite.runtime.lazy_imports import hashlib

_OUTCOMES: Final[dict[ErrorCode, StorageOutcome]] = {
    "application": "rejected",
    "outcome_unknown": "outcome_unknown",
}


class ServerFailure(Exception):
    """A request to a database server failed as a whole, rather than in one of its statements."""

    status: int | None = None
    """The HTTP status, if there was a response."""


class ErrorClassification(NamedTuple):
    """The classification of a failure: two metric labels, and an explanation for people."""

    code: ErrorCode
    category: FailureCategory
    explanation: str
    http_status: int | None = None

    @property
    def outcome(self) -> StorageOutcome:
        return _OUTCOMES.get(self.code, "error")

    @property
    def interrupted(self) -> bool:
        """Whether the operation was stopped on purpose: canceled by the code that requested it, or
        ended by closing the handle."""
        return self.category == "interrupted"


_CANCELED: Final = ErrorClassification("canceled", "interrupted", "the caller stopped waiting")
_CLOSED: Final = ErrorClassification("closed", "interrupted", "the queue was closing")
_BUSY: Final = ErrorClassification(
    "busy", "busy", "the database was in use for longer than the operation could wait"
)
_FULL: Final = ErrorClassification(
    "full", "storage", "the disk is full, or the database has reached its size limit"
)
_IO: Final = ErrorClassification("io", "storage", "the database could not be read or written")
_GONE: Final = ErrorClassification("io", "storage", "the database is not where it was opened")
_CORRUPT: Final = ErrorClassification("corrupt", "storage", "the database file is damaged")
_NO_MEMORY: Final = ErrorClassification("other", "storage", "SQLite is out of memory")
_CONSTRAINT: Final = ErrorClassification(
    "other", "constraint", "a database constraint was violated"
)
_SCHEMA: Final = ErrorClassification(
    "other", "schema", "the database schema is not the expected one"
)
_UNKNOWN: Final = ErrorClassification(
    "outcome_unknown",
    "outcome_unknown",
    "the acknowledgement was lost: it may or may not have been done; check before retrying",
)
_REJECTED: Final = ErrorClassification(
    "application",
    "application",
    "the operation was refused as invalid, or rolled back by the program",
)
_OTHER: Final = ErrorClassification(
    "other",
    "other",
    "the operation failed unexpectedly; the private log has details",
)
_UNREACHABLE: Final = ErrorClassification(
    "connection", "unavailable", "the database server cannot be reached, or refuses service"
)
_DENIED: Final = ErrorClassification(
    "connection", "authentication", "the database server refuses the credentials"
)
_THROTTLED: Final = ErrorClassification(
    "busy", "rate_limit", "the database server limits the request rate"
)

_BY_STATUS: Final[dict[int | None, ErrorClassification]] = {
    401: _DENIED,
    403: _DENIED,
    429: _THROTTLED,
}

_CONNECTION_ERRORS: Final = ("OperationalError", "ConnectionTimeout")
"""The names of psycopg's exception classes for a failed connection."""
_CONNECTION_STATES: Final = ("08", "57P")
"""The prefixes of PostgreSQL's SQLSTATE codes for a connection failure and a shutdown."""

_BY_SQLITE_NAME: Final = {
    "BUSY": _BUSY,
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
"""The reports by SQLite's error name without `SQLITE_`. An extended name that is not listed, such
as IOERR_WRITE, is looked up by its first word.

The generic ERROR means that the database rejected a statement, so the schema is probably not the
expected one.
"""

_BY_REASON: Final = {
    "overloaded": _BUSY,
    "database_locked": _BUSY,
    "open_transaction": _REJECTED,  # Not a storage failure: the operation is retried later.
    "disk_full": _FULL,
    "database_gone": _GONE,
    "read_only": _IO,
}
"""The reports by `Unavailable.reason`, for errors that did not come from SQLite."""


def classify_error(error: BaseException) -> ErrorClassification:
    """Classifies an error by its type and its chain of causes."""
    if isinstance(error, Canceled) or not isinstance(error, Exception):
        return _CANCELED
    if isinstance(error, Closed):
        return _CLOSED
    if isinstance(error, OutcomeUnknown):
        return _UNKNOWN
    name = sqlite_error_name(error).removeprefix("SQLITE_")
    if name:
        key = name if name in _BY_SQLITE_NAME else name.partition("_")[0]
        return _BY_SQLITE_NAME.get(key, _OTHER)
    if isinstance(error, Unavailable):
        if error.reason == "storage":
            return _connection_report(error) or _IO
        return _BY_REASON.get(error.reason, _OTHER)
    return _REJECTED if isinstance(error, MqliteError) else _connection_report(error) or _OTHER


def _connection_report(error: BaseException) -> ErrorClassification | None:
    """Returns the report for a failed connection to a database server, or None for any other
    error."""
    for cause in _causes(error):
        if isinstance(cause, ServerFailure):
            return _BY_STATUS.get(cause.status, _UNREACHABLE)._replace(http_status=cause.status)
        # psycopg is optional, so its errors are recognized without importing it. Their `sqlstate`
        # is None if the server did not respond.
        state = getattr(cause, "sqlstate", "")
        no_response = state is None and type(cause).__name__ in _CONNECTION_ERRORS
        if no_response or str(state).startswith(_CONNECTION_STATES):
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
    error: BaseException, fault: ErrorClassification, step: str, at_ms: int
) -> ErrorDetail:
    """Returns a description of a failure that is safe to show in metrics, because it has none of
    the error's own text. `fault` is the error's classification, and `step` is the name of the
    operation that failed."""
    name = sqlite_error_name(error)
    fingerprint_source = "|".join((step, fault.code, fault.category, type(error).__name__, name))
    return ErrorDetail(
        at_ms=at_ms,
        step=step,
        category=fault.category,
        explanation=fault.explanation,
        fingerprint=hashlib.sha256(fingerprint_source.encode()).hexdigest()[:16],
        sqlite_code=name or None,
        http_status=fault.http_status,
    )
