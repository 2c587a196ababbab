"""Defines `Worker`, the object that the `@workers.worker(queue)` decorator returns.

Despite its name, a `Worker` is not a process. It wraps the *handler*: the decorated function, which
processes the messages of a queue. The `Worker` adds methods that send values to that queue.

The decorator's `type` option declares which type of value the handler expects. The sending methods
check each value against that type. A wrong value thus fails in the code that sends it, instead of
failing later in the handler.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from functools import cached_property, partial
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

from mqlite.errors import InvalidArgument
from mqlite.receiver.body_limit import max_body_bytes
from mqlite.receiver.options import ReceiverOptions
from mqlite.receiver.signatures import return_type_of
from mqlite.requests import jobs, sending
from mqlite.requests.jobs import JobOptions, JobRef
from mqlite.serialization.decoders import make_decoder
from mqlite.serialization.encoders import check_json_round_trip, check_size, to_json
from mqlite.types.jobs import Job, OutJob
from mqlite.types.messages import MessageFields
from mqlite.types.times import Duration, When

if TYPE_CHECKING:
    from mqlite.api.operations import AsyncBaseMQ, AsyncOutboxOperations, BaseMQ, OutboxOperations

AwaitedT = TypeVar("AwaitedT")
"""The result of an async handler, once it is awaited."""
P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
T = TypeVar("T")
"""The type of the values that a handler receives."""


class SendOptions(MessageFields, total=False):
    """The options of `Worker.send`."""

    at: When | None
    delay: Duration | None
    ttl: Duration | None


class CallOptions(MessageFields, total=False):
    """The options of `Worker.call`."""

    timeout: Duration


class Worker(partial[Any], Generic[T, P, R_co]):
    """A handler function, with added methods that send values to the handler's `queue`.

    Calling a `Worker` calls the handler directly. The attribute `func` is the original function.

    The methods send values as JSON. They raise InvalidArgument if a value does not fit the
    handler's `type`, or if decoding would change the value, for example by dropping a field.

    The parameter `mq` is the object to send through, such as an `MQ` or a transaction. If that
    object is asynchronous, await the method's result.
    """

    queue: str
    options: ReceiverOptions
    routed = False
    """Whether the function is a `Router`, which selects a handler for each message."""
    uses_loop = False
    """Whether the handler, or any handler of a `Router`, is async and so needs an event loop."""

    if TYPE_CHECKING:

        def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...

    @overload
    def send(self, mq: OutboxOperations, value: T, /, **options: Unpack[SendOptions]) -> int: ...
    @overload
    def send(
        self, mq: AsyncOutboxOperations, value: T, /, **options: Unpack[SendOptions]
    ) -> Coroutine[Any, Any, int]: ...
    def send(self, mq: Any, value: T, /, **options: Unpack[SendOptions]) -> Any:
        """Send a value to this handler's queue. Takes the options of `mq.send`."""
        return mq.send(self.queue, json=self._validate_and_encode(value, mq), **options)

    @overload
    def send_batch(
        self, mq: OutboxOperations, values: Iterable[T], /, **options: Unpack[SendOptions]
    ) -> list[int]: ...
    @overload
    def send_batch(
        self, mq: AsyncOutboxOperations, values: Iterable[T], /, **options: Unpack[SendOptions]
    ) -> Coroutine[Any, Any, list[int]]: ...
    def send_batch(self, mq: Any, values: Iterable[T], /, **options: Any) -> Any:
        """Send several values in one transaction. The options apply to each of them."""
        timing_options = {
            name: options.pop(name) for name in ("at", "delay", "ttl") if name in options
        }
        messages = [
            sending.message(json=self._validate_and_encode(value, mq), **options)
            for value in values
        ]
        return mq.send_batch(self.queue, messages, **timing_options)

    @overload
    def call(
        self: Worker[T, P, Coroutine[Any, Any, AwaitedT]],
        mq: BaseMQ,
        value: T,
        /,
        **options: Unpack[CallOptions],
    ) -> AwaitedT: ...
    @overload
    def call(
        self: Worker[T, P, Coroutine[Any, Any, AwaitedT]],
        mq: AsyncBaseMQ,
        value: T,
        /,
        **options: Unpack[CallOptions],
    ) -> Coroutine[Any, Any, AwaitedT]: ...
    @overload
    def call(self, mq: BaseMQ, value: T, /, **options: Unpack[CallOptions]) -> R_co: ...
    @overload
    def call(
        self, mq: AsyncBaseMQ, value: T, /, **options: Unpack[CallOptions]
    ) -> Coroutine[Any, Any, R_co]: ...
    def call(self, mq: Any, value: T, /, **options: Unpack[CallOptions]) -> Any:
        """Send a value and wait for the handler's return value, decoded to its declared return
        type. Takes the options of `mq.call`."""
        return mq.call(
            self.queue, json=self._validate_and_encode(value, mq), type=self._result_type, **options
        )

    @overload
    def enqueue(self, mq: OutboxOperations, value: T, /, **options: Unpack[JobOptions]) -> Job: ...
    @overload
    def enqueue(
        self, mq: AsyncOutboxOperations, value: T, /, **options: Unpack[JobOptions]
    ) -> Coroutine[Any, Any, Job]: ...
    def enqueue(self, mq: Any, value: T, /, **options: Unpack[JobOptions]) -> Any:
        """Enqueue a value as a job for this handler. Takes the options of `mq.enqueue`."""
        return mq.enqueue(self.queue, json=self._validate_and_encode(value, mq), **options)

    def job(self, value: T, /, **options: Unpack[JobOptions]) -> OutJob:
        """Create a job for this handler without enqueueing it; see `mqlite.job`."""
        return jobs.job(self.queue, json=self._validate_and_encode(value, mq=None), **options)

    @overload
    def wait(
        self: Worker[T, P, Coroutine[Any, Any, AwaitedT]],
        mq: BaseMQ,
        job: JobRef,
        /,
        *,
        timeout: Duration | None = None,
    ) -> AwaitedT: ...
    @overload
    def wait(
        self: Worker[T, P, Coroutine[Any, Any, AwaitedT]],
        mq: AsyncBaseMQ,
        job: JobRef,
        /,
        *,
        timeout: Duration | None = None,
    ) -> Coroutine[Any, Any, AwaitedT]: ...
    @overload
    def wait(self, mq: BaseMQ, job: JobRef, /, *, timeout: Duration | None = None) -> R_co: ...
    @overload
    def wait(
        self, mq: AsyncBaseMQ, job: JobRef, /, *, timeout: Duration | None = None
    ) -> Coroutine[Any, Any, R_co]: ...
    def wait(self, mq: Any, job: JobRef, /, *, timeout: Duration | None = None) -> Any:
        """Wait for a job and return its result, decoded to the handler's declared return type; see
        `mq.wait_job`."""
        return mq.wait_job(job, timeout=timeout, type=self._result_type)

    def _validate_and_encode(self, value: T, mq: Any) -> Any:
        """Returns the value to send as JSON. Raises an error if decoding to the handler's `type`
        would reject or change the value, or if the value is too large for `mq`."""
        if self._payload_decoder is None:
            return value
        data = to_json(value)
        check_size(len(data), max_body_bytes(mq))
        return check_json_round_trip(self._payload_decoder, value, data)

    @cached_property
    def _payload_decoder(self) -> Callable[[bytes], Any] | None:
        """Decodes a message body to the handler's `type`. None if it declares no type."""
        payload_type = self.options.get("type")
        return None if payload_type is None else make_decoder(payload_type)

    @cached_property
    def _result_type(self) -> Any:
        """The type to decode the handler's results to. None if the handler takes a batch of
        messages, has no return annotation, or returns a type that JSON cannot be decoded to."""
        if "batch" in self.options:
            return None
        return_type = return_type_of(self.func)
        if return_type is Any:
            return None
        try:
            make_decoder(return_type)  # only to check that the type can be decoded
        except (InvalidArgument, NameError, TypeError):
            return None
        return return_type

    def __reduce__(self) -> str:
        """Pickles the handler by name, like a function."""
        name: str = vars(self)["__qualname__"]
        return name


class HandlerDecorator(Protocol[T]):
    """The decorator for a handler whose first argument is a decoded value."""

    def __call__(
        self, handler: Callable[Concatenate[T, P], R], /
    ) -> Worker[T, Concatenate[T, P], R]: ...


class BatchHandlerDecorator(Protocol[T]):
    """The decorator for a handler whose first argument is a list of decoded values."""

    def __call__(
        self, handler: Callable[Concatenate[list[T], P], R], /
    ) -> Worker[T, Concatenate[list[T], P], R]: ...


class RawHandlerDecorator(Protocol):
    """The decorator for a handler that receives undecoded messages."""

    def __call__(self, handler: Callable[P, R], /) -> Worker[Any, P, R]: ...
