"""Limits the cost of evaluating expressions.

Memory is counted as the Go implementation of expr-lang counts it. The limits on work and processor
time are mqlite's own. Work is measured in visits: one visit is one element examined, or one
predicate call.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Sized
from time import thread_time
from typing import Any

from .errors import OverBudget

MEMORY_BUDGET = 1_000_000
"""The number of units, roughly elements, that one evaluation may allocate. Reaching it is an
error."""

WORK_BUDGET = 2_000_000
"""The total number of visits for all evaluations that share a `Budget`."""

# Long strings are charged as work too. Charging for reads stops a filter that scans a large body
# once per element, and charging for new strings stops unbounded growth.
_BYTES_READ_PER_VISIT = 1024
_BYTES_BUILT_PER_VISIT = 16

# The charges assume typical values, and a crafted body or pattern can cost much more. So the
# processor time is also checked, once per this many visits.
_VISITS_PER_CLOCK_CHECK = 256


class Budget:
    """The remaining allowance of a series of evaluations, and the local variables of the current
    one.

    The filters of one publish call share a budget. They run in sequence on one thread, and share
    its `work` and its `seconds` of processor time. Each evaluation has its own memory allowance.
    """

    __slots__ = (
        "_deadline",
        "_gc_count_at_start",
        "_next_check_at_work",
        "locals",
        "memory",
        "seconds",
        "work",
    )

    def __init__(self, work: int = WORK_BUDGET, seconds: float = math.inf) -> None:
        self.work = work
        """The visits that remain. It is negative once the work or time allowance is used up."""
        self.seconds = seconds
        """The processor time that is allowed, counted from the first check of the clock."""
        self.memory = 0
        """The memory units that the current evaluation has used."""
        self.locals: list[Any] = []
        """The local variables of the current evaluation, such as `let` variables and a loop's
        current element. `Program.run` allocates the list."""
        self._next_check_at_work = max(work - _VISITS_PER_CLOCK_CHECK, 0)
        """The clock is checked again when `work` falls below this value."""
        self._deadline: float | None = None
        """The thread's processor time at which the allowance ends. The first check sets it."""
        self._gc_count_at_start: int | None = None
        """The number of full garbage collections at the first check of the clock. It is None before
        that check, and again once `_restart_after_gc` has granted its one restart."""

    def grow(self, units: int) -> None:
        """Charges memory. Raises OverBudget when the evaluation has used its allowance."""
        self.memory += units
        if self.memory >= MEMORY_BUDGET:
            raise OverBudget("memory budget exceeded")

    def visit(self, times: int = 1) -> None:
        """Charges work. Raises OverBudget when the work or time allowance is used up."""
        self.work -= times
        if self.work < self._next_check_at_work:
            self.check_clock()

    def check_clock(self) -> None:
        """Checks the clock. Raises OverBudget when the work or time allowance is used up."""
        now = thread_time()
        if self._deadline is None:
            self._deadline = now + self.seconds
            self._gc_count_at_start = _full_collections()
        if now > self._deadline and not self._restart_after_gc(now):
            # The time is up. Use up the work allowance too, so that this and every later charge
            # fail.
            self.work = -1
        if self.work < 0:
            raise OverBudget("work budget exceeded")
        self._next_check_at_work = max(self.work - _VISITS_PER_CLOCK_CHECK, 0)

    def _restart_after_gc(self, now: float) -> bool:
        """Restarts the time allowance if a full garbage collection has consumed part of it. Returns
        whether it did.

        A collection runs in whichever thread allocates, and can take seconds in a large program.
        That must not make a message miss a subscription. The restart is granted only once, so that
        a filter cannot gain time by producing garbage.
        """
        if self._gc_count_at_start is None or self._gc_count_at_start == _full_collections():
            return False
        self._gc_count_at_start = None
        self._deadline = now + self.seconds
        return True

    def read(self, text: Sized) -> None:
        """Charges for scanning a text."""
        if len(text) > _BYTES_READ_PER_VISIT:
            self.visit(len(text) // _BYTES_READ_PER_VISIT)

    def build(self, size: int) -> None:
        """Charges for a new string of this size. Call it before building the string."""
        if size > _BYTES_BUILT_PER_VISIT:
            self.visit(size // _BYTES_BUILT_PER_VISIT)


def _full_collections() -> int:
    """Returns the number of full garbage collections in this process so far."""
    # The last entry is for the oldest generation, which only a full collection examines.
    return int(gc.get_stats()[-1]["collections"])
