"""Tracks the steps and waits that the threads and coroutines of one run have in progress."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Coroutine, Generator
from contextlib import contextmanager
from typing import Any, Final

from mqlite.receiver.outcomes import Parked
from mqlite.receiver.state import Claim
from mqlite.runtime.lazy_imports import asyncio
from mqlite.tasks.steps.step_warnings import WarningCallback
from mqlite.tasks.steps.turns import TurnQueue

POLL_INTERVAL_S: Final = 0.005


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
        self._turns_by_loop: dict[Any, TurnQueue] = {}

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

    def turns(self) -> TurnQueue:
        """Returns the queue of the caller's event loop."""
        loop = running_loop()
        if loop not in self._turns_by_loop:
            self._turns_by_loop[loop] = TurnQueue(loop, self._loop_by_step)
        return self._turns_by_loop[loop]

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


def _has_asyncio_timeout(task: Any) -> bool:
    """Whether a timeout would cancel the task. asyncio has no public way to find that out, so this
    is false on other event loops."""
    for timer in getattr(running_loop(), "_scheduled", ()):
        owner = getattr(getattr(timer, "_callback", None), "__self__", None)
        if isinstance(owner, asyncio.Timeout) and getattr(owner, "_task", None) is task:
            return True
    return "_release_waiter" in repr(task)  # This is the callback of `wait_for` in Python 3.11.
