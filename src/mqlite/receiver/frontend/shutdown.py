"""Waits for a `Dispatcher`, whose threads receive messages and store their outcomes, to end.

The first SIGINT or SIGTERM stops the dispatcher, which lets running handlers finish. A second
signal, or an exception in the waiting thread, abandons it: the messages of the running handlers are
requeued immediately.

In the worker commands SIGHUP also stops the dispatcher, but it does not count as one of those two.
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
from mqlite.runtime.hang_ups import call_on_hang_up
from mqlite.runtime.interrupts import run_uninterrupted

DispatcherStarter = Callable[[Callable[[], object]], Dispatcher]
"""Starts a dispatcher. Its argument is a callback for when the dispatcher has ended."""

# Waits must time out regularly, because a signal does not always wake a waiting main thread. The
# thread stays asleep if the signal arrives just before the wait, if the system delivers the signal
# to another thread, and always on Windows.
SIGNAL_POLL_S: Final = 0.2 if sys.platform == "win32" else 1.0
_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


class _DispatcherWaiter:
    """Tracks one dispatcher and the signals received for it. `notify` wakes the thread or task that
    waits for the dispatcher."""

    def __init__(self, notify: Callable[[], object]) -> None:
        self.dispatcher: Dispatcher | None = None
        self._notify = notify
        self._ended = False
        self._signals_received = self._signals_processed = 0
        self._is_hang_up_pending = False

    @property
    def is_running(self) -> bool:
        return self.dispatcher is not None and not self._ended

    def start(self, start_dispatcher: DispatcherStarter) -> None:
        def on_ended() -> None:
            self._ended = True
            self._notify()

        self.dispatcher = start_dispatcher(on_ended)

    @contextmanager
    def catching_signals(self) -> Generator[None]:
        with catch_stop_signals(self._on_signal_received):
            call_on_hang_up(self._on_hang_up)
            yield

    def _on_hang_up(self) -> None:
        """SIGHUP is not counted. systemd can send it together with SIGTERM, and Python may run
        their handlers in either order."""
        self._is_hang_up_pending = True
        self._notify()

    def _on_signal_received(self) -> None:
        """Counts a signal. Stopping the dispatcher is not safe in a signal handler, so
        `process_signals` does that later."""
        self._signals_received += 1
        self._notify()

    def process_signals(self) -> None:
        """Acts on the signals that have been counted: the first stops the dispatcher, the second
        abandons it, and later ones are ignored."""
        if self.dispatcher is not None and self._is_hang_up_pending:
            self._is_hang_up_pending = False
            running_count = self.dispatcher.running.total()
            log.info("stopping after SIGHUP: waiting for %d running handlers", running_count)
            self.dispatcher.stop()
            # The children must learn of SIGHUP even if Ctrl-C has begun the stop earlier.
            for group in self.dispatcher.groups:
                group.executor.announce_shutdown()
        while self.dispatcher is not None and self._signals_processed < self._signals_received:
            self._signals_processed += 1
            running_count = self.dispatcher.running.total()
            if self._signals_processed == 1:
                hint = "; a second signal requeues their messages" if running_count else ""
                log.info("stopping: waiting for %d running handlers%s", running_count, hint)
                self.dispatcher.stop()
            elif self._signals_processed == 2:
                log.info("requeuing the messages of %d running handlers", running_count)
                self.dispatcher.abandon()

    def abandon(self) -> None:
        if self.dispatcher is not None:
            self.dispatcher.abandon()

    def result(self) -> bool:
        """Returns whether every handler finished. Raises the dispatcher's error, if it has one."""
        assert self.dispatcher is not None
        if self.dispatcher.error is not None:
            raise self.dispatcher.error
        return self.dispatcher.stopped_cleanly


def run_until_stopped(start_dispatcher: DispatcherStarter, *, handle_signals: bool) -> bool:
    """Starts a dispatcher and waits for its end. Returns whether every handler finished, or raises
    the error that ended it."""
    wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
    waiter = _DispatcherWaiter(partial(wakeups.put, None))

    def wait() -> None:
        while waiter.is_running:
            with suppress(queue.Empty):
                wakeups.get(timeout=SIGNAL_POLL_S)
                run_uninterrupted(waiter.process_signals)

    with waiter.catching_signals() if handle_signals else nullcontext():
        try:
            # An interrupt during the start would leave a dispatcher that cannot be stopped.
            run_uninterrupted(partial(waiter.start, start_dispatcher))
            wait()
        except BaseException:
            run_uninterrupted(waiter.abandon)
            wait()  # `abandon` only asks the dispatcher to end
            raise
    return waiter.result()


async def run_until_stopped_async(
    start_dispatcher: DispatcherStarter, *, handle_signals: bool
) -> bool:
    """The async version of `run_until_stopped`. Canceling the task abandons the dispatcher."""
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

    waiter = _DispatcherWaiter(notify)
    with waiter.catching_signals() if handle_signals else nullcontext():
        try:
            waiter.start(start_dispatcher)
            await wait()
        except BaseException:
            waiter.abandon()
            await wait()
            raise
    return waiter.result()


def run_with_watchdog_on_this_thread(dispatcher: Dispatcher) -> bool:
    """Like `run_until_stopped`, but saves a thread: the waiting thread itself runs the dispatcher's
    watchdog, the loop that enforces timeouts."""

    def poll_signals(now: int) -> None:
        waiter.process_signals()
        timer.schedule_within_seconds(SIGNAL_POLL_S)

    timer = dispatcher.watchdog.add(poll_signals)
    waiter = _DispatcherWaiter(timer.wake)
    waiter.dispatcher = dispatcher
    with waiter.catching_signals():
        timer.wake()
        dispatcher.start()
        dispatcher.run_watchdog()
    return waiter.result()


_HandlersBySignal = dict[int, Any]

_replaced_handlers: Final[dict[object, _HandlersBySignal]] = {}
"""The signal handlers that each active `catch_stop_signals` block has replaced, oldest block first.
The key is the block's `on_signal` function, which serves only to identify the block."""


def _restore_handlers(handlers: _HandlersBySignal) -> None:
    for number, handler in handlers.items():
        # None stands for a handler that was not installed from Python, which cannot be restored.
        signal.signal(number, signal.SIG_DFL if handler is None else handler)


def _restore_handlers_after_fork() -> None:
    """Restores the original signal handlers in a forked child.

    Without this, the child would restore them at its first signal, in `on_signal` below. But that
    function might never run: after a fork from a thread, Python 3.15 can miss a signal that has a
    Python handler.
    """
    while _replaced_handlers:
        _, previous_handlers = _replaced_handlers.popitem()
        _restore_handlers(previous_handlers)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore_handlers_after_fork)


@contextmanager
def catch_stop_signals(notify_signal: Callable[[], object]) -> Generator[None]:
    """Calls `notify_signal` from a signal handler for each SIGINT and SIGTERM, also on Windows.

    Only the main thread may install signal handlers, so on other threads this does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    owner_pid = os.getpid()
    previous_handlers: _HandlersBySignal = {}

    def on_signal(number: int, frame: FrameType | None) -> None:
        if os.getpid() == owner_pid:
            notify_signal()
            return
        # This process was forked by C code, which skips `_restore_handlers_after_fork`. Restore the
        # original handler and send the signal again, so that the process stops normally.
        signal.signal(number, previous_handlers[number] or signal.SIG_DFL)
        os.kill(os.getpid(), number)

    for stop_signal in _STOP_SIGNALS:
        previous_handlers[stop_signal] = signal.signal(stop_signal, on_signal)
    try:
        _replaced_handlers[on_signal] = previous_handlers
        yield
    finally:
        _replaced_handlers.pop(on_signal, None)
        _restore_handlers(previous_handlers)
