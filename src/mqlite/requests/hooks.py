"""Tracing hooks around requests and handler calls.

Hooks are process-wide, like tracers. Without one, a request only checks `installed`, and a handler
call costs nothing extra.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

if TYPE_CHECKING:
    from mqlite.requests.base import AsyncDoer, Doer, Request
    from mqlite.types.messages import MessageData

T = TypeVar("T")


class Requesting:
    """A request under way, which a hook may replace. Afterwards it has an `answer` or an `error`."""

    answer: Any = None
    error: BaseException | None = None

    def __init__(self, request: Request[Any]) -> None:
        self.request = request


class Handling:
    """A call of a handler. Afterwards an outcome or an exception is `decided` for each message."""

    decided: Sequence[BaseException] = ()

    def __init__(self, queue: str, messages: Sequence[MessageData]) -> None:
        self.queue = queue
        self.messages = messages


class Hook(Protocol):
    """Its blocks run in the thread or task that does the work. No exception is raised into them,
    and what they raise is only logged."""

    def requesting(self, call: Requesting, /) -> AbstractContextManager[None]: ...

    def handling(self, call: Handling, /) -> AbstractContextManager[None]: ...


installed: tuple[Hook, ...] = ()


def install(hook: Hook) -> None:
    """It replaces any other of its class. Receivers that run already do not show it their handlers."""
    global installed
    uninstall(type(hook))
    installed += (hook,)


def uninstall(kind: type[Hook]) -> None:
    global installed
    installed = tuple(hook for hook in installed if type(hook) is not kind)


@contextmanager
def _logged() -> Generator[None]:
    try:
        yield
    except Exception:
        from mqlite.runtime.safe_logging import (
            get_logger,  # slow to import, for a script that only sends
        )

        get_logger("mqlite").exception("tracing failed; the operation continues")


def _enter(blocks: Iterable[AbstractContextManager[None]]) -> ExitStack:
    with ExitStack() as stack:
        for block in blocks:
            stack.enter_context(_logged())  # for the end of the block
            with _logged():
                stack.enter_context(block)
        return stack.pop_all()


def handling(
    queue: str, messages: Sequence[MessageData]
) -> Callable[[Sequence[BaseException]], None]:
    """A handler is about to be called; answers what has to be told its decisions."""
    call = Handling(queue, messages)
    blocks = _enter(hook.handling(call) for hook in installed)

    def ended(decided: Sequence[BaseException]) -> None:
        call.decided = decided
        blocks.close()

    return ended


@contextmanager
def requesting(request: Request[Any]) -> Generator[Requesting]:
    """The block does the `request` of what it is given, and sets the `answer`."""
    call = Requesting(request)
    blocks = _enter(hook.requesting(call) for hook in installed)
    try:
        yield call
    except BaseException as error:
        call.error = error
        raise
    finally:
        blocks.close()


class Hooked:
    """A handle whose requests the hooks see."""

    def __init__(self, mq: Doer) -> None:
        self.clock = mq.clock
        self._mq = mq

    def do(self, request: Request[T], /) -> T:
        with requesting(request) as call:
            answer: T = self._mq.do(call.request)
            call.answer = answer
        return answer


class AsyncHooked:
    """`Hooked` for async callers."""

    def __init__(self, mq: AsyncDoer) -> None:
        self.clock = mq.clock
        self._mq = mq

    async def do(self, request: Request[T], /) -> T:
        with requesting(request) as call:
            answer: T = await self._mq.do(call.request)
            call.answer = answer
        return answer
