"""What an error says of the database: its code, its kind, and words that quote nothing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from mqlite.errors import Canceled, Closed, MqliteError, OutcomeUnknown, Unavailable
from mqlite.observation.schema import ErrorDetail
from mqlite.observation.vocabulary import Category, ErrorCode, StorageOutcome
from mqlite.runtime.lazy_imports import hashlib

_OUTCOMES: Final[dict[ErrorCode, StorageOutcome]] = {
    "application": "rejected",
    "outcome_unknown": "outcome_unknown",
}


class ServerFailure(Exception):
    """A request to a database server failed before any statement did."""

    status: int | None = None
    """The HTTP status, if there was an answer."""


class ErrorReport(NamedTuple):
    """How an operation failed, in the words of the vocabulary and in a sentence for people."""

    code: ErrorCode
    category: Category
    explanation: str
    http_status: int | None = None

    @property
    def outcome(self) -> StorageOutcome:
        return _OUTCOMES.get(self.code, "error")

    @property
    def interrupted(self) -> bool:
        """Whether somebody wanted it to end."""
        return self.category == "interrupted"


_CANCELED: Final = ErrorReport("canceled", "interrupted", "the caller stopped waiting")
_CLOSED: Final = ErrorReport("closed", "interrupted", "the queue was closing")
_BUSY: Final = ErrorReport(
    "busy", "busy", "the database was in use for longer than the operation could wait"
)
_FULL: Final = ErrorReport(
    "full", "storage", "the disk is full, or the database has reached its size limit"
)
_IO: Final = ErrorReport("io", "storage", "the database could not be read or written")
_GONE: Final = ErrorReport("io", "storage", "the database is not where it was opened")
_CORRUPT: Final = ErrorReport("corrupt", "storage", "the database file is damaged")
_NO_MEMORY: Final = ErrorReport("other", "storage", "SQLite is out of memory")
_CONSTRAINT: Final = ErrorReport("other", "constraint", "a database constraint was violated")
_SCHEMA: Final = ErrorReport("other", "schema", "the database schema is not the expected one")
_UNKNOWN: Final = ErrorReport(
    "outcome_unknown",
    "outcome_unknown",
    "the acknowledgement was lost: it may or may not have been done; check before retrying",
)
_REJECTED: Final = ErrorReport(
    "application",
    "application",
    "the operation was refused as invalid, or rolled back by the program",
)
_OTHER: Final = ErrorReport(
    "other",
    "other",
    "the operation failed unexpectedly; the private log has details",
)
_UNREACHABLE: Final = ErrorReport(
    "connection", "unavailable", "the database server cannot be reached, or refuses service"
)
_DENIED: Final = ErrorReport(
    "connection", "authentication", "the database server refuses the credentials"
)
_THROTTLED: Final = ErrorReport("busy", "rate_limit", "the database server limits the request rate")

_BY_STATUS: Final[dict[int | None, ErrorReport]] = {401: _DENIED, 403: _DENIED, 429: _THROTTLED}

_CONNECTION_ERRORS: Final = ("OperationalError", "ConnectionTimeout")
_CONNECTION_STATES: Final = ("08", "57P")
"""How PostgreSQL's codes for a failed connection and a shutdown begin."""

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
"""By SQLite's name for the error, or the first word of it. An error without a name of its own is a
statement that the database does not understand: its schema is not ours."""

_BY_REASON: Final = {
    "overloaded": _BUSY,
    "database_locked": _BUSY,
    "open_transaction": _REJECTED,  # the caller expects it, and retries
    "disk_full": _FULL,
    "database_gone": _GONE,
    "read_only": _IO,
}
"""By the reason of `Unavailable`, where SQLite was not asked."""


def fault_of(error: BaseException) -> ErrorReport:
    """What went wrong, as far as the error and its causes tell."""
    if isinstance(error, Canceled) or not isinstance(error, Exception):
        return _CANCELED
    if isinstance(error, Closed):
        return _CLOSED
    if isinstance(error, OutcomeUnknown):
        return _UNKNOWN
    name = sqlite_name(error).removeprefix("SQLITE_")
    if name:
        known = name if name in _BY_SQLITE_NAME else name.partition("_")[0]
        return _BY_SQLITE_NAME.get(known, _OTHER)
    if isinstance(error, Unavailable):
        if error.reason == "storage":
            return _of_server(error) or _IO
        return _BY_REASON.get(error.reason, _OTHER)
    return _REJECTED if isinstance(error, MqliteError) else _of_server(error) or _OTHER


def _of_server(error: BaseException) -> ErrorReport | None:
    """The report, if what failed is the connection to a database server."""
    for cause in _causes(error):
        if isinstance(cause, ServerFailure):
            return _BY_STATUS.get(cause.status, _UNREACHABLE)._replace(http_status=cause.status)
        # psycopg is optional, and not imported here. Its errors have no code without an answer.
        state = getattr(cause, "sqlstate", "")
        unanswered = state is None and type(cause).__name__ in _CONNECTION_ERRORS
        if unanswered or str(state).startswith(_CONNECTION_STATES):
            return _UNREACHABLE
    return None


def sqlite_name(error: BaseException) -> str:
    """SQLite's name for what it answered, as in SQLITE_IOERR_WRITE; '' where it was not
    asked."""
    names = (getattr(each, "sqlite_errorname", None) for each in _causes(error))
    return next((str(name) for name in names if name), "")


def _causes(error: BaseException) -> Iterator[BaseException]:
    found: BaseException | None = error
    while found is not None:
        yield found
        found = found.__cause__


def detail(error: BaseException, fault: ErrorReport, step: str, at_ms: int) -> ErrorDetail:
    """The failure for everybody who may observe: generated words, nothing of the error's."""
    name = sqlite_name(error)
    kind = "|".join((step, fault.code, fault.category, type(error).__name__, name))
    return ErrorDetail(
        at_ms=at_ms,
        step=step,
        category=fault.category,
        explanation=fault.explanation,
        fingerprint=hashlib.sha256(kind.encode()).hexdigest()[:16],
        sqlite_code=name or None,
        http_status=fault.http_status,
    )
