"""Lets a handler that runs in a test see that its job was canceled, as it would in a worker."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any, TypeVar

from mqlite.queue import MQ
from mqlite.receiver.state import Batch
from mqlite.requests.jobs import CanceledJobs
from mqlite.runtime.locks import new_rlock

T = TypeVar("T")


class CancellationWatch:
    """Watches the jobs of one batch until it is closed. A test must not depend on a thread's timing,
    so the handler itself looks for a cancel whenever it checks whether its message is lost."""

    def __init__(self, mq: MQ, batch: Batch) -> None:
        self._mq = mq
        self._batch = batch
        self._task: asyncio.Future[Any] | None = None
        self._lock = new_rlock()
        self._watcher = None
        if mq.remote or not any(claim.message.job_id for claim in batch.claims):
            return
        _, self._watcher = mq._watch_queues(self._wake_loop)
        self._watcher.take_cancellation_flag([batch.lane.queue])
        for claim in batch.claims:
            claim.poll_cancellation = self.poll

    def close(self) -> None:
        if self._watcher is None:
            return
        self._watcher.close()
        for claim in self._batch.claims:
            claim.poll_cancellation = None
        # The notification of another handle's cancel may not have arrived yet.
        self._mark_canceled()

    def poll(self) -> None:
        with self._lock:
            if self._watcher and self._watcher.take_cancellation_flag([self._batch.lane.queue]):
                self._mark_canceled()

    async def interrupt_on_cancel(self, call: Awaitable[T]) -> T:
        """Awaits an async handler, which gets a CancelledError once all its jobs are canceled."""
        task = self._task = asyncio.current_task()
        try:
            return await call
        finally:
            if task and self._task is None:  # The task is the test's own, and must continue.
                task.uncancel()
            self._task = None

    def _wake_loop(self) -> None:
        if task := self._task:
            with suppress(RuntimeError):  # The loop has closed meanwhile.
                task.get_loop().call_soon_threadsafe(self._interrupt_if_canceled)

    def _interrupt_if_canceled(self) -> None:
        if task := self._task:
            self.poll()
            if all(claim.canceled for claim in self._batch.claims):
                self._task = None
                task.cancel()

    def _mark_canceled(self) -> None:
        lane = self._batch.lane
        canceled_ids = self._mq.do(CanceledJobs(queues=[lane.queue]))
        for claim in self._batch.claims:
            if claim.message.job_id in canceled_ids and claim.cancel():
                lane.reporter.report_canceled(claim.message)
