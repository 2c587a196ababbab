"""Batches the concurrent single sends of an event loop into one HTTP request.

The overhead of a request is then paid once. Each send still succeeds or fails alone: the broker
reports a result for each message, and if it refuses the whole request, each message is sent again
separately.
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
from mqlite.types.messages import OutMessage, texts_of

MOST: Final = 256
MOST_BYTES: Final = 1024 * 1024
MOST_REQUESTS: Final = 2
"""Under way for one destination: while the broker works on one the next is made."""

_MESSAGE_BYTES: Final = 100
_REFUSED_FOR_ONE: Final = (
    DedupConflict,
    GroupRequired,
    InvalidArgument,
    MessageTooLarge,
    Unsupported,
)
"""What may be due to one of the messages. Everything else would be said to each of them."""


class LaneKey(msgspec.Struct, frozen=True):
    """What sends must have in common to be one request: their kind among it, `at` in epoch ms."""

    kind: type[Send]
    queue: str
    at: int
    ttl_ms: int


class QueuedSend(msgspec.Struct):
    """One send, its size on the wire, and who waits for its number."""

    message: OutMessage
    size: int
    future: asyncio.Future[int]


class Lane:
    """The sends to one destination that wait for a request."""

    def __init__(self) -> None:
        self.waiting: deque[QueuedSend] = deque()
        self.requests = 0
        self.scheduled = False

    async def wait_a_round(self) -> None:
        """No request begins meanwhile."""
        self.scheduled = True
        try:
            await asyncio.sleep(0)
        finally:
            self.scheduled = False

    async def carry(self, request: Awaitable[list[int]]) -> list[int]:
        self.requests += 1
        try:
            return await request
        finally:
            self.requests -= 1


class RequestGathering:
    """Makes requests of sends. Belongs to one event loop."""

    def __init__(self, do: Callable[[Request[Any]], Awaitable[Any]]) -> None:
        """`do` carries out a request."""
        self._do = do
        self._lanes: dict[LaneKey, Lane] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._lacks_results = False

    async def send(self, request: Send) -> list[int]:
        """Send the one message of a request; answers its number.

        A send that is cancelled before its request was made is not sent; after that it may
        be. The others are not disturbed.
        """
        loop = asyncio.get_running_loop()
        [message] = request.messages
        destination = LaneKey(
            type(request), request.queue, request.scheduled_enqueue_time_ms, request.ttl_ms
        )
        lane = self._lanes.get(destination)
        if lane is not None:
            single = _queued(message, loop)
            lane.waiting.append(single)
            self._go_on(loop, destination, lane)
            return [await single.future]
        # The first waits a round for company. Without any, its request needs no task of its own.
        lane = self._lanes[destination] = Lane()
        try:
            await lane.wait_a_round()
            if not lane.waiting:
                return await lane.carry(self._do(request))
            single = _queued(message, loop)
            lane.waiting.appendleft(single)
        finally:
            self._go_on(loop, destination, lane)
        return [await single.future]

    async def settle(self) -> None:
        """Wait for the requests under way."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def _go_on(self, loop: asyncio.AbstractEventLoop, destination: LaneKey, lane: Lane) -> None:
        """Begin a request at the end of the loop's present round, so that everybody who sends
        in it is there; or forget a lane that is idle."""
        if lane.scheduled or lane.requests >= MOST_REQUESTS:
            return
        if lane.waiting:
            lane.scheduled = True
            # Not in the context of whoever came first: that is nobody else's.
            loop.call_soon(self._begin, loop, destination, lane, context=Context())
        elif not lane.requests:
            del self._lanes[destination]

    def _begin(self, loop: asyncio.AbstractEventLoop, destination: LaneKey, lane: Lane) -> None:
        lane.scheduled = False
        singles = self._take(lane)
        if not singles:
            self._go_on(loop, destination, lane)
            return
        lane.requests += 1
        task = loop.create_task(self._send(destination, singles))
        self._tasks.add(task)

        def done(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            lane.requests -= 1
            self._go_on(loop, destination, lane)

        task.add_done_callback(done)
        self._go_on(loop, destination, lane)

    def _take(self, lane: Lane) -> list[QueuedSend]:
        """The next request's sends, in the order they came, without those whose sender has
        gone."""
        singles: list[QueuedSend] = []
        room = MOST_BYTES
        while lane.waiting and len(singles) < MOST:
            single = lane.waiting[0]
            if single.future.done():
                lane.waiting.popleft()
                continue
            if singles and (single.size > room or self._alone(single) or self._alone(singles[0])):
                break
            room -= single.size
            singles.append(lane.waiting.popleft())
        return singles

    def _alone(self, single: QueuedSend) -> bool:
        """Without `results` a conflict of ids could not be told from a topic's 0."""
        return self._lacks_results and single.message.message_id != ""

    async def _send(self, destination: LaneKey, singles: list[QueuedSend]) -> None:
        try:
            if len(singles) == 1:
                await self._send_alone(destination, singles[0])
                return
            outcomes = await self._request(destination, singles, results=not self._lacks_results)
        except UnknownField as error:
            self._lacks_results = self._lacks_results or error.field == "results"
            await self._one_by_one(destination, singles)
        except _REFUSED_FOR_ONE:
            await self._one_by_one(destination, singles)
        except BaseException as error:
            for single in singles:
                _tell(single, error)
        else:
            for single, outcome in zip(singles, outcomes, strict=True):
                _tell(single, outcome)

    async def _one_by_one(self, destination: LaneKey, singles: Sequence[QueuedSend]) -> None:
        for single in singles:
            if not single.future.done():
                await self._send_alone(destination, single)

    async def _send_alone(self, destination: LaneKey, single: QueuedSend) -> None:
        try:
            [outcome] = await self._request(destination, [single], results=False)
        except BaseException as error:
            _tell(single, error)
        else:
            _tell(single, outcome)

    async def _request(
        self, destination: LaneKey, singles: Sequence[QueuedSend], *, results: bool
    ) -> list[Any]:
        kind, queue, at, ttl_ms = msgspec.structs.astuple(destination)
        request = kind(
            queue=queue,
            messages=[single.message for single in singles],
            scheduled_enqueue_time_ms=at,
            ttl_ms=ttl_ms,
            results=results,
        )
        answered: list[Any] = await self._do(request)
        return answered


def _tell(single: QueuedSend, outcome: Any) -> None:
    if single.future.done():
        return
    if isinstance(outcome, BaseException):
        single.future.set_exception(outcome)
    else:
        single.future.set_result(outcome)


def _queued(message: OutMessage, loop: asyncio.AbstractEventLoop) -> QueuedSend:
    return QueuedSend(message, _size(message), loop.create_future())


def _size(message: OutMessage) -> int:
    """About what the message takes in a request."""
    properties = sum(len(key) + len(value) for key, value in message.properties.items())
    return (
        len(message.body) * 4 // 3 + sum(map(len, texts_of(message))) + properties + _MESSAGE_BYTES
    )
