"""Recognizes the errors that a job gets because its whole service is being stopped.

By default, systemd sends SIGTERM to every process of a service. A worker's child outlives that signal,
but its jobs' subprocesses and process pools do not.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable
from typing import Final

_SIGNAL_DELAY_S: Final = 0.1
"""Our own signal may come after the subprocess's, and only the main thread handles it."""
_SUPERVISOR_DELAY_S: Final = 3.0
_EXIT_CODES_OF_SIGTERM: Final = (-15, 143)
_is_child = False
_has_got_signal = False


def watch() -> None:
    """Declares that this process is a worker's child, which gets no signal from its supervisor."""
    global _is_child
    _is_child = True


def note_signal() -> None:
    global _has_got_signal
    _has_got_signal = True


def has_caused(errors: Iterable[BaseException]) -> bool:
    """Whether this process has received a stop signal, and an error reports a dead subprocess."""
    if not _is_child:
        return False
    failed_call = getattr(sys.modules.get("subprocess"), "CalledProcessError", ())
    broken_pool = getattr(sys.modules.get("concurrent.futures"), "BrokenExecutor", ())
    deaths = [each for each in errors if isinstance(each, (failed_call, broken_pool))]
    may_be_signal = (getattr(each, "returncode", -15) in _EXIT_CODES_OF_SIGTERM for each in deaths)
    if not _has_got_signal and any(may_be_signal):
        time.sleep(_SIGNAL_DELAY_S)
    return _has_got_signal and bool(deaths)


def has_reached_supervisor(is_draining: Callable[[], bool]) -> bool:
    """Whether the supervisor has got the signal too. It may handle that later than its child."""
    deadline = time.monotonic() + _SUPERVISOR_DELAY_S
    while not is_draining() and time.monotonic() < deadline:
        time.sleep(0.01)
    return is_draining()
