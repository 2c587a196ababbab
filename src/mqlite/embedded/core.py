"""What the sync queue, the async queue and the broker share: one store, one engine."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import Any, TypedDict, TypeVar

from mqlite.clock import Clock, ManualClock
from mqlite.durations import to_ms
from mqlite.embedded.observing import Observer
from mqlite.embedded.publish_buffer import BackgroundPublisher, Pending
from mqlite.embedded.receiving import Receiving
from mqlite.embedded.recent_counts import RecentCounts
from mqlite.embedded.send_batching import Gathering
from mqlite.embedded.sending import Outgoing, Sender, as_told, target_of
from mqlite.embedded.stats_history import INTERVAL_MS
from mqlite.engine import catalog
from mqlite.engine.maintenance import sweeps
from mqlite.engine.maintenance.retention import Bounds
from mqlite.engine.messages.routing import Routes
from mqlite.engine.messages.send import SequenceNumbers
from mqlite.engine.steps import Pause, Plan, Work
from mqlite.errors import Closed, InvalidArgument, MqliteError, OutcomeUnknown
from mqlite.requests import checks
from mqlite.requests.publishing import Publish
from mqlite.requests.sending import Send
from mqlite.runtime.interrupts import InterruptibleEvent, undisturbed
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.threads import daemon
from mqlite.stores.factory import open_store
from mqlite.stores.futures import Waiter
from mqlite.stores.plan_driver import Stop, drive, drive_async
from mqlite.stores.store import Store
from mqlite.stores.urls import on_server
from mqlite.types.integers import MAX_INT64
from mqlite.types.jobs import LARGEST_RESULT_BYTES, MAX_RESULT_BYTES
from mqlite.types.limits import MAX_MESSAGE_BYTES
from mqlite.types.messages import Publication, Published
from mqlite.types.times import Duration

T = TypeVar("T")


class OpenOptions(TypedDict, total=False):
    """Options of `mqlite.open` and `mqlite.open_async`, where they are described."""

    synchronous: str
    max_message_bytes: int
    max_result_bytes: int
    dlq_max_age: Duration | None
    dlq_max_count: int | None
    dlq_max_bytes: int | None
    retain_runs: Duration
    max_pending_messages: int
    max_pending_bytes: int
    clock: Clock | None
    logger: logging.Logger
    share: bool
    visit: bool


class Core:
    """An open queue. Owns its store; safe to share between threads and event loops."""

    def __init__(
        self,
        store: Store,
        bounds: Bounds,
        retain_runs_ms: int,
        max_message_bytes: int,
        pending: Pending,
        visit: bool = False,
        max_result_bytes: int = MAX_RESULT_BYTES,
    ) -> None:
        self.store = store
        self.clock = store.clock
        self.max_message_bytes = max_message_bytes
        self.sender = Sender(self.clock, max_message_bytes, max_result_bytes)
        self.gathering = Gathering(store, self.sender)
        self.background = BackgroundPublisher(store, max_message_bytes, pending)
        self.receiving = Receiving(store)
        self.observer = Observer(store)
        self.recent = RecentCounts(self.clock, self.drive)
        self._keeps_past = False
        self._stops: set[Callable[[], object]] = set()
        visiting = store.leaves_leases = visit and store.visitable
        store.maintain_with(() if visiting else sweeps.passes(bounds, retain_runs_ms))

    @classmethod
    def open(cls, database: str | os.PathLike[str], options: OpenOptions) -> Core:
        """See `mqlite.open`."""
        checks.check_known(options, OpenOptions, "option")
        max_message_bytes = _size(
            options.get("max_message_bytes", MAX_MESSAGE_BYTES), "max_message_bytes"
        )
        max_result_bytes = options.get("max_result_bytes", MAX_RESULT_BYTES)
        _check_result_limit(max_result_bytes, max_message_bytes)
        pending = Pending(
            _size(options.get("max_pending_messages", Pending().messages), "max_pending_messages"),
            _size(options.get("max_pending_bytes", Pending().bytes), "max_pending_bytes"),
        )
        _check_types(options)
        bounds = Bounds(
            to_ms(options.get("dlq_max_age") or 0, "dlq_max_age"),
            checks.bound(options.get("dlq_max_count") or 0, "dlq_max_count"),
            checks.bound(options.get("dlq_max_bytes") or 0, "dlq_max_bytes"),
        )
        retain_runs_ms = to_ms(options.get("retain_runs", "30d"), "retain_runs")
        visit = checks.flag(options.get("visit", False), "visit")
        if options.get("share") is False and on_server(database):
            logger = options.get("logger") or logging.getLogger("mqlite")
            logger.warning(
                "share=False has no effect on a database server; it keeps no process out"
            )
        store = open_store(
            database,
            clock=options.get("clock"),
            synchronous=options.get("synchronous", "NORMAL"),
            logger=options.get("logger"),
            share=options.get("share", options.get("clock") is None),
        )
        try:
            return cls(
                store, bounds, retain_runs_ms, max_message_bytes, pending, visit, max_result_bytes
            )
        except BaseException:
            store.close()
            raise

    @property
    def closing(self) -> bool:
        """Whether new work is refused."""
        return self.store.closing

    def check_open(self) -> None:
        """Raises Closed, for what needs no store."""
        if self.closing:
            raise Closed

    def check_ready(self) -> None:
        """Raises Closed, and Unavailable where nothing can succeed until somebody looks after the
        database."""
        self.check_open()
        self.store.check_present()

    def submit_send(self, request: Send, waiter: Waiter, alone: bool) -> bool:
        """Start a send without a task; for `alone` see `Store.submit`. Returns False, with nothing
        done, unless it is one message to a known queue."""
        store = self.store
        if (
            request.results
            or len(request.messages) != 1
            or not isinstance(store.names.known(request.queue), catalog.Queue)
        ):
            return False
        if alone:
            operation = self.sender.operation(request, request.messages, None)
            operation.brief = True
            store.submit(operation, waiter, alone=True)
        else:
            self.gathering.add(asyncio.get_running_loop(), request, None, waiter)
        return True

    def submit_publish(
        self, topic: catalog.Topic, message: Publication, waiter: Waiter, *, wait: bool
    ) -> None:
        """Start publishing to a topic that has no filters, without a task. Without `wait` the
        `waiter` gets its result before the commit."""
        loop = asyncio.get_running_loop()
        if wait:
            self.gathering.add(loop, Publish(topic=topic.name, messages=[message]), None, waiter)
        else:
            self.background.add(loop, topic, message, waiter)

    def send(self, request: Outgoing) -> Any:
        """Send, schedule or publish messages."""
        name = target_of(request)
        target = self.store.names.known(name) or self.store.run(catalog.look_up(name))
        routes = self.sender.routes(request, target) if isinstance(target, catalog.Topic) else None
        if isinstance(request, Publish) and not (request.wait or self.background.exiting):
            return self._publish_soon(request, target, routes)
        operation = self.sender.operation(request, request.messages, routes)
        if self.store.merges and len(request.messages) == 1 and target is not None:
            operation.merge = self.gathering.merge(request, routes)
        try:
            return self.store.run(operation)
        except OutcomeUnknown as error:
            raise as_told(error, request.messages) from error.__cause__

    def _publish_soon(
        self, request: Publish, topic: catalog.Queue | catalog.Topic | None, routes: Routes | None
    ) -> list[Published]:
        if not isinstance(topic, catalog.Topic):
            raise catalog.no_topic(request.topic, topic)
        return self.background.admit(topic, request.messages, routes if topic.filtered else None)

    async def send_async(self, request: Outgoing) -> Any:
        """`send` in a task."""
        name = target_of(request)
        target = self.store.names.known(name) or await self.store.run_async(catalog.look_up(name))
        if isinstance(target, catalog.Topic):
            self.store.admit()  # the threads that filters may need are gone after a fork
        routes = await self.sender.routes_async(request, target)
        if isinstance(request, Publish) and not (request.wait or self.background.exiting):
            return self._publish_soon(request, target, routes)
        if len(request.messages) == 1 and target is not None:
            return SequenceNumbers(await self.gathering.send(request, routes))
        operation = self.sender.operation(request, request.messages, routes)
        try:
            return await self.store.run_async(operation)
        except OutcomeUnknown as error:
            raise as_told(error, request.messages) from error.__cause__

    def drive(self, plan: Plan[T]) -> T:
        """Run a plan to its end; closing asks it to end with what it has done."""
        stop = Stop(InterruptibleEvent())
        with self._stopped_by_close(stop.request):
            return drive(plan, self.store.run, self.clock, stop)

    async def drive_async(self, plan: Plan[T], budget_ms: int | None = None) -> T:
        """Run a plan; after `budget_ms` of real time it is asked to end with what it has
        done."""
        stop = Stop(asyncio.Event())
        loop = asyncio.get_running_loop()
        timer = None if budget_ms is None else loop.call_later(budget_ms / 1000, stop.request)
        with self._stopped_by_close(lambda: loop.call_soon_threadsafe(stop.request)):
            try:
                return await drive_async(plan, self.store.run_async, self.clock, stop)
            finally:
                if timer is not None:
                    timer.cancel()

    def keep_past(self) -> None:
        """Sample what happens from here on, every minute until it is closed; with a clock that a test
        moves, nothing runs by itself."""
        if self._keeps_past or isinstance(self.clock, ManualClock):
            return
        self._keeps_past = True

        def plan() -> Plan[None]:
            while True:
                yield Pause(INTERVAL_MS - self.clock.now() % INTERVAL_MS)
                yield Work(self.observer.sample)

        def keep() -> None:
            with suppress(MqliteError):
                self.drive(plan())

        daemon(keep, "mqlite-past").start()

    @contextmanager
    def _stopped_by_close(self, stop: Callable[[], object]) -> Generator[None]:
        self._stops.add(stop)
        try:
            yield
        finally:
            self._stops.discard(stop)

    def close(self) -> None:
        """Refuse new work, wake long polls, wait for admitted work, release the file. Interrupted,
        it goes on in another thread."""
        undisturbed(self._close)

    def _close(self) -> None:
        for stop in list(self._stops):
            stop()
        self.background.finish()
        self.store.close()


def _size(value: int, field: str) -> int:
    return checks.integer(value, field, 1, MAX_INT64)


def _check_result_limit(limit: int, max_message_bytes: int) -> None:
    checks.integer(limit, "max_result_bytes", MAX_RESULT_BYTES, LARGEST_RESULT_BYTES)
    if limit > max(max_message_bytes, MAX_RESULT_BYTES):
        raise InvalidArgument(
            f"max_result_bytes is {limit}, but cannot exceed max_message_bytes, which is {max_message_bytes}"
        )


def _check_types(options: OpenOptions) -> None:
    """What would fail later only, in the midst of some operation."""
    clock, logger = options.get("clock"), options.get("logger")
    if clock is not None and not isinstance(clock, Clock):
        raise InvalidArgument(f"clock must be a mqlite.clock.Clock, got {type(clock).__name__}")
    if logger is not None and not isinstance(logger, logging.Logger):
        raise InvalidArgument(f"logger must be a logging.Logger, got {type(logger).__name__}")
    if not isinstance(share := options.get("share", True), bool):
        raise InvalidArgument(f"share must be True or False, got {type(share).__name__}")
