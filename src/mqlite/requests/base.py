"""The base class of requests, and the helpers that build the methods of `MQ` and `AsyncMQ`.

The other modules of this package have request functions, such as `send`, which validate their
arguments and return a `Request`. One that needs several requests is a generator that yields them.
`make_sync_method` and `make_async_method` wrap such a function in a method. That method passes each
request to `mq.do`, which runs it on a database or sends it to a broker.
"""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from functools import cache
from typing import Any, Concatenate, Final, Generic, ParamSpec, Protocol, Self, TypeVar

import msgspec

from mqlite.clock import Clock
from mqlite.durations import MAX_MS
from mqlite.errors import MqliteError, NotFound, PermissionDenied
from mqlite.requests import hooks
from mqlite.runtime.lazy_imports import asyncio
from mqlite.types.integers import Int64

P = ParamSpec("P")
T = TypeVar("T")


class StrictStruct(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The base class of requests and of the structs nested in them. Decoding refuses unknown
    fields. Encoding omits the fields that have their default values."""


class Request(StrictStruct, Generic[T]):
    """A request to a database or broker, whose result is a `T`. The struct also defines the
    request's JSON form."""


class WatchRequest(Request[T], dict=True):
    """A read-only request that can wait up to 20 s for its result to change."""

    wait_time_ms: Int64 = 0
    time_left_ms = MAX_MS  # Without an annotation it is no field, so the broker does not get it.
    """What remains of the caller's timeout, which can span several requests. If a broker's shutdown
    ends the request, the client retries it for at most this long."""

    def with_time_left(self, time_left_ms: int) -> Self:
        self.time_left_ms = time_left_ms
        return self


class CheckName(Request[str]):
    """Returns a hint about a name, or "" if it needs none.

    The kinds are "queue", "topic", "subscription", "schedule", "task", "paused_task", "limit",
    "override", "job" and "redrive". "property" and "paused_property" also take a `value`, and
    "moved_schedule" takes the schedule's queue as its `value`.
    """

    kind: str = ""
    name: str = ""
    value: str = ""


class ReadClock:
    """A `RequestGenerator` yields this to get the time on `mq.clock`, in epoch milliseconds."""


READ_CLOCK: Final = ReadClock()


class PollPause(msgspec.Struct):
    """A `RequestGenerator` yields this to pause between two polls."""

    seconds: float
    until: Any = None
    """A future whose end cuts the pause short. With an async handle, it is one of asyncio."""

    def wait(self) -> None:
        if self.until is None:
            time.sleep(self.seconds)
        else:
            with suppress(TimeoutError):
                self.until.exception(self.seconds)

    async def wait_async(self) -> None:
        if self.until is None:
            await asyncio.sleep(self.seconds)
        else:
            await asyncio.wait([self.until], timeout=self.seconds)


class ForHint(msgspec.Struct):
    """A `RequestGenerator` yields this for a request that only serves a hint or a warning. If the
    broker is known to deny it, it raises PermissionDenied unsent, because denials cause alerts."""

    request: Request[Any]

    def unless_denied(self, mq: object) -> Request[Any]:
        is_denied = getattr(mq, "_is_known_to_deny", None)  # Only a broker's client has it.
        if is_denied and is_denied(self.request):
            raise PermissionDenied("this key may not make the request")
        return self.request


RequestGenerator = Generator[Request[Any] | ForHint | ReadClock | PollPause, Any, T]
"""A generator for an operation that needs several requests, or the current time. The generator
yields each request, is sent that request's result, and finally returns a `T`."""

RequestOrGenerator = Request[T] | RequestGenerator[T]


class RequestRunner(Protocol):
    """The part of `MQ` that runs requests."""

    @property
    def clock(self) -> Clock: ...

    def do(self, request: Request[T], /) -> T: ...


class AsyncRequestRunner(Protocol):
    """The part of `AsyncMQ` that runs requests."""

    @property
    def clock(self) -> Clock: ...

    def do(self, request: Request[T], /) -> Coroutine[Any, Any, T]: ...


class _TracedRunner:
    """Wraps a runner, so that its requests pass through the installed tracing hooks."""

    def __init__(self, mq: RequestRunner) -> None:
        self.clock = mq.clock
        self._mq = mq

    def do(self, request: Request[T], /) -> T:
        with hooks.request_hooks(request) as call:
            result: T = self._mq.do(call.request)
            call.result = result
        return result


class _AsyncTracedRunner:
    def __init__(self, mq: AsyncRequestRunner) -> None:
        self.clock = mq.clock
        self._mq = mq

    async def do(self, request: Request[T], /) -> T:
        with hooks.request_hooks(request) as call:
            result: T = await self._mq.do(call.request)
            call.result = result
        return result


def make_sync_method(
    function: Callable[P, RequestOrGenerator[T]],
) -> Callable[Concatenate[RequestRunner, P], T]:
    """Turns a request function into a method of `MQ`."""
    is_generator = inspect.isgeneratorfunction(function)

    def method(mq: RequestRunner, /, *args: P.args, **kwargs: P.kwargs) -> T:
        request: Any = function(*args, **kwargs)
        try:
            # A fast path: a single request needs `run_requests` only for tracing.
            result: T = (
                run_requests(mq, request)
                if is_generator or hooks.installed_hooks
                else mq.do(request)
            )
        except NotFound as error:
            run_requests(mq, add_similar_names(mq, error))
            raise
        return result

    return copy_function_metadata(method, function)


def make_async_method(
    function: Callable[P, RequestOrGenerator[T]],
) -> Callable[Concatenate[AsyncRequestRunner, P], Coroutine[Any, Any, T]]:
    """Turns a request function into a method of `AsyncMQ`."""

    async def method(mq: AsyncRequestRunner, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return await run_requests_async(mq, function(*args, **kwargs))
        except NotFound as error:
            await run_requests_async(mq, add_similar_names(mq, error))
            raise

    return copy_function_metadata(method, function)


def add_similar_names(mq: object, error: NotFound) -> RequestGenerator[None]:
    """Extends the text of an error about a missing queue, topic, subscription or schedule."""
    is_handle = hasattr(mq, "list_queues")  # A transaction cannot look up names.
    if is_handle and error._reason[:1] == ("missing",) and len(error._reason) == 3:
        _, kind, name = error._reason
        with suppress(MqliteError):
            if hint := (yield ForHint(CheckName(kind=kind, name=name))):
                error.args = (f"{error}; {hint}",)
                error._reason = ()  # An enclosing method must not add the hint again.


def run_requests(mq: RequestRunner, request_or_generator: RequestOrGenerator[T]) -> T:
    """Runs a request, or all requests of a generator, and returns the final result. A request's
    exception is raised inside the generator, which may handle it."""
    handle = mq
    if hooks.installed_hooks:
        mq = _TracedRunner(mq)
    if isinstance(request_or_generator, Request):
        return mq.do(request_or_generator)
    try:
        step = next(request_or_generator)
        while True:
            if isinstance(step, PollPause):
                step.wait()
                step = READ_CLOCK
            try:
                if isinstance(step, ForHint):
                    step = step.unless_denied(handle)
                value = mq.clock.now() if isinstance(step, ReadClock) else mq.do(step)
            except Exception as error:
                step = request_or_generator.throw(error)
            else:
                step = request_or_generator.send(value)
    except StopIteration as stop:
        result: T = stop.value
        return result


async def run_requests_async(
    mq: AsyncRequestRunner, request_or_generator: RequestOrGenerator[T]
) -> T:
    """The async version of `run_requests`."""
    handle = mq
    if hooks.installed_hooks:
        mq = _AsyncTracedRunner(mq)
    if isinstance(request_or_generator, Request):
        return await mq.do(request_or_generator)
    try:
        step = next(request_or_generator)
        while True:
            if isinstance(step, PollPause):
                await step.wait_async()
                step = READ_CLOCK
            try:
                if isinstance(step, ForHint):
                    step = step.unless_denied(handle)
                value = mq.clock.now() if isinstance(step, ReadClock) else await mq.do(step)
            except Exception as error:
                step = request_or_generator.throw(error)
            else:
                step = request_or_generator.send(value)
    except StopIteration as stop:
        result: T = stop.value
        return result


M = TypeVar("M", bound=Callable[..., Any])


def copy_function_metadata(
    method: M, function: Callable[..., Any], skipped_parameters: int = 0
) -> M:
    """Copies the name, docstring and signature of a request function to its method, for `help` and
    `inspect`. The first `skipped_parameters` parameters are left out, because the method supplies
    them itself."""
    signature = _method_signature(function, skipped_parameters)
    method.__signature__ = signature  # type: ignore[attr-defined]
    method.__module__ = function.__module__
    method.__name__ = function.__name__
    method.__qualname__ = function.__qualname__
    method.__doc__ = function.__doc__
    return method


@cache
def _method_signature(function: Callable[..., Any], skipped_parameters: int) -> inspect.Signature:
    signature = inspect.signature(function, eval_str=False)
    self_parameter = inspect.Parameter("self", inspect.Parameter.POSITIONAL_OR_KEYWORD)
    parameters = [self_parameter, *list(signature.parameters.values())[skipped_parameters:]]
    return signature.replace(
        parameters=parameters, return_annotation=_result_type(signature.return_annotation)
    )


def _result_type(annotation: Any) -> Any:
    """Returns the `T` of an annotation `Request[T]` or `RequestGenerator[T]`, and any other
    annotation unchanged. The annotations are unevaluated strings, so `T` is cut out of the
    string."""
    text = str(annotation)
    generic_name, bracket, rest = text.partition("[")
    return rest[:-1] if bracket and generic_name in ("Request", "RequestGenerator") else annotation
