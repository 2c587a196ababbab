"""Exceptions as a signal handler raises them, at every point where CPython looks for signals.

It looks when a function has returned that is written in C, and when one is entered that is
written in Python: where a profiler is told. (Also at jumps backwards; those are left to the real
signals of `storm`.)
"""

from __future__ import annotations

import dis
import gc
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Final, TypeVar

from mqlite.runtime.locks import WITH_STATEMENT_CAN_LEAK_LOCK

T = TypeVar("T")

_YIELD: Final = dis.opmap["YIELD_VALUE"]
_LOAD_SPECIAL: Final = dis.opmap.get("LOAD_SPECIAL")


class Interrupt(TimeoutError):
    """What the handler raises; for a queue it is an error like those of sockets and files."""


class Interrupts:
    """Raises at the point of this number; and, if `again` is given, once more when so many more
    functions have been entered."""

    def __init__(self, point: int, again: int = 0) -> None:
        self.raised = False
        self._left = point
        self._again = again

    def run(self, call: Callable[[], T]) -> T:
        """What the call answers, with whatever it raises."""
        try:
            self.begin()
            return call()
        finally:
            sys.setprofile(None)
            sys.settrace(None)
            gc.enable()

    def begin(self) -> None:
        """Count from here on, until `sys.setprofile(None)` and `gc.enable()`."""
        # CPython 3.11 may collect while it makes the frame that it is about to show to a profiler.
        # Interrupted there, a finalizer or one of `gc.callbacks` (Hypothesis leaves one) takes the
        # profiler away, which is called all the same: the process crashes.
        gc.disable()
        sys.setprofile(self._look)

    def _look(self, frame: FrameType, event: str, argument: Any) -> None:
        if event == "c_return":
            if argument is sys.setprofile or _enters_with_safely(frame):
                return
        elif event != "call" or _cannot(frame):
            return
        self._left -= 1
        if not self._left:
            self.raised = True
            if self._again:  # by another way: with this exception the profiler is gone
                sys.settrace(self._look_again)
            raise Interrupt

    def _look_again(self, frame: FrameType, event: str, _: Any) -> Callable[..., Any] | None:
        if _cannot(frame):
            return None
        self._again -= 1
        return None if self._again else self._raise_again

    def _raise_again(self, *_: Any) -> None:
        """In the function's first line: raised while it is entered, CPython 3.11 may confuse its stack."""
        raise Interrupt


def _enters_with_safely(frame: FrameType) -> bool:
    """From 3.14 on, a profiler sees the call of `__enter__`. Only 3.14 checks for signals after it."""
    return (
        not WITH_STATEMENT_CAN_LEAK_LOCK
        and frame.f_code.co_code[frame.f_lasti - 2] == _LOAD_SPECIAL
    )


def _cannot(frame: FrameType) -> bool:
    """Whether nothing can be raised here as a signal would: where a generator is resumed, the exception
    would come from outside of every `try`; and at the entry of an `__exit__` CPython 3.11 may confuse its
    stack, where the real signals of `storm` do come."""
    resumed = frame.f_lasti >= 0 and frame.f_code.co_code[frame.f_lasti] == _YIELD
    return resumed or frame.f_code.co_name == "__exit__"
