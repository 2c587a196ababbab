"""What the stores on a server have in common: a few threads run the operations, and callers wait."""

from __future__ import annotations

import logging
import random
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from time import monotonic
from typing import Any, Final, Generic, TypeVar
from weakref import WeakSet

from mqlite import forks
from mqlite.clock import Clock
from mqlite.engine import doctor
from mqlite.engine.migrations import SCHEMA_VERSION
from mqlite.engine.steps import Effect, Operation, Pass
from mqlite.errors import Closed, MqliteError, OutcomeUnknown, Unavailable, WrongProcess
from mqlite.interrupts import Log, undisturbed
from mqlite.model import StoreStatus
from mqlite.observation.recorder import Recorder
from mqlite.observation.storage import Measured, MeasuredWaiter
from mqlite.stores.deadlines import Deadlines
from mqlite.stores.effects import Publisher
from mqlite.stores.holding import Holdable, held_here, refuse_inside
from mqlite.stores.line import Line
from mqlite.stores.maintenance import Maintenance
from mqlite.stores.names import Names
from mqlite.stores.shielding import ServerTransaction, ShieldedTransaction
from mqlite.stores.store import (
    WAIT_S,
    Contended,
    HeldAsyncTransaction,
    HeldTransaction,
    Location,
    Probe,
)
from mqlite.stores.tickets import AsyncTicket, LoopsTasks, SyncTicket, Ticket, Waiter, too_late
from mqlite.stores.waiters import Waiters

T = TypeVar("T")
TransactionT = TypeVar("TransactionT", bound=ServerTransaction)

CLOSE_S: Final = 30.0


class MustBeAlone(Exception):
    """The operation changes what names stand for, on which others rely meanwhile. It must lock them
    before it reads any, or two such operations wait for each other."""


class Unacknowledged(OutcomeUnknown):
    """The answer to a commit was lost, and the operation is safe to retry."""


class RemoteStore(ABC, Generic[TransactionT]):
    """A `Store`, but for what only its server's kind can tell. `events` are listeners that are told
    of committed message events, on any thread."""

    schema_version: Final = SCHEMA_VERSION
    merges: Final = True
    _line: Line

    def __init__(
        self,
        location: Location,
        names: Names,
        clock: Clock | None,
        own_clock: Clock,
        logger: logging.Logger | None,
    ) -> None:
        self.location = location
        self.clock: Clock = clock or own_clock
        self.closing = False
        self.waiters = Waiters(self.clock)
        self.names = names
        self._logger = Log(logger or logging.getLogger("mqlite"))
        self.recorder = Recorder(self.clock.now, self._name_of, self._logger)
        self._meter = self.recorder.storage
        self._deadlines = Deadlines()
        self._publisher = Publisher(
            self.waiters, self._deadlines, self.recorder.effects, self._logger
        )
        self._publishing = threading.Lock()
        self.events = self._publisher.listeners
        self._background = clock is None
        self._pid = forks.check()
        self._deferred = False
        """Whether the background threads are yet to start: see `forks.in_master`."""
        self._starting = threading.Lock()
        self._closed = False
        self._tasks = LoopsTasks(lambda ticket: self._line_of(ticket).drop(ticket), too_late)
        self.transactions: WeakSet[Holdable] = WeakSet()
        """Those that may be open. Weak, since an interrupt may keep one from ever reaching its caller."""
        self._maintenance = self._maintained_by(())

    def _line_of(self, ticket: Ticket) -> Line:
        """Where it waits."""
        return self._line

    def admit(self) -> None:
        if self.closing:
            raise Closed
        if forks.pid != self._pid:
            raise WrongProcess
        if self._deferred and not forks.in_master():
            undisturbed(self._start_deferred)  # without a master, the loader becomes a worker
        self._refuse_inside()

    def _refuse_inside(self) -> None:
        for transaction in held_here():  # not `transactions`, which other threads change meanwhile
            if transaction in self.transactions:
                refuse_inside(transaction)

    def check_present(self) -> None:
        """A server that is gone is told by whoever asks it."""

    def run(
        self,
        operation: Operation[T],
        timeout: float = WAIT_S,
        abandoned: Callable[[T], object] | None = None,
    ) -> T:
        self.admit()
        return self._run_admitted(operation, timeout, abandoned)

    def _run_admitted(
        self,
        operation: Operation[T],
        timeout: float = WAIT_S,
        abandoned: Callable[[T], object] | None = None,
    ) -> T:
        with Measured(self._meter, operation):
            ticket = SyncTicket(operation, monotonic() + timeout, abandoned)
            line = self._line_of(ticket)
            result: T = ticket.wait(line.join, line.drop, too_late)
            return result

    async def run_async(
        self,
        operation: Operation[T],
        timeout: float = WAIT_S,  # noqa: ASYNC109 - of the wait for its turn, not of the call
        abandoned: Callable[[T], object] | None = None,
    ) -> T:
        self.admit()
        with Measured(self._meter, operation):
            ticket = AsyncTicket(operation, monotonic() + timeout, abandoned)
            self._line_of(ticket).join(ticket)
            result: T | Contended = await self._tasks.wait(ticket)
        if isinstance(result, Contended):
            raise result
        return result

    def submit(self, operation: Operation[Any], waiter: Waiter, *, alone: bool = False) -> None:
        self.admit()
        measured = MeasuredWaiter(self._meter, operation, waiter)
        ticket = AsyncTicket(operation, monotonic() + WAIT_S, waiter=measured)
        self._line_of(ticket).join(ticket)
        self._tasks.of(ticket.loop).watch(ticket)

    async def seek_async(self, operation: Operation[T]) -> T:
        return await self.run_async(operation)

    def post(self, operation: Operation[Any]) -> None:
        ticket = Ticket(operation, monotonic() + WAIT_S)
        with suppress(Closed):
            self._line_of(ticket).follow_up(ticket)

    def begin(self) -> HeldTransaction:
        self.admit()
        if threading.current_thread() is threading.main_thread():  # where signal handlers run
            shielded = ShieldedTransaction()
            self.transactions.add(shielded)
            shielded.begin(self._begin)
            return shielded
        transaction = self._begin()
        transaction.belongs_to_context()
        return transaction

    async def begin_async(self) -> HeldAsyncTransaction:
        self.admit()
        executor = ThreadPoolExecutor(1, thread_name_prefix="mqlite-transaction")
        transaction = await HeldAsyncTransaction.begun(executor, self._begin)
        transaction.transaction.belongs_to_context()
        return transaction

    def tell(self, effects: Sequence[Effect]) -> None:
        """Publish committed effects in this process."""
        if effects:
            with self._publishing:  # several threads commit
                self._publisher.publish(effects)

    @abstractmethod
    def _begin(self) -> TransactionT:
        """A transaction for a caller, that is among `transactions`."""

    def maintain_with(self, passes: Sequence[Pass]) -> None:
        self._maintenance = self._maintained_by(passes)
        if self._background and forks.in_master():
            self._deferred = True
            self.waiters.poll = self.catch_up
        elif self._background:
            self._start_threads()

    def _start_deferred(self) -> None:
        with self._starting:
            if self._deferred and not self.closing:
                self._deferred, self.waiters.poll = False, None
                self._start_threads()

    def _start_threads(self) -> None:
        self._maintenance.start()

    def start(self, *, broker: bool = False) -> None:
        self.catch_up()

    def catch_up(self) -> None:
        self.admit()
        if self._deferred:
            self._deadlines.doubt(self.clock.now())
            self._maintenance.run_due()

    def _maintained_by(self, passes: Sequence[Pass]) -> Maintenance:
        return Maintenance(
            passes, self._run_admitted, self.clock, self._deadlines, self.recorder.maintenance
        )

    def maintain(self) -> None:
        self.admit()
        self._maintenance.run_all()

    def examine(self) -> list[str]:
        return self.run(doctor.examine())

    def repair(self) -> None:
        self.run(doctor.repair())

    def status(self, queues: int = 0, subscriptions: int = 0) -> StoreStatus:
        self.admit()
        probe = self.probe()
        return StoreStatus(
            backend=self.location.backend,
            location=str(self.location),
            schema_version=self.schema_version,
            ping_ms=-1 if probe.ping_s is None else round(probe.ping_s * 1000),
            db_size_bytes=probe.file_bytes or 0,
            queues=queues,
            subscriptions=subscriptions,
            remote=True,
            warnings=self._warnings(),
        )

    def _warnings(self) -> list[str]:
        """What an operator should know."""
        return []

    @abstractmethod
    def probe(self) -> Probe: ...

    def _name_of(self, queue_id: int) -> str | None:
        queue = self.names.known_queue(queue_id)
        return None if queue is None else queue.name

    def close(self) -> None:
        if forks.pid != self._pid:
            raise WrongProcess
        self._refuse_inside()
        self.closing = True
        self.waiters.close()
        if self._closed:
            return
        with self._starting:
            self._maintenance.stop()
        self._finish()
        self._closed = True

    @abstractmethod
    def _finish(self) -> None:
        """Finish what was admitted, and let go of the server."""


def patiently(
    work: Callable[[], T],
    deadline: float,
    retried: Callable[[], None],
    pause_after: Callable[[Exception], float | None],
) -> T:
    """Call `work`, and retry until the deadline (monotonic seconds) after each error for which
    `pause_after` returns a pause. If an attempt may have committed and the later ones fail, raises
    Unacknowledged: their error would claim that nothing was written."""
    doubt: Unacknowledged | None = None
    while True:
        try:
            return work()
        except Exception as error:
            if isinstance(error, Unacknowledged):
                doubt = error
            pause = pause_after(error)
            if pause is None or monotonic() + pause >= deadline:
                refused = isinstance(error, MqliteError) and not isinstance(error, Unavailable)
                if doubt is None or refused:
                    raise
                raise doubt from error
        retried()
        time.sleep(random.uniform(pause / 2, pause * 1.5))
