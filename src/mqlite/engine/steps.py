"""The protocol between operations and the stores that run them.

An *operation* is one transaction, written as a generator. It yields *steps*, and the store sends
back the result of each. It does no I/O, starts no thread, reads no clock and knows no driver, so
one implementation serves sync and async callers and every store. The idea comes from psycopg 3.

An *effect* is a step that the store publishes after the commit. An *application's transaction* is
one that the user's code has opened, and in which operations run without committing. A *settlement*
ends a message's lease, for example by completing it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Hashable, Sequence
from functools import partial, wraps
from typing import Any, ClassVar, Final, Generic, Literal, NamedTuple, ParamSpec, TypeVar
from zlib import crc32

import msgspec

from mqlite.engine.statements import Sql

T = TypeVar("T")
P = ParamSpec("P")
Row = tuple[Any, ...]
FilterFailureStage = Literal["compile", "evaluate"]
"""When a filter failed: while it was compiled, or while it was evaluated for a message."""


class _Step(msgspec.Struct, frozen=True, gc=False):
    """The base of all steps. Steps are structs because a struct is four times faster to create than
    a named tuple, and each send creates five steps."""


class _Effect(_Step, frozen=True, array_like=True):
    """A step that the store publishes only after the transaction has committed.

    Effects are stored in the database and sent to other processes, also between releases, so their
    tags and the order of their fields must not change.
    """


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
    """Runs the statement `receipt_sql` and then the DELETE statement `sql`, with the same parameters.
    The result is the number of rows deleted.

    `receipt_sql` writes a *receipt* for each message: a row by which a retry of the settlement is
    recognized. A store is allowed to combine the two statements and commit immediately, before any
    later step. So use this step only if the deleted rows need no further cleanup.
    """

    sql: Sql
    receipt_sql: Sql
    params: Sequence[Any]


class Insert(_Step, frozen=True):
    """Inserts rows into a table with an ascending integer key. The result is the new keys, in
    order.

    `into` is the statement up to and including VALUES, and `values` is the parenthesized
    placeholder list of one row.
    """

    into: Sql
    values: str
    rows: Sequence[Sequence[Any]]


class InsertSingleMessage(_Step, frozen=True):
    """Writes one message, with its job if it has one, in a single statement. The result is its
    sequence number. This is allowed only as an operation's last step, and only if its `RunsWithoutWriteLock`
    step returned true.

    - `row`: the values of the message's columns, including body and properties, in the order of the
      placeholders in `send.UNGROUPED_PLACEHOLDERS`.
    - `has_separate_payload`: store the body and properties in a separate payload row.
    - `fifo_group`: the message's FIFO group. If the message is not first in it, the store drops the
      `MessagesReady` that the operation has yielded, because the message cannot be claimed yet.
    - `job_id`, `job_subject`, `job_retain_ms`: values for the job's row. `job_id` is "" if the
      message has no job.
    - `job_call_id`: identifies the enqueue request, so that a retry of it can be recognized.
    """

    row: Row
    has_separate_payload: bool
    fifo_group: str | None
    job_id: str = ""
    job_subject: str = ""
    job_retain_ms: int = 0
    job_call_id: int = 0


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
    """Gets the earliest time at which work of this `kind` (one of `DUE_KINDS`) can be due. The
    store answers from memory, and the result is 0 if it would need a query to know."""

    kind: str


class HasDiskSpace(_Step, frozen=True):
    """Checks whether a settlement can store `size` more bytes without using the *disk reserve*: the
    last free space, which is kept so that consumers can still settle messages. The result is a
    bool."""

    size: int


class RunsWithoutWriteLock(_Step, frozen=True):
    """Checks whether the operation is running without the database's write lock; see
    `Operation.try_without_write_lock`. If such an operation later needs the lock, the store runs the operation
    again from the start, with the lock."""


class SupportsCombinedWrites(_Step, frozen=True):
    """Checks whether the store runs the `Sql.postgres` text of statements. That text can write to
    several tables at once. If the result is false, the operation must yield further statements for
    those writes."""


class InAppTransaction(_Step, frozen=True):
    """Checks whether the operation is part of an application's transaction on a store with
    concurrent writers. If so, it must not lock rows that other writers need. It records a
    *follow-up* instead, which is work to be run after the commit; see `state/follow_ups.py`."""


class FollowUpsExpected(_Step, frozen=True):
    """Checks whether an application's transaction has recently recorded follow-ups through this
    store."""


class GetProcessMark(_Step, frozen=True):
    """Gets the mark that identifies this process in its lease tokens. The result is "" if the store
    cannot detect that a process has died."""


class GetExpiryPostponedUntil(_Step, frozen=True):
    """Gets the time, in epoch milliseconds, before which workers' leases must not expire. The store
    postpones their expiry when a locked database has prevented renewals."""


class MarkSafeToRetry(_Step, frozen=True):
    """Declares that running the operation twice is harmless, which lets the store retry it after a
    commit with an unknown outcome. Reads and most settlements do not need this step; see
    `Operation.is_safe_to_retry`."""


class WorkDue(_Effect, frozen=True, tag="Due"):
    """Announces that work of `kind` is due at `at` (epoch milliseconds): for example, a lease
    expires or a scheduled message becomes visible."""

    kind: str
    at: int


class MessagesReady(_Effect, frozen=True, tag="Ready"):
    """Announces that `count` messages became claimable. The store wakes that many receivers,
    starting with the one that has waited longest."""

    queue_id: int
    count: int


class QueueDeleted(_Effect, frozen=True, tag="Gone"):
    """Announces that a queue was deleted. The store wakes all its waiting receivers."""

    queue_id: int
    name: str


class QueuePaused(_Effect, frozen=True, tag="HeldBack"):
    """Announces that a queue or its topic was paused. The store wakes the queue's waiting
    receivers, because a claim through the broker's `/v1` API must return immediately if the queue
    is paused."""

    queue_id: int


class WakeWaiters(_Effect, frozen=True, tag="Signal"):
    """Wakes all threads and tasks that wait on a numbered channel. Each then checks again for its
    condition, such as the end of a job."""

    FIRST: ClassVar[int] = 2**32
    """The first channel number. A channel is this number plus a 32-bit value."""
    RARE: ClassVar[int] = 2**20
    """How many channels are set aside for rare signals."""
    FIRST_RARE: ClassVar[int] = 2 * FIRST - RARE
    """The first channel for rare signals. They take the highest `RARE` of the 32-bit values, so
    that they still fit into the 32 bits in which the libSQL store records a signal."""

    channel: int

    @classmethod
    def for_name(cls, name: str, *, rare: bool = False) -> WakeWaiters:
        """Returns the signal for a name.

        Channels and queues share one table of waiters, so channel numbers are above any queue id. A
        hash collision only causes a spurious wake-up. `rare` signals have their own range, so that
        a store can avoid waking their waiters for frequent signals.
        """
        number = crc32(name.encode())
        return cls(cls.FIRST_RARE + number % cls.RARE if rare else cls.FIRST + number)


class CatalogChanged(_Effect, frozen=True, tag="Changed"):
    """Announces that the queue or topic of this name was created, changed or deleted. Cached data
    about it is stale from this step on, also within this transaction."""

    name: str


class CountMessageEvent(_Effect, frozen=True, tag="Event"):
    """Counts an event, such as "completed", for `count` messages in the queue's metrics."""

    event: str
    queue_id: int
    count: int = 1


class FilterFailed(_Effect, frozen=True, tag="Unrouted"):
    """Reports that a subscription's filter failed for `count` messages, which the subscription
    therefore did not get."""

    queue_id: int
    subscription: str
    expr: str
    error: str
    count: int
    stage: FilterFailureStage = "evaluate"


class FinalStatement(_Step, frozen=True):
    """Marks a step as the operation's last statement; only effects are allowed after it.

    This allows two optimizations. A remote store can commit in the same round trip as the
    statement. And a store that commits several operations together needs no savepoint for an
    operation whose only write is this statement, because a failed statement changes nothing.

    As an exception, other steps are allowed to follow if the statement changed no row. They might
    then run in a new transaction.
    """

    step: Statement | ExecuteMany | Insert


MAX_ROWS_PER_INSERT: Final = 64
"""An `Insert` of up to this many rows is a single statement on every store."""
GET_TIME: Final = GetTime()
RUNS_WITHOUT_WRITE_LOCK: Final = RunsWithoutWriteLock()
SUPPORTS_COMBINED_WRITES: Final = SupportsCombinedWrites()
IN_APP_TRANSACTION: Final = InAppTransaction()
FOLLOW_UPS_EXPECTED: Final = FollowUpsExpected()
GET_PROCESS_MARK: Final = GetProcessMark()
GET_EXPIRY_POSTPONED_UNTIL: Final = GetExpiryPostponedUntil()
MARK_SAFE_TO_RETRY: Final = MarkSafeToRetry()
# The kinds of timed work, for `WorkDue` and `GetEarliestDueTime`: a lease expires, a scheduled message becomes
# visible, a time to live ends, a cron schedule is due, or the slot of a job limit becomes free.
LEASE_EXPIRY_DUE: Final = "lock"
SCHEDULED_MESSAGE_DUE: Final = (
    "schedule"  # earlier versions use this value too, so it must not change
)
TTL_EXPIRY_DUE: Final = "expiry"
SCHEDULE_RUN_DUE: Final = "run"
LIMIT_SLOT_DUE: Final = "slot"  # also used for follow-ups, which the same pass runs
DUE_KINDS: Final = (
    LEASE_EXPIRY_DUE,
    SCHEDULED_MESSAGE_DUE,
    TTL_EXPIRY_DUE,
    SCHEDULE_RUN_DUE,
    LIMIT_SLOT_DUE,
)

Effect = (
    WorkDue
    | MessagesReady
    | QueueDeleted
    | QueuePaused
    | WakeWaiters
    | CatalogChanged
    | CountMessageEvent
    | FilterFailed
)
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


class MergeSpec(_Step, frozen=True):
    """Tells a store how to batch concurrent operations.

    Operations with an equal `key` can be replaced by one, which `build_operation` builds from their `item`
    values. That operation returns a list with each member's result or exception, in order.
    """

    key: Hashable
    item: Any
    build_operation: Callable[[Sequence[Any]], Operation[Any]]


class Operation(msgspec.Struct, Generic[T], eq=False):
    """A bounded transaction that any store can run, and run again if necessary.

    - `start`: creates the operation's generator. The store calls it once for each try.
    - `size`: the estimated bytes that the operation adds, or 0. They count against the store's
      budget for pending writes.
    - `is_settlement`: it is a settlement or similar. Part of the budget for pending writes is reserved
      for such operations, so that sends cannot starve them.
    - `read_only`: it writes nothing.
    - `not_idempotent`: it is a settlement that is not idempotent, so it is not retried after a lost response.
    - `merge_spec`: how remote stores batch it with similar operations.
    - `combines_requests`: it does the work of several requests. A store is allowed to raise Contended instead
      of making all of them wait for a lock that only one needs.
    - `is_quick`: it touches only a few rows, so it is quick enough to run on an event loop's thread.
    - `try_without_write_lock`: it often writes nothing, or only one insert. The SQLite store first runs it
      without the write lock, and again with the lock if it needs that. The PostgreSQL store uses
      the flag only if `size` is set.
    - `fail_fast_if_locked`: the calling code has other work to do. If an open transaction holds a lock that the
      operation needs, the operation soon raises Unavailable with the reason `open_transaction`.
    - `claim_queue_name`: for a claim, the name of its queue. If that queue is known to have messages,
      the SQLite store skips the optimistic try.
    """

    name: str
    create_steps: Callable[[], OperationSteps[T]]
    estimated_bytes: int = 0
    is_settlement: bool = False
    read_only: bool = False
    not_idempotent: bool = False
    merge_spec: MergeSpec | None = None
    combines_requests: bool = False
    is_quick: bool = False
    try_without_write_lock: bool = False
    fail_fast_if_locked: bool = False
    claim_queue_name: str = ""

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
) -> Callable[[Callable[P, OperationSteps[T]]], Callable[P, Operation[T]]]:
    """Decorates a generator function, so that calling it returns an `Operation` for a store to
    run."""

    def decorate(function: Callable[P, OperationSteps[T]]) -> Callable[P, Operation[T]]:
        @wraps(function)
        def prepared(*args: P.args, **kwargs: P.kwargs) -> Operation[T]:
            start = partial(function, *args, **kwargs)
            return Operation(
                function.__name__,
                start,
                is_settlement=is_settlement,
                read_only=read_only,
                not_idempotent=not_idempotent,
                is_quick=is_quick,
                try_without_write_lock=try_without_write_lock,
            )

        return prepared

    return decorate


class Pause(NamedTuple):
    """Yielded by a `TransactionPlan` to sleep for `ms` milliseconds. The result is None."""

    ms: int


class BlockingCall(NamedTuple):
    """Yielded by a `TransactionPlan` to run a slow function outside any transaction, such as compiling a
    filter. The result is the function's return value. The function is run so that it does not block
    an event loop."""

    function: Callable[[], Any]


TransactionPlan = Generator[Operation[Any] | Pause | BlockingCall, Any, T]
"""A generator for long-running work. Each operation that it yields runs as a separate transaction,
and its result is sent back. A plan can be canceled between two operations."""


class MaintenancePass(NamedTuple):
    """A maintenance pass. It runs at least every `interval_ms`, and whenever work of the `due_kind` kind is
    due.

    A pass with a `due_kind` kind must yield a `WorkDue` for its earliest remaining work. If it yields none,
    the store assumes that there is none.
    """

    name: str
    interval_ms: int
    start: Callable[[], TransactionPlan[Any]]
    due_kind: str | None = None
