"""Batches an event loop's concurrent sends of one message each into one operation (transaction).

The overhead of an operation, which is a third of an HTTP request's cost at 64 connections, is then
paid only once. Each send still succeeds or fails independently.

- A `ResultSink` receives a result like a future.
- Routes say which of a topic's subscriptions accept a message.
- A conflict is the error of a message whose deduplication id or idempotency key belongs to a
  different message. It fails only that send.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import Context
from functools import partial
from typing import Any, Final, Self

import msgspec

from mqlite.embedded.sending import SendOperationBuilder, SendOrPublish, error_with_message_ids
from mqlite.engine.messages.routing import Routes, merge_routes
from mqlite.engine.messages.send import SequenceNumbers, estimate_bytes, fits_one_statement
from mqlite.engine.sizes import metadata_length
from mqlite.engine.steps import MergeSpec, Operation, OperationSteps
from mqlite.errors import InTransaction, MqliteError, OutcomeUnknown, Unavailable
from mqlite.requests.publishing import Publish
from mqlite.requests.sending import Send
from mqlite.runtime.lazy_imports import asyncio
from mqlite.stores.store import LockContended, Store
from mqlite.stores.tickets import ResultSink
from mqlite.types.messages import OutMessage

MAX_BATCH_MESSAGES: Final = 64
MAX_BATCH_BYTES: Final = 1024 * 1024


class BatchKey(msgspec.Struct, frozen=True):
    """What sends must have in common to share a batch.

    `name` is their queue or topic. `topic_identity` is `id(routes.topic)`, or 0 without routes. It
    keeps apart routes that were computed from different cached copies of a topic.
    """

    loop: asyncio.AbstractEventLoop | None
    request_type: type[SendOrPublish]
    name: str
    scheduled_at_ms: int
    ttl_ms: int
    topic_identity: int

    @classmethod
    def of(
        cls, loop: asyncio.AbstractEventLoop | None, request: SendOrPublish, routes: Routes | None
    ) -> Self:
        """Returns the key of a request. `loop` is None for a send from sync code."""
        topic_identity = 0 if routes is None else id(routes.topic)
        if isinstance(request, Publish):
            return cls(loop, Publish, request.topic, 0, 0, topic_identity)
        return cls(
            loop,
            Send,
            request.queue,
            request.scheduled_enqueue_time_ms,
            request.ttl_ms,
            topic_identity,
        )


class PendingSend(msgspec.Struct):
    """One message and the waiter for its result. `routes` is None for a queue, and can be None for
    a topic without filters."""

    message: OutMessage
    routes: Routes | None
    waiter: ResultSink


class SendBatch:
    """The sends of one loop iteration. The batch is itself the `ResultSink` for their shared operation:
    the store calls its `done`, `set_result` and `set_exception`, and it passes each outcome on to
    the waiter of the corresponding send."""

    def __init__(
        self, batcher: SendBatcher, request: SendOrPublish, sends: list[PendingSend]
    ) -> None:
        self.sends = sends
        self.free_messages = MAX_BATCH_MESSAGES
        """How many more messages the batch can take. `free_bytes` is the same for their size."""
        self.free_bytes = MAX_BATCH_BYTES
        self._started_sends: list[PendingSend] = []
        """The sends that were not canceled when the operation started, in the order of its
        results."""
        self._batcher = batcher
        self._request = request

    def has_room_for(self, message: OutMessage) -> bool:
        return self.free_messages > 0 and self.free_bytes >= len(message.body)

    def submit(self, *, skip_batching: bool = False) -> None:
        """Submits the batch to the store. Sends that are canceled before the operation starts are
        left out. `skip_batching` means that no other batch is expected in this loop iteration."""
        messages = [pending.message for pending in self.sends]
        size = estimate_bytes(messages)  # Their estimated bytes.
        # One send may need a lock that another transaction holds. With `several`, the store may
        # then report Contended instead of waiting, and `set_exception` retries each send alone.
        several = len(self.sends) > 1
        # `optimistic` says that one insert probably suffices, so SQLite first tries it without an
        # explicit transaction. `is_quick` allows the operation to run on the event loop's thread.
        optimistic = isinstance(self._request, Send) and self.sends[0].routes is None
        optimistic = optimistic and fits_one_statement(messages, size)
        operation = Operation(
            "send",
            self._start,
            estimated_bytes=size,
            combines_requests=several,
            is_quick=True,
            try_without_write_lock=optimistic,
        )
        try:
            self._batcher.store.submit(operation, self, is_only_request=skip_batching)
        except Exception as error:  # The senders must get any error, or they would wait forever.
            self._fail_all(error)

    def _start(self) -> OperationSteps[Any]:
        """Returns the operation's generator. The store calls this for each try."""
        self._started_sends = [pending for pending in self.sends if not pending.waiter.done()]
        sends = [(pending.message, pending.routes) for pending in self._started_sends]
        return self._batcher.build_operation(self._request, sends).create_steps()

    def done(self) -> bool:
        """Whether no sender is waiting for a result any more."""
        return all(pending.waiter.done() for pending in self.sends)

    def set_result(self, results: Any, /) -> None:
        # `Store.submit` delivers Contended as a result, not as an exception.
        if isinstance(results, LockContended):
            self.set_exception(results)
            return
        for index, conflict in results.conflicts.items():
            if not self._started_sends[index].waiter.done():
                self._started_sends[index].waiter.set_exception(conflict)
        for pending, result in zip(self._started_sends, results, strict=True):
            if not pending.waiter.done():
                pending.waiter.set_result([result])

    def set_exception(self, error: BaseException, /) -> None:
        """Retries each send separately if just one of them might have caused the error. Otherwise
        fails them all."""
        may_concern_one_send = isinstance(error, LockContended) or (
            isinstance(error, MqliteError)
            and not isinstance(error, Unavailable | OutcomeUnknown | InTransaction)
        )
        if not may_concern_one_send or len(self.sends) == 1:
            self._fail_all(error)
            return
        # Retry all sends concurrently. If they ran in sequence, their lock waits would add up.
        for pending in self.sends:
            if not pending.waiter.done():
                SendBatch(self._batcher, self._request, [pending]).submit()

    def _fail_all(self, error: BaseException) -> None:
        """Passes an error to all senders that are still waiting."""
        for pending in self.sends:
            if not pending.waiter.done():
                pending.waiter.set_exception(error_with_message_ids(error, [pending.message]))


class SendBatcher:
    """Collects each event loop's single sends into batches. A batch is submitted once the other
    callbacks of the current loop iteration have run."""

    def __init__(self, store: Store, sender: SendOperationBuilder) -> None:
        self.store = store
        self._sender = sender
        self._batches: dict[BatchKey, SendBatch] = {}

    async def send(self, request: SendOrPublish, routes: Routes | None) -> Any:
        """Sends a request's only message, and returns after the commit. The target must be a known
        queue, or a topic with `routes`. Raises the errors of the engine's `send`."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Any] = loop.create_future()
        self.add(loop, request, routes, future)
        return await future

    def add(
        self,
        loop: asyncio.AbstractEventLoop,
        request: SendOrPublish,
        routes: Routes | None,
        waiter: ResultSink,
    ) -> None:
        """Like `send`, but passes the result to `waiter` on the running `loop`. Raises Closed,
        InTransaction or WrongProcess directly."""
        self.store.check_usable()  # Raises those errors.
        [message] = request.messages
        key = BatchKey.of(loop, request, routes)
        batch = self._batches.get(key)
        if batch is None or not batch.has_room_for(message):
            batch = SendBatch(self, request, [])
            # The batch must not inherit a transaction or deadline from the first sender's context.
            loop.call_soon(self._begin, key, batch, context=Context())
            self._batches[key] = batch
        batch.sends.append(PendingSend(message, routes, waiter))
        # A message to a topic is stored once for each subscription that accepts it.
        batch.free_messages -= 1 if routes is None else max(len(routes.indexes_by_subscription), 1)
        batch.free_bytes -= len(message.body) + metadata_length(message)

    def _begin(self, key: BatchKey, batch: SendBatch) -> None:
        """Stops collecting sends for the batch, and submits it unless all its sends were
        canceled."""
        if self._batches.get(key) is batch:
            del self._batches[key]
        if not batch.done():
            batch.submit(skip_batching=not self._batches)

    def build_merge_spec(self, request: SendOrPublish, routes: Routes | None) -> MergeSpec:
        """Returns a `MergeSpec`, with which a store can batch this send with those of other threads.
        Its parts are the batch key, this send, and a function that builds the operation for a list
        of sends."""
        build_operation = partial(self._operation_with_separate_results, request)
        return MergeSpec(
            BatchKey.of(None, request, routes), (request.messages[0], routes), build_operation
        )

    def _operation_with_separate_results(
        self, request: SendOrPublish, sends: Sequence[tuple[OutMessage, Routes | None]]
    ) -> Operation[list[Any]]:
        """Returns an operation whose result has one item for each send: its conflict, or the result
        that it would have had alone."""
        combined = self.build_operation(request, sends)

        def start() -> OperationSteps[list[Any]]:
            results = yield from combined.create_steps()
            return [
                results.conflicts.get(index) or SequenceNumbers([result])
                for index, result in enumerate(results)
            ]

        return Operation("send", start, estimated_bytes=combined.estimated_bytes)

    def build_operation(
        self, request: SendOrPublish, sends: Sequence[tuple[OutMessage, Routes | None]]
    ) -> Operation[Any]:
        """Returns one operation for several sends. `request` is any one of their requests, and
        supplies the target and options."""
        messages = [message for message, _ in sends]
        routes = [each for _, each in sends if each is not None]
        return self._sender.build_operation(
            request, messages, merge_routes(routes) if routes else None, all_or_none=False
        )
