"""Request-reply (`mq.call`): sends a message and waits for the response in a temporary reply queue."""

from __future__ import annotations

import asyncio
import random
import re
import secrets
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from mqlite.api.messages import BaseMessage
from mqlite.clock import Clock
from mqlite.durations import to_ms
from mqlite.errors import CallFailed, Closed, InvalidArgument, MqliteError, NotFound
from mqlite.receiver.backoff import wait_until
from mqlite.receiver.frontend.receivers import AsyncReceiver, Receiver, receiver_on
from mqlite.receiver.options import ReceiverOptions
from mqlite.receiver.outcomes import InvalidPayload
from mqlite.receiver.payloads import decoded
from mqlite.receiver.replies import ERROR, PREFIX
from mqlite.runtime import forks
from mqlite.runtime.interrupts import InterruptibleEvent, undisturbed
from mqlite.serialization.decoders import decoder
from mqlite.types.messages import Body, SendFields
from mqlite.types.times import Duration

if TYPE_CHECKING:
    from mqlite.api.operations import AsyncBaseMQ, BaseHandle, BaseMQ

_INBOX: Final = re.compile(re.escape(PREFIX) + "[0-9a-f]{16}")
"""A queue of any other name is the program's own."""
_TICK: Final = 60
_KEPT: Final = "1h"
"""For so long its owner may be asleep, or cut off, before a queue counts as left behind."""
_AT_ONCE: Final = 100
_LOOKED_AT: Final = 20
"""How many queues of others are looked at, before one is made, for those that a crash has left."""


class Question:
    """A question under way. `came` is called when there is an answer."""

    def __init__(
        self, queue: str, timeout: Duration, kind: Any, clock: Clock, came: Callable[[], object]
    ) -> None:
        self.id = secrets.token_hex(16)
        self.timeout_ms = max(to_ms(timeout, "timeout"), 1)
        self.until = clock.elapsed() + self.timeout_ms
        self.answer: BaseMessage | BaseException | None = None
        self._queue = queue
        self._decode = None if kind is None else decoder(kind)
        self._came = came

    def answered(self, answer: BaseMessage | BaseException) -> None:
        self.answer = answer
        self._came()

    def fields(self, given: SendFields) -> dict[str, Any]:
        """What its message is sent with: nobody shall work on it when nobody waits any more."""
        if own := given.keys() & {"reply_to", "correlation_id", "ttl"}:
            raise InvalidArgument(f"{min(own)} cannot be passed to call(), which sets it")
        return {**given, "correlation_id": self.id, "ttl": f"{self.timeout_ms}ms"}

    def result(self) -> Any:
        """Raises TimeoutError, CallFailed, and what has ended the wait."""
        answer = self.answer
        if answer is None:
            limit = f"{self.timeout_ms / 1000:g} s"
            raise TimeoutError(f"no reply from {self._queue!r} within {limit}")
        if isinstance(answer, BaseException):
            raise answer
        if why := answer.properties.get(ERROR):
            raise CallFailed(f"the call to {self._queue!r} failed: {why}")
        if self._decode is None:
            return answer.json() if answer.content_type == "application/json" else answer.body
        try:
            return decoded(self._decode, answer)
        except InvalidPayload as error:
            raise CallFailed(
                f"the reply from {self._queue!r} does not match the expected type: {error}"
            ) from None


def call(
    mq: BaseMQ,
    inbox: Inbox,
    queue: str,
    body: Body,
    timeout: Duration,
    kind: Any,
    fields: SendFields,
) -> Any:
    """See `MQ.call`."""
    came = InterruptibleEvent()
    asked = Question(queue, timeout, kind, mq.clock, came.set)
    options = asked.fields(fields)
    with inbox.expecting(asked) as replies:
        mq.send(queue, body, reply_to=replies or undisturbed(inbox.open), **options)
        while asked.answer is None and mq.clock.elapsed() < asked.until:
            wait_until(mq.clock, asked.until, came)
    if forks.in_master():
        inbox.close()
    return asked.result()


async def call_async(
    mq: AsyncBaseMQ,
    inbox: Inbox,
    queue: str,
    body: Body,
    timeout: Duration,  # noqa: ASYNC109
    kind: Any,
    fields: SendFields,
) -> Any:
    """See `AsyncMQ.call`."""
    came = asyncio.Event()
    wake = partial(asyncio.get_running_loop().call_soon_threadsafe, came.set)
    clock = mq.clock
    asked = Question(queue, timeout, kind, clock, wake)
    options = asked.fields(fields)
    with inbox.expecting(asked) as replies:
        replies = replies or await asyncio.to_thread(inbox.open)
        await mq.send(queue, body, reply_to=replies, **options)
        while asked.answer is None and (left := asked.until - clock.elapsed()) > 0:
            await clock.wait_async(clock.now() + left, came)
    return asked.result()


class Inbox:
    """Where the answers to all calls of one handle arrive: a queue that is there while somebody
    calls.

    As long as its owner lives there is a message in it, the tick, which comes back every minute. So
    who finds such a queue empty knows that a crash has left it behind, and deletes it."""

    def __init__(self, mq: BaseHandle) -> None:
        forks.check()
        self._handle = mq
        self.reset()
        _inboxes.add(self)

    def reset(self) -> None:
        """Have no queue yet. So a forked child begins: the parent would take its answers."""
        self._receiver: Receiver | AsyncReceiver | None = None
        self._calls: dict[str, Question] = {}
        self._queue = ""
        self._used = False
        self._lock = threading.Lock()
        self._opening = threading.Lock()
        self._gone = InterruptibleEvent()

    @contextmanager
    def expecting(self, call: Question) -> Generator[str]:
        """Have the answer told to this call; yields the name of the queue, if there is one."""
        forks.check()
        with self._lock:
            self._calls[call.id] = call
            self._used = True
            queue = self._queue
        try:
            yield queue
        finally:
            with self._lock:
                self._calls.pop(call.id, None)

    def open(self) -> str:
        """The name of the queue, which is made if there is none."""
        with self._opening:
            if not self._queue:
                mq = self._handle.blocking()
                try:
                    self._queue = self._begin(mq)
                except BaseException:
                    mq.close()
                    raise
            return self._queue

    def close(self) -> None:
        """The handle is being closed. Waits a moment for the queue to be deleted."""
        forks.check()
        if self._queue and self._receiver is not None:
            self._receiver.abandon()
            self._gone.wait(1)

    def _begin(self, mq: BaseMQ) -> str:
        others = [each for each in mq.list_queues() if _INBOX.fullmatch(each.name)]
        for other in random.sample(others, min(len(others), _LOOKED_AT)):
            with suppress(MqliteError):  # it may be in use, or gone, by now
                if not mq.peek(other.name, max_messages=1):
                    mq.delete_queue(other.name, generation=other.generation)
        queue = _made(mq)
        self._gone.clear()
        options = ReceiverOptions(concurrency=_AT_ONCE, on_error=lambda error, message: None)
        self._receiver = receiver = receiver_on(self._handle, queue, options)
        arrived = partial(self._arrived, mq, queue)
        receiver.begin(arrived, partial(self._ended, mq, queue, receiver))
        return queue

    def _arrived(self, mq: BaseMQ, queue: str, message: BaseMessage) -> None:
        if not message.correlation_id:
            self._tick(mq, queue)
            return
        with self._lock:
            call = self._calls.pop(message.correlation_id, None)
        if call is not None:
            call.answered(message)

    def _tick(self, mq: BaseMQ, queue: str) -> None:
        """Go on, if anybody has called since the last one."""
        now = mq.clock.elapsed()
        with self._lock:
            # A caller who was interrupted may not have come to take his back.
            self._calls = {id: each for id, each in self._calls.items() if each.until > now}
            if not self._used and not self._calls and self._receiver is not None:
                self._receiver.stop()
                self._queue = ""
                return
            self._used = False
        mq.send(queue, delay=_TICK)

    def _ended(self, mq: BaseMQ, queue: str, receiver: Receiver | AsyncReceiver) -> None:
        """Nobody has called for a while, or answers cannot be received any more."""
        calls: list[Question] = []
        with self._lock:
            if self._queue == queue:
                self._queue = ""
                calls, self._calls = list(self._calls.values()), {}
        for call in calls:
            call.answered(receiver.error or Closed())
        with suppress(MqliteError):
            mq.delete_queue(queue, discard_messages=True)
        mq.close()
        self._gone.set()


def _made(mq: BaseMQ) -> str:
    """A new queue, with the tick in it."""
    while True:
        queue = PREFIX + secrets.token_hex(8)
        mq.create_queue(queue, default_ttl=_KEPT, dead_letter_on_expire=False)
        with suppress(NotFound):  # while it was empty somebody took it for left behind
            mq.send(queue, delay=_TICK)
            return queue


_inboxes: Final[WeakSet[Inbox]] = WeakSet()


def _reset_all() -> None:
    for inbox in _inboxes:
        inbox.reset()


def _close_all() -> None:
    for inbox in list(_inboxes):
        inbox.close()


forks.on_fork(_reset_all)
forks.before_patch(_close_all)
forks.on_patch(_reset_all)
