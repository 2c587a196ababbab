"""Runs the tasks of an app in the test's own thread."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Generator, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final

from mqlite.clock import ManualClock
from mqlite.durations import MAX_MS, to_ms
from mqlite.embedded import AsyncEmbedded, Embedded
from mqlite.errors import InvalidArgument, JobFailed, NotFound
from mqlite.receiver.frontend.lifecycle_hooks import Hooks
from mqlite.receiver.outcomes import Outcome
from mqlite.receiver.reports import Counts, log
from mqlite.requests.base import Request
from mqlite.requests.resumable import ListSteps
from mqlite.tasks.app import App
from mqlite.tasks.connection import AppConnection, check_not_awaited, create_queues
from mqlite.tasks.task import Task
from mqlite.tasks.transactions import holder_in_test
from mqlite.testing.inline import Inline
from mqlite.testing.sessions import HeldJobs
from mqlite.types.jobs import MAX_LISTED, Job, JobState, OutJob
from mqlite.types.limits import MAX_PEEK
from mqlite.types.times import Duration

_RATE_STEP_MS: Final = 1000
_RATE_STEPS: Final = 100_000
_WAITING: Final[tuple[JobState, ...]] = ("scheduled", "limited", "blocked")
_in_hooks: Final = ContextVar("mqlite_in_hooks", default=False)


@contextmanager
def connected(app: App, mq: Embedded, *, raise_errors: bool, hooks: bool) -> Generator[None]:
    connection = InlineConnection(app, mq, raise_errors=raise_errors, hooks=hooks)
    usual, app._connection = app._connection, connection
    try:
        with ExitStack() as stack:
            stack.enter_context(closing(connection.held))
            app.prepare()
            if hooks and not app._hooks.use_loop:
                stack.enter_context(app._hooks.started())
            yield
    finally:
        app._connection = usual


def empty(app: App, mq: Embedded) -> None:
    """Delete the jobs, messages and schedules of the app's queues."""
    app._import_tasks()
    for queue in {*app.queues} & {each.name for each in mq.list_queues()}:
        mq.delete_matching(queue=queue, jobs_only=True)
        mq.delete_matching(queue=queue)
    for schedule in mq.list_schedules():
        if schedule.queue in app.queues:
            mq.delete_schedule(schedule.name, queue=schedule.queue)


def _in_workflow(mq: Embedded, job_id: str, state: JobState) -> Generator[Job]:
    before = 0
    while page := mq.list_jobs(workflow=job_id, state=state, before_seq=before, limit=MAX_LISTED):
        yield from page
        before = page[-1].seq_number


def _waiting_for_time(mq: Embedded, job_id: str) -> Generator[Job]:
    """In the workflow of this job, and in those of all children that it waits for."""
    seen, pending = set(), [job_id]
    while pending:
        if (id_ := pending.pop()) in seen:
            continue
        for state in _WAITING:
            for job in _in_workflow(mq, id_, state):
                seen.add(job.id)
                if state != "blocked":
                    yield job
                elif not job.waiting_for and (wait := mq.do(ListSteps(id=job.id, limit=1)).waiting):
                    children = mq.list_children(job, wait.name)
                    pending += [child.id for child in children if not child.finished]


def inline(app: Any) -> InlineConnection:
    """Raises InvalidArgument, so that a test cannot run the jobs of a real database."""
    if not isinstance(app._connection, InlineConnection):
        raise InvalidArgument("use the app inside `with testing.open_app(app):`")
    return app._connection


class InlineConnection(AppConnection):
    """Runs jobs in the caller that waits for one."""

    def __init__(self, app: App, mq: Embedded, *, raise_errors: bool, hooks: bool) -> None:
        super().__init__(mq)
        self.embedded = mq
        self.held = HeldJobs(mq)
        self._app = app
        self._raise_errors = raise_errors
        self._hooks = hooks
        self._started: dict[int, tuple[str, bytes, dict[str, str]]] = {}
        """The task, body and properties of the messages that have run, by sequence number."""
        self._errors: list[BaseException] = []
        self._last_job = ""

    def enqueue(self, wanted: list[OutJob], queue_names: Collection[str], on: Any) -> list[Job]:
        if not self.held.takes(on):
            return super().enqueue(wanted, queue_names, on)
        check_not_awaited(on)
        return self._hold(wanted, on)

    async def enqueue_async(
        self, wanted: list[OutJob], queue_names: Collection[str], on: Any
    ) -> list[Job]:
        if not self.held.takes(on):
            return await super().enqueue_async(wanted, queue_names, on)
        return self._hold(wanted, on)

    def signal(self, request: Request[Job], on: Any) -> Job:
        if not self.held.takes(on):
            return super().signal(request, on)
        return self.held.add_request(on, request)

    async def signal_async(self, request: Request[Job], on: Any) -> Job:
        if not self.held.takes(on):
            return await super().signal_async(request, on)
        return self.held.add_request(on, request)

    def _hold(self, wanted: list[OutJob], on: Any) -> list[Job]:
        self.run(create_queues(self._app.queues))
        return self.held.add(on, wanted)

    def enqueued(self, task: Task[..., Any, Any]) -> list[dict[str, Any]]:
        self._note_uncommitted()
        found = dict(self._started)
        for queue in self._app.queues:
            start = 0
            with suppress(NotFound):
                while True:
                    page = self.embedded.peek(
                        queue, subject=task.name, from_seq=start, max_messages=MAX_PEEK
                    )
                    found |= {m.seq_number: (m.subject, m.body, m.properties) for m in page}
                    if not (start := page.next_from_seq):
                        break
        calls = [found[seq][1:] for seq in sorted(found) if found[seq][0] == task.name]
        return [task._arguments.by_name(body, {**properties}) for body, properties in calls]

    def work(self) -> dict[str, Counts]:
        if self._needs_loop():
            return asyncio.run(self.work_async())
        queues = self._queues()
        while any(self._step(queue) for queue in queues):
            pass
        return {queue.queue: queue.counts for queue in queues}

    async def work_async(self) -> dict[str, Counts]:
        async with self._async_hooks():
            queues = self._queues()
            while any([await self._step_async(queue) for queue in queues]):
                pass
        return {queue.queue: queue.counts for queue in queues}

    def wait(self, job_id: str, timeout: Duration | None) -> Job:
        if self._needs_loop():
            return asyncio.run(self.wait_async(job_id, timeout))
        for _ in self._waiting(job_id, timeout):
            self.work()
        return self.embedded.get_job(job_id)

    async def wait_async(self, job_id: str, timeout: Duration | None) -> Job:  # noqa: ASYNC109
        async with self._async_hooks():
            for _ in self._waiting(job_id, timeout):
                await self.work_async()
        return self.embedded.get_job(job_id)

    def _step(self, queue: Inline) -> bool:
        with self._failures_raised(queue):
            return queue.run()

    async def _step_async(self, queue: Inline) -> bool:
        with self._failures_raised(queue):
            return await queue.run_async(in_thread=True)

    @contextmanager
    def _failures_raised(self, queue: Inline) -> Iterator[None]:
        """The attempt is settled first, so a test that expects the error can go on."""
        rejected = queue.counts.rejected
        yield
        errors, self._errors = self._errors, []
        if errors and not isinstance(errors[0], Outcome):
            raise errors[0]
        if self._raise_errors and queue.counts.rejected > rejected and self._last_job:
            raise JobFailed(self.embedded.get_job(self._last_job))

    def _awaits_hooks(self) -> bool:
        return self._hooks and self._app._hooks.use_loop and not _in_hooks.get()

    def _needs_loop(self) -> bool:
        """Raises InvalidArgument if this thread already runs one."""
        if self._awaits_hooks() and asyncio._get_running_loop() is not None:
            raise InvalidArgument("an event loop is running; await work_async or aresult")
        return self._awaits_hooks()

    @asynccontextmanager
    async def _async_hooks(self) -> AsyncIterator[None]:
        """What an async hook opens belongs to one event loop, so it must share that of the jobs."""
        if not self._awaits_hooks():
            yield
            return
        token = _in_hooks.set(True)
        try:
            async with self._app._hooks.started_async():
                yield
        finally:
            _in_hooks.reset(token)

    def _note_uncommitted(self) -> None:
        if held := self.held.uncommitted():
            log.warning("%d jobs are not enqueued until their session commits", len(held))

    def _waiting(self, job_id: str, timeout: Duration | None) -> Generator[None]:
        """Yields whenever jobs may be due, and moves the clock on while that can help this job."""
        if job_id in self.held.uncommitted():
            raise NotFound(f"job {job_id} does not exist until its session commits")
        mq, clock = self.embedded, self.embedded.clock
        deadline = MAX_MS if timeout is None else clock.now() + to_ms(timeout, "timeout")
        for _ in range(_RATE_STEPS):
            yield
            if mq.get_job(job_id).finished or not isinstance(clock, ManualClock):
                return
            now = clock.now()
            times = [job.due_at_ms or now + _RATE_STEP_MS for job in _waiting_for_time(mq, job_id)]
            if not times or min(times) > deadline:
                return
            clock.set(max(min(times), now))
            mq.maintain()

    def _queues(self) -> list[Inline]:
        mq, workers = self.embedded, self._app._workers()
        self.run(create_queues(self._app.queues))  # tasks may have been declared since the start
        self._note_uncommitted()
        workers.hooks = Hooks()
        workers.hooks.around = [self._recorded, *self._app._hooks.around]
        if self._raise_errors:
            workers.limit(on_error=lambda error, _: self._errors.append(error))
        handlers = workers.prepare() if self._app.queues else []
        return [Inline(mq, handler, AsyncEmbedded(mq.opened)) for handler in handlers]

    @contextmanager
    def _recorded(self, message: Any) -> Iterator[None]:
        self._started[message.seq_number] = message.subject, message.body, {**message.properties}
        token = holder_in_test.set(self.held)
        try:
            yield
        finally:
            holder_in_test.reset(token)
            self._last_job = message.job_id
