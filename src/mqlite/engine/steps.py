"""What an operation may ask of the store that runs it.

An operation is a generator: it yields steps and is sent their answers. It does no I/O,
starts no thread, reads no clock and knows no driver, so one implementation serves sync
and async callers and every store (the idea is psycopg 3's).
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
"""Where a filter failed: it cannot be used at all, or failed for a message."""


class _Step(msgspec.Struct, frozen=True, gc=False):
    """A struct: four times as quick to create as a named tuple, and a send creates five."""


class _Effect(_Step, frozen=True, tag=True, array_like=True):
    """What is to be told once the transaction is committed."""


class Statement(_Step, frozen=True):
    """One SQL statement; answered with its rows, `list[Row]`."""

    sql: Sql
    params: Sequence[Any] = ()


class Many(_Step, frozen=True):
    """One SQL statement run once for each row of parameters; answered with None."""

    sql: Sql
    rows: Sequence[Sequence[Any]]


class Counted(_Step, frozen=True):
    """One SQL statement that changes rows; answered with their number. On SQLite a RETURNING takes
    longer than to delete the row."""

    sql: Sql
    params: Sequence[Any]


class Recorded(_Step, frozen=True):
    """A statement that deletes rows of which nothing else has to follow, and before it one that
    records each, with the same parameters. Answered with their number.

    A store may do both in one, and commit them at once.
    """

    sql: Sql
    record: Sql
    params: Sequence[Any]


class Insert(_Step, frozen=True):
    """Rows for a table with an ascending integer key; answered with the new keys, in order.

    `into` is the statement up to and with VALUES, `values` the parenthesis of one row.
    """

    into: Sql
    values: str
    rows: Sequence[Sequence[Any]]


class Append(_Step, frozen=True):
    """One message with all that belongs to it, written by a single statement; answered with its
    sequence number. Only for an operation that is `Unlocked`, and only as its last step.

    `row` has the values of `send.OUTSIDE_LINES`, with body and properties in place. `apart` moves
    those to a payload. A `Ready` that came before is dropped unless the message heads its `line`.
    """

    row: Row
    apart: bool
    line: str | None
    job_id: str = ""
    job_subject: str = ""
    job_retain_ms: int = 0
    job_call_id: int = 0


def key_column(into: str) -> str:
    """The key of the table that an `Insert` writes to."""
    return "seq" if "INTO mqlite_messages" in into else "id"


class Now(_Step, frozen=True):
    """The store's present time; answered with epoch milliseconds."""


class Resolve(_Step, frozen=True):
    """What a name stands for; answered with a `Queue`, a `Topic` or None."""

    name: str


class QueueById(_Step, frozen=True):
    """The live queue with this id; answered with a `Queue` or None."""

    id: int


class Earliest(_Step, frozen=True):
    """The earliest time at which work of this kind can be due, as far as the store knows
    without looking; 0 where it would have to look."""

    kind: str


class HasSpace(_Step, frozen=True):
    """Whether a settlement may store `size` more bytes without using the disk reserve; answered
    with a bool."""

    size: int


class Unlocked(_Step, frozen=True):
    """Whether the operation runs before the write lock is taken: see `Operation.optimistic`."""


class Combines(_Step, frozen=True):
    """Whether the store runs the `postgres` text of a statement, which may write to several tables."""


class InCaller(_Step, frozen=True):
    """Whether the operation is part of an application's transaction, and others write concurrently.
    It must then leave the rows that they need to a follow-up: see `state/follow_ups.py`."""


class FollowUpsExpected(_Step, frozen=True):
    """Whether an application's transaction has lately recorded follow-ups through this store."""


class Holder(_Step, frozen=True):
    """What marks this process in its lease tokens; "" where the store cannot tell that it died."""


class Postponed(_Step, frozen=True):
    """Until when the leases of workers do not expire, because a locked database has kept their renewals
    out; answered with epoch milliseconds."""


class Repeatable(_Step, frozen=True):
    """Says that the operation may be run again after a commit whose answer was lost: what it does
    twice does no harm. Those that settle or only read may be in any case."""


class Due(_Effect, frozen=True):
    """Work of `kind` falls due at `at` (epoch ms): a lock runs out, a scheduled message
    becomes visible, a message expires. Published only after the commit."""

    kind: str
    at: int


class Ready(_Effect, frozen=True):
    """`number` messages became claimable in the queue: that many waiting receivers are
    woken, in order of waiting. Published only after the commit."""

    queue_id: int
    number: int


class Gone(_Effect, frozen=True):
    """The queue of this name is deleted: every receiver that waits on it is woken."""

    queue_id: int
    name: str


class HeldBack(_Effect, frozen=True):
    """The queue or its topic was paused. Its waiting receivers are woken, since those of `/v1`
    return at once from a paused queue."""

    queue_id: int


class Signal(_Effect, frozen=True):
    """Something has happened that may be waited for: whoever waits on this channel looks again."""

    FIRST: ClassVar[int] = 2**32
    RARE: ClassVar[int] = 2**20
    FIRST_RARE: ClassVar[int] = 2 * FIRST - RARE
    """The top of the 32 bits in which libSQL records a signal."""

    channel: int

    @classmethod
    def of(cls, name: str, *, rare: bool = False) -> Signal:
        """The signal for a name. Channels share the waiters of queues, with numbers above any queue
        id. A hash collision only causes a spurious wake-up. `rare` signals have numbers of their own,
        so a store can spare their waiters the frequent ones."""
        number = crc32(name.encode())
        return cls(cls.FIRST_RARE + number % cls.RARE if rare else cls.FIRST + number)


class Changed(_Effect, frozen=True):
    """The entity of this name was created, changed or removed: what was known of it is
    stale from here on, inside this transaction too."""

    name: str


class Event(_Effect, frozen=True):
    """A message effect, counted only after the commit that made it true."""

    event: str
    queue_id: int
    number: int = 1


class Unrouted(_Effect, frozen=True):
    """A subscription's filter failed for `number` messages, which it did not get; told only
    after the commit."""

    queue_id: int
    subscription: str
    expr: str
    error: str
    number: int
    stage: Stage = "evaluate"


class Last(_Step, frozen=True):
    """The last step that touches the store; effects may follow. A remote store may commit in
    the same round trip; a group of operations need not be able to undo it, if it is the only
    write, since a statement that fails has done nothing. If it changes nothing, other steps may
    still follow, perhaps in a new transaction."""

    step: Statement | Many | Insert


STATEMENT_ROWS: Final = 64
"""The most rows of an `Insert` that are one statement on every store."""
NOW: Final = Now()
UNLOCKED: Final = Unlocked()
COMBINES: Final = Combines()
IN_CALLER: Final = InCaller()
FOLLOW_UPS_EXPECTED: Final = FollowUpsExpected()
HOLDER: Final = Holder()
POSTPONED: Final = Postponed()
REPEATABLE: Final = Repeatable()
LOCK_DUE: Final = "lock"
ACTIVATION_DUE: Final = "schedule"  # as processes of earlier versions write it, too
EXPIRY_DUE: Final = "expiry"
RUN_DUE: Final = "run"
SLOT_DUE: Final = "slot"  # and follow-ups, which the same pass runs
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
Steps = Generator[Step, Any, T]


class Merge(_Step, frozen=True):
    """How operations that come at the same time become one: those with an equal `key`, each by its
    `item`. What `merged` makes of the items answers each one's result, or its exception, in order."""

    key: Hashable
    item: Any
    merged: Callable[[Sequence[Any]], Operation[Any]]


class Operation(msgspec.Struct, Generic[T], eq=False):
    """A bounded transaction, ready to be run by any store, more than once if need be.

    - `size`: its weight in bytes, for admission. Only operations that add messages have one.
    - `settles`: it may use the part of the pending budget that sends cannot fill.
    - `reads`: it writes nothing.
    - `once`: a settlement that is not idempotent, so it is not retried after a lost answer.
    - `merge`: how remote stores combine it with others of its kind.
    - `several`: it serves several callers. A store may raise Contended instead of making all of
      them wait for a lock that one of them needs.
    - `brief`: it touches a few rows, so the thread of an event loop may run it.
    - `optimistic`: it often writes nothing, or by one insert. A file's store first runs it without
      the write lock, and again with the lock if it turns out to need that.
    - `no_wait`: its caller has other work. If an open transaction holds its message or its key, it
      soon raises Unavailable with the reason `open_transaction`.
    - `claims_from`: the queue of a claim, which takes the lock at once if messages are known to wait.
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
        """Whether it can be run again without harm where it may have been carried out."""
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
    """Turn a generator function into one that answers the `Operation` to be run."""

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
    """A plan's wish to be left alone for `ms` milliseconds; answered with None."""

    ms: int


class Work(NamedTuple):
    """What takes long and needs no transaction, such as compiling a filter; answered with what it
    returns. No event loop waits for it."""

    function: Callable[[], Any]


Plan = Generator[Operation[Any] | Pause | Work, Any, T]
"""Work that is long or waits: each operation it yields is a transaction of its own,
answered with its result; between two of them the plan can be cancelled."""


class Pass(NamedTuple):
    """A maintenance pass. It runs at least every `every_ms`, and when work of the `due`
    kind falls due. A pass with a `due` kind emits, where it finds more work, a `Due` for
    the earliest: what it leaves unsaid is taken for absent."""

    name: str
    every_ms: int
    start: Callable[[], Plan[Any]]
    due: str | None = None
