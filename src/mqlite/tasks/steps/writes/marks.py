"""Removes the marks of a run's steps when their writes have committed."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from mqlite.api.messages import AsyncMessage
from mqlite.errors import MqliteError
from mqlite.requests.base import RequestGenerator, run_requests, run_requests_async
from mqlite.requests.resumable import ConfirmSteps
from mqlite.tasks.steps.concurrency import running_loop
from mqlite.tasks.steps.lease_retries import AsyncRetryingRunner, claim_of
from mqlite.tasks.steps.writes import watching
from mqlite.tasks.steps.writes.open_writes import OpenWrites

if TYPE_CHECKING:
    from mqlite.receiver.deliveries import AnyDelivery

_NAMES_PER_REQUEST: Final = 500


class StepMarks:
    """The steps that one run has stored with a mark. `is_blocked` returns whether the caller holds a
    lock for which the worker's own writes would wait."""

    def __init__(self, message: AnyDelivery, is_blocked: Callable[[], bool]) -> None:
        self._message = message
        self._is_blocked = is_blocked
        self._writes_by_step: dict[str, list[OpenWrites]] = {}
        self._committed: dict[str, None] = {}
        """The steps whose marks are still stored, although their writes have committed."""
        self._confirming: set[Any] = set()

    def __bool__(self) -> bool:
        return bool(self._writes_by_step or self._committed)

    def add(self, step: str, writes: list[OpenWrites]) -> None:
        self._writes_by_step[step] = writes
        for each in writes:
            each.on_commit = self._on_commit
        if any(each.is_committed for each in writes):  # Another branch has committed meanwhile.
            self._on_commit()

    @property
    def would_lose_writes(self) -> bool:
        """Whether parking the job now would roll back the writes of a stored step."""
        marked = [*self._writes_by_step.values()]
        return any(watching.is_lost_by_parking(each) for writes in marked for each in writes)

    def note_end_of_run(self, *, is_test_queue: bool) -> None:
        self._collect(lambda each: each.is_in_test_transaction(is_test_queue=is_test_queue))

    def _collect(self, counts_as_committed: Callable[[OpenWrites], bool]) -> None:
        for step, writes in [*self._writes_by_step.items()]:
            if all(each.is_committed or counts_as_committed(each) for each in writes):
                self._committed[step] = None
                self._writes_by_step.pop(step, None)

    def confirm(self) -> RequestGenerator[None]:
        message = self._message
        while names := [*self._committed][:_NAMES_PER_REQUEST]:
            yield ConfirmSteps(message.queue, *message.lease, names)
            for name in names:
                self._committed.pop(name, None)

    def _on_commit(self) -> None:
        """Runs inside the application's commit, so it must not raise, and does not retry. The run
        removes the remaining marks before its next step, and at its end."""
        self._collect(lambda _: False)
        message = self._message
        if not self._committed or claim_of(message).settled or self._is_blocked():
            return
        if loop := running_loop():
            self._confirming.add(task := loop.create_task(self._confirm_async()))
            task.add_done_callback(self._confirming.discard)
            return
        with suppress(MqliteError):
            if isinstance(message, AsyncMessage):
                with self._message.mq.blocking() as mq:
                    run_requests(mq, self.confirm())
            else:
                run_requests(message._runner, self.confirm())

    async def _confirm_async(self) -> None:
        with suppress(MqliteError):
            await run_requests_async(AsyncRetryingRunner(self._message), self.confirm())
