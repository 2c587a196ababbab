"""Executes a plan: a generator for long-running work, which can be stopped between its actions.

A plan yields three kinds of *action*: an `Operation` (one transaction), a `Pause`, or a `BlockingCall`.
It is sent the result of each.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar

from mqlite.clock import Clock
from mqlite.engine.operations import BlockingCall, Operation, Pause, TransactionPlan
from mqlite.errors import Canceled
from mqlite.runtime.lazy_imports import asyncio

T = TypeVar("T")
E = TypeVar("E", "threading.Event", "asyncio.Event")


class StopRequest(Generic[E]):
    """A request to end a plan early.

    Test `requested` to learn whether a stop was requested. The event only wakes the plan from a
    pause, and other code, such as the clock, may set it for that purpose too.
    """

    def __init__(self, event: E) -> None:
        self.requested = False
        self.event: E = event

    def request(self) -> None:
        """Requests the stop. With an asyncio event, call this on the loop's thread."""
        self.requested = True
        self.event.set()


def run_plan(
    plan: TransactionPlan[T],
    run: Callable[[Operation[Any]], Any],
    clock: Clock,
    stop: StopRequest[threading.Event],
) -> T:
    """Runs the plan and returns its result. An operation's error is thrown into the plan.

    Once `stop` is requested, no further action starts, and `Canceled` is thrown into the plan. The
    plan may catch it and return a partial result; otherwise it propagates.
    """
    plan_run = _PlanRun(plan)
    while (action := plan_run.next(stop)) is not None:
        if isinstance(action, Pause):
            end = clock.elapsed() + action.ms
            while (remaining_ms := _time_left(clock, end, stop)) > 0:
                clock.wait(clock.now() + remaining_ms, stop.event)
            continue
        try:
            plan_run.action_result = (
                action.function() if isinstance(action, BlockingCall) else run(action)
            )
        except BaseException as error:
            plan_run.error = error
    return plan_run.result


async def run_plan_async(
    plan: TransactionPlan[T],
    run: Callable[[Operation[Any]], Awaitable[Any]],
    clock: Clock,
    stop: StopRequest[asyncio.Event],
) -> T:
    """Like `run_plan`, for an asyncio task."""
    plan_run = _PlanRun(plan)
    while (action := plan_run.next(stop)) is not None:
        if isinstance(action, Pause):
            end = clock.elapsed() + action.ms
            while (remaining_ms := _time_left(clock, end, stop)) > 0:
                await clock.wait_async(clock.now() + remaining_ms, stop.event)
            continue
        try:
            if isinstance(action, BlockingCall):
                plan_run.action_result = await asyncio.to_thread(action.function)
            else:
                plan_run.action_result = await run(action)
        except BaseException as error:
            plan_run.error = error
    return plan_run.result


class _PlanRun(Generic[T]):
    """A running plan, with the result or error of its last action."""

    result: T

    def __init__(self, plan: TransactionPlan[T]) -> None:
        self.action_result: Any = None
        self.error: BaseException | None = None
        self._plan = plan

    def next(self, stop: StopRequest[Any]) -> Operation[Any] | Pause | BlockingCall[Any] | None:
        """Returns the next action, or None with `result` set when the plan has ended."""
        try:
            while True:
                action = self._advance()
                if not stop.requested:
                    return action
                # Skip the action. The next iteration throws this error into the plan.
                self.error = Canceled("stopped before it was done")
        except StopIteration as end:
            self.result = end.value
            return None

    def _advance(self) -> Operation[Any] | Pause | BlockingCall[Any]:
        """Resumes the plan with the outcome of its last action, and returns the action that it
        yields."""
        action_result, self.action_result = self.action_result, None
        error, self.error = self.error, None
        return self._plan.send(action_result) if error is None else self._plan.throw(error)


def _time_left(clock: Clock, end: int, stop: StopRequest[Any]) -> int:
    """Returns the milliseconds until `end`, or 0 if a stop was requested. Also clears the event, so
    that the next wait blocks."""
    stop.event.clear()
    return 0 if stop.requested else end - clock.elapsed()
