"""Buffers the messages of `publish(wait=False)`, so that the call need not wait for the database.

Messages are grouped at three levels:

- A *request* is one call of `publish`.
- An *entry* is one item in the buffer. It holds the messages of one request, or of several
  single-message requests to the same topic.
- A *batch* is a list of entries that a background thread writes in one transaction.
"""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from time import monotonic
from typing import ClassVar, Final, NamedTuple
from weakref import WeakSet

import msgspec

from mqlite.engine.catalog import Topic, require_topic, topic_not_found_error
from mqlite.engine.messages import delivery_status, publishing
from mqlite.engine.messages.routing import Routes
from mqlite.engine.messages.send import estimate_bytes
from mqlite.engine.steps import Operation, OperationSteps
from mqlite.errors import Closed, MqliteError, NotFound, OutcomeUnknown, Unavailable
from mqlite.observation.publishing import BufferMeter, FlushResult
from mqlite.runtime import forks
from mqlite.runtime.interrupts import run_uninterrupted
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock
from mqlite.runtime.safe_logging import get_logger
from mqlite.runtime.threads import new_daemon_thread
from mqlite.stores.store import Store
from mqlite.stores.tickets import ResultSink
from mqlite.types.messages import Publication, Published

LOGGER: Final = get_logger("mqlite.publishing")
_MAX_BATCH_MESSAGES: Final = 1000
"""A batch stops growing once it has this many messages."""
_BATCH_PAUSE_S: Final = 0.05
"""The pause between two batches, which lets messages accumulate. One large write costs much less
than many small ones."""
_FIRST_RETRY_DELAY_S: Final = 0.1
_MAX_RETRY_DELAY_S: Final = 1.0
_CLOSE_TIMEOUT_S: Final = 10.0
"""How long `flush_and_close` keeps retrying without a successful write."""
_started_publishers: Final[WeakSet[BackgroundPublisher]] = WeakSet()
"""The publishers to flush at exit. Weak references suffice, because a running thread keeps its
publisher alive even if the program no longer refers to the database."""


class BufferLimits(NamedTuple):
    """The capacity of the buffer. An empty buffer accepts a request that exceeds the capacity,
    because such a request could otherwise never succeed."""

    max_messages: int = 100_000
    max_bytes: int = 256 * 1024 * 1024


class BufferEntry(msgspec.Struct, eq=False):
    """Messages that were accepted but are not written yet."""

    topic: Topic
    """The topic at the time when the messages were accepted. The topic may since have been deleted
    and created again under the same name."""
    messages: Sequence[Publication]
    routes: Routes | None
    """Which subscriptions accept each message, or None if the topic has no filters."""
    size_bytes: int
    separate_requests: bool = False
    """True if each message came from a request of its own, and False if all came from one
    request."""
    accepted_at: float = msgspec.field(default_factory=monotonic)

    def split_by_request(self) -> list[BufferEntry]:
        """Returns one entry for each request, so that each can fail independently."""
        if not self.separate_requests:
            return [self]
        return [
            BufferEntry(
                self.topic,
                [each],
                self.routes,
                estimate_bytes([each]),
                accepted_at=self.accepted_at,
            )
            for each in self.messages
        ]


def _combine_key(entry: BufferEntry) -> tuple[str, int | None]:
    """Returns a key for grouping entries. Entries with equal keys can be published together.

    Entries can be combined if they are for the same topic and have no routes. Routes are valid only
    for the messages that they were computed for. An entry with routes has a `Routes` object of its
    own, so `id` keeps that entry apart from all others.
    """
    return entry.topic.uuid, (None if entry.routes is None else id(entry.routes))


class BackgroundPublisher:
    """Holds the buffer, and writes its messages in order and without duplicates. Thread-safe.

    The background thread starts when the first message arrives. While the database is unavailable,
    the thread keeps retrying. It gives up only during `flush_and_close`.
    """

    exiting: ClassVar[bool] = False
    """Whether the program is exiting. Nothing flushes the buffer after that, so callers must write
    synchronously."""

    def __init__(self, store: Store, max_message_bytes: int, limits: BufferLimits) -> None:
        self._store = store
        self._pid = forks.last_seen_pid
        self._max_message_bytes = max_message_bytes
        self._limits = limits
        self._lock = new_lock()
        self._entries: queue.SimpleQueue[BufferEntry | None] = queue.SimpleQueue()
        """The entries to write. None makes the thread stop."""
        self._closing = False
        self._give_up_at = math.inf
        """The monotonic time at which the thread stops retrying. Only `flush_and_close` makes it
        finite."""
        self._thread: threading.Thread | None = None
        self._loop_requests: dict[
            tuple[asyncio.AbstractEventLoop, str], list[tuple[Publication, ResultSink]]
        ] = {}
        """The requests that `enqueue_from_loop` has collected in the current iteration of an event
        loop, by loop and topic UUID."""
        self.pending_messages = 0
        """How many messages are accepted but not written yet. `pending_bytes` is their size."""
        self.pending_bytes = 0
        self.meter = BufferMeter()

    def enqueue_from_loop(
        self,
        loop: asyncio.AbstractEventLoop,
        topic: Topic,
        message: Publication,
        result_sink: ResultSink,
    ) -> None:
        """Buffers one message for a caller that runs on the event loop `loop`. The result or the
        error is set on `result_sink`, which works like a future.

        The requests of one loop iteration are collected and then buffered together, so that their
        results are ready at the same time. A broker can then respond to them together, which is
        cheaper than waking its client for each response.
        """
        key = loop, topic.uuid
        if key not in self._loop_requests:
            loop.call_soon(lambda: self._buffer_requests(topic, self._loop_requests.pop(key)))
            self._loop_requests[key] = []
        self._loop_requests[key].append((message, result_sink))

    def _buffer_requests(
        self, topic: Topic, requests: list[tuple[Publication, ResultSink]]
    ) -> None:
        try:
            results = self.buffer_messages(
                topic, [message for message, _ in requests], separate_requests=True
            )
        except Exception as error:
            if len(requests) == 1:
                [(_, result_sink)] = requests
                result_sink.set_exception(error)
            else:  # The error might concern only one message, so retry each on its own.
                for each in requests:
                    self._buffer_requests(topic, [each])
            return
        for (_, result_sink), result in zip(requests, results, strict=True):
            result_sink.set_result([result])

    def buffer_messages(
        self,
        topic: Topic,
        messages: Sequence[Publication],
        routes: Routes | None = None,
        *,
        separate_requests: bool = False,
    ) -> list[Published]:
        """Adds messages to the buffer, all or none. `routes` is needed if the topic has filters.

        Raises InvalidArgument, MessageTooLarge, NoSubscription, Unavailable if the buffer is full,
        Closed, WrongProcess and InTransaction.
        """
        store = self._store
        store.check_usable()
        results = publishing.validate_and_assign_ids(
            topic, messages, self._max_message_bytes, store.clock.now()
        )
        limits = self._limits
        size_bytes = estimate_bytes(messages)
        # The master process of some pre-fork servers, such as uWSGI, must not run threads. In that
        # process, this call writes the messages itself.
        write_inline = forks.is_prefork_master()
        with self._lock:
            if self._closing:
                raise Closed
            old_count = self.pending_messages
            new_count = old_count + len(messages)
            new_bytes = self.pending_bytes + size_bytes
            # An empty buffer accepts a request of any size; see `BufferLimits`.
            if old_count and (new_count > limits.max_messages or new_bytes > limits.max_bytes):
                raise Unavailable(
                    f"{old_count} messages are already waiting to be written",
                    reason="overloaded",
                    retry_after=1,
                )
            if self._thread is None and not write_inline:
                run_uninterrupted(self._start_thread)
            entry = BufferEntry(topic, messages, routes, size_bytes, separate_requests)
            # CPython runs no signal handler between this assignment and `put`, so Ctrl-C cannot
            # leave messages counted but missing from `_entries`.
            self.pending_messages, self.pending_bytes = new_count, new_bytes
            if not write_inline:
                self._entries.put(entry)
            self.meter.message_counts["admitted"] += len(messages)
        if write_inline:
            self._write([entry])
        return results

    def flush_and_close(self) -> None:
        """Stops accepting messages and waits until all are written.

        If no write succeeds for `_CLOSE_TIMEOUT_S` seconds, the remaining messages are lost and an
        error is logged.
        """
        with self._lock:
            self._give_up_at = monotonic() + _CLOSE_TIMEOUT_S
            self._closing = True
        if self._thread is not None:
            self._entries.put(None)
            self._thread.join()
        if self.pending_messages:
            LOGGER.error("%d published messages could not be written", self.pending_messages)

    @staticmethod
    def flush_all_at_exit() -> None:
        """Flushes the buffers of all databases that are still open when the program exits."""
        BackgroundPublisher.exiting = True
        for publisher in list(_started_publishers):
            if publisher._pid == forks.last_seen_pid and not publisher._store.closing:
                publisher.flush_and_close()

    def _start_thread(self) -> None:
        thread = new_daemon_thread(self._write_loop, "mqlite-publisher")
        thread.start()
        self._thread = thread
        _started_publishers.add(self)

    def _write_loop(self) -> None:
        """Writes the entries in batches, until it gets None or `flush_and_close` gives up."""
        entry = self._entries.get()
        while entry is not None and monotonic() < self._give_up_at:
            batch = [entry]
            message_count = len(entry.messages)
            with suppress(queue.Empty):
                while (
                    message_count < _MAX_BATCH_MESSAGES
                    and (entry := self._entries.get_nowait()) is not None
                ):
                    batch.append(entry)
                    message_count += len(entry.messages)
            self._write(batch)
            if entry is not None:  # The inner loop did not meet the signal to stop.
                if self.pending_messages < _MAX_BATCH_MESSAGES and not self._closing:
                    time.sleep(_BATCH_PAUSE_S)
                entry = self._entries.get()

    def _write(self, batch: Sequence[BufferEntry]) -> None:
        """Writes a batch, and drops the requests that cannot be written.

        One bad request can make the whole batch fail. After a permanent error, this method
        therefore writes each request separately, and drops only the requests that fail again.
        """
        permanent_error = self._write_with_retries(batch)
        if permanent_error is None:
            return
        request_entries = [part for entry in batch for part in entry.split_by_request()]
        if len(request_entries) == 1:
            self._drop_rejected(request_entries[0], permanent_error)
        else:
            for request_entry in request_entries:
                self._write([request_entry])

    def _write_with_retries(self, batch: Sequence[BufferEntry]) -> Exception | None:
        """Writes a batch, and retries transient errors until `_give_up_at`.

        Returns a permanent error instead of raising it. None means that the caller has nothing left
        to do: the batch was written, or time has run out.
        """
        retry_delay = _FIRST_RETRY_DELAY_S
        outcome_unknown = False
        message_count = sum(len(each.messages) for each in batch)
        self.meter.oldest_accepted_at_s = batch[0].accepted_at
        while True:
            began = monotonic()
            try:
                # An earlier try might have committed, and the batch must not be written twice.
                if outcome_unknown and self._is_written(batch):
                    self._remove_from_pending(batch, persisted=message_count)
                else:
                    self._record_results(batch, self._store.run(self._build_operation(batch)))
                self._record_flush("success", message_count, began)
                if self._closing:  # Each successful write gives `flush_and_close` more time.
                    self._give_up_at = monotonic() + _CLOSE_TIMEOUT_S
                return None
            except (Unavailable, OutcomeUnknown) as error:
                self._record_flush("retry", message_count, began)
                outcome_unknown = outcome_unknown or isinstance(error, OutcomeUnknown)
                if monotonic() >= self._give_up_at:
                    # The batch stays in `pending_messages`, which `flush_and_close` logs as lost.
                    return None
                time.sleep(retry_delay)
                retry_delay = min(2 * retry_delay, _MAX_RETRY_DELAY_S)
            except Exception as error:
                self._record_flush("failed", message_count, began)
                return error

    def _record_flush(self, result: FlushResult, message_count: int, began: float) -> None:
        with self._lock:
            self.meter.record_flush(result, message_count, began)

    def _is_written(self, batch: Sequence[BufferEntry]) -> bool:
        """Returns whether the batch is in the database, after a commit with an unknown outcome.

        A batch is one transaction, so finding one of its messages is enough. However, a message
        with an idempotency key proves nothing, because an earlier request may have stored the same
        message. If every message has such a key, the result is False. Writing the batch again is
        then harmless, because the keys prevent duplicates.
        """
        for each in batch:
            for message in each.messages:
                if not message.idempotency_key:
                    with suppress(NotFound):
                        self._store.run(
                            delivery_status.get_message(each.topic.name, message.message_id)
                        )
                        return True
        return False

    def _build_operation(
        self, batch: Sequence[BufferEntry]
    ) -> Operation[Sequence[publishing.PublishResults]]:
        """Returns the transaction that publishes a batch. Consecutive entries with the same
        `_combine_key` are published together."""

        def create_steps() -> OperationSteps[Sequence[publishing.PublishResults]]:
            results: list[publishing.PublishResults] = []
            for _, combinable in groupby(batch, _combine_key):
                first, *others = combinable
                name = first.topic.name
                topic = yield from require_topic(name)
                if topic.uuid != first.topic.uuid:  # The topic was deleted and created again.
                    raise topic_not_found_error(name, queue=None)
                messages = [*first.messages]
                for each in others:
                    messages += each.messages
                publish = publishing.publish(
                    name,
                    messages,
                    max_bytes=self._max_message_bytes,
                    routes=first.routes,
                    all_or_none=False,
                    caller_waits=False,
                )
                results.append((yield from publish.create_steps()))
            return results

        return Operation(
            "publish", create_steps, estimated_bytes=sum(each.size_bytes for each in batch)
        )

    def _record_results(
        self, batch: Sequence[BufferEntry], results: Sequence[publishing.PublishResults]
    ) -> None:
        """Removes a committed batch from the buffer's totals, and logs its conflicts: the messages
        whose idempotency key belongs to a different message."""
        failed = sum(len(each.conflicts) for each in results)
        duplicate = sum(
            bool(published.duplicate) and index not in each.conflicts
            for each in results
            for index, published in enumerate(each)
        )
        persisted = sum(len(each.messages) for each in batch) - failed - duplicate
        self._remove_from_pending(batch, persisted=persisted, duplicate=duplicate, failed=failed)
        for each in results:
            for index in each.conflicts:
                LOGGER.warning(
                    "message %s was not published: its key belongs to another message",
                    each[index].message_id,
                )

    def _drop_rejected(self, entry: BufferEntry, error: Exception) -> None:
        self._remove_from_pending([entry], failed=len(entry.messages))
        LOGGER.error(
            "%d messages were not published to %r: %s",
            len(entry.messages),
            entry.topic.name,
            str(error) if isinstance(error, MqliteError) else type(error).__name__,
        )

    def _remove_from_pending(self, batch: Sequence[BufferEntry], **counts_by_result: int) -> None:
        """Subtracts a batch from the buffer's totals, and adds the numbers of persisted, duplicate
        and failed messages to the metrics."""
        with self._lock:
            for result, count in counts_by_result.items():
                self.meter.message_counts[result] += count
            for each in batch:
                self.pending_messages -= len(each.messages)
                self.pending_bytes -= each.size_bytes
