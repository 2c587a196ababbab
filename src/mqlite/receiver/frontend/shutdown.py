"""Stops a group of receivers together, when one of them ends or on a signal."""

from __future__ import annotations

import asyncio
import os
import queue
import signal
import sys
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from enum import Enum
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


class _News(Enum):
    ENDED = "ended"
    SIGNAL = "signal"


class _Group:
    def __init__(self) -> None:
        self._runs: list[Run] = []
        self._ended: list[None] = []
        """One for each run that has ended: noted by its own thread, as who hears of it may be
        interrupted just then."""
        self._signals = 0

    @property
    def live(self) -> bool:
        return len(self._ended) < len(self._runs)

    def begin(self, begins: Sequence[Begin], tell: Callable[[], object]) -> None:
        def ended() -> None:
            self._ended.append(None)
            tell()

        for begin in begins:
            self._runs.append(begin(ended))

    def hear(self, news: _News) -> None:
        if news is _News.SIGNAL:
            self._signals += 1
            self._tell_of_signal()
        for run in self._runs:
            run.abandon() if self._signals > 1 else run.stop()

    def _tell_of_signal(self) -> None:
        running = sum(run.running.total() for run in self._runs)
        if self._signals == 1:
            then = "; a second signal requeues their messages" if running else ""
            log.info("stopping: waiting for %d running handlers%s", running, then)
        elif self._signals == 2:
            log.info("requeuing the messages of %d running handlers", running)

    def abandon(self) -> None:
        for run in self._runs:
            run.abandon()

    def result(self) -> bool:
        """Whether every handler could finish. Raises the first failure."""
        for run in self._runs:
            if run.error is not None:
                raise run.error
        return all(run.clean for run in self._runs)


def run_together(begins: Sequence[Begin], *, handle_signals: bool) -> bool:
    """Run until one is stopped or fails, which stops all; answers whether every handler could
    finish. Raises the first failure."""
    group = _Group()
    # Putting into this queue is safe within a signal handler; stopping a run is not.
    news: queue.SimpleQueue[_News] = queue.SimpleQueue()
    with caught(partial(news.put, _News.SIGNAL)) if handle_signals else nullcontext():
        try:
            # Interrupted in between, it would leave a run going that nobody knows of, or one that
            # can no longer be told to stop.
            undisturbed(partial(group.begin, begins, partial(news.put, _News.ENDED)))
            _listen(group, news)
        except BaseException:
            undisturbed(group.abandon)
            _listen(group, news)
            raise
    return group.result()


def _listen(group: _Group, news: queue.SimpleQueue[_News]) -> None:
    while group.live:
        with suppress(queue.Empty):
            undisturbed(partial(group.hear, news.get(timeout=SIGNAL_POLL_S)))


async def run_together_async(begins: Sequence[Begin], *, handle_signals: bool) -> bool:
    """`run_together` for a task; its cancellation abandons the runs."""
    group = _Group()
    loop = asyncio.get_running_loop()
    news: asyncio.Queue[_News] = asyncio.Queue()

    def tell(what: _News) -> None:
        with suppress(RuntimeError):  # the loop is closed: nobody listens
            loop.call_soon_threadsafe(news.put_nowait, what)

    with caught(partial(tell, _News.SIGNAL)) if handle_signals else nullcontext():
        try:
            group.begin(begins, partial(tell, _News.ENDED))
            await _listen_async(group, news)
        except BaseException:
            group.abandon()
            await _listen_async(group, news)
            raise
    return group.result()


async def _listen_async(group: _Group, news: asyncio.Queue[_News]) -> None:
    while group.live:
        with suppress(TimeoutError):
            async with asyncio.timeout(SIGNAL_POLL_S):
                heard = await news.get()
            group.hear(heard)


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
