"""Waits for a `Dispatcher` to end. A `Dispatcher` consists of the threads that claim and settle messages.

The first SIGINT or SIGTERM stops the run, which lets running handlers finish. A second signal, or
an exception in the waiting thread, abandons the run: the messages of the running handlers are
requeued immediately.
"""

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

from mqlite.receiver.dispatcher.run_loop import Dispatcher
from mqlite.receiver.reports import log
from mqlite.runtime.interrupts import run_uninterrupted

StartRun = Callable[[Callable[[], object]], Dispatcher]
"""Starts a run. Its argument is a callback that the run calls when it has ended."""

# Waits must time out regularly, because a signal does not always wake a waiting main thread. The
# thread stays asleep if the signal arrives just before the wait, if the system delivers the signal
# to another thread, and always on Windows.
SIGNAL_POLL_S: Final = 0.2 if sys.platform == "win32" else 1.0
_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


class _Waiter:
    """Tracks one run and the signals received for it. `notify` wakes the thread or task that waits
    for the run."""

    def __init__(self, notify: Callable[[], object]) -> None:
        self.run: Dispatcher | None = None
        self._notify = notify
        self._ended = False
        self._signals_received = self._signals_processed = 0

    @property
    def is_running(self) -> bool:
        return self.run is not None and not self._ended

    def begin(self, begin: StartRun) -> None:
        def ended() -> None:
            self._ended = True
            self._notify()

        self.run = begin(ended)

    def on_signal_received(self) -> None:
        """Counts a signal. Stopping the run is not safe in a signal handler, so `process_signals`
        does that later."""
        self._signals_received += 1
        self._notify()

    def process_signals(self) -> None:
        """Acts on the signals that have been counted: the first stops the run, the second abandons
        it, and later ones are ignored."""
        while self.run is not None and self._signals_processed < self._signals_received:
            self._signals_processed += 1
            running = self.run.running.total()
            if self._signals_processed == 1:
                hint = "; a second signal requeues their messages" if running else ""
                log.info("stopping: waiting for %d running handlers%s", running, hint)
                self.run.stop()
            elif self._signals_processed == 2:
                log.info("requeuing the messages of %d running handlers", running)
                self.run.abandon()

    def abandon(self) -> None:
        if self.run is not None:
            self.run.abandon()

    def result(self) -> bool:
        """Returns whether every handler finished. Raises the error that ended the run, if any."""
        assert self.run is not None
        if self.run.error is not None:
            raise self.run.error
        return self.run.stopped_cleanly


def run_until_stopped(begin: StartRun, *, handle_signals: bool) -> bool:
    """Starts a run and waits for its end. Returns whether every handler finished, or raises the
    error that ended the run."""
    wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
    waiter = _Waiter(partial(wakeups.put, None))

    def wait() -> None:
        while waiter.is_running:
            with suppress(queue.Empty):
                wakeups.get(timeout=SIGNAL_POLL_S)
                run_uninterrupted(waiter.process_signals)

    with catch_stop_signals(waiter.on_signal_received) if handle_signals else nullcontext():
        try:
            # An interrupt during the start would leave a run that cannot be stopped.
            run_uninterrupted(partial(waiter.begin, begin))
            wait()
        except BaseException:
            run_uninterrupted(waiter.abandon)
            wait()  # `abandon` only asks the run to end
            raise
    return waiter.result()


async def run_until_stopped_async(begin: StartRun, *, handle_signals: bool) -> bool:
    """The async version of `run_until_stopped`. Canceling the task abandons the run."""
    loop = asyncio.get_running_loop()
    wakeups: asyncio.Queue[None] = asyncio.Queue()

    def notify() -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(wakeups.put_nowait, None)

    async def wait() -> None:
        while waiter.is_running:
            with suppress(TimeoutError):
                async with asyncio.timeout(SIGNAL_POLL_S):
                    await wakeups.get()
                waiter.process_signals()

    waiter = _Waiter(notify)
    with catch_stop_signals(waiter.on_signal_received) if handle_signals else nullcontext():
        try:
            waiter.begin(begin)
            await wait()
        except BaseException:
            waiter.abandon()
            await wait()
            raise
    return waiter.result()


def run_with_watchdog_on_this_thread(run: Dispatcher) -> bool:
    """Starts `run` and waits for its end, like `run_until_stopped`. While it waits, this thread
    runs the watchdog that enforces the run's deadlines, so the supervisor process needs no separate
    thread for the watchdog."""

    def check(now: int) -> None:
        waiter.process_signals()
        timer.schedule_within_seconds(SIGNAL_POLL_S)

    timer = run.watchdog.add(check)
    waiter = _Waiter(timer.wake)
    waiter.run = run
    with catch_stop_signals(waiter.on_signal_received):
        timer.wake()
        run.start()
        run.run_watchdog()
    return waiter.result()


_replaced_handlers: Final[dict[object, dict[int, Any]]] = {}
"""The signal handlers that each active `catch_stop_signals` block has replaced, oldest block first. A key is
the block's own signal handler, and a value maps signal numbers to the previous handlers."""


def _restore(handlers: dict[int, Any]) -> None:
    for number, handler in handlers.items():
        # None stands for a handler that was not installed from Python, which cannot be restored.
        signal.signal(number, signal.SIG_DFL if handler is None else handler)


def _restore_in_child() -> None:
    """Restores the original signal handlers in a forked child.

    The `on_signal` handler of `catch_stop_signals` also restores them, but only if it is called. After a fork
    from a thread, Python 3.15 can miss a signal that has a Python handler, so the child does not
    rely on `on_signal`.
    """
    while _replaced_handlers:
        _restore(_replaced_handlers.popitem()[1])


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore_in_child)


@contextmanager
def catch_stop_signals(notify_signal: Callable[[], object]) -> Generator[None]:
    """Calls `notify_signal` from a signal handler for each SIGINT and SIGTERM, also on Windows.

    Only the main thread may install signal handlers, so on other threads this does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    owner_pid = os.getpid()
    previous_handlers: dict[int, Any] = {}

    def on_signal(number: int, frame: FrameType | None) -> None:
        if os.getpid() == owner_pid:
            notify_signal()
            return
        # A child that was forked by C code inherits this handler. Restore the original one and send
        # the signal again, so that the child stops normally.
        signal.signal(number, previous_handlers[number] or signal.SIG_DFL)
        os.kill(os.getpid(), number)

    for stop_signal in _STOP_SIGNALS:
        previous_handlers[stop_signal] = signal.signal(stop_signal, on_signal)
    try:
        _replaced_handlers[on_signal] = previous_handlers
        yield
    finally:
        _replaced_handlers.pop(on_signal, None)
        _restore(previous_handlers)
