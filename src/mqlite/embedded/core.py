"""`OpenDatabase`, the open database that the sync handle, the async handle and the broker share.

Terms:

- The store runs operations (one transaction each) on the database. `store.name_cache` is its cache of
  queues and topics by name.
- A plan is a generator that yields operations, pauses (`Pause`) and blocking calls (`BlockingCall`).
- A `ResultSink` receives a result through `set_result` or `set_exception`, like a future.
- Routes say which of a topic's subscriptions accept each message.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import Any, TypedDict, TypeVar

from mqlite.clock import Clock, ManualClock
from mqlite.durations import to_ms
from mqlite.embedded.observing import Observer
from mqlite.embedded.publish_buffer import BackgroundPublisher, BufferLimits
from mqlite.embedded.receiving import MessageClaimer
from mqlite.embedded.recent_counts import CountCache
from mqlite.embedded.send_batching import SendBatcher
from mqlite.embedded.sending import (
    SendOperationBuilder,
    SendOrPublish,
    error_with_message_ids,
    target_name,
)
from mqlite.embedded.stats_history import SAMPLE_INTERVAL_MS
from mqlite.engine import catalog
from mqlite.engine.maintenance import sweeps
from mqlite.engine.maintenance.retention import DeadLetterLimits
from mqlite.engine.messages.routing import Routes
from mqlite.engine.messages.send import SequenceNumbers
from mqlite.engine.steps import BlockingCall, Pause, TransactionPlan
from mqlite.errors import Closed, InvalidArgument, MqliteError, OutcomeUnknown
from mqlite.requests import checks
from mqlite.requests.publishing import Publish
from mqlite.requests.sending import Send
from mqlite.runtime.interrupts import InterruptibleEvent, run_uninterrupted
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.threads import new_daemon_thread
from mqlite.stores.factory import open_store
from mqlite.stores.plan_driver import StopRequest, run_plan, run_plan_async
from mqlite.stores.store import Store
from mqlite.stores.tickets import ResultSink
from mqlite.stores.urls import is_server_url
from mqlite.types.integers import MAX_INT64
from mqlite.types.jobs import DEFAULT_MAX_RESULT_BYTES, MAX_CONFIGURABLE_RESULT_BYTES
from mqlite.types.limits import DEFAULT_MAX_MESSAGE_BYTES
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


class OpenDatabase:
    """An open database. It owns its store, and is safe to share between threads and event loops."""

    def __init__(
        self,
        store: Store,
        dead_letter_bounds: DeadLetterLimits,
        retain_runs_ms: int,
        max_message_bytes: int,
        buffer_limits: BufferLimits,
        visit: bool = False,
        max_result_bytes: int = DEFAULT_MAX_RESULT_BYTES,
    ) -> None:
        """`buffer_limits` is the capacity for `publish(wait=False)`.

        `visit` marks a short-lived process, such as a CLI command. On libSQL, such a process runs
        no maintenance, and `close` lets its leases run out instead of ending them. Other stores
        ignore `visit`.
        """
        self.store = store
        self.clock = store.clock
        self.max_message_bytes = max_message_bytes
        self.sender = SendOperationBuilder(self.clock, max_message_bytes, max_result_bytes)
        self.send_batcher = SendBatcher(store, self.sender)
        self.publish_buffer = BackgroundPublisher(store, max_message_bytes, buffer_limits)
        """The buffer for `publish(wait=False)`, which a background thread writes."""
        self.receiving = MessageClaimer(store)
        self.observer = Observer(store)
        self.recent_counts = CountCache(self.clock, self.run_plan)
        """The cache for counts that scan many rows."""
        self._history_started = False
        self._stop_callbacks: set[Callable[[], object]] = set()
        """One function for each running plan, which `close` calls to stop that plan."""
        visiting = visit and store.supports_visit
        store.keeps_leases_on_close = visiting
        store.install_maintenance_passes(
            () if visiting else sweeps.build_passes(dead_letter_bounds, retain_runs_ms)
        )

    @classmethod
    def open(cls, database: str | os.PathLike[str], options: OpenOptions) -> OpenDatabase:
        """See `mqlite.open`."""
        checks.check_known_keys(options, OpenOptions, "option")
        max_message_bytes = _positive_integer(
            options.get("max_message_bytes", DEFAULT_MAX_MESSAGE_BYTES), "max_message_bytes"
        )
        max_result_bytes = options.get("max_result_bytes", DEFAULT_MAX_RESULT_BYTES)
        _check_result_limit(max_result_bytes, max_message_bytes)
        buffer_limits = BufferLimits(
            _positive_integer(
                options.get("max_pending_messages", BufferLimits().max_messages),
                "max_pending_messages",
            ),
            _positive_integer(
                options.get("max_pending_bytes", BufferLimits().max_bytes), "max_pending_bytes"
            ),
        )
        _check_types(options)
        dead_letter_bounds = DeadLetterLimits(
            to_ms(options.get("dlq_max_age") or 0, "dlq_max_age"),
            checks.validate_non_negative(options.get("dlq_max_count") or 0, "dlq_max_count"),
            checks.validate_non_negative(options.get("dlq_max_bytes") or 0, "dlq_max_bytes"),
        )
        retain_runs_ms = to_ms(options.get("retain_runs", "30d"), "retain_runs")
        visit = checks.validate_bool(options.get("visit", False), "visit")
        if options.get("share") is False and is_server_url(database):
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
                store,
                dead_letter_bounds,
                retain_runs_ms,
                max_message_bytes,
                buffer_limits,
                visit,
                max_result_bytes,
            )
        except BaseException:
            store.close()
            raise

    @property
    def closing(self) -> bool:
        """Whether the database is closing or closed, and so refuses new work."""
        return self.store.closing

    def check_open(self) -> None:
        """Raises Closed if the database is closed. Only calls that bypass the store need this,
        because the store makes the same check."""
        if self.closing:
            raise Closed

    def check_ready(self) -> None:
        """Raises Closed if the database is closed, and Unavailable if its file is no longer where
        it was opened."""
        self.check_open()
        self.store.check_database_in_place()

    def try_submit_send(self, request: Send, waiter: ResultSink, skip_batching: bool) -> bool:
        """Starts a send without an asyncio task, and returns True. `waiter` gets the result.
        `skip_batching` means that the caller expects no other request in this iteration of the event loop,
        so the send is not batched.

        Returns False and does nothing if the request asks for per-message `results`, does not have
        exactly one message, or names anything but a queue in the store's cache.
        """
        store = self.store
        if (
            request.results
            or len(request.messages) != 1
            or not isinstance(store.name_cache.get_by_name(request.queue), catalog.Queue)
        ):
            return False
        if skip_batching:
            operation = self.sender.build_operation(request, request.messages, None)
            operation.is_quick = True  # It is short enough to run on the event loop's thread.
            store.submit(operation, waiter, is_only_request=True)
        else:
            self.send_batcher.add(asyncio.get_running_loop(), request, None, waiter)
        return True

    def submit_publish(
        self, topic: catalog.Topic, message: Publication, waiter: ResultSink, *, wait: bool
    ) -> None:
        """Starts publishing to a topic without filters, without an asyncio task. Unless `wait` is
        set, `waiter` gets the result before the commit."""
        loop = asyncio.get_running_loop()
        if wait:
            self.send_batcher.add(loop, Publish(topic=topic.name, messages=[message]), None, waiter)
        else:
            self.publish_buffer.enqueue_from_loop(loop, topic, message, waiter)

    def send(self, request: SendOrPublish) -> Any:
        """Sends, schedules or publishes messages. Returns their sequence numbers, or for a publish
        one `Published` for each message."""
        name = target_name(request)
        target = self.store.name_cache.get_by_name(name) or self.store.run(catalog.look_up(name))
        routes = (
            self.sender.compute_routes(request, target)
            if isinstance(target, catalog.Topic)
            else None
        )
        # Once the program is exiting, nothing would flush the buffer, so write directly then.
        if isinstance(request, Publish) and not (request.wait or self.publish_buffer.exiting):
            return self._publish_buffered(request, target, routes)
        operation = self.sender.build_operation(request, request.messages, routes)
        # A store that `merges_operations` can run this send in one transaction with those of other threads.
        if self.store.merges_operations and len(request.messages) == 1 and target is not None:
            operation.merge_spec = self.send_batcher.build_merge_spec(request, routes)
        try:
            return self.store.run(operation)
        except OutcomeUnknown as error:
            raise error_with_message_ids(error, request.messages) from error.__cause__

    def _publish_buffered(
        self, request: Publish, topic: catalog.Queue | catalog.Topic | None, routes: Routes | None
    ) -> list[Published]:
        """Adds the messages to the buffer `publish_buffer`, and returns before they are written."""
        if not isinstance(topic, catalog.Topic):
            raise catalog.topic_not_found_error(request.topic, topic)
        return self.publish_buffer.buffer_messages(
            topic, request.messages, routes if topic.has_filters else None
        )

    async def send_async(self, request: SendOrPublish) -> Any:
        """The async version of `send`."""
        name = target_name(request)
        target = self.store.name_cache.get_by_name(name) or await self.store.run_async(
            catalog.look_up(name)
        )
        if isinstance(target, catalog.Topic):
            # `compute_routes_async` may wait for the threads that run filters. A forked child lacks those
            # threads and would hang, so check first: `store.admit` raises WrongProcess there.
            self.store.check_usable()
        routes = await self.sender.compute_routes_async(request, target)
        if isinstance(request, Publish) and not (request.wait or self.publish_buffer.exiting):
            return self._publish_buffered(request, target, routes)
        if len(request.messages) == 1 and target is not None:
            return SequenceNumbers(await self.send_batcher.send(request, routes))
        operation = self.sender.build_operation(request, request.messages, routes)
        try:
            return await self.store.run_async(operation)
        except OutcomeUnknown as error:
            raise error_with_message_ids(error, request.messages) from error.__cause__

    def run_plan(self, plan: TransactionPlan[T]) -> T:
        """Runs a plan to its end. Closing the database makes the plan stop early with a partial
        result."""
        stop = StopRequest(InterruptibleEvent())
        with self._stopped_by_close(stop.request):
            return run_plan(plan, self.store.run, self.clock, stop)

    async def run_plan_async(self, plan: TransactionPlan[T], budget_ms: int | None = None) -> T:
        """The async version of `run_plan`. The plan also stops early after `budget_ms` of real
        time."""
        stop = StopRequest(asyncio.Event())
        loop = asyncio.get_running_loop()
        timer = None if budget_ms is None else loop.call_later(budget_ms / 1000, stop.request)
        with self._stopped_by_close(lambda: loop.call_soon_threadsafe(stop.request)):
            try:
                return await run_plan_async(plan, self.store.run_async, self.clock, stop)
            finally:
                if timer is not None:
                    timer.cancel()

    def start_stats_sampling(self) -> None:
        """Starts a thread that samples the statistics every minute until the database is closed.
        Does nothing with a test's manual clock."""
        if self._history_started or isinstance(self.clock, ManualClock):
            return
        self._history_started = True

        def sample_every_minute() -> TransactionPlan[None]:
            while True:
                yield Pause(SAMPLE_INTERVAL_MS - self.clock.now() % SAMPLE_INTERVAL_MS)
                yield BlockingCall(self.observer.record_sample_if_due)

        def sample_until_closed() -> None:
            with suppress(MqliteError):
                self.run_plan(sample_every_minute())

        new_daemon_thread(sample_until_closed, "mqlite-past").start()

    @contextmanager
    def _stopped_by_close(self, stop_plan: Callable[[], object]) -> Generator[None]:
        """Makes `close` call `stop_plan` if the database is closed during the `with` block."""
        self._stop_callbacks.add(stop_plan)
        try:
            yield
        finally:
            self._stop_callbacks.discard(stop_plan)

    def close(self) -> None:
        """Refuses new work, wakes long polls, waits for work in progress and releases the database.
        If the call is interrupted, closing continues in another thread."""
        run_uninterrupted(self._close)

    def _close(self) -> None:
        for stop_plan in list(self._stop_callbacks):
            stop_plan()
        self.publish_buffer.flush_and_close()
        self.store.close()


def _positive_integer(value: int, field: str) -> int:
    return checks.validate_integer(value, field, 1, MAX_INT64)


def _check_result_limit(limit: int, max_message_bytes: int) -> None:
    checks.validate_integer(
        limit, "max_result_bytes", DEFAULT_MAX_RESULT_BYTES, MAX_CONFIGURABLE_RESULT_BYTES
    )
    if limit > max(max_message_bytes, DEFAULT_MAX_RESULT_BYTES):
        raise InvalidArgument(
            f"max_result_bytes is {limit}, but cannot exceed max_message_bytes, which is {max_message_bytes}"
        )


def _check_types(options: OpenOptions) -> None:
    """Rejects options of the wrong type, which would otherwise fail later in the middle of an
    operation."""
    clock, logger = options.get("clock"), options.get("logger")
    if clock is not None and not isinstance(clock, Clock):
        raise InvalidArgument(f"clock must be a mqlite.clock.Clock, got {type(clock).__name__}")
    if logger is not None and not isinstance(logger, logging.Logger):
        raise InvalidArgument(f"logger must be a logging.Logger, got {type(logger).__name__}")
    if not isinstance(share := options.get("share", True), bool):
        raise InvalidArgument(f"share must be True or False, got {type(share).__name__}")
