"""What a running task can know about its job, and report."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from mqlite.api.messages import AsyncMessage
from mqlite.jobs import MAX_LISTED, Job
from mqlite.receiver.claims import AsyncDelivery, Delivery
from mqlite.requests import jobs
from mqlite.requests.base import Asked, Asking, run, run_async
from mqlite.runtime.lazy_imports import asyncio
from mqlite.tasks.retries import attempt_of

T = TypeVar("T")

DecodeResult = Callable[[Job], Any]


class TaskContext:
    """The attempt of a task that is running; see `current_task`.

    `id` is the job's, `name` the task's. `attempt` counts from 1 to `max_attempts`. `message` has
    the queue, the properties and the times."""

    def __init__(
        self,
        message: Delivery | AsyncDelivery | None = None,
        max_attempts: int = 1,
        decode: DecodeResult = lambda job: job.result,
    ) -> None:
        self.message = message
        self.id = message.job_id if message else ""
        self.name = message.subject if message else ""
        self.attempt = attempt_of(message) if message else 1
        self.max_attempts = max_attempts
        self._decode = decode

    @property
    def canceled(self) -> bool:
        """Whether the task should stop: its job was canceled, it has timed out, or the worker has
        lost it. What it returns is then dropped."""
        return self.message is not None and self.message.lost

    def report_progress(self, progress: float, note: str = "") -> None:
        """Record progress from 0 to 1, with a note. Raises LockLost once the task is `canceled`."""
        self._run(self._reporting(progress, note))

    async def areport_progress(self, progress: float, note: str = "") -> None:
        """`report_progress` for async tasks."""
        await self._run_async(self._reporting(progress, note))

    def inputs(self) -> list[Any]:
        """The results of the previous step of the chain, in order, each as its task's return type."""
        return self._run(self._inputs())

    async def ainputs(self) -> list[Any]:
        """`inputs` for async tasks."""
        return await self._run_async(self._inputs())

    def failed_jobs(self) -> list[Job]:
        """For an `on_failure` task: the jobs of its chain that have failed, oldest first."""
        return self._run(self._failed_jobs())

    async def afailed_jobs(self) -> list[Job]:
        """`failed_jobs` for async tasks."""
        return await self._run_async(self._failed_jobs())

    def _reporting(self, progress: float, note: str) -> Asking[None]:
        if self.message is not None:
            yield jobs.report_progress(self.message.queue, *self.message.lease, progress, note)

    def _inputs(self) -> Asking[list[Any]]:
        results = []
        for id_ in (yield from jobs.get_job(self.id)).after if self.id else ():
            job = yield from jobs.get_job(id_)
            results.append(self._decode(job) if job.state == "completed" else None)
        return results

    def _failed_jobs(self) -> Asking[list[Job]]:
        if not self.id:
            return []
        before = set((yield from jobs.get_job(self.id)).after)
        failed: list[Job] = []
        page: list[Job] = yield jobs.list_jobs(workflow=self.id, state="failed", limit=MAX_LISTED)
        while len(page) == MAX_LISTED:
            failed += page
            page = yield jobs.list_jobs(
                workflow=self.id, state="failed", before_seq=page[-1].seq_number, limit=MAX_LISTED
            )
        return [job for job in reversed(failed + page) if job.id in before]

    def _run(self, asked: Asked[T]) -> T:
        message = self.message
        if message is None:
            return run(None, asked)  # type: ignore[arg-type]  # it makes no request
        if not isinstance(message, AsyncMessage):
            return run(message._doer, asked)
        with message.mq.blocking() as mq:
            return run(mq, asked)

    async def _run_async(self, asked: Asked[T]) -> T:
        if isinstance(self.message, AsyncMessage):
            return await run_async(self.message._doer, asked)
        return await asyncio.to_thread(self._run, asked)

    def __repr__(self) -> str:
        return f"<TaskContext {self.name} job {self.id} attempt {self.attempt}>"


_CALLED_DIRECTLY: Final = TaskContext()
_running: Final[ContextVar[TaskContext]] = ContextVar("mqlite_task")


class TaskScope:
    """Makes `current_task` describe a message. A task shares the context of its hooks."""

    def __init__(
        self, message: Any, max_attempts: int = 1, decode: DecodeResult = lambda job: job.result
    ) -> None:
        outer = current_task()
        shared = outer.message is message
        self._context = outer if shared else TaskContext(message, max_attempts, decode)

    def __enter__(self) -> None:
        self._token = _running.set(self._context)

    def __exit__(self, *_: object) -> None:
        _running.reset(self._token)


def current_task() -> TaskContext:
    """The context of the task that is running, also in its `around_job` hooks. In a function that was
    called directly, its `id` is empty and progress is ignored."""
    return _running.get(_CALLED_DIRECTLY)
