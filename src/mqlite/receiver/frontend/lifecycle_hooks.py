"""The application's hooks: at the start and end of a process that runs handlers, and around each
job."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, get_origin

from mqlite.errors import InvalidArgument
from mqlite.receiver.execution.attempts import AroundJob, is_async_manager, plain_handler_error
from mqlite.receiver.outcomes import Handler
from mqlite.receiver.reports import log
from mqlite.receiver.signatures import (
    effective_signature,
    is_async,
    is_async_generator,
    is_generator,
    return_type_of,
)


class Hooks:
    """The declared hooks. Start hooks run in the order of their declaration, and stop hooks in
    reverse."""

    def __init__(self) -> None:
        self.around: list[AroundJob] = []
        self._start_hooks: list[Handler] = []
        self._stop_hooks: list[Handler] = []

    def add_start(self, hook: Handler) -> None:
        self._start_hooks.append(_check_signature(hook, "on_child_start", argument_count=0))

    def add_stop(self, hook: Handler) -> None:
        self._stop_hooks.insert(0, _check_signature(hook, "on_child_stop", argument_count=0))

    def add_around(self, hook: Handler) -> None:
        _check_signature(hook, "around_job", argument_count=1)
        if is_async(hook):
            raise InvalidArgument(
                "an async around_job function must yield once, where the handler runs"
            )
        if is_async_generator(hook):
            hook = asynccontextmanager(hook)
        elif is_generator(hook):
            hook = contextmanager(hook)
        self.around.append(hook)

    def check_plain_handlers(self, names: Iterable[str]) -> None:
        """Raises InvalidArgument if an async hook would have to wrap one of these sync handlers."""
        for hook in filter(_is_declared_async, self.around):
            for name in names:
                raise plain_handler_error(hook, name)

    @property
    def needs_event_loop(self) -> bool:
        """Whether a start or stop hook is async, and so needs an event loop."""
        return any(map(is_async, (*self._start_hooks, *self._stop_hooks)))

    @contextmanager
    def lifespan(self) -> Iterator[None]:
        """Runs the start hooks on entry, and the stop hooks on exit."""
        if self.needs_event_loop:
            raise InvalidArgument("a hook is a coroutine function; use run_async")
        for hook in self._start_hooks:
            hook()
        try:
            yield
        finally:
            for hook in self._stop_hooks:
                with _log_stop_hook_error():
                    hook()

    @asynccontextmanager
    async def lifespan_async(self) -> AsyncIterator[None]:
        for hook in self._start_hooks:
            await _call_sync_or_async(hook)
        try:
            yield
        finally:
            for hook in self._stop_hooks:
                with _log_stop_hook_error():
                    await _call_sync_or_async(hook)


def _is_declared_async(hook: Any) -> bool:
    """Whether the hook's declaration shows that it returns an async context manager."""
    while isinstance(hook, partial):
        hook = hook.func
    if isinstance(hook, type):
        return is_async_manager(hook)
    functions = (hook, type(hook).__call__)
    returned = return_type_of(hook)
    return any(is_async_generator(inspect.unwrap(each)) for each in functions) or is_async_manager(
        get_origin(returned) or returned
    )


async def _call_sync_or_async(hook: Handler) -> None:
    if inspect.isawaitable(result := hook()):
        await result


@contextmanager
def _log_stop_hook_error() -> Iterator[None]:
    try:
        yield
    except Exception:
        log.exception("an on_child_stop hook failed")


def _check_signature(hook: Handler, name: str, argument_count: int) -> Handler:
    """Returns the hook. Raises InvalidArgument if it cannot be called with that many arguments."""
    try:
        effective_signature(hook, lenient=True).bind(*[None] * argument_count)
    except TypeError as error:
        takes = "the message" if argument_count else "no arguments"
        raise InvalidArgument(f"{name} needs a function that takes {takes}: {error}") from None
    except ValueError:  # a callable that is implemented in C may have no signature
        pass
    return hook
