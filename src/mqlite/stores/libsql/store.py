"""The store on a remote libSQL database, which one process uses at a time."""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Sequence
from time import monotonic, perf_counter
from typing import Any, Final, NoReturn, TypeVar

from mqlite.clock import Clock, SystemClock
from mqlite.engine.steps import Operation, Pass
from mqlite.errors import InvalidArgument, OutcomeUnknown, Unsupported
from mqlite.observation.schema import Pool
from mqlite.stores.futures import Ticket, TransactionTurn
from mqlite.stores.libsql import schema
from mqlite.stores.libsql.failures import LOST, pause_after, reraise, too_much, translated
from mqlite.stores.libsql.hrana import Query, Server, Stream
from mqlite.stores.libsql.location import LibsqlLocation, parse_location
from mqlite.stores.libsql.runner import LibsqlRunner
from mqlite.stores.libsql.transactions import LibsqlTransaction
from mqlite.stores.libsql.write_lock import Gate
from mqlite.stores.maintenance import Maintenance
from mqlite.stores.name_cache import NameCache
from mqlite.stores.remote import MustBeAlone, RemoteStore, patiently
from mqlite.stores.store import WAIT_S, Probe, parse_synchronous
from mqlite.stores.thread_pool import Line

T = TypeVar("T")

_WRITERS: Final = 4
_SETTLING: Final = 2
"""So many more writers only settle: work that is done must not wait behind sends."""
_READERS: Final = 4
_SHARE: Final = 0.1
"""The fraction of a round trip that a batch waits for more operations."""
_PAUSE_S: Final = 0.005
_LOOK_MS: Final = 60_000
"""Between two looks for what may have fallen due unnoticed."""
_SELECT_SIZE: Final = Query(
    "SELECT page_count * page_size FROM pragma_page_count(), pragma_page_size()"
)


class LibsqlStore(RemoteStore):
    """The `Store` on a libSQL server. Each operation is a transaction of its own; the server runs one
    at a time."""

    sole_owner = True
    location: LibsqlLocation
    names: NameCache

    def __init__(
        self,
        database: str,
        *,
        clock: Clock | None = None,
        synchronous: str = "NORMAL",
        logger: logging.Logger | None = None,
    ) -> None:
        """Open a `libsql://`, `https://` or `http://` URL and bring its schema up to date; how durable
        a commit is the server decides. With a `clock` no background thread runs: see `maintain`.
        Raises InvalidArgument, SchemaMismatch, Unavailable."""
        parse_synchronous(synchronous)
        super().__init__(parse_location(database), NameCache(), clock, SystemClock(), logger)
        self.server = Server(self.location)
        self.server.on_retry = self._meter.retried
        deadline = monotonic() + WAIT_S
        try:
            self.migrated = patiently(
                lambda: schema.migrate(self.server, self.location, self.clock.now(), deadline),
                deadline,
                self._meter.retried,
                pause_after,
            )
        except Exception as error:
            self.server.close()
            reraise(error)
        self._gate = Gate()
        self._alone: set[str] = set()
        """Operations that were found to change names: the next time they are alone at once."""
        self._line = Line(
            self._run, _WRITERS, _SETTLING, lambda: min(_SHARE * self.server.latest_s, _PAUSE_S)
        )
        self._reading = Line(self._run, _READERS, 0)

    def _line_of(self, ticket: Ticket) -> Line:
        reads = ticket.operation is not None and ticket.operation.reads
        return self._reading if reads else self._line

    def _run(self, operation: Operation[T], deadline: float, patient: bool) -> T:
        """The operation in a transaction of its own; again where it cannot have been carried out."""

        def run() -> T:
            if operation.reads:
                return self._run_once(operation, deadline)
            if self.visiting:
                self.names.clear()  # the owner may have changed them
            if operation.name not in self._alone:
                try:
                    with self._gate.shared(deadline):
                        return self._run_once(operation, deadline)
                except MustBeAlone:
                    if self.visiting:
                        raise Unsupported(
                            "on libSQL only the process that owns the database can change queues and"
                            " topics: use its broker"
                        ) from None
                    self._alone.add(operation.name)
            with self._gate.alone(deadline):
                return self._run_once(operation, deadline, alone=True)

        try:
            return patiently(run, deadline, self._meter.retried, pause_after)
        except Exception as error:
            reraise(error)

    def _run_once(
        self, operation: Operation[T], deadline: float, *, alone: bool = False, most: int = 0
    ) -> T:
        runner = LibsqlRunner(
            self.server,
            self.clock,
            self.names,
            deadline,
            self.deadlines.earliest,
            operation=operation,
            alone=alone,
            most=most,
        )
        version = self.names.version
        try:
            result = runner.run(operation)
            runner.finish()
        except BaseException as error:
            if alone and self.names.version != version:
                self.names.clear()
            runner.abort()
            if isinstance(error, OutcomeUnknown) and (operation.size or operation.settles):
                # Messages may have arrived or come back, for now or for later.
                self.deadlines.doubt(self.clock.now())
                self.waiters.wake()
            if too_much(error) and runner.most_rows > 1:
                return self._run_once(operation, deadline, alone=alone, most=runner.most_rows // 2)
            raise
        self.tell(runner.take_effects())
        recheck = getattr(result, "recheck", None)
        return result if recheck is None else recheck(self.clock.now())

    def _begin(self) -> LibsqlTransaction:
        deadline = monotonic() + WAIT_S
        turn = TransactionTurn(self._gate.lock)
        try:
            self._gate.take(turn, deadline)
            runner = LibsqlRunner(self.server, self.clock, self.names, deadline, alone=True)
            patiently(runner.open, deadline, self._meter.retried, pause_after)
        except BaseException as error:
            turn.give_back()
            reraise(error)
        return LibsqlTransaction(self, runner, turn)

    def _maintained_by(self, passes: Sequence[Pass]) -> Maintenance:
        # Who alone writes knows what falls due; each look is a round trip.
        seldom = [
            each._replace(every_ms=max(each.every_ms, _LOOK_MS)) if each.due else each
            for each in passes
        ]
        return super()._maintained_by(seldom)

    def join(self, connection: Any) -> NoReturn:
        self.admit()
        raise InvalidArgument(
            "a remote libSQL database cannot be joined: use mq.transaction(), whose execute runs"
            " statements of your own"
        )

    def vacuum(self, *, full: bool = False) -> None:
        self.admit()
        raise Unsupported("a remote libSQL database is vacuumed by its server")

    def _warnings(self) -> list[str]:
        if self.location.exposed:
            return ["the database token is sent unencrypted: use https:// or libsql://"]
        return []

    def probe(self) -> Probe:
        started = perf_counter()
        try:
            [size] = Stream(self.server).ask([_SELECT_SIZE], monotonic(), last=True)
        except (sqlite3.Error, *LOST) as error:
            self._meter.failed("read", "probe", started, translated(error) or error)
            return Probe(None, None, None, None, False, False)
        self._meter.succeeded("read", started)
        return Probe(perf_counter() - started, None, size.rows()[0][0], None, True, False)

    def pool(self) -> Pool:
        idle, in_use = self.server.idle, self.server.in_use
        return Pool(
            max_open=_WRITERS + _SETTLING + _READERS,
            open=idle + in_use,
            in_use=in_use,
            idle=idle,
            waits=self._gate.waits,
            wait_duration_seconds=self._gate.waited_s,
        )

    def _drain(self, timeout: float) -> None:
        self._line.finish(timeout)
        self._reading.finish(timeout)

    def _release(self) -> None:
        self.server.close()
