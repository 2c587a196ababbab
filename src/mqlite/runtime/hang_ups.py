"""Lets a worker command stop gracefully at SIGHUP, which a closing terminal sends.

A command opens a `HangUpWatch`, and its worker calls `call_on_hang_up` when it is ready for jobs.
Without a watch that call does nothing, so a worker in the user's own program leaves SIGHUP alone.
"""

from __future__ import annotations

import errno
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Final

_SIGNAL_DELAY_S: Final = 1.0
"""How long after a terminal's end its SIGHUP may arrive, through a shell and the supervisor."""
_SIGNAL_POLL_S: Final = 0.01

_current_watch: HangUpWatch | None = None


class HangUpWatch:
    """A context manager that makes `call_on_hang_up` work, and records whether SIGHUP arrived."""

    def __init__(self) -> None:
        self.received = False
        self.has_supervisor_received: Callable[[], bool] = lambda: False
        """A child process sets this, because the terminal's signal reaches only its supervisor."""
        self._expected_by: float | None = None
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

    def _wait_for_signal(self) -> bool:
        """Returns whether SIGHUP arrives soon after the output has closed. A detached worker never
        gets the signal, so only the first calls wait."""
        self._expected_by = self._expected_by or time.monotonic() + _SIGNAL_DELAY_S
        while not (self.received or self.has_supervisor_received()):
            if time.monotonic() >= self._expected_by:
                return False
            time.sleep(_SIGNAL_POLL_S)
        return True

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


def has_received_hang_up() -> bool:
    return _current_watch is not None and _current_watch.received


def is_caused_by_hang_up(error: BaseException) -> bool:
    """Whether a job got this error by printing, while its worker stops because of SIGHUP.

    Another worker can then complete the job. A worker that outlives its terminal would instead take
    the job again, and repeat its effects up to the same `print`.
    """
    watch = _current_watch
    return watch is not None and _is_from_closed_terminal(error) and watch._wait_for_signal()


def _is_from_closed_terminal(error: BaseException) -> bool:
    """Whether writing to standard output or standard error would now raise the same error.

    A closed pipe, as behind `tee`, does not count: a job's own socket raises the same error.
    """
    if isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.EIO:
        error = error.__cause__  # A job may wrap the terminal's error.
    if not isinstance(error, OSError) or error.errno != errno.EIO or error.filename is not None:
        return False
    return _is_closed_terminal(1) or _is_closed_terminal(2)


def _is_closed_terminal(descriptor: int) -> bool:
    try:
        os.write(descriptor, b"")
    except OSError as error:
        return error.errno == errno.EIO
    return False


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
