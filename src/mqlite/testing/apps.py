"""Runs the tasks of an app in the test's own thread.

`use_inline_connection` gives the app an `InlineConnection`, which runs jobs when the test waits for them. It
uses one *runner* (an `InlineRunner`) for each queue, which runs that queue's due messages.
"""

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
from mqlite.tasks.connection import AppConnection, create_missing_queues, refuse_async_connection
from mqlite.tasks.task import Task
from mqlite.tasks.transactions import test_request_holder
from mqlite.testing.inline import InlineRunner
from mqlite.testing.sessions import HeldJobs
from mqlite.types.jobs import MAX_JOBS_PER_PAGE, Job, JobState, OutJob
from mqlite.types.limits import MAX_PEEK_MESSAGES
from mqlite.types.times import Duration

_RATE_LIMIT_STEP_MS: Final = 1000
"""How far the clock advances for a job without a due time, such as one that waits for a rate
limit."""
_MAX_CLOCK_ADVANCES: Final = 100_000
_WAITING_STATES: Final[tuple[JobState, ...]] = ("scheduled", "limited", "blocked")
_in_hooks: Final = ContextVar("mqlite_in_hooks", default=False)
"""True between the app's async start hooks and its stop hooks."""


@contextmanager
def use_inline_connection(
    app: App, mq: Embedded, *, raise_errors: bool, hooks: bool
) -> Generator[None]:
    """Replaces the app's connection with an `InlineConnection` for the duration of the block."""
    connection = InlineConnection(app, mq, raise_errors=raise_errors, hooks=hooks)
    real_connection, app._connection = app._connection, connection
    try:
        with ExitStack() as stack:
            stack.enter_context(closing(connection.held))
            app.prepare()
            if hooks and not app._hooks.needs_event_loop:
                stack.enter_context(app._hooks.lifespan())
            yield
    finally:
        app._connection = real_connection


def clear_app_queues(app: App, mq: Embedded) -> None:
    """Delete the jobs, messages and schedules of the app's queues."""
    app._import_tasks()
    for queue in {*app.queues} & {each.name for each in mq.list_queues()}:
        mq.delete_matching(queue=queue, jobs_only=True)
        mq.delete_matching(queue=queue)
    for schedule in mq.list_schedules():
        if schedule.queue in app.queues:
            mq.delete_schedule(schedule.name, queue=schedule.queue)


def _in_workflow(mq: Embedded, job_id: str, state: JobState) -> Generator[Job]:
    """Yields the jobs in this state from the job's workflow, which is all jobs that are connected
    to it by dependencies."""
    before = 0
    while page := mq.list_jobs(
        workflow=job_id, state=state, before_seq=before, limit=MAX_JOBS_PER_PAGE
    ):
        yield from page
        before = page[-1].seq_number


def _waiting_for_time(mq: Embedded, job_id: str) -> Generator[Job]:
    """Yields the jobs that wait for their due time or for a limit, in this job's workflow and in
    those of the child jobs that the workflow waits for."""
    seen, pending = set(), [job_id]
    while pending:
        if (id_ := pending.pop()) in seen:
            continue
        for state in _WAITING_STATES:
            for job in _in_workflow(mq, id_, state):
                seen.add(job.id)
                if state != "blocked":
                    yield job
                # A job that is blocked, but not by earlier jobs, may be waiting for its children.
                elif not job.waiting_for and (wait := mq.do(ListSteps(id=job.id, limit=1)).waiting):
                    children = mq.list_children(job, wait.name)
                    pending += [child.id for child in children if not child.finished]


def require_inline_connection(app: Any) -> InlineConnection:
    """Returns the app's test connection. Raises InvalidArgument if it has none, so that a test
    cannot run the jobs of a real database."""
    if not isinstance(app._connection, InlineConnection):
        raise InvalidArgument("use the app inside `with testing.open_app(app):`")
    return app._connection


class InlineConnection(AppConnection):
    """An app's connection in a test. Waiting for a job runs the due jobs in the caller's thread."""

    def __init__(self, app: App, mq: Embedded, *, raise_errors: bool, hooks: bool) -> None:
        super().__init__(mq)
        self.embedded = mq
        self.held = HeldJobs(mq)
        """Holds back the jobs that were enqueued in a SQLAlchemy transaction, until it commits."""
        self._app = app
        self._raise_errors = raise_errors
        self._hooks = hooks
        """Whether the app's start and stop hooks run in this test."""
        self._started_by_seq: dict[int, tuple[str, bytes, dict[str, str]]] = {}
        """The task, body and properties of the messages that have run, by sequence number."""
        self._errors: list[BaseException] = []
        """The exceptions of the current attempt. They are collected only with `raise_errors`."""
        self._last_job_id = ""
        """The id of the job that ran last, or "" if that was a plain message or none has run."""

    def enqueue(self, wanted: list[OutJob], queue_names: Collection[str], on: Any) -> list[Job]:
        if not self.held.should_hold(on):
            return super().enqueue(wanted, queue_names, on)
        refuse_async_connection(on)
        return self._hold(wanted, on)

    async def enqueue_async(
        self, wanted: list[OutJob], queue_names: Collection[str], on: Any
    ) -> list[Job]:
        if not self.held.should_hold(on):
            return await super().enqueue_async(wanted, queue_names, on)
        return self._hold(wanted, on)

    def signal_in_transaction(self, request: Request[Job], on: Any) -> Job:
        if not self.held.should_hold(on):
            return super().signal_in_transaction(request, on)
        return self.held.hold_request(on, request)

    async def signal_in_transaction_async(self, request: Request[Job], on: Any) -> Job:
        if not self.held.should_hold(on):
            return await super().signal_in_transaction_async(request, on)
        return self.held.hold_request(on, request)

    def _hold(self, new_jobs: list[OutJob], on: Any) -> list[Job]:
        self.run(create_missing_queues(self._app.queues))
        return self.held.hold_jobs(on, new_jobs)

    def enqueued(self, task: Task[..., Any, Any]) -> list[dict[str, Any]]:
        """Returns the arguments of the task's jobs, both those that have run and those still in a
        queue."""
        self._warn_of_uncommitted()
        messages = dict(self._started_by_seq)
        for queue in self._app.queues:
            from_seq = 0
            with suppress(NotFound):
                while True:
                    page = self.embedded.peek(
                        queue, subject=task.name, from_seq=from_seq, max_messages=MAX_PEEK_MESSAGES
                    )
                    messages |= {m.seq_number: (m.subject, m.body, m.properties) for m in page}
                    if not (from_seq := page.next_from_seq):
                        break
        # Take the body and properties of this task's messages, oldest first.
        calls = [messages[seq][1:] for seq in sorted(messages) if messages[seq][0] == task.name]
        return [task._arguments.decode_by_name(body, {**properties}) for body, properties in calls]

    def work(self) -> dict[str, Counts]:
        if self._needs_loop():
            return asyncio.run(self.work_async())
        runners = self._queue_runners()
        while any(self._run_next(runner) for runner in runners):
            pass
        return {runner.queue: runner.counts for runner in runners}

    async def work_async(self) -> dict[str, Counts]:
        async with self._async_hooks():
            runners = self._queue_runners()
            while any([await self._run_next_async(runner) for runner in runners]):
                pass
        return {runner.queue: runner.counts for runner in runners}

    def wait(self, job_id: str, timeout: Duration | None) -> Job:
        if self._needs_loop():
            return asyncio.run(self.wait_async(job_id, timeout))
        for _ in self._advance_until_finished(job_id, timeout):
            self.work()
        return self.embedded.get_job(job_id)

    async def wait_async(self, job_id: str, timeout: Duration | None) -> Job:  # noqa: ASYNC109
        async with self._async_hooks():
            for _ in self._advance_until_finished(job_id, timeout):
                await self.work_async()
        return self.embedded.get_job(job_id)

    def _run_next(self, queue: InlineRunner) -> bool:
        """Has a queue's runner run one due message. Returns whether there was one."""
        with self._raising_failures(queue):
            return queue.handle_next_batch()

    async def _run_next_async(self, queue: InlineRunner) -> bool:
        with self._raising_failures(queue):
            return await queue.handle_next_batch_async(in_thread=True)

    @contextmanager
    def _raising_failures(self, queue: InlineRunner) -> Iterator[None]:
        """With `raise_errors`, raises the failure of the attempt that runs in the block.

        The attempt has been settled by then, so a test that expects the error can continue.
        """
        rejected_before = queue.counts.rejected
        yield
        errors, self._errors = self._errors, []
        # An `Outcome`, such as `Reject`, is the task's decision and is not raised again.
        if errors and not isinstance(errors[0], Outcome):
            raise errors[0]
        if self._raise_errors and queue.counts.rejected > rejected_before and self._last_job_id:
            raise JobFailed(self.embedded.get_job(self._last_job_id))

    def _must_start_async_hooks(self) -> bool:
        return self._hooks and self._app._hooks.needs_event_loop and not _in_hooks.get()

    def _needs_loop(self) -> bool:
        """Returns whether async hooks require a new event loop. Raises InvalidArgument if they do
        and this thread already runs a loop."""
        if self._must_start_async_hooks() and asyncio._get_running_loop() is not None:
            raise InvalidArgument("an event loop is running; await work_async or aresult")
        return self._must_start_async_hooks()

    @asynccontextmanager
    async def _async_hooks(self) -> AsyncIterator[None]:
        """Runs async start and stop hooks around the block, unless an outer block already does.

        Resources that a hook opens belong to one event loop, so the hooks must run in the jobs'
        loop.
        """
        if not self._must_start_async_hooks():
            yield
            return
        token = _in_hooks.set(True)
        try:
            async with self._app._hooks.lifespan_async():
                yield
        finally:
            _in_hooks.reset(token)

    def _warn_of_uncommitted(self) -> None:
        if held_ids := self.held.enqueue_visible_and_list_held_ids():
            log.warning("%d jobs are not enqueued until their session commits", len(held_ids))

    def _advance_until_finished(self, job_id: str, timeout: Duration | None) -> Generator[None]:
        """Yields whenever the calling loop should run the due jobs. In between, it advances a
        manual clock to the next time that matters for this job.

        It stops when the job has finished, when nothing that the job depends on is waiting for a
        time, or when the next such time is beyond the timeout.
        """
        if job_id in self.held.enqueue_visible_and_list_held_ids():
            raise NotFound(f"job {job_id} does not exist until its session commits")
        mq, clock = self.embedded, self.embedded.clock
        deadline = MAX_MS if timeout is None else clock.now() + to_ms(timeout, "timeout")
        for _ in range(_MAX_CLOCK_ADVANCES):
            yield
            if mq.get_job(job_id).finished or not isinstance(clock, ManualClock):
                return
            now = clock.now()
            due_times = [
                job.due_at_ms or now + _RATE_LIMIT_STEP_MS for job in _waiting_for_time(mq, job_id)
            ]
            if not due_times or min(due_times) > deadline:
                return
            clock.set(max(min(due_times), now))
            mq.maintain()

    def _queue_runners(self) -> list[InlineRunner]:
        mq, workers = self.embedded, self._app._workers()
        self.run(
            create_missing_queues(self._app.queues)
        )  # tasks may have been declared since the start
        self._warn_of_uncommitted()
        # Give these workers only the `around_job` hooks. `use_inline_connection` and `_async_hooks` run the
        # start and stop hooks.
        workers.hooks = Hooks()
        workers.hooks.around = [self._record_job, *self._app._hooks.around]
        if self._raise_errors:
            workers.limit(on_error=lambda error, _: self._errors.append(error))
        handlers = workers.prepare() if self._app.queues else []
        return [InlineRunner(mq, handler, AsyncEmbedded(mq.opened)) for handler in handlers]

    @contextmanager
    def _record_job(self, message: Any) -> Iterator[None]:
        """An `around_job` hook that records the message for `enqueued`, and lets `held` hold back
        the steps that the task stores in a transaction."""
        self._started_by_seq[message.seq_number] = (
            message.subject,
            message.body,
            {**message.properties},
        )
        token = test_request_holder.set(self.held)
        try:
            yield
        finally:
            test_request_holder.reset(token)
            self._last_job_id = message.job_id
