"""The handles of a queue, sync (`MQ`) and async (`AsyncMQ`): the operations of `mqlite.api`, and
receivers and workers.

In-process queues and clients of a broker are both, raise the same errors, and differ in what they
`do` with a request; so a program moves from one to the other by changing how it opens the queue.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable
from contextlib import AbstractContextManager
from functools import cached_property
from typing import (
    TYPE_CHECKING,
    Any,
    TypeVar,
    Unpack,
    overload,
)

from mqlite.api.messages import AsyncMessage, Message
from mqlite.api.operations import (
    AsyncBaseMQ,
    BaseHandle,
    BaseMQ,
)
from mqlite.runtime.lazy_imports import asyncio
from mqlite.types.messages import Body, SendFields
from mqlite.types.times import Duration

if TYPE_CHECKING:
    from mqlite.receiver.claims import AsyncDelivery, Delivery
    from mqlite.receiver.frontend.declared import Declare, DeclareAny, DeclareBatch
    from mqlite.receiver.frontend.receivers import AsyncReceiver, Receiver
    from mqlite.receiver.frontend.request_reply import Inbox
    from mqlite.receiver.frontend.workers import Workers
    from mqlite.receiver.options import ReceiverOptions, RunOptions
    from mqlite.receiver.reports import OnError

T = TypeVar("T")


class Handle(BaseHandle):
    """What sync and async handles share."""

    @abstractmethod
    def blocking(self) -> MQ:
        """A sync handle on the same queue, for threads. Close it separately."""

    @cached_property
    def _inbox(self) -> Inbox:
        from mqlite.receiver.frontend.request_reply import Inbox

        return Inbox(self)

    @cached_property
    def workers(self) -> Workers:
        """The handlers declared with `worker`."""
        from mqlite.receiver.frontend.workers import Workers

        return Workers()

    @overload
    def worker(
        self, queue: str, *, type: type[T], batch: int, **options: Unpack[RunOptions]
    ) -> DeclareBatch[T]: ...

    @overload
    def worker(self, queue: str, *, type: type[T], **options: Unpack[RunOptions]) -> Declare[T]: ...

    @overload
    def worker(self, queue: str, **options: Unpack[ReceiverOptions]) -> DeclareAny: ...

    def worker(self, queue: str, **options: Unpack[ReceiverOptions]) -> Any:
        """Declare the decorated function the handler of a queue; the options are those of
        `receiver`. `run_workers` runs it. Raises InvalidArgument."""
        return self.workers.worker(queue, **options)


class MQ(BaseMQ, Handle):
    """A queue handle for sync callers. Safe to share between threads.

    Every call can raise InvalidArgument, Unavailable, and Closed after `close()`. Each method lists
    its other errors.
    """

    def _end_calls(self) -> None:
        """Before the handle is closed: nobody waits for answers any more."""
        if "_inbox" in vars(self):
            self._inbox.close()

    def keeping(
        self, messages: Iterable[Message], *, on_error: OnError | None = None
    ) -> AbstractContextManager[list[Delivery]]:
        """Renew the leases of one queue's received messages in the background, until the `with`
        block ends. Leaving the block does not wait.

        Yields the messages with a `lost` attribute; once it is true, their methods raise LockLost.
        A failed renewal is retried while the lease lasts, and is logged or passed to
        `on_error(error, None)`. Raises InvalidArgument for messages from several queues, or without
        a lease.
        """
        from mqlite.receiver.dispatcher.lease_renewal import keeping

        return keeping(self, messages, on_error)

    def call(
        self,
        queue: str,
        body: Body = b"",
        *,
        timeout: Duration = 30,
        type: Any = None,
        **fields: Unpack[SendFields],
    ) -> Any:
        """Send a message, with the fields of `send`, and wait for its handler's return value.

        The reply is JSON, decoded to `type` if given. No handler starts on the message after the
        `timeout`. Raises TimeoutError, CallFailed if the message is dead-lettered, and what `send`
        raises.
        """
        from mqlite.receiver.frontend.request_reply import call

        return call(self, self._inbox, queue, body, timeout, type, fields)

    def receiver(self, queue: str, **options: Unpack[ReceiverOptions]) -> Receiver:
        """A consumer that claims, renews and settles automatically. Options:

        - `concurrency`: maximum concurrent handlers, 1 by default; `prefetch`: how many
          messages may be claimed before there is a handler for them, by default as many as are
          handled in 50 ms, up to 512.
        - `batch`: the handler takes a list of up to this many messages; `batch_wait`: how long the
          first of them waits for the others, 0 by default.
        - `type`: what the JSON body is decoded to before the handler gets it; a body that
          does not fit is dead-lettered.
        - `timeout`: how long a handler may take before it fails. An async handler is canceled. A
          sync one cannot be stopped: it keeps its thread, and another one takes its place.
        - `auto_renew`: renew leases while handlers run, by default.
        - `retry_delay`: before the next delivery after a handler has failed, a duration or
          a function of the message; by default the queue's retry policy decides.
        - `drain_timeout`: how long handlers may take to finish when it stops, 30 s.
        - `tracebacks`: whether a failed attempt is stored with its traceback; by default it is.
        - `grace`, `weight`: for `mqlite worker` and `Workers`, see there.
        - `wait`: the length of one long poll, 20 s.
        - `on_error`: called with each failure, and the message or None, one at a time;
          without it they are logged.

        Raises InvalidArgument."""
        from mqlite.receiver.frontend.receivers import Receiver

        return Receiver(self, queue, options)

    def run_workers(self, *, handle_signals: bool = True) -> bool:
        """Run everything declared with `worker` until SIGINT, SIGTERM or a permanent error; see
        `Receiver.run`."""
        return self.workers.run(self, handle_signals=handle_signals)


class AsyncMQ(AsyncBaseMQ, Handle):
    """A queue handle for async callers; the operations of `MQ`, awaited."""

    async def _end_calls(self) -> None:
        """Before the handle is closed: nobody waits for answers any more."""
        if "_inbox" in vars(self):
            await asyncio.to_thread(self._inbox.close)

    def keeping(
        self, messages: Iterable[AsyncMessage], *, on_error: OnError | None = None
    ) -> AbstractContextManager[list[AsyncDelivery]]:
        """`MQ.keeping`, also with a plain `with` block. Renewals do not wait for the event loop."""
        from mqlite.receiver.dispatcher.lease_renewal import keeping_async

        return keeping_async(self, messages, on_error)

    async def call(
        self,
        queue: str,
        body: Body = b"",
        *,
        timeout: Duration = 30,  # noqa: ASYNC109
        type: Any = None,
        **fields: Unpack[SendFields],
    ) -> Any:
        """`MQ.call`."""
        from mqlite.receiver.frontend.request_reply import call_async

        return await call_async(self, self._inbox, queue, body, timeout, type, fields)

    def receiver(self, queue: str, **options: Unpack[ReceiverOptions]) -> AsyncReceiver:
        """`MQ.receiver`, whose handler may be a coroutine function."""
        from mqlite.receiver.frontend.receivers import AsyncReceiver

        return AsyncReceiver(self, queue, options)

    async def run_workers(self, *, handle_signals: bool = False) -> bool:
        """Run everything declared with `worker` until a permanent error, cancellation or, if they
        are handled, SIGINT or SIGTERM; see `AsyncReceiver.run`."""
        return await self.workers.run_async(self, handle_signals=handle_signals)
