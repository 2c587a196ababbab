"""Batches the concurrent single sends of an event loop into one engine operation.

The overhead of an operation is then paid once (a third of a request over HTTP with 64 connections).
Each send still succeeds or fails alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import Context
from functools import partial
from typing import Any, Final, Self

import msgspec

from mqlite.embedded.sending import Outgoing, Sender, as_told
from mqlite.engine.messages.routing import Routes, merged
from mqlite.engine.messages.send import SequenceNumbers, fits_one_statement, weight
from mqlite.engine.sizes import metadata_length
from mqlite.engine.steps import Merge, Operation, Steps
from mqlite.errors import InTransaction, MqliteError, OutcomeUnknown, Unavailable
from mqlite.requests.publishing import Publish
from mqlite.requests.sending import Send
from mqlite.runtime.lazy_imports import asyncio
from mqlite.stores.futures import Waiter
from mqlite.stores.store import Contended, Store
from mqlite.types.messages import OutMessage

MOST: Final = 64
MOST_BYTES: Final = 1024 * 1024


class BatchKey(msgspec.Struct, frozen=True):
    """What sends must have in common to be one operation; `topic` is the identity of what
    they were routed by."""

    loop: asyncio.AbstractEventLoop | None
    kind: type[Outgoing]
    name: str
    at: int
    ttl_ms: int
    topic: int

    @classmethod
    def of(
        cls, loop: asyncio.AbstractEventLoop | None, request: Outgoing, routes: Routes | None
    ) -> Self:
        """That of a request; without a loop for those of threads."""
        topic = 0 if routes is None else id(routes.topic)
        if isinstance(request, Publish):
            return cls(loop, Publish, request.topic, 0, 0, topic)
        return cls(
            loop, Send, request.queue, request.scheduled_enqueue_time_ms, request.ttl_ms, topic
        )


class PendingSend(msgspec.Struct):
    """One send, and who waits for its number; no routes if it goes to a queue."""

    message: OutMessage
    routes: Routes | None
    waiter: Waiter


class SendBatch:
    """Sends of one round of the loop, and who waits for their operation. Where one of them is
    refused, each is sent alone."""

    def __init__(self, gathering: Gathering, request: Outgoing, sends: list[PendingSend]) -> None:
        self.sends = sends
        self.room = MOST
        self.room_bytes = MOST_BYTES
        self._wanted: list[PendingSend] = []
        self._gathering = gathering
        self._request = request

    def takes(self, message: OutMessage) -> bool:
        """Whether there is room for it."""
        return self.room > 0 and self.room_bytes >= len(message.body)

    def begin(self, *, alone: bool = False) -> None:
        """Send what is still waited for when the writer begins, as the request of one of them
        says, and tell each sender. For `alone` see `Store.submit`."""
        messages = [single.message for single in self.sends]
        size = weight(messages)
        several = len(self.sends) > 1
        optimistic = isinstance(self._request, Send) and self.sends[0].routes is None
        optimistic = optimistic and fits_one_statement(messages, size)
        operation = Operation(
            "send", self._start, size=size, several=several, brief=True, optimistic=optimistic
        )
        try:
            self._gathering.store.submit(operation, self, alone=alone)
        except Exception as error:  # whatever it is, they wait
            self._tell(error)

    def _start(self) -> Steps[Any]:
        self._wanted = [single for single in self.sends if not single.waiter.done()]
        sending = [(single.message, single.routes) for single in self._wanted]
        return self._gathering.operation(self._request, sending).start()

    def done(self) -> bool:
        return all(single.waiter.done() for single in self.sends)

    def set_result(self, sent: Any, /) -> None:
        if isinstance(sent, Contended):
            self.set_exception(sent)
            return
        for index, conflict in sent.conflicts.items():
            if not self._wanted[index].waiter.done():
                self._wanted[index].waiter.set_exception(conflict)
        for single, answer in zip(self._wanted, sent, strict=True):
            if not single.waiter.done():
                single.waiter.set_result([answer])

    def set_exception(self, error: BaseException, /) -> None:
        refused = isinstance(error, Contended) or (
            isinstance(error, MqliteError)
            and not isinstance(error, Unavailable | OutcomeUnknown | InTransaction)
        )
        if not refused or len(self.sends) == 1:
            self._tell(error)
            return
        # All at once: in turn, the last would wait as often as there are others.
        for single in self.sends:
            if not single.waiter.done():
                SendBatch(self._gathering, self._request, [single]).begin()

    def _tell(self, error: BaseException) -> None:
        """Tell those who still wait."""
        for single in self.sends:
            if not single.waiter.done():
                single.waiter.set_exception(as_told(error, [single.message]))


class Gathering:
    """Gathers single sends of each event loop, from the moment one comes until the loop's
    other callbacks of that round have run."""

    def __init__(self, store: Store, sender: Sender) -> None:
        self.store = store
        self._sender = sender
        self._batches: dict[BatchKey, SendBatch] = {}

    async def send(self, request: Outgoing, routes: Routes | None) -> Any:
        """Send the one message of a request to what is known to be a queue, or a topic that has
        been routed by; durable when it returns. Raises as the operation `send`."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Any] = loop.create_future()
        self.add(loop, request, routes, future)
        return await future

    def add(
        self,
        loop: asyncio.AbstractEventLoop,
        request: Outgoing,
        routes: Routes | None,
        waiter: Waiter,
    ) -> None:
        """`send` for a waiter, who is told on the running `loop`. Raises where nothing can be
        sent from here now: Closed, InTransaction, WrongProcess."""
        self.store.admit()
        [message] = request.messages
        destination = BatchKey.of(loop, request, routes)
        batch = self._batches.get(destination)
        if batch is None or not batch.takes(message):
            batch = SendBatch(self, request, [])
            # Not in the first sender's context: that may hold a transaction or a deadline.
            loop.call_soon(self._begin, destination, batch, context=Context())
            self._batches[destination] = batch
        batch.sends.append(PendingSend(message, routes, waiter))
        batch.room -= 1 if routes is None else max(len(routes.accepted), 1)
        batch.room_bytes -= len(message.body) + metadata_length(message)

    def _begin(self, destination: BatchKey, batch: SendBatch) -> None:
        if self._batches.get(destination) is batch:
            del self._batches[destination]
        if not batch.done():
            batch.begin(alone=not self._batches)

    def merge(self, request: Outgoing, routes: Routes | None) -> Merge:
        """How a store makes one operation of single sends that threads make at the same moment."""
        each = partial(self._each, request)
        return Merge(BatchKey.of(None, request, routes), (request.messages[0], routes), each)

    def _each(
        self, request: Outgoing, sends: Sequence[tuple[OutMessage, Routes | None]]
    ) -> Operation[list[Any]]:
        together = self.operation(request, sends)

        def start() -> Steps[list[Any]]:
            sent = yield from together.start()
            return [
                sent.conflicts.get(index) or SequenceNumbers([each])
                for index, each in enumerate(sent)
            ]

        return Operation("send", start, size=together.size)

    def operation(
        self, request: Outgoing, sends: Sequence[tuple[OutMessage, Routes | None]]
    ) -> Operation[Any]:
        """Send them as the `request` of one of them says."""
        messages = [message for message, _ in sends]
        routes = [each for _, each in sends if each is not None]
        return self._sender.operation(
            request, messages, merged(routes) if routes else None, together=False
        )
