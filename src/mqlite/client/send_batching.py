"""Batches the concurrent single sends of an event loop into one HTTP request.

The overhead of a request is then paid once. Each send still succeeds or fails alone: the broker
reports a result for each message, and if it refuses the whole request, each message is sent again
separately.

Sends can share a request if they have the same destination (`SendDestination`): the same queue and options.
A lane holds the sends that are waiting for one destination.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context
from typing import Any, Final

import msgspec

from mqlite.client.call import UnknownField
from mqlite.errors import (
    DedupConflict,
    GroupRequired,
    InvalidArgument,
    MessageTooLarge,
    Unsupported,
)
from mqlite.requests.base import Request
from mqlite.requests.sending import Send
from mqlite.types.messages import OutMessage, get_text_fields

MAX_BATCH_MESSAGES: Final = 256
MAX_BATCH_BYTES: Final = 1024 * 1024
MAX_REQUESTS_PER_DESTINATION: Final = 2
"""The limit on concurrent requests for one destination. With two, the client can build the next
request while the broker works on the first."""

_MESSAGE_OVERHEAD_BYTES: Final = 100
_PER_MESSAGE_ERRORS: Final = (
    DedupConflict,
    GroupRequired,
    InvalidArgument,
    MessageTooLarge,
    Unsupported,
)
"""Errors that a single message of a batch may have caused. Any other error applies to all of
them."""


class SendDestination(msgspec.Struct, frozen=True):
    """The destination of a send. Sends with equal destinations can share a request."""

    kind: type[Send]
    queue: str
    scheduled_at_ms: int
    ttl_ms: int


class QueuedSend(msgspec.Struct):
    """One message, its size in the request, and the future for its sequence number."""

    message: OutMessage
    size_bytes: int
    future: asyncio.Future[int]


class DestinationBacklog:
    """The sends to one destination that wait to be batched, and the number of its requests in
    progress."""

    def __init__(self) -> None:
        self.waiting: deque[QueuedSend] = deque()
        self.active_request_count = 0
        """The number of this lane's requests that are in progress."""
        self.is_request_pending = False
        """Whether this lane is about to start a request. `RequestBatcher._schedule` schedules no
        other request meanwhile."""

    async def wait_one_iteration(self) -> None:
        """Lets the event loop run for one iteration, during which this lane starts no request."""
        self.is_request_pending = True
        try:
            await asyncio.sleep(0)
        finally:
            self.is_request_pending = False

    async def track(self, request: Awaitable[list[int]]) -> list[int]:
        """Awaits a request, and counts it as in progress meanwhile."""
        self.active_request_count += 1
        try:
            return await request
        finally:
            self.active_request_count -= 1


class RequestBatcher:
    """Batches single sends into requests. Use it from one event loop only."""

    def __init__(self, do: Callable[[Request[Any]], Awaitable[Any]]) -> None:
        """`do` sends a request to the broker and returns its result."""
        self._send_request = do
        self._lanes: dict[SendDestination, DestinationBacklog] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._broker_lacks_results = False
        """Whether the broker has turned out to be too old to report a result for each message."""

    async def send(self, request: Send) -> list[int]:
        """Sends a request's only message, and returns a list with its sequence number.

        If the send is canceled before its batch starts, the message is not sent. If it is canceled
        later, the message may be sent. The other sends of the batch are not affected.
        """
        loop = asyncio.get_running_loop()
        [message] = request.messages
        destination = SendDestination(
            type(request), request.queue, request.scheduled_enqueue_time_ms, request.ttl_ms
        )
        lane = self._lanes.get(destination)
        if lane is not None:
            queued = _new_queued_send(message, loop)
            lane.waiting.append(queued)
            self._schedule(loop, destination, lane)
            return [await queued.future]
        # This is the lane's first send. It waits one loop iteration for other sends. If none come,
        # the calling task sends the request itself, which saves creating a task.
        lane = self._lanes[destination] = DestinationBacklog()
        try:
            await lane.wait_one_iteration()
            if not lane.waiting:
                return await lane.track(self._send_request(request))
            queued = _new_queued_send(message, loop)
            lane.waiting.appendleft(queued)  # This send came before those that are waiting.
        finally:
            # Start the waiting sends or remove the idle lane, even if this send was canceled.
            self._schedule(loop, destination, lane)
        return [await queued.future]

    async def wait_idle(self) -> None:
        """Waits for the requests in progress."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def _schedule(
        self,
        loop: asyncio.AbstractEventLoop,
        destination: SendDestination,
        lane: DestinationBacklog,
    ) -> None:
        """Schedules a request for the end of the current loop iteration, so that it includes all
        sends of that iteration. Removes the lane if it is idle."""
        if lane.is_request_pending or lane.active_request_count >= MAX_REQUESTS_PER_DESTINATION:
            return
        if lane.waiting:
            lane.is_request_pending = True
            # Use an empty context, because the first sender's context must not apply to the others.
            loop.call_soon(self._begin, loop, destination, lane, context=Context())
        elif not lane.active_request_count:
            del self._lanes[destination]

    def _begin(
        self,
        loop: asyncio.AbstractEventLoop,
        destination: SendDestination,
        lane: DestinationBacklog,
    ) -> None:
        """Starts a task that sends the lane's next batch."""
        lane.is_request_pending = False
        batch = self._take_batch(lane)
        if not batch:
            self._schedule(loop, destination, lane)
            return
        lane.active_request_count += 1
        task = loop.create_task(self._send(destination, batch))
        self._tasks.add(task)

        def done(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            lane.active_request_count -= 1
            self._schedule(loop, destination, lane)

        task.add_done_callback(done)
        self._schedule(loop, destination, lane)

    def _take_batch(self, lane: DestinationBacklog) -> list[QueuedSend]:
        """Removes and returns the sends for the next request, in order. Canceled sends are
        skipped."""
        batch: list[QueuedSend] = []
        free_bytes = MAX_BATCH_BYTES
        while lane.waiting and len(batch) < MAX_BATCH_MESSAGES:
            queued = lane.waiting[0]
            if queued.future.done():
                lane.waiting.popleft()
                continue
            if batch and (
                queued.size_bytes > free_bytes
                or self._needs_own_request(queued)
                or self._needs_own_request(batch[0])
            ):
                break
            free_bytes -= queued.size_bytes
            batch.append(lane.waiting.popleft())
        return batch

    def _needs_own_request(self, queued: QueuedSend) -> bool:
        """Whether a message needs a request of its own, because it has an id and the broker is too
        old to report per-message results.

        Such a broker returns 0 both for an id conflict and for a message that no subscription
        accepted, so within a batch the client could not tell the two apart.
        """
        return self._broker_lacks_results and queued.message.message_id != ""

    async def _send(self, destination: SendDestination, batch: list[QueuedSend]) -> None:
        """Sends a batch, and resolves the future of each send. If the broker refuses the request
        for an unknown field, or with an error that a single message may have caused, the messages
        are sent again one by one."""
        try:
            if len(batch) == 1:
                await self._send_alone(destination, batch[0])
                return
            outcomes = await self._request(
                destination, batch, results=not self._broker_lacks_results
            )
        except UnknownField as error:
            self._broker_lacks_results = self._broker_lacks_results or error.field == "results"
            await self._send_one_by_one(destination, batch)
        except _PER_MESSAGE_ERRORS:
            await self._send_one_by_one(destination, batch)
        except BaseException as error:
            for queued in batch:
                _resolve(queued, error)
        else:
            for queued, outcome in zip(batch, outcomes, strict=True):
                _resolve(queued, outcome)

    async def _send_one_by_one(
        self, destination: SendDestination, batch: Sequence[QueuedSend]
    ) -> None:
        for queued in batch:
            if not queued.future.done():
                await self._send_alone(destination, queued)

    async def _send_alone(self, destination: SendDestination, queued: QueuedSend) -> None:
        try:
            [outcome] = await self._request(destination, [queued], results=False)
        except BaseException as error:
            _resolve(queued, error)
        else:
            _resolve(queued, outcome)

    async def _request(
        self, destination: SendDestination, batch: Sequence[QueuedSend], *, results: bool
    ) -> list[Any]:
        """Sends the batch as one request, and returns each message's sequence number. With
        `results`, the broker reports a message's own error in place of its number."""
        kind, queue, scheduled_at_ms, ttl_ms = msgspec.structs.astuple(destination)
        request = kind(
            queue=queue,
            messages=[queued.message for queued in batch],
            scheduled_enqueue_time_ms=scheduled_at_ms,
            ttl_ms=ttl_ms,
            results=results,
        )
        outcomes: list[Any] = await self._send_request(request)
        return outcomes


def _resolve(queued: QueuedSend, outcome: Any) -> None:
    if queued.future.done():
        return
    if isinstance(outcome, BaseException):
        queued.future.set_exception(outcome)
    else:
        queued.future.set_result(outcome)


def _new_queued_send(message: OutMessage, loop: asyncio.AbstractEventLoop) -> QueuedSend:
    return QueuedSend(message, _size(message), loop.create_future())


def _size(message: OutMessage) -> int:
    """Estimates the size of a message in a request, where its body is base64."""
    properties = sum(len(key) + len(value) for key, value in message.properties.items())
    return (
        len(message.body) * 4 // 3
        + sum(map(len, get_text_fields(message)))
        + properties
        + _MESSAGE_OVERHEAD_BYTES
    )
