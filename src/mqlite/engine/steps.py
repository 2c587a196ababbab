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
Stage = Literal["compile", "evaluate"]
"""When a filter failed: while it was compiled, or while it was evaluated for a message."""


class _Step(msgspec.Struct, frozen=True, gc=False):
    """The base of all steps. Steps are structs because a struct is four times faster to create than
    a named tuple, and each send creates five steps."""


class _Effect(_Step, frozen=True, tag=True, array_like=True):
    """A step that the store publishes only after the transaction has committed."""


class Statement(_Step, frozen=True):
    """Runs one SQL statement. The result is its rows, as `list[Row]`."""

    sql: Sql
    params: Sequence[Any] = ()


class Many(_Step, frozen=True):
    """Runs one SQL statement once for each row of parameters. The result is None."""

    sql: Sql
    rows: Sequence[Sequence[Any]]


class Counted(_Step, frozen=True):
    """Runs one SQL statement that changes rows. The result is the number of changed rows. This
    avoids RETURNING, which on SQLite takes longer than deleting a row does."""

    sql: Sql
    params: Sequence[Any]


class Recorded(_Step, frozen=True):
    """Runs the statement `record` and then the DELETE statement `sql`, with the same parameters.
    The result is the number of rows deleted.

    `record` writes a *receipt* for each message: a row by which a retry of the settlement is
    recognized. A store is allowed to combine the two statements and commit immediately, before any
    later step. So use this step only if the deleted rows need no further cleanup.
    """

    sql: Sql
    record: Sql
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


class Append(_Step, frozen=True):
    """Writes one message, with its job if it has one, in a single statement. The result is its
    sequence number. This is allowed only as an operation's last step, and only if its `Unlocked`
    step returned true.

    - `row`: the values of the message's columns, including body and properties, in the order of the
      placeholders in `send.OUTSIDE_LINES`.
    - `apart`: store the body and properties in a separate payload row.
    - `line`: the message's FIFO group. If the message is not first in it, the store drops the
      `Ready` that the operation has yielded, because the message cannot be claimed yet.
    - `job_id`, `job_subject`, `job_retain_ms`: values for the job's row. `job_id` is "" if the
      message has no job.
    - `job_call_id`: identifies the enqueue request, so that a retry of it can be recognized.
    """

    row: Row
    apart: bool
    line: str | None
    job_id: str = ""
    job_subject: str = ""
    job_retain_ms: int = 0
    job_call_id: int = 0


def key_column(into: str) -> str:
    """Returns the key column of the table that an `Insert` writes to."""
    return "seq" if "INTO mqlite_messages" in into else "id"


class Now(_Step, frozen=True):
    """Gets the store's current time, in epoch milliseconds."""


class Resolve(_Step, frozen=True):
    """Looks up a queue or topic by name. The result is a `Queue`, a `Topic` or None."""

    name: str


class QueueById(_Step, frozen=True):
    """Looks up a queue by id. The result is a `Queue`, or None if it was deleted."""

    id: int


class Earliest(_Step, frozen=True):
    """Gets the earliest time at which work of this `kind` (one of `DUE_KINDS`) can be due. The
    store answers from memory, and the result is 0 if it would need a query to know."""

    kind: str


class HasSpace(_Step, frozen=True):
    """Checks whether a settlement can store `size` more bytes without using the *disk reserve*: the
    last free space, which is kept so that consumers can still settle messages. The result is a
    bool."""

    size: int


class Unlocked(_Step, frozen=True):
    """Checks whether the operation is running without the database's write lock; see
    `Operation.optimistic`. If such an operation later needs the lock, the store runs the operation
    again from the start, with the lock."""


class Combines(_Step, frozen=True):
    """Checks whether the store runs the `Sql.postgres` text of statements. That text can write to
    several tables at once. If the result is false, the operation must yield further statements for
    those writes."""


class InCaller(_Step, frozen=True):
    """Checks whether the operation is part of an application's transaction on a store with
    concurrent writers. If so, it must not lock rows that other writers need. It records a
    *follow-up* instead, which is work to be run after the commit; see `state/follow_ups.py`."""


class FollowUpsExpected(_Step, frozen=True):
    """Checks whether an application's transaction has recently recorded follow-ups through this
    store."""


class Holder(_Step, frozen=True):
    """Gets the mark that identifies this process in its lease tokens. The result is "" if the store
    cannot detect that a process has died."""


class Postponed(_Step, frozen=True):
    """Gets the time, in epoch milliseconds, before which workers' leases must not expire. The store
    postpones their expiry when a locked database has prevented renewals."""


class Repeatable(_Step, frozen=True):
    """Declares that running the operation twice is harmless, which lets the store retry it after a
    commit with an unknown outcome. Reads and most settlements do not need this step; see
    `Operation.repeatable`."""


class Due(_Effect, frozen=True):
    """Announces that work of `kind` is due at `at` (epoch milliseconds): for example, a lease
    expires or a scheduled message becomes visible."""

    kind: str
    at: int


class Ready(_Effect, frozen=True):
    """Announces that `number` messages became claimable. The store wakes that many receivers,
    starting with the one that has waited longest."""

    queue_id: int
    number: int


class Gone(_Effect, frozen=True):
    """Announces that a queue was deleted. The store wakes all its waiting receivers."""

    queue_id: int
    name: str


class HeldBack(_Effect, frozen=True):
    """Announces that a queue or its topic was paused. The store wakes the queue's waiting
    receivers, because a claim through the broker's `/v1` API must return immediately if the queue
    is paused."""

    queue_id: int


class Signal(_Effect, frozen=True):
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
    def of(cls, name: str, *, rare: bool = False) -> Signal:
        """Returns the signal for a name.

        Channels and queues share one table of waiters, so channel numbers are above any queue id. A
        hash collision only causes a spurious wake-up. `rare` signals have their own range, so that
        a store can avoid waking their waiters for frequent signals.
        """
        number = crc32(name.encode())
        return cls(cls.FIRST_RARE + number % cls.RARE if rare else cls.FIRST + number)


class Changed(_Effect, frozen=True):
    """Announces that the queue or topic of this name was created, changed or deleted. Cached data
    about it is stale from this step on, also within this transaction."""

    name: str


class Event(_Effect, frozen=True):
    """Counts an event, such as "completed", for `number` messages in the queue's metrics."""

    event: str
    queue_id: int
    number: int = 1


class Unrouted(_Effect, frozen=True):
    """Reports that a subscription's filter failed for `number` messages, which the subscription
    therefore did not get."""

    queue_id: int
    subscription: str
    expr: str
    error: str
    number: int
    stage: Stage = "evaluate"


class Last(_Step, frozen=True):
    """Marks a step as the operation's last statement; only effects are allowed after it.

    This allows two optimizations. A remote store can commit in the same round trip as the
    statement. And a store that commits several operations together needs no savepoint for an
    operation whose only write is this statement, because a failed statement changes nothing.

    As an exception, other steps are allowed to follow if the statement changed no row. They might
    then run in a new transaction.
    """

    step: Statement | Many | Insert


STATEMENT_ROWS: Final = 64
"""An `Insert` of up to this many rows is a single statement on every store."""
NOW: Final = Now()
UNLOCKED: Final = Unlocked()
COMBINES: Final = Combines()
IN_CALLER: Final = InCaller()
FOLLOW_UPS_EXPECTED: Final = FollowUpsExpected()
HOLDER: Final = Holder()
POSTPONED: Final = Postponed()
REPEATABLE: Final = Repeatable()
# The kinds of timed work, for `Due` and `Earliest`: a lease expires, a scheduled message becomes
# visible, a time to live ends, a cron schedule is due, or the slot of a job limit becomes free.
LOCK_DUE: Final = "lock"
ACTIVATION_DUE: Final = "schedule"  # earlier versions use this value too, so it must not change
EXPIRY_DUE: Final = "expiry"
RUN_DUE: Final = "run"
SLOT_DUE: Final = "slot"  # also used for follow-ups, which the same pass runs
DUE_KINDS: Final = (LOCK_DUE, ACTIVATION_DUE, EXPIRY_DUE, RUN_DUE, SLOT_DUE)

Effect = Due | Ready | Gone | HeldBack | Signal | Changed | Event | Unrouted
Step = (
    Statement
    | tuple[Statement, ...]
    | Many
    | Counted
    | Recorded
    | Insert
    | Append
    | Unlocked
    | Combines
    | InCaller
    | FollowUpsExpected
    | Holder
    | Postponed
    | Now
    | Resolve
    | QueueById
    | Earliest
    | HasSpace
    | Repeatable
    | Effect
    | Last
)
"""Anything that an operation can yield. For a tuple of statements, the result is a list with the
rows of each."""
Steps = Generator[Step, Any, T]
"""The generator of an operation, or of a part of one, which returns a `T`."""


class Merge(_Step, frozen=True):
    """Tells a store how to batch concurrent operations.

    Operations with an equal `key` can be replaced by one, which `merged` builds from their `item`
    values. That operation returns a list with each member's result or exception, in order.
    """

    key: Hashable
    item: Any
    merged: Callable[[Sequence[Any]], Operation[Any]]


class Operation(msgspec.Struct, Generic[T], eq=False):
    """A bounded transaction that any store can run, and run again if necessary.

    - `start`: creates the operation's generator. The store calls it once for each try.
    - `size`: the estimated bytes that the operation adds, or 0. They count against the store's
      budget for pending writes.
    - `settles`: it is a settlement or similar. Part of the budget for pending writes is reserved
      for such operations, so that sends cannot starve them.
    - `reads`: it writes nothing.
    - `once`: it is a settlement that is not idempotent, so it is not retried after a lost response.
    - `merge`: how remote stores batch it with similar operations.
    - `several`: it does the work of several requests. A store is allowed to raise Contended instead
      of making all of them wait for a lock that only one needs.
    - `brief`: it touches only a few rows, so it is quick enough to run on an event loop's thread.
    - `optimistic`: it often writes nothing, or only one insert. The SQLite store first runs it
      without the write lock, and again with the lock if it needs that. The PostgreSQL store uses
      the flag only if `size` is set.
    - `no_wait`: the calling code has other work to do. If an open transaction holds a lock that the
      operation needs, the operation soon raises Unavailable with the reason `open_transaction`.
    - `claims_from`: for a claim, the name of its queue. If that queue is known to have messages,
      the SQLite store skips the optimistic try.
    """

    name: str
    start: Callable[[], Steps[T]]
    size: int = 0
    settles: bool = False
    reads: bool = False
    once: bool = False
    merge: Merge | None = None
    several: bool = False
    brief: bool = False
    optimistic: bool = False
    no_wait: bool = False
    claims_from: str = ""

    @property
    def repeatable(self) -> bool:
        """Whether the operation is safe to retry when the outcome of its commit is unknown."""
        return self.reads or (self.settles and not self.once)

    def __repr__(self) -> str:
        return f"<Operation {self.name}>"


def operation(
    *,
    settles: bool = False,
    reads: bool = False,
    once: bool = False,
    brief: bool = False,
    optimistic: bool = False,
) -> Callable[[Callable[P, Steps[T]]], Callable[P, Operation[T]]]:
    """Decorates a generator function, so that calling it returns an `Operation` for a store to
    run."""

    def decorate(function: Callable[P, Steps[T]]) -> Callable[P, Operation[T]]:
        @wraps(function)
        def prepared(*args: P.args, **kwargs: P.kwargs) -> Operation[T]:
            start = partial(function, *args, **kwargs)
            return Operation(
                function.__name__,
                start,
                settles=settles,
                reads=reads,
                once=once,
                brief=brief,
                optimistic=optimistic,
            )

        return prepared

    return decorate


class Pause(NamedTuple):
    """Yielded by a `Plan` to sleep for `ms` milliseconds. The result is None."""

    ms: int


class Work(NamedTuple):
    """Yielded by a `Plan` to run a slow function outside any transaction, such as compiling a
    filter. The result is the function's return value. The function is run so that it does not block
    an event loop."""

    function: Callable[[], Any]


Plan = Generator[Operation[Any] | Pause | Work, Any, T]
"""A generator for long-running work. Each operation that it yields runs as a separate transaction,
and its result is sent back. A plan can be canceled between two operations."""


class Pass(NamedTuple):
    """A maintenance pass. It runs at least every `every_ms`, and whenever work of the `due` kind is
    due.

    A pass with a `due` kind must yield a `Due` for its earliest remaining work. If it yields none,
    the store assumes that there is none.
    """

    name: str
    every_ms: int
    start: Callable[[], Plan[Any]]
    due: str | None = None
