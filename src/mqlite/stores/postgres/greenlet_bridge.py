"""Lets sync code await, through greenlets, so that one runner serves sync and async connections."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, ParamSpec, TypeVar

from greenlet import getcurrent, greenlet

P = ParamSpec("P")
T = TypeVar("T")


def wait_for(awaitable: Awaitable[T]) -> T:
    """Awaits from sync code and returns the result, without blocking the event loop.

    This works only inside `run_awaiting`, or SQLAlchemy's `run_sync`, which does the same.
    """
    loop = getcurrent().parent
    assert loop is not None
    value: T = loop.switch(awaitable)
    return value


async def run_awaiting(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs a sync function that may call `wait_for`, and returns its result. If the task is
    canceled, `wait_for` raises, so that the function can clean up."""
    here = getcurrent()
    running: Any = greenlet(function, here)
    running.gr_context = here.gr_context
    value = running.switch(*args, **kwargs)
    while not running.dead:
        try:
            arrived = await value
        except BaseException as error:
            value = running.throw(error)
        else:
            value = running.switch(arrived)
    result: T = value
    return result
