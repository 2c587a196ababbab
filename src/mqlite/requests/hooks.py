"""Lets a tracing integration, such as OpenTelemetry, wrap every request and handler call.

The integration installs a `Hook`, which applies to the whole process. While no hook is installed,
this module adds almost no overhead.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from mqlite.types.messages import MessageData


class RequestCall:
    """One request, as the hooks see it. Before the request runs, a hook may replace the attribute
    `request`. After the request has run, either `result` or `error` is set."""

    result: Any = None
    error: BaseException | None = None

    def __init__(self, request: Any) -> None:
        self.request = request


class HandlerCall:
    """The record of one call of a message handler, which the hooks see."""

    outcomes: Sequence[BaseException] = ()
    """Set when the handler has ended: the outcome or exception for each message."""

    def __init__(self, queue: str, messages: Sequence[MessageData]) -> None:
        self.queue = queue
        self.messages = messages


class Hook(Protocol):
    """Provides context managers that wrap each request and each handler call.

    The context managers run in the thread or task that makes the request or calls the handler.

    If the request or handler raises an exception, `__exit__` does not receive that exception. The
    hook finds the exception in `call` instead. If a context manager itself raises an exception,
    mqlite logs the exception and continues.
    """

    def around_request(self, call: RequestCall, /) -> AbstractContextManager[None]: ...

    def around_handler(self, call: HandlerCall, /) -> AbstractContextManager[None]: ...

    def flush(self) -> None:
        """Sends buffered events and spans, because the process may soon be killed."""


installed_hooks: tuple[Hook, ...] = ()


def install(hook: Hook) -> None:
    """Installs a hook, replacing any installed hook of the same class."""
    global installed_hooks
    uninstall(type(hook))
    installed_hooks += (hook,)


def uninstall(hook_class: type[Hook]) -> None:
    global installed_hooks
    installed_hooks = tuple(hook for hook in installed_hooks if type(hook) is not hook_class)


@contextmanager
def _log_exceptions() -> Generator[None]:
    try:
        yield
    except Exception:
        # Importing `logging` is slow, so this import is delayed until there is something to log.
        from mqlite.runtime.safe_logging import get_logger

        get_logger("mqlite").exception("tracing failed; the operation continues")


def flush() -> None:
    for hook in installed_hooks:
        with _log_exceptions():
            hook.flush()


def _enter_all(hook_contexts: Iterable[AbstractContextManager[None]]) -> ExitStack:
    """Enters the hooks' context managers, and returns the stack that exits them. An exception from
    entering or exiting one is only logged."""
    with ExitStack() as stack:
        for hook_context in hook_contexts:
            # The stack exits in reverse order, so this catches errors from the hook's `__exit__`.
            stack.enter_context(_log_exceptions())
            with _log_exceptions():  # catches errors from the hook's `__enter__`
                stack.enter_context(hook_context)
        return stack.pop_all()


def enter_handler_hooks(
    queue: str, messages: Sequence[MessageData]
) -> Callable[[Sequence[BaseException]], None]:
    """Enters the hooks for a handler call. Returns the function to call with the outcomes when the
    handler has ended."""
    call = HandlerCall(queue, messages)
    hook_contexts = _enter_all(hook.around_handler(call) for hook in installed_hooks)

    def on_handler_end(outcomes: Sequence[BaseException]) -> None:
        call.outcomes = outcomes
        hook_contexts.close()

    return on_handler_end


@contextmanager
def request_hooks(request: Any) -> Generator[RequestCall]:
    """Wraps a request in the installed hooks, and yields a `RequestCall`.

    The `with` block must run `call.request`, which a hook may have replaced. The block must then
    store the result in `call.result`.
    """
    call = RequestCall(request)
    hook_contexts = _enter_all(hook.around_request(call) for hook in installed_hooks)
    try:
        yield call
    except BaseException as error:
        call.error = error
        raise
    finally:
        hook_contexts.close()
