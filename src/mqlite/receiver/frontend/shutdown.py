"""Waits for the end of a run, and stops it on a signal or an interruption."""

from __future__ import annotations

import asyncio
import os
import queue
import signal
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from types import FrameType
from typing import Any, Final

from mqlite.receiver.dispatcher.run_loop import Run
from mqlite.receiver.reports import log
from mqlite.runtime.interrupts import undisturbed

Begin = Callable[[Callable[[], object]], Run]
"""Starts a run, which calls what it is given when it has ended."""

# A thread that is about to wait, or on Windows does, sees no signal; nor does it one that the
# system has handed to another thread while the one before was pending.
SIGNAL_POLL_S: Final = 0.2 if sys.platform == "win32" else 1.0
_STOPPING: Final = (signal.SIGINT, signal.SIGTERM)


class _Waiter:
    """Follows one run. `notify` wakes the thread or task that waits for it."""

    def __init__(self, notify: Callable[[], object]) -> None:
        self.run: Run | None = None
        self._notify = notify
        self._ended = False
        self._signals = self._obeyed = 0

    @property
    def live(self) -> bool:
        return self.run is not None and not self._ended

    def begin(self, begin: Begin) -> None:
        def ended() -> None:
            self._ended = True
            self._notify()

        self.run = begin(ended)

    def signaled(self) -> None:
        """Safe within a signal handler, which stopping a run is not."""
        self._signals += 1
        self._notify()

    def obey_signals(self) -> None:
        while self.run is not None and self._obeyed < self._signals:
            self._obeyed += 1
            running = self.run.running.total()
            if self._obeyed == 1:
                then = "; a second signal requeues their messages" if running else ""
                log.info("stopping: waiting for %d running handlers%s", running, then)
                self.run.stop()
            elif self._obeyed == 2:
                log.info("requeuing the messages of %d running handlers", running)
                self.run.abandon()

    def abandon(self) -> None:
        if self.run is not None:
            self.run.abandon()

    def result(self) -> bool:
        """Whether every handler could finish. Raises what has ended the run."""
        assert self.run is not None
        if self.run.error is not None:
            raise self.run.error
        return self.run.clean


def run_until_stopped(begin: Begin, *, handle_signals: bool) -> bool:
    """Returns whether every handler could finish. Raises what has ended the run."""
    news: queue.SimpleQueue[None] = queue.SimpleQueue()
    waiter = _Waiter(partial(news.put, None))

    def wait() -> None:
        while waiter.live:
            with suppress(queue.Empty):
                news.get(timeout=SIGNAL_POLL_S)
                undisturbed(waiter.obey_signals)

    with caught(waiter.signaled) if handle_signals else nullcontext():
        try:
            # An interruption in between would leave a run that can no longer be stopped.
            undisturbed(partial(waiter.begin, begin))
            wait()
        except BaseException:
            undisturbed(waiter.abandon)
            wait()
            raise
    return waiter.result()


async def run_until_stopped_async(begin: Begin, *, handle_signals: bool) -> bool:
    """`run_until_stopped` for a task; its cancellation abandons the run."""
    loop = asyncio.get_running_loop()
    news: asyncio.Queue[None] = asyncio.Queue()

    def notify() -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(news.put_nowait, None)

    async def wait() -> None:
        while waiter.live:
            with suppress(TimeoutError):
                async with asyncio.timeout(SIGNAL_POLL_S):
                    await news.get()
                waiter.obey_signals()

    waiter = _Waiter(notify)
    with caught(waiter.signaled) if handle_signals else nullcontext():
        try:
            waiter.begin(begin)
            await wait()
        except BaseException:
            waiter.abandon()
            await wait()
            raise
    return waiter.result()


def watch_here(run: Run) -> bool:
    """`run_until_stopped` with this thread as the run's watchdog, which saves a supervisor a thread."""

    def check(now: int) -> None:
        waiter.obey_signals()
        timer.due_in(SIGNAL_POLL_S)

    timer = run.watchdog.add(check)
    waiter = _Waiter(timer.wake)
    waiter.run = run
    with caught(waiter.signaled):
        timer.wake()
        run.start()
        run.watch()
    return waiter.result()


_replaced: Final[dict[object, dict[int, Any]]] = {}
"""The signal handlers that each active `caught` has replaced, oldest first."""


def _restore(handlers: dict[int, Any]) -> None:
    for number, handler in handlers.items():
        # None: it was not installed from Python, and cannot be put back.
        signal.signal(number, signal.SIG_DFL if handler is None else handler)


def _restore_in_child() -> None:
    """After a fork from a thread, Python 3.15 can miss a signal that has a Python handler."""
    while _replaced:
        _restore(_replaced.popitem()[1])


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore_in_child)


@contextmanager
def caught(tell: Callable[[], object]) -> Generator[None]:
    """Call `tell` for each SIGINT and SIGTERM, within a signal handler; on another thread than
    the main one, which alone may do that, nothing is changed. Works wherever `signal.signal`
    does, also on Windows."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    owner = os.getpid()
    before: dict[int, Any] = {}

    def on_signal(number: int, frame: FrameType | None) -> None:
        if os.getpid() == owner:
            tell()
            return
        # A child that was forked in C inherits this, and must stop as it would have.
        signal.signal(number, before[number] or signal.SIG_DFL)
        os.kill(os.getpid(), number)

    for stopping in _STOPPING:
        before[stopping] = signal.signal(stopping, on_signal)
    try:
        _replaced[on_signal] = before
        yield
    finally:
        _replaced.pop(on_signal, None)
        _restore(before)
