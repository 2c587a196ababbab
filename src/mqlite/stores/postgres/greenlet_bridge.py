"""Lets sync code await, through greenlets, so that one runner serves sync and async connections."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, ParamSpec, TypeVar

from greenlet import getcurrent, greenlet

P = ParamSpec("P")
T = TypeVar("T")


def wait_for(awaitable: Awaitable[T]) -> T:
    """What it comes to; meanwhile the event loop goes on. Only within a function that
    `run_awaiting` runs, or SQLAlchemy's `run_sync`, which does the same."""
    loop = getcurrent().parent
    assert loop is not None
    answer: T = loop.switch(awaitable)
    return answer


async def run_awaiting(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """What a sync function answers that waits by `wait_for`. A task that is cancelled raises there,
    so that the function can clean up."""
    here = getcurrent()
    running: Any = greenlet(function, here)
    running.gr_context = here.gr_context
    answer = running.switch(*args, **kwargs)
    while not running.dead:
        try:
            arrived = await answer
        except BaseException as error:
            answer = running.throw(error)
        else:
            answer = running.switch(arrived)
    result: T = answer
    return result
