"""The base class of requests, and the decorators that turn a request function into a method.

Handles differ only in `do`, which carries out a request.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Generator
from functools import cache
from typing import Any, Concatenate, Final, Generic, ParamSpec, Protocol, TypeVar

import msgspec

from mqlite.clock import Clock
from mqlite.requests import hooks
from mqlite.types.integers import Int64

P = ParamSpec("P")
T = TypeVar("T")


class Fields(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Base of requests and of what is nested in them. A field that is left out has its default,
    which asks for nothing special."""


class Request(Fields, Generic[T]):
    """Something asked of a queue, which answers a `T`; also its form on the wire."""


class WatchRequest(Request[T]):
    """One that only reads, and may wait up to 20 s for its answer to change."""

    wait_time_ms: Int64 = 0


class ReadClock:
    """Instead of a request: the time by the handle's clock, in epoch milliseconds."""


READ_CLOCK: Final = ReadClock()

Asking = Generator[Request[Any] | ReadClock, Any, T]
"""An operation that takes several requests, or the time: it yields each, and is sent the answer."""

Asked = Request[T] | Asking[T]


class Doer(Protocol):
    """What requests are made of, by sync callers."""

    @property
    def clock(self) -> Clock: ...

    def do(self, request: Request[T], /) -> T: ...


class AsyncDoer(Protocol):
    """`Doer` for async callers."""

    @property
    def clock(self) -> Clock: ...

    def do(self, request: Request[T], /) -> Awaitable[T]: ...


def blocking(ask: Callable[P, Asked[T]]) -> Callable[Concatenate[Doer, P], T]:
    """The method of sync handles that asks this."""
    if inspect.isgeneratorfunction(ask):

        def method(mq: Doer, /, *args: P.args, **kwargs: P.kwargs) -> T:
            answer: T = run(mq, ask(*args, **kwargs))
            return answer
    else:

        def method(mq: Doer, /, *args: P.args, **kwargs: P.kwargs) -> T:
            request: Any = ask(*args, **kwargs)
            answer: T = run(mq, request) if hooks.installed else mq.do(request)
            return answer

    return described(method, ask)


def awaited(ask: Callable[P, Asked[T]]) -> Callable[Concatenate[AsyncDoer, P], Awaitable[T]]:
    """The method of async handles that asks this."""

    async def method(mq: AsyncDoer, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await run_async(mq, ask(*args, **kwargs))

    return described(method, ask)


def run(mq: Doer, asked: Asked[T]) -> T:
    """What comes of it in the end."""
    if hooks.installed:
        mq = hooks.Hooked(mq)
    if isinstance(asked, Request):
        return mq.do(asked)
    try:
        step = next(asked)
        while True:
            try:
                answer = mq.clock.now() if isinstance(step, ReadClock) else mq.do(step)
            except Exception as error:
                step = asked.throw(error)
            else:
                step = asked.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result


async def run_async(mq: AsyncDoer, asked: Asked[T]) -> T:
    """`run` for a task."""
    if hooks.installed:
        mq = hooks.AsyncHooked(mq)
    if isinstance(asked, Request):
        return await mq.do(asked)
    try:
        step = next(asked)
        while True:
            try:
                answer = mq.clock.now() if isinstance(step, ReadClock) else await mq.do(step)
            except Exception as error:
                step = asked.throw(error)
            else:
                step = asked.send(answer)
    except StopIteration as stop:
        result: T = stop.value
        return result


M = TypeVar("M", bound=Callable[..., Any])


def described(method: M, ask: Callable[..., Any], given: int = 0) -> M:
    """Make `help`, `inspect` and tracebacks speak of a method as of the function that it asks by;
    the method itself gives the first `given` arguments."""
    method.__signature__ = _signature(ask, given)  # type: ignore[attr-defined]
    method.__module__ = ask.__module__
    method.__name__ = ask.__name__
    method.__qualname__ = ask.__qualname__
    method.__doc__ = ask.__doc__
    return method


@cache
def _signature(ask: Callable[..., Any], given: int) -> inspect.Signature:
    signature = inspect.signature(ask, eval_str=False)
    self = inspect.Parameter("self", inspect.Parameter.POSITIONAL_OR_KEYWORD)
    parameters = [self, *list(signature.parameters.values())[given:]]
    return signature.replace(
        parameters=parameters, return_annotation=_answer(signature.return_annotation)
    )


def _answer(annotation: Any) -> Any:
    """The `T` of an annotation `Request[T]` or `Asking[T]`."""
    text = str(annotation)
    kind, bracket, rest = text.partition("[")
    return rest[:-1] if bracket and kind in ("Request", "Asking") else annotation
