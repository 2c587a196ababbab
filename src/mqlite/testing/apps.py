"""Runs the tasks of an app in the test's own thread."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from mqlite.clock import ManualClock
from mqlite.durations import MAX_MS, Duration, to_ms
from mqlite.embedded import AsyncEmbedded, Embedded
from mqlite.errors import InvalidArgument
from mqlite.jobs import MAX_LISTED, Job, JobState
from mqlite.receiver.reports import Counts
from mqlite.tasks.app import App
from mqlite.tasks.connection import AppConnection, create_queues
from mqlite.testing.inline import Inline

_RATE_STEP_MS: Final = 1000
_RATE_STEPS: Final = 100_000
_WAITING_FOR_TIME: Final[tuple[JobState, ...]] = ("scheduled", "limited")


@contextmanager
def connected(app: App, mq: Embedded) -> Generator[None]:
    usual, app._connection = app._connection, InlineConnection(app, mq)
    try:
        app.prepare()
        yield
    finally:
        app._connection = usual


def _in_workflow(mq: Embedded, job_id: str, state: JobState) -> Generator[Job]:
    before = 0
    while page := mq.list_jobs(workflow=job_id, state=state, before_seq=before, limit=MAX_LISTED):
        yield from page
        before = page[-1].seq_number


def inline(app: App) -> InlineConnection:
    """Raises InvalidArgument, so that a test cannot run the jobs of a real database."""
    if not isinstance(app._connection, InlineConnection):
        raise InvalidArgument("use the app inside `with testing.open_app(app):`")
    return app._connection


class InlineConnection(AppConnection):
    """Runs jobs for whoever waits for one."""

    def __init__(self, app: App, mq: Embedded) -> None:
        super().__init__(mq)
        self.embedded = mq
        self._app = app

    def work(self) -> dict[str, Counts]:
        queues = self._queues()
        while any(queue.run() for queue in queues):
            pass
        return {queue.queue: queue.counts for queue in queues}

    async def work_async(self) -> dict[str, Counts]:
        queues = self._queues()
        while any([await queue.run_async(in_thread=True) for queue in queues]):
            pass
        return {queue.queue: queue.counts for queue in queues}

    def wait(self, job_id: str, timeout: Duration | None) -> Job:
        for _ in self._waiting(job_id, timeout):
            self.work()
        return self.embedded.get_job(job_id)

    async def wait_async(self, job_id: str, timeout: Duration | None) -> Job:  # noqa: ASYNC109
        for _ in self._waiting(job_id, timeout):
            await self.work_async()
        return self.embedded.get_job(job_id)

    def _waiting(self, job_id: str, timeout: Duration | None) -> Generator[None]:
        """Yields whenever jobs may be due, and moves the clock on while that can help this job."""
        mq, clock = self.embedded, self.embedded.clock
        deadline = MAX_MS if timeout is None else clock.now() + to_ms(timeout, "timeout")
        for _ in range(_RATE_STEPS):
            yield
            if mq.get_job(job_id).finished or not isinstance(clock, ManualClock):
                return
            now = clock.now()
            times = [
                job.due_at_ms or now + _RATE_STEP_MS
                for state in _WAITING_FOR_TIME
                for job in _in_workflow(mq, job_id, state)
            ]
            if not times or min(times) > deadline:
                return
            clock.set(max(min(times), now))
            mq.maintain()

    def _queues(self) -> list[Inline]:
        mq, workers = self.embedded, self._app._workers()
        self.run(create_queues(self._app.queues))  # tasks may have been declared since the start
        handlers = workers.prepare() if self._app.queues else []
        return [Inline(mq, handler, AsyncEmbedded(mq.opened)) for handler in handlers]
