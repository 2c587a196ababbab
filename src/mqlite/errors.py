"""The exceptions of mqlite, with one class for each kind of failure.

The handle that `mqlite.open` returns and the HTTP clients raise the same classes, so error handling
written for one works with the other.

A class's `code` is the broker's error code, and `status` its HTTP status.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

if TYPE_CHECKING:
    from mqlite.types.jobs import Job


class MqliteError(Exception):
    """Base of every error this package raises on purpose."""

    code: ClassVar[str] = "internal"
    status: ClassVar[int] = 500

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, unpickling calls the class with `args`. That fails for subclasses whose
        # constructors need other arguments, so bypass `__init__`.
        return type(self).__new__, (type(self), *self.args), vars(self)


class CallFailed(MqliteError):
    """The message of a `call` was dead-lettered, or its reply cannot be decoded."""


class JobFailed(MqliteError):
    """The awaited `job` failed or was canceled."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.job = job

    def __str__(self) -> str:
        outcome = "has failed" if self.job.state == "failed" else "was canceled"
        return ": ".join(filter(None, (f"job {self.job.id} {outcome}", self.job.error)))


class WorkerCrashed(MqliteError):
    """The process that ran a job died before the job ended."""


class InvalidArgument(MqliteError, ValueError):
    """An argument is missing, of the wrong kind, or outside the accepted values."""

    code = "invalid_argument"
    status = 400


class GroupRequired(MqliteError):
    """A `group_fifo` queue was sent a message without a `group_id`."""

    code = "group_required"
    status = 400


class Unauthenticated(MqliteError):
    """The request carries no credential, or one the broker does not know."""

    code = "unauthenticated"
    status = 401


class PermissionDenied(MqliteError):
    """The credential is valid but lacks the permission this operation needs."""

    code = "permission_denied"
    status = 403


class NotFound(MqliteError):
    """The queue, topic, subscription or message does not exist."""

    code = "not_found"
    status = 404


class Unsupported(MqliteError):
    """The broker does not know this operation, or refuses the method used for it."""

    code = "unimplemented"
    status = 405


class DedupConflict(MqliteError):
    """Within the dedup window, the same `message_id` was used with another body; or an
    `idempotency_key` was used with another message."""

    code = "already_exists"
    status = 409


class NameConflict(MqliteError):
    """The name is already taken. Queues, subscriptions and topics share one namespace, and the
    names of schedules are unique within their queue or topic."""

    code = "name_conflict"
    status = 409


class NoSubscription(MqliteError):
    """The topic has no subscription that would get the published message."""

    code = "no_subscription"
    status = 409


class Paused(MqliteError):
    """The queue, or its topic, is paused, and the caller did not want to wait."""

    code = "paused"
    status = 409


class Finished(MqliteError):
    """The delivery is completed, canceled or dead-lettered: there is nothing left to cancel."""

    code = "finished"
    status = 409


class KeyConflict(MqliteError):
    """An access key with this id or token already exists. Its token cannot be shown again."""

    code = "key_conflict"
    status = 409


class LockLost(MqliteError):
    """The lock token does not hold a live lease on the message."""

    code = "lock_lost"
    status = 409


class QueueNotEmpty(MqliteError):
    """The queue cannot be deleted because it holds messages."""

    code = "queue_not_empty"
    status = 409


class QueueChanged(MqliteError):
    """The queue was recreated, and no longer has the given `generation`."""

    code = "queue_changed"
    status = 409


class VersionConflict(MqliteError):
    """The schedule or stored value no longer has the given version."""

    code = "version_conflict"
    status = 409


class MessageTooLarge(MqliteError):
    """A message body, or a whole request, is over its size limit."""

    code = "message_too_large"
    status = 413


class Canceled(MqliteError):
    """The client disconnected before the operation started; nothing was written."""

    code = "canceled"
    status = 499


class Unavailable(MqliteError):
    """mqlite cannot run the operation now; nothing was written.

    `reason` is `overloaded`, `database_locked`, `open_transaction`, `database_gone`, `disk_full`,
    `read_only`, `storage` or `closing`. A client can also report `unreachable` or `unspecified`.
    `retry_after` is the number of seconds to wait before retrying, or None if waiting does not
    help.
    """

    code = "unavailable"
    status = 503

    def __init__(self, message: str, *, reason: str, retry_after: int | None = None) -> None:
        super().__init__(message)
        self.reason = reason
        self.retry_after = retry_after


class Closed(Unavailable):
    """The handle is closed or closing, and takes no new work."""

    def __init__(self, message: str = "this queue is closed") -> None:
        super().__init__(message, reason="closing")


class OutcomeUnknown(MqliteError):
    """The write was sent but its acknowledgement was lost: it may or may not have been applied.
    Check before retrying; for a publish, the error names the message ids to pass to
    `get_message`."""

    code = "outcome_unknown"
    status = 503


class DatabaseLocked(MqliteError):
    """Another process has this database file open exclusively, or has it open under another file
    name."""

    by_same_name = False
    """Whether the other process has opened the file under the same name."""


class SchemaMismatch(MqliteError):
    """The file's schema is newer, altered, incomplete, or another program's."""


class InTransaction(MqliteError):
    """The calling context has an open transaction on this handle, and the call is not made through
    that transaction."""


class TransactionClosed(MqliteError):
    """The transaction has already been committed or rolled back."""


class TransactionNotWritable(MqliteError):
    """The application's transaction cannot write, or can no longer write."""


class TransactionConflict(MqliteError):
    """The application's transaction hit a deadlock or lock timeout: roll back and retry all of
    it."""


class WrongProcess(MqliteError):
    """An in-memory database, open transaction or receiver was inherited through a fork. Create a
    new one in the child."""

    def __init__(
        self,
        message: str = "this queue was opened before the process forked, and is in the parent only: open "
        "one after the fork",
    ) -> None:
        super().__init__(message)


def error_from_code(code: str, message: str, status: int = 0) -> MqliteError:
    """Returns the exception for a broker's error response with this code and HTTP status."""
    if code in _BY_CODE:
        return _BY_CODE[code](message)
    status_text = f", HTTP status {status}" if status else ""
    return MqliteError(f"{message} (code {code or 'none'}{status_text})")


_BY_CODE = {
    kind.code: kind
    for kind in MqliteError.__subclasses__()
    # Unavailable is left out, because its constructor also needs a `reason`.
    if "code" in vars(kind) and kind is not Unavailable
}
