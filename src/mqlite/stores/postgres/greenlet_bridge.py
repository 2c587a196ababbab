"""Lets sync code await, so that the same code serves sync and async connections.

`run_in_greenlet` runs a sync function in a greenlet. When that function calls
`await_from_greenlet`, control returns to `run_in_greenlet`, which awaits on its behalf and then
resumes it with the result.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, ParamSpec, TypeVar

from greenlet import getcurrent, greenlet

P = ParamSpec("P")
T = TypeVar("T")


def await_from_greenlet(awaitable: Awaitable[T]) -> T:
    """Awaits from sync code and returns the result, without blocking the event loop.

    This works only inside `run_in_greenlet`, or SQLAlchemy's `run_sync`, which does the same.
    """
    event_loop_greenlet = getcurrent().parent
    assert event_loop_greenlet is not None
    value: T = event_loop_greenlet.switch(awaitable)
    return value


async def run_in_greenlet(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Runs a sync function that may call `await_from_greenlet`, and returns its result. If the
    task is canceled, `await_from_greenlet` raises, so that the function can clean up."""
    parent = getcurrent()
    child: Any = greenlet(function, parent)
    child.gr_context = parent.gr_context  # share the task's context variables
    # Each switch returns the next awaitable, or the function's result once it has ended.
    value = child.switch(*args, **kwargs)
    while not child.dead:
        try:
            awaited_result = await value
        except BaseException as error:
            value = child.throw(error)
        else:
            value = child.switch(awaited_result)
    result: T = value
    return result
