"""Tracks the steps and waits that the threads and coroutines of one run have in progress."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Coroutine, Generator
from contextlib import contextmanager
from heapq import heappop, heappush
from typing import Any, Final

from mqlite.receiver.outcomes import Parked
from mqlite.receiver.state import Claim
from mqlite.runtime.lazy_imports import asyncio
from mqlite.tasks.steps.step_warnings import WarningCallback

POLL_INTERVAL_S: Final = 0.005
_ITERATIONS_PER_TURN: Final = 8
"""How often the event loop runs between two replayed results, so that the first one can pass through
nested tasks and `asyncio.wait`."""


def current_caller() -> Any:
    """Returns the running asyncio task, or else the thread."""
    return (running_loop() and asyncio.current_task()) or threading.current_thread()


def running_loop() -> Any:
    return asyncio._get_running_loop() if "asyncio" in sys.modules else None


class RunConcurrency:
    def __init__(self, claim: Claim, warn: WarningCallback) -> None:
        self._claim = claim
        self._warn = warn
        self._loop_by_step: dict[object, Any] = {}
        """The event loop of each step in progress, or None for a step in a plain thread."""
        self._wait_by_caller: dict[Any, str] = {}
        self._turns: set[int] = set()
        self._results_by_loop: dict[Any, list[tuple[int, int, Any]]] = {}
        """Heaps of the stored results that wait for their turn: number, tie-breaker and future."""
        self._last_replayed_by: Any = None

    @contextmanager
    def step_in_progress(self) -> Generator[None]:
        step = object()
        self._loop_by_step[step] = running_loop()
        try:
            yield
        finally:
            del self._loop_by_step[step]

    async def shield_step(self, step: Coroutine[Any, Any, Any]) -> Any:
        """Awaits a step that stays in progress if its caller is canceled."""
        task = asyncio.ensure_future(step)
        self._loop_by_step[task] = running_loop()
        task.add_done_callback(self._loop_by_step.pop)
        return await asyncio.shield(task)

    def finish_steps(self) -> None:
        """Waits for the steps in progress. The task's timeout ends the wait, as the lease does."""
        while self.has_steps(blocked_loop=running_loop()):
            time.sleep(POLL_INTERVAL_S)

    async def finish_steps_async(self) -> None:
        # Steps may be in other threads, and a lost lease sets no event.
        while self.has_steps():
            await asyncio.sleep(POLL_INTERVAL_S)

    def has_steps(self, blocked_loop: Any = None) -> bool:
        return not self._claim.lost and any(
            loop is None or (loop is not blocked_loop and loop.is_running())
            for loop in [*self._loop_by_step.values()]
        )

    async def wait_for_result_turn(self, number: int) -> None:
        """Makes concurrent steps return their results in the order in which they were stored."""
        loop, task = running_loop(), current_caller()
        if loop not in self._results_by_loop:
            if task is self._last_replayed_by:
                return
            self._results_by_loop[loop] = []
            loop.call_soon(self._give_turns, loop, _ITERATIONS_PER_TURN)
        turn = loop.create_future()
        heappush(self._results_by_loop[loop], (number, id(turn), turn))
        try:
            await turn
        except asyncio.CancelledError:
            # The step has completed, so a timeout around it must not expire now.
            loop.call_soon(_cancel_again, task)
        self._last_replayed_by = task

    def _give_turns(self, loop: Any, iterations_left: int) -> None:
        results = self._results_by_loop[loop]
        if not iterations_left:
            _number, _tie_breaker, turn = heappop(results)
            if not turn.done():
                turn.set_result(None)
        if results:
            loop.call_soon(self._give_turns, loop, (iterations_left - 1) % _ITERATIONS_PER_TURN)
        else:
            del self._results_by_loop[loop]

    async def wait_for_error_turn(self, number: int) -> None:
        """Makes concurrent steps raise their errors in the order of their numbers. The results
        come first, because an error may cancel the other steps."""
        self._turns.add(number)
        try:
            idle_iterations = 0
            while idle_iterations < _ITERATIONS_PER_TURN:
                await asyncio.sleep(0)
                idle_iterations += 1
                while results := self._results_by_loop.get(running_loop()):
                    await asyncio.wait([results[-1][-1]])
                    idle_iterations = 0
            while min(self._turns) < number:
                await asyncio.sleep(0)
        finally:
            self._turns.discard(number)

    @contextmanager
    def wait_in_progress(self, name: str) -> Generator[None]:
        """Warns if the task expects anything to end this wait early."""
        caller = current_caller()
        self._wait_by_caller[caller] = name
        for other_caller, other_name in [*self._wait_by_caller.items()][:2]:
            if other_caller is not caller:
                self._warn("concurrent waits", other_name, name)
        is_parked = False
        try:
            yield
        except Parked:
            is_parked = True
            if _has_asyncio_timeout(caller):
                self._warn("timeout around wait", name)
            raise
        finally:
            if not is_parked:
                self._wait_by_caller.pop(caller, None)


def _cancel_again(task: Any) -> None:
    """Delivers a postponed cancellation, unless a timeout has withdrawn it."""
    if task.cancelling() and task.cancel():
        task.uncancel()


def _has_asyncio_timeout(task: Any) -> bool:
    """Whether a timeout would cancel the task. asyncio has no public way to find that out, so this
    is false on other event loops."""
    for timer in getattr(running_loop(), "_scheduled", ()):
        owner = getattr(getattr(timer, "_callback", None), "__self__", None)
        if isinstance(owner, asyncio.Timeout) and getattr(owner, "_task", None) is task:
            return True
    return "_release_waiter" in repr(task)  # This is the callback of `wait_for` in Python 3.11.
