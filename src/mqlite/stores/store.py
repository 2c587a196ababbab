"""What a store has to offer to the queue that stands on it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor, Future
from typing import Any, Final, NamedTuple, Protocol, Self, TypeVar

from mqlite import forks
from mqlite.clock import Clock
from mqlite.deferred import asyncio
from mqlite.engine.migrations import Migration
from mqlite.engine.steps import Operation, Pass
from mqlite.errors import InvalidArgument, Unavailable
from mqlite.model import StoreStatus
from mqlite.observation.recorder import Recorder
from mqlite.observation.schema import Pool
from mqlite.stores.holding import check_process
from mqlite.stores.names import Names
from mqlite.stores.tickets import Waiter
from mqlite.stores.waiters import Waiters

T = TypeVar("T")
Parameters = Sequence[Any] | dict[str, Any]

_SYNCHRONOUS: Final = ("OFF", "NORMAL", "FULL", "EXTRA")
WAIT_S: Final = 5.0
"""How long anything waits for its turn, unless its caller says otherwise."""


def parse_synchronous(text: str) -> str:
    """The accepted spelling. Raises InvalidArgument."""
    value = text.strip().upper()
    if value not in _SYNCHRONOUS:
        raise InvalidArgument(f"synchronous is {text!r}: use one of {', '.join(_SYNCHRONOUS)}")
    return value


class Contended(Unavailable):
    """Somebody holds what one of several needs who share an operation: let each run alone."""

    def __init__(self) -> None:
        super().__init__("somebody else holds what is needed", reason="database_locked")


class Store(Protocol):
    """Runs engine operations on one database. Safe to share between threads and event loops.

    What is asked of it raises Closed, WrongProcess after a fork, InTransaction where the calling
    context has a transaction open, and Unavailable, with nothing written.
    """

    @property
    def clock(self) -> Clock: ...

    @property
    def names(self) -> Names:
        """What names stand for."""

    def begin(self) -> HeldTransaction:
        """A transaction that belongs to the calling context."""

    async def begin_async(self) -> HeldAsyncTransaction:
        """`begin` for a task."""

    def join(self, connection: Any) -> JoinedTransaction | AsyncJoinedTransaction:
        """The transaction that the caller has open on the same database. Raises InvalidArgument
        where it is none, or of a library that cannot be joined."""

    @property
    def waiters(self) -> Waiters:
        """Where receivers wait."""

    @property
    def recorder(self) -> Recorder:
        """What was measured."""

    @property
    def location(self) -> Location: ...

    @property
    def schema_version(self) -> str: ...

    @property
    def sole_owner(self) -> bool:
        """Whether no other process can use the database, so that the leases of earlier ones must be
        reclaimed when it is opened. A file's store sees to that itself."""

    @property
    def merges(self) -> bool:
        """Whether it makes one operation of those that come together and say how: `Operation.merge`."""

    @property
    def closing(self) -> bool:
        """Whether new work is refused."""

    @property
    def migrated(self) -> Sequence[Migration]:
        """What opening has changed in the schema."""

    def admit(self) -> None:
        """Raises where no operation may be run from here now."""

    def check_present(self) -> None:
        """Raises Unavailable where the database is not where it was opened."""

    def run(
        self,
        operation: Operation[T],
        timeout: float = WAIT_S,
        abandoned: Callable[[T], object] | None = None,
    ) -> T:
        """The operation's result, committed. Waits at most `timeout` seconds for its turn;
        a committed result whose caller was interrupted while it waited is given to
        `abandoned`. Raises what the operation raises."""

    async def run_async(
        self,
        operation: Operation[T],
        timeout: float = WAIT_S,  # noqa: ASYNC109 - of the wait for its turn, not of the call
        abandoned: Callable[[T], object] | None = None,
    ) -> T:
        """`run` for a task; the event loop waits for nothing. Cancelled before it started,
        the operation writes nothing; cancelled later, its committed result is given to
        `abandoned`, on any thread."""

    def submit(self, operation: Operation[Any], waiter: Waiter, *, alone: bool = False) -> None:
        """`run_async` for whoever needs no task to wait: it is told on the running event loop, perhaps
        before this returns where it is `alone`: the caller expects nothing else in this round of the loop.
        Contended is told as a result, since nothing has failed."""

    async def seek_async(self, operation: Operation[T]) -> T:
        """`run_async` for an operation that reads a row or two: it waits neither for those that
        write nor for reads that scan."""

    def post(self, operation: Operation[Any]) -> None:
        """Run an operation that admitted work left behind, also while closing; nobody is
        told its outcome. Nothing once the store is closed."""

    def maintain_with(self, passes: Sequence[Pass]) -> None:
        """Take over the engine's passes, before the store's own. Called once; without an
        injected clock they run in the background, from `start` on at the latest."""

    def start(self, *, broker: bool = False) -> None:
        """This process receives, waits or serves: run the threads that this needs, and do what is
        due now. A `broker` goes first in maintenance."""

    def catch_up(self) -> None:
        """Before a request that should see the present state: do what is due, unless threads do."""

    def maintain(self) -> None:
        """Every pass once, in order, after a look for what others have committed."""

    def vacuum(self, *, full: bool = False) -> None:
        """Give free room back to the disk; `full` rewrites everything, and nobody can write
        meanwhile."""

    def examine(self) -> list[str]:
        """What is wrong with the database, a line each; empty when it is sound. Reads all of it."""

    def repair(self) -> None:
        """Mend what `examine` tells, where no message is lost by that."""

    def status(self, queues: int = 0, subscriptions: int = 0) -> StoreStatus:
        """The state of the store; the counts are the caller's to supply. A database that
        does not answer is reported by a `ping_ms` of -1."""

    def probe(self) -> Probe:
        """A look at the database and its size."""

    def pool(self) -> Pool:
        """The connections, and the waits for one that writes."""

    def close(self) -> None:
        """Refuse new work, wake who waits, finish what was admitted, release the database. Raises
        InTransaction where one stays open: then nothing is released, and it can be called again."""


class Location(Protocol):
    """Where a database is; as text, without credentials."""

    @property
    def backend(self) -> str:
        """The kind of database, in the words of the contract."""


class Probe(NamedTuple):
    """What a look shows. `ping_s` is None where the database did not answer, and so is
    `free_pages`; the sizes where there are none."""

    ping_s: float | None
    free_pages: int | None
    file_bytes: int | None
    log_bytes: int | None
    in_place: bool
    """Whether the database is where it was opened."""
    sends_refused: bool
    """Whether the room that is left is kept for consumers."""


class JoinedTransaction(Protocol):
    """A transaction that is the caller's to end, on a connection of the caller's."""

    def run(self, operation: Operation[T]) -> T:
        """The operation's result; true only if and when the caller commits. Raises what it raises,
        InvalidArgument where there is no transaction to join, TransactionClosed,
        TransactionNotWritable, TransactionConflict, Unavailable."""


class AsyncJoinedTransaction(ABC):
    """A `JoinedTransaction` on a connection whose methods are awaited."""

    @abstractmethod
    async def run(self, operation: Operation[T]) -> T:
        """See `JoinedTransaction.run`."""


class HeldTransaction(Protocol):
    """An open transaction of the store's own. After its end everything but `rollback` and
    `give_back` raises TransactionClosed."""

    @property
    def give_back(self) -> Callable[[], None]:
        """Lets others go on, whatever has become of the transaction. One function in C: as the
        first call of a `finally` it is made whatever else interrupts."""

    def belongs_to_context(self) -> None:
        """Make it the calling context's, and that of contexts copied from it."""

    def run(self, operation: Operation[T]) -> T:
        """The operation inside the transaction; it fails alone. Raises what it raises, and
        Unavailable."""

    def execute(self, sql: str, parameters: Parameters = ()) -> Any:
        """Run a statement of the caller's own; its cursor lives until the transaction's end.
        Raises the driver's errors, and InvalidArgument for one that would end it."""

    def executemany(self, sql: str, rows: Iterable[Parameters]) -> Any:
        """Run a statement of the caller's own for each row of parameters."""

    def commit(self) -> None:
        """Commit, and only then tell what happened in it. Raises Unavailable, rolled back."""

    def rollback(self) -> None:
        """End it as if it had never been; nothing where it has ended."""


class HeldAsyncTransaction:
    """A transaction for a task: every call to the database runs on the one thread of
    `executor`, in the order asked."""

    def __init__(self, transaction: HeldTransaction, executor: Executor) -> None:
        self.transaction = transaction
        self._executor = executor
        self._process = forks.pid

    @classmethod
    async def begun(cls, executor: Executor, begin: Callable[[], HeldTransaction]) -> Self:
        """The transaction that `begin` opens, on the executor's thread. Cancelled, it is
        rolled back as soon as it is open."""
        opening = executor.submit(begin)
        try:
            return cls(await asyncio.shield(asyncio.wrap_future(opening)), executor)
        except asyncio.CancelledError:
            opening.add_done_callback(_undo)
            raise

    async def call(self, function: Callable[..., T], *arguments: Any) -> T:
        """A function that uses the transaction, on its thread. Once asked for it runs, whether or
        not the task is cancelled: an end that never came would hold up everybody for good."""
        check_process(self._process)
        running = self._executor.submit(function, *arguments)
        return await asyncio.shield(asyncio.wrap_future(running))

    async def commit(self) -> None:
        """See `HeldTransaction.commit`. Cancelled, it may still commit."""
        await self.call(self.transaction.commit)

    async def rollback(self) -> None:
        """See `HeldTransaction.rollback`."""
        await self.call(self.transaction.rollback)


def _undo(opening: Future[HeldTransaction]) -> None:
    if opening.exception() is None:
        opening.result().rollback()
