"""Lets a worker command stop gracefully at SIGHUP, which a closing terminal sends.

A command opens a `HangUpWatch`, and its worker calls `call_on_hang_up` when it is ready for jobs.
Without a watch that call does nothing, so a worker in the user's own program leaves SIGHUP alone.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType

_current_watch: HangUpWatch | None = None


class HangUpWatch:
    """A context manager that makes `call_on_hang_up` work, and records whether SIGHUP arrived."""

    def __init__(self) -> None:
        self.received = False
        self._callbacks: list[Callable[[], object]] = []
        self._owner_pid = os.getpid()
        self._outer_watch: HangUpWatch | None = None

    def __enter__(self) -> HangUpWatch:
        global _current_watch
        if _is_main_thread():
            self._outer_watch, _current_watch = _current_watch, self
        return self

    def __exit__(self, *_: object) -> None:
        global _current_watch
        if _is_main_thread():
            _current_watch = self._outer_watch
            # Both the shell and the system send SIGHUP. The later signal must not cut short the
            # exit that the first one started.
            _swap_handler(self._on_signal, signal.SIG_IGN if self.received else signal.SIG_DFL)

    def _add_callback(self, callback: Callable[[], object]) -> None:
        self._callbacks.append(callback)
        if self.received:
            callback()
        _swap_handler(signal.SIG_DFL, self._on_signal)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if signal.getsignal(number) != self._on_signal:
            return  # The application has taken over the signal, and calls its predecessor too.
        if os.getpid() != self._owner_pid:
            # C code has forked this process, which skips `_restore_default_after_fork`.
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
        elif not self.received:
            self.received = True
            for callback in self._callbacks:
                callback()


def call_on_hang_up(callback: Callable[[], object]) -> None:
    """Calls `callback` from a signal handler at the first SIGHUP, or now if that has arrived.

    The signal is left alone if it is ignored, as under `nohup`, or if the application has a handler
    for it. So call this after the application's import and start hooks.
    """
    if _current_watch is not None and _is_main_thread():
        _current_watch._add_callback(callback)


def _swap_handler(
    expected: object, handler: Callable[[int, FrameType | None], None] | signal.Handlers
) -> None:
    """Installs a handler for SIGHUP if the current one is `expected`. Windows has no SIGHUP."""
    if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) == expected:
        signal.signal(signal.SIGHUP, handler)


def _is_main_thread() -> bool:
    """Only the main thread may install signal handlers."""
    return threading.current_thread() is threading.main_thread()


def _restore_default_after_fork() -> None:
    """A process that a job has forked is no worker, so SIGHUP ends it as usual."""
    global _current_watch
    if _current_watch is not None:
        _swap_handler(_current_watch._on_signal, signal.SIG_DFL)
        _current_watch = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore_default_after_fork)
