"""Handlers that are declared by the name of their queue where they are written, sent to by a call of
theirs, and run together."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Iterator
from functools import cached_property, partial, update_wrapper
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    ParamSpec,
    Protocol,
    TypeVar,
    Unpack,
    overload,
)

from mqlite.cron import Cron
from mqlite.durations import Duration, When
from mqlite.errors import InvalidArgument
from mqlite.jobs import Job, OutJob
from mqlite.model import MessageFields
from mqlite.receiver.options import ReceiverOptions, RunOptions, read_options
from mqlite.receiver.outcomes import H, Handler
from mqlite.receiver.payloads import annotated_payload, is_async, preparing_for
from mqlite.receiver.receivers import AsyncReceiver, Receiver, check_async, check_sync, receiver_on
from mqlite.receiver.reports import Counts, log
from mqlite.receiver.schedules import PREFIX, CronFunction, cron_handler, establish, module_of
from mqlite.receiver.shutdown import Begin, run_together, run_together_async
from mqlite.receiver.signatures import returned
from mqlite.requests import base, jobs, sending
from mqlite.requests.jobs import JobOptions, JobRef
from mqlite.requests.schedules import schedule_config
from mqlite.schedules import ScheduleSettings
from mqlite.serialization.decoders import decoder
from mqlite.serialization.encoders import to_json_for

if TYPE_CHECKING:
    from mqlite.api.operations import AsyncBaseMQ, AsyncSending, BaseMQ, Sending

A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
T = TypeVar("T")


class SendOptions(MessageFields, total=False):
    """What `send` takes beside what is sent."""

    at: When | None
    delay: Duration | None
    ttl: Duration | None


class CallOptions(MessageFields, total=False):
    """What `call` takes beside what is sent."""

    timeout: Duration


class Worker(partial[Any], Generic[T, P, R_co]):
    """A declared handler: the function as it was, which knows its `queue`, and can be sent to.

    What it is sent travels as JSON. A value that its `type` would reject or change is refused with
    InvalidArgument. `mq` is any handle, also a transaction or an outbox; with an
    async one the answer is awaited."""

    queue: str
    options: ReceiverOptions

    if TYPE_CHECKING:

        def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...

    @overload
    def send(self, mq: Sending, value: T, /, **options: Unpack[SendOptions]) -> int: ...
    @overload
    def send(
        self, mq: AsyncSending, value: T, /, **options: Unpack[SendOptions]
    ) -> Awaitable[int]: ...
    def send(self, mq: Any, value: T, /, **options: Unpack[SendOptions]) -> Any:
        """`mq.send` of a value to the queue of this handler, with the same options."""
        return mq.send(self.queue, json=self._checked(value), **options)

    @overload
    def send_batch(
        self, mq: Sending, values: Iterable[T], /, **options: Unpack[SendOptions]
    ) -> list[int]: ...
    @overload
    def send_batch(
        self, mq: AsyncSending, values: Iterable[T], /, **options: Unpack[SendOptions]
    ) -> Awaitable[list[int]]: ...
    def send_batch(self, mq: Any, values: Iterable[T], /, **options: Any) -> Any:
        """`send` for several values, in one transaction; the options are those of each."""
        when = {name: options.pop(name) for name in ("at", "delay", "ttl") if name in options}
        messages = [sending.message(json=self._checked(value), **options) for value in values]
        return mq.send_batch(self.queue, messages, **when)

    @overload
    def call(
        self: Worker[T, P, Coroutine[Any, Any, A]],
        mq: BaseMQ,
        value: T,
        /,
        **options: Unpack[CallOptions],
    ) -> A: ...
    @overload
    def call(
        self: Worker[T, P, Coroutine[Any, Any, A]],
        mq: AsyncBaseMQ,
        value: T,
        /,
        **options: Unpack[CallOptions],
    ) -> Awaitable[A]: ...
    @overload
    def call(self, mq: BaseMQ, value: T, /, **options: Unpack[CallOptions]) -> R_co: ...
    @overload
    def call(
        self, mq: AsyncBaseMQ, value: T, /, **options: Unpack[CallOptions]
    ) -> Awaitable[R_co]: ...
    def call(self, mq: Any, value: T, /, **options: Unpack[CallOptions]) -> Any:
        """`mq.call` with a value: sends it, and waits for what the handler returns, which is decoded
        to the type that it is declared to return."""
        return mq.call(self.queue, json=self._checked(value), type=self._answer, **options)

    @overload
    def enqueue(self, mq: Sending, value: T, /, **options: Unpack[JobOptions]) -> Job: ...
    @overload
    def enqueue(
        self, mq: AsyncSending, value: T, /, **options: Unpack[JobOptions]
    ) -> Awaitable[Job]: ...
    def enqueue(self, mq: Any, value: T, /, **options: Unpack[JobOptions]) -> Any:
        """`mq.enqueue` of a value to the queue of this handler, with the same options."""
        return mq.enqueue(self.queue, json=self._checked(value), **options)

    def job(self, value: T, /, **options: Unpack[JobOptions]) -> OutJob:
        """`mqlite.job` of a value for this handler."""
        return jobs.job(self.queue, json=self._checked(value), **options)

    @overload
    def wait(
        self: Worker[T, P, Coroutine[Any, Any, A]],
        mq: BaseMQ,
        job: JobRef,
        /,
        *,
        timeout: Duration | None = None,
    ) -> A: ...
    @overload
    def wait(
        self: Worker[T, P, Coroutine[Any, Any, A]],
        mq: AsyncBaseMQ,
        job: JobRef,
        /,
        *,
        timeout: Duration | None = None,
    ) -> Awaitable[A]: ...
    @overload
    def wait(self, mq: BaseMQ, job: JobRef, /, *, timeout: Duration | None = None) -> R_co: ...
    @overload
    def wait(
        self, mq: AsyncBaseMQ, job: JobRef, /, *, timeout: Duration | None = None
    ) -> Awaitable[R_co]: ...
    def wait(self, mq: Any, job: JobRef, /, *, timeout: Duration | None = None) -> Any:
        """`mq.wait_job`, whose result is decoded to the type that the handler is declared to return."""
        return mq.wait_job(job, timeout=timeout, type=self._answer)

    def _checked(self, value: T) -> Any:
        return value if self._decode is None else to_json_for(self._decode, value)

    @cached_property
    def _decode(self) -> Callable[[bytes], Any] | None:
        kind = self.options.get("type")
        return None if kind is None else decoder(kind)

    @cached_property
    def _answer(self) -> Any:
        """None where that says nothing that JSON can be decoded to, as the answers to a batch."""
        if "batch" in self.options:
            return None
        kind = returned(self.func)
        if kind is Any:
            return None
        try:
            decoder(kind)
        except (InvalidArgument, NameError, TypeError):
            return None
        return kind

    def __reduce__(self) -> str:
        """To be pickled by name, as functions are."""
        name: str = vars(self)["__qualname__"]
        return name


class Declare(Protocol[T]):
    """The decorator of a handler that is given values of one type first."""

    def __call__(
        self, handler: Callable[Concatenate[T, P], R], /
    ) -> Worker[T, Concatenate[T, P], R]: ...


class DeclareBatch(Protocol[T]):
    """The decorator of a handler that is given lists of values of one type first."""

    def __call__(
        self, handler: Callable[Concatenate[list[T], P], R], /
    ) -> Worker[T, Concatenate[list[T], P], R]: ...


class DeclareAny(Protocol):
    """The decorator of a handler that is given messages."""

    def __call__(self, handler: Callable[P, R], /) -> Worker[Any, P, R]: ...


class Workers:
    """A registry of handlers. Needs no queue to be open, so a module that declares them can be
    imported anywhere; `mqlite worker module:name` opens one and runs them."""

    def __init__(self) -> None:
        self._workers: dict[str, Worker[Any, ..., Any]] = {}
        self._schedules: list[CronFunction] = []
        self._receivers: dict[str, Receiver | AsyncReceiver] = {}

    @overload
    def worker(
        self, queue: str, *, type: type[T], batch: int, **options: Unpack[RunOptions]
    ) -> DeclareBatch[T]: ...

    @overload
    def worker(self, queue: str, *, type: type[T], **options: Unpack[RunOptions]) -> Declare[T]: ...

    @overload
    def worker(self, queue: str, **options: Unpack[ReceiverOptions]) -> DeclareAny: ...

    def worker(self, queue: str, **options: Unpack[ReceiverOptions]) -> Any:
        """Declare the decorated function the handler of a queue, with the options of
        `receiver`; it becomes a `Worker`. Raises InvalidArgument, also where the queue has one
        already."""
        read_options(queue, options)

        def declare(handler: Handler) -> Worker[Any, ..., Any]:
            preparing_for(handler, options.get("type"), options.get("batch", 0))
            if queue in self._workers:
                raise InvalidArgument(f"queue {queue!r} has a worker already")
            if options.get("type") is None and (kind := annotated_payload(handler)):
                text = "the handler of %r gets a message; for its decoded body give type=%s"
                log.warning(text, queue, kind.__name__)
            worker: Worker[Any, ..., Any] = Worker(handler)
            update_wrapper(worker, handler)
            worker.queue, worker.options = queue, options
            self._workers[queue] = worker
            return worker

        return declare

    def cron(
        self, cron: str, *, name: str = "", **settings: Unpack[ScheduleSettings]
    ) -> Callable[[H], H]:
        """Run the decorated function at the times of a cron expression, with the settings of
        `create_schedule`. It gets a message, as every handler does, if it has a parameter for it.

        The schedule is called `name`, by default as the function is. It is created, or changed to
        what stands here, when the workers start; then each time is handled once, however many
        processes run them. Its messages wait in a queue of their own, `cron.` and the name. Raises
        InvalidArgument."""
        Cron.parse(cron, settings.get("timezone", "UTC"))

        def declare(handler: H) -> H:
            config = schedule_config(name or getattr(handler, "__name__", ""), cron, settings)
            queue = PREFIX + config.name
            if queue in self._workers:
                raise InvalidArgument(
                    f"there is already a cron function called {config.name!r}; give one of them"
                    " another name with cron(..., name=...)"
                )
            update_wrapper(self.worker(queue)(cron_handler(handler)), handler)
            self._schedules.append(CronFunction(config, module_of(handler), named=bool(name)))
            return handler

        return declare

    def __iter__(self) -> Iterator[Worker[Any, ..., Any]]:
        return iter(self._workers.values())

    def limit(self, queues: Collection[str] = (), **options: Unpack[RunOptions]) -> None:
        """Run only the handlers of these queues, if any are named, and all with these options in
        place of those that are declared. Raises InvalidArgument for a queue without a handler."""
        if unknown := sorted(set(queues) - self._workers.keys()):
            known = ", ".join(self._workers)
            raise InvalidArgument(f"queue {unknown[0]!r} has no worker; those that have: {known}")
        self._workers = {w.queue: w for w in self if not queues or w.queue in queues}
        for worker in self:
            worker.options = {**worker.options, **options}

    def declared(self) -> list[Worker[Any, ..., Any]]:
        """All of them. Raises InvalidArgument where there are none."""
        if not self._workers:
            raise InvalidArgument("there are no workers; declare them with @worker(queue)")
        return list(self)

    @property
    def needs_loop(self) -> bool:
        """Whether one of the handlers is a coroutine function."""
        return any(is_async(worker) for worker in self)

    @property
    def counts(self) -> dict[str, Counts]:
        """What became of the messages so far, by queue."""
        return {queue: receiver.counts for queue, receiver in self._receivers.items()}

    @property
    def running(self) -> dict[str, int]:
        """How many handlers are running, by queue."""
        return {queue: receiver.running for queue, receiver in self._receivers.items()}

    def run(self, mq: BaseMQ, *, handle_signals: bool = True) -> bool:
        """Run all handlers over a sync queue until they are stopped or one fails; see
        `Receiver.run`."""
        check_sync(mq, instead="run_async")
        begins = self._begins(mq)
        base.run(mq, self.establish(mq))
        return run_together(begins, handle_signals=handle_signals)

    async def run_async(self, mq: AsyncBaseMQ, *, handle_signals: bool = False) -> bool:
        """Run all handlers over an async queue until they are stopped or one fails; see
        `AsyncReceiver.run`."""
        check_async(mq, instead="run")
        begins = self._begins(mq)
        await base.run_async(mq, self.establish(mq))
        return await run_together_async(begins, handle_signals=handle_signals)

    def establish(self, mq: BaseMQ | AsyncBaseMQ) -> base.Asking[None]:
        """See to it that there are the schedules that are declared here."""
        if self._schedules or not mq.remote:  # over a broker that takes a right of its own
            yield from establish(self._schedules)

    def stop(self) -> None:
        """Stop what is running; see `Receiver.stop`."""
        for receiver in self._receivers.values():
            receiver.stop()

    def abandon(self) -> None:
        """`stop`, without waiting for handlers; see `Receiver.abandon`."""
        for receiver in self._receivers.values():
            receiver.abandon()

    def _begins(self, mq: BaseMQ | AsyncBaseMQ) -> list[Begin]:
        declared = self.declared()
        self._receivers = {w.queue: receiver_on(mq, w.queue, w.options) for w in declared}
        return [partial(self._receivers[w.queue].begin, w.func) for w in declared]
