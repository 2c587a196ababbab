"""Defines how the engine's queue logic talks to the stores (SQLite, PostgreSQL and libSQL).

An `Operation` is one transaction, written as a generator. It yields *steps*, and the store carries
out each step and sends back its result:

    now = yield GET_TIME
    rows = yield Statement(sql, (now,))

The operation itself does no I/O and reads no clock, so the same code serves every store, and both
sync and async callers. It can also yield *effects*: announcements, such as `MessagesReady`, that
the store publishes after the commit. A `TransactionPlan` strings several operations together.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Hashable, Sequence
from functools import partial, wraps
from typing import Any, Final, Generic, NamedTuple, ParamSpec, TypeVar

import msgspec

from mqlite.engine.effects import (
    Effect,
)
from mqlite.engine.statements import Sql

T = TypeVar("T")
P = ParamSpec("P")
Row = tuple[Any, ...]


class _Step(msgspec.Struct, frozen=True, gc=False):
    """The base of all steps. Steps are structs because a struct is four times faster to create than
    a named tuple, and each send creates five steps."""


class Statement(_Step, frozen=True):
    """Runs one SQL statement. The result is its rows, as `list[Row]`."""

    sql: Sql
    params: Sequence[Any] = ()


class ExecuteMany(_Step, frozen=True):
    """Runs one SQL statement once for each row of parameters. The result is None."""

    sql: Sql
    rows: Sequence[Sequence[Any]]


class ExecuteAndCount(_Step, frozen=True):
    """Runs one SQL statement that changes rows. The result is the number of changed rows. This
    avoids RETURNING, which on SQLite takes longer than deleting a row does."""

    sql: Sql
    params: Sequence[Any]


class DeleteWithReceipts(_Step, frozen=True):
    """Deletes messages, and leaves a receipt for each: a row by which a retry of the request is
    recognized. The result is the number of deleted rows.

    The store may commit right after this step, before any later one. So use it only if the deleted
    rows need no further cleanup.
    """

    sql: Sql
    """The DELETE statement."""
    receipt_sql: Sql
    """The statement that writes the receipts. It runs first."""
    params: Sequence[Any]
    """The parameters of both statements."""


class Insert(_Step, frozen=True):
    """Inserts rows into a table with an ascending integer key. The result is the new keys, in
    order."""

    into: Sql
    """The statement up to and including VALUES."""
    values: str
    """The placeholders of one row, such as "(?, ?)"."""
    rows: Sequence[Sequence[Any]]


MAX_ROWS_PER_INSERT: Final = 64
"""An `Insert` of up to this many rows is a single statement on every store."""


class InsertSingleMessage(_Step, frozen=True):
    """Writes one message, with its job if it has one, in a single statement. The result is its
    sequence number. An operation may yield this only as its last step, and only after
    `RunsWithoutWriteLock` has returned true."""

    row: Row
    """The message's column values, for the placeholders in `insertion.UNGROUPED_PLACEHOLDERS`."""
    has_separate_payload: bool
    """Whether to store the body and properties in a row of their own."""
    fifo_group: str | None
    """The message's FIFO group, if any. If other messages of this group come first, the message
    cannot be received yet. The store then drops the operation's `MessagesReady` effect."""
    job_id: str = ""
    """Empty if the message has no job."""
    job_subject: str = ""
    job_retain_ms: int = 0
    job_call_id: int = 0
    """Identifies the enqueue request, so that a retry of it can be recognized."""


def key_column(into: str) -> str:
    """Returns the key column of the table that an `Insert` writes to."""
    return "seq" if "INTO mqlite_messages" in into else "id"


class GetTime(_Step, frozen=True):
    """Gets the store's current time, in epoch milliseconds."""


class ResolveName(_Step, frozen=True):
    """Looks up a queue or topic by name. The result is a `Queue`, a `Topic` or None."""

    name: str


class GetQueueById(_Step, frozen=True):
    """Looks up a queue by id. The result is a `Queue`, or None if it was deleted."""

    id: int


class GetEarliestDueTime(_Step, frozen=True):
    """Gets the earliest time at which maintenance work of this `kind`, such as expiring leases, can
    be due. The kinds are listed in `DUE_KINDS`. The store answers from memory, and the result is 0
    if it would need a query to know."""

    kind: str


class HasDiskSpace(_Step, frozen=True):
    """Checks whether `size` more bytes fit on the disk. The space that is reserved for consumers to
    drain the queues does not count as free. The result is a bool."""

    size: int


class RunsWithoutWriteLock(_Step, frozen=True):
    """Checks whether the store is running the operation without the database's write lock. An
    operation asks for that with `Operation.try_without_write_lock`."""


class SupportsCombinedWrites(_Step, frozen=True):
    """Checks whether the store runs the `Sql.postgres` text of statements. That text can write to
    several tables at once. If the result is false, the operation must yield further statements for
    those writes."""


class InAppTransaction(_Step, frozen=True):
    """Checks whether the operation runs inside a transaction that the application has opened, on a
    store with concurrent writers.

    Such a transaction may stay open for long, so the operation must not lock rows that other
    writers need. It records a *follow-up* instead: work that runs after the commit.
    """


class FollowUpsExpected(_Step, frozen=True):
    """Checks whether an application's transaction has recently left work for after its commit,
    through this store; see `InAppTransaction`."""


class GetProcessMark(_Step, frozen=True):
    """Gets the text that this process puts into its lease tokens, so that the store can end the
    leases if the process dies. The result is "" if the store cannot detect that."""


class GetExpiryPostponedUntil(_Step, frozen=True):
    """Gets the time, in epoch milliseconds, before which workers' leases must not expire. The store
    postpones their expiry when a locked database has prevented renewals."""


class MarkSafeToRetry(_Step, frozen=True):
    """Declares that running the operation twice is harmless. The store may then retry it after a
    commit with an unknown outcome, even if `Operation.is_safe_to_retry` is false."""


class FinalStatement(_Step, frozen=True):
    """Wraps the operation's last statement, so that the store can take a shortcut:

    - A remote store commits in the same round trip as the statement.
    - A store that commits several operations together normally gives each a savepoint. If this
      statement is the operation's only write, none is needed: a failed statement changes nothing.

    If the statement changes any row, the operation may yield only effects afterwards. If it changes
    none, the operation may yield any step, but that step might run in a new transaction.
    """

    step: Statement | ExecuteMany | Insert


# The steps without fields need only one instance each.
GET_TIME: Final = GetTime()
RUNS_WITHOUT_WRITE_LOCK: Final = RunsWithoutWriteLock()
SUPPORTS_COMBINED_WRITES: Final = SupportsCombinedWrites()
IN_APP_TRANSACTION: Final = InAppTransaction()
FOLLOW_UPS_EXPECTED: Final = FollowUpsExpected()
GET_PROCESS_MARK: Final = GetProcessMark()
GET_EXPIRY_POSTPONED_UNTIL: Final = GetExpiryPostponedUntil()
MARK_SAFE_TO_RETRY: Final = MarkSafeToRetry()

Step = (
    Statement
    | tuple[Statement, ...]
    | ExecuteMany
    | ExecuteAndCount
    | DeleteWithReceipts
    | Insert
    | InsertSingleMessage
    | RunsWithoutWriteLock
    | SupportsCombinedWrites
    | InAppTransaction
    | FollowUpsExpected
    | GetProcessMark
    | GetExpiryPostponedUntil
    | GetTime
    | ResolveName
    | GetQueueById
    | GetEarliestDueTime
    | HasDiskSpace
    | MarkSafeToRetry
    | Effect
    | FinalStatement
)
"""Anything that an operation can yield. For a tuple of statements, the result is a list with the
rows of each."""
OperationSteps = Generator[Step, Any, T]
"""The generator of an operation, or of a part of one, which returns a `T`."""


class MergeSpec(msgspec.Struct, frozen=True, gc=False):
    """Tells a store how to replace several concurrent operations by one batch."""

    key: Hashable
    """Operations with equal keys can share a batch."""
    item: Any
    """This operation's contribution to the batch."""
    build_operation: Callable[[Sequence[Any]], Operation[Any]]
    """Builds the batch's operation from the items. That operation returns a list with the result or
    exception for each item."""


class Operation(msgspec.Struct, Generic[T], eq=False):
    """One transaction of limited size. Any store can run it, and run it again if necessary."""

    name: str
    create_steps: Callable[[], OperationSteps[T]]
    """Creates the generator. The store calls it once for each try."""
    estimated_bytes: int = 0
    """How much the operation adds to the database. The store limits the total of pending writes."""
    is_settlement: bool = False
    """Whether it is a *settlement*: it ends the leases on messages, as completing them does, or
    does similar work. Part of the limit on pending writes is reserved for settlements, so that
    sends cannot starve them."""
    read_only: bool = False
    not_idempotent: bool = False
    """Marks a settlement that must not run twice. Other settlements are safe to retry."""
    merge_spec: MergeSpec | None = None
    """How remote stores batch it with similar operations."""
    combines_requests: bool = False
    """Whether it does the work of several requests. The store may then raise LockContended, instead
    of making all of them wait for a lock that only one needs."""
    is_quick: bool = False
    """Whether it touches so few rows that it may run on an event loop's thread."""
    try_without_write_lock: bool = False
    """Set this if the operation often writes nothing, or only one insert. The SQLite store first
    runs it without the write lock, and starts over with the lock if that turns out to be needed.
    The PostgreSQL store honors the flag only if `estimated_bytes` is set."""
    fail_fast_if_locked: bool = False
    """Set this if the caller has other work to do. If an open transaction holds a lock that the
    operation needs, it soon raises Unavailable with the reason `open_transaction`."""
    claim_queue_name: str = ""
    """The queue from which it receives messages, if it does. When that queue is known to have
    messages, the SQLite store takes the write lock from the start."""

    @property
    def is_safe_to_retry(self) -> bool:
        """Whether the operation is safe to retry when the outcome of its commit is unknown."""
        return self.read_only or (self.is_settlement and not self.not_idempotent)

    def __repr__(self) -> str:
        return f"<Operation {self.name}>"


def operation(
    *,
    is_settlement: bool = False,
    read_only: bool = False,
    not_idempotent: bool = False,
    is_quick: bool = False,
    try_without_write_lock: bool = False,
    logged_as: str = "",
) -> Callable[[Callable[P, OperationSteps[T]]], Callable[P, Operation[T]]]:
    """Decorates a generator function, so that calling it returns an `Operation` for a store to
    run.

    Logs and diagnostics show the function's name if the operation fails. If you rename the
    function, pass its old name as `logged_as`, so that this output stays the same.
    """

    def decorate(function: Callable[P, OperationSteps[T]]) -> Callable[P, Operation[T]]:
        @wraps(function)
        def build_operation(*args: P.args, **kwargs: P.kwargs) -> Operation[T]:
            create_steps = partial(function, *args, **kwargs)
            return Operation(
                logged_as or function.__name__,
                create_steps,
                is_settlement=is_settlement,
                read_only=read_only,
                not_idempotent=not_idempotent,
                is_quick=is_quick,
                try_without_write_lock=try_without_write_lock,
            )

        return build_operation

    return decorate


class Pause(NamedTuple):
    """Yielded by a `TransactionPlan` to sleep for `ms` milliseconds. The result is None."""

    ms: int


class BlockingCall(NamedTuple):
    """Yielded by a `TransactionPlan` to run a slow function, such as compiling a filter. The store
    runs it outside any transaction or event loop, and sends back its return value."""

    function: Callable[[], Any]


TransactionPlan = Generator[Operation[Any] | Pause | BlockingCall, Any, T]
"""A generator for long-running work. Each operation that it yields runs as a separate transaction,
and its result is sent back. A plan can be canceled between two operations."""


class MaintenancePass(NamedTuple):
    """A plan that the store runs regularly in the background, such as expiring leases."""

    name: str
    interval_ms: int
    """The longest time between two runs."""
    create_plan: Callable[[], TransactionPlan[Any]]
    due_kind: str | None = None
    """If set, the plan also runs whenever work of this kind is due. One of its operations must then
    announce the earliest remaining work with a `WorkDue` effect, or the store assumes that there is
    none."""
