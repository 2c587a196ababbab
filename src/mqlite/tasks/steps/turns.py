"""Lets concurrent async steps return to their task in the same order in every run."""

from __future__ import annotations

from collections.abc import Generator, Sized
from contextlib import contextmanager
from heapq import heappop, heappush
from typing import Any, Final

from mqlite.runtime.lazy_imports import asyncio

_ITERATIONS_PER_TURN: Final = 8
"""How often the event loop runs between two turns, so that the first step's outcome can pass through
nested tasks and `asyncio.wait`."""


class TurnQueue:
    """The steps of one run and event loop that are about to return or raise.

    When a step's function ends, the step gets the job's next *rank*, which is stored with its result
    or error. Steps take their turns by rank, both then and when a later run replays them. Their
    saves can therefore overlap, and commit in any order.
    """

    def __init__(self, loop: Any, steps_in_progress: Sized) -> None:
        self._loop = loop
        self._steps_in_progress = steps_in_progress
        self._waiting: list[tuple[int, bool, int, int, Any]] = []
        """A heap of each step's rank, tie-breakers and future."""
        self._unsaved_ranks: dict[int, None] = {}
        """The ranks of the results that are being stored, lowest first."""
        self._is_counting = False
        self._last_task: Any = None
        """The asyncio task that had the last turn."""

    @contextmanager
    def saving(self, rank: int) -> Generator[None]:
        """Holds back the steps of higher ranks. The caller must then wait for its own turn."""
        self._unsaved_ranks[rank] = None
        try:
            yield
        finally:
            del self._unsaved_ranks[rank]
            self._count_down()

    async def wait(self, rank: int, number: int = 0, *, is_error: bool = False) -> None:
        """Returns in the step's turn. Records without a rank follow their `number`, and their
        results come first, because an error may cancel the other steps."""
        task = asyncio.current_task()
        is_first_and_alone = not self._last_task and len(self._steps_in_progress) == 1
        may_continue = task is self._last_task or (is_first_and_alone and not number)
        # Steps that were started together with a failing one must begin before its error is noted.
        may_continue &= not is_error
        if self._waiting or self._unsaved_ranks or not may_continue:
            turn = self._loop.create_future()
            heappush(self._waiting, (rank, is_error, number, id(turn), turn))
            self._count_down()
            try:
                await turn
            except asyncio.CancelledError:
                # The step has ended, so a timeout around it must not expire now.
                self._loop.call_soon(_cancel_again, task)
        self._last_task = task

    def _count_down(self) -> None:
        if self._waiting and not self._is_counting:
            self._is_counting = True
            self._loop.call_soon(self._give_turn_after, _ITERATIONS_PER_TURN - 1)

    def _give_turn_after(self, iterations: int) -> None:
        if iterations:
            self._loop.call_soon(self._give_turn_after, iterations - 1)
            return
        self._is_counting = False
        rank, *_, turn = self._waiting[0]
        if rank <= next(iter(self._unsaved_ranks), rank):
            heappop(self._waiting)
            if not turn.done():
                turn.set_result(None)
            self._count_down()


def _cancel_again(task: Any) -> None:
    """Delivers a postponed cancellation, unless a timeout has withdrawn it."""
    if task.cancelling() and task.cancel():
        task.uncancel()
