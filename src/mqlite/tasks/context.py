"""Defines `TaskContext`, through which a running task reads its job, stores progress and waits.

A job that waits is parked: it gives up its worker, and later runs its task again from the top.
Steps and checkpoints are stored values that let such a run, or a retry, skip finished work.

`RequestSteps` has nothing to do with a task's steps: it is the type of a generator that yields
database requests. `_run` and `_run_async` execute such generators, so that the sync and async
methods share their logic.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from copy import copy
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, overload

from mqlite.api.messages import AsyncMessage
from mqlite.errors import InvalidArgument
from mqlite.receiver.deliveries import AsyncDelivery, Delivery
from mqlite.receiver.outcomes import Parking, Reject
from mqlite.requests import jobs
from mqlite.requests.base import RequestOrSteps, RequestSteps, run, run_async
from mqlite.runtime.lazy_imports import asyncio
from mqlite.tasks import step_calls, transactions
from mqlite.tasks.resumable import JobRun, saved
from mqlite.tasks.retries import attempt_of
from mqlite.tasks.step_calls import decoded
from mqlite.types.jobs import MAX_LISTED, Job, OutJob
from mqlite.types.times import Duration

if TYPE_CHECKING:
    from mqlite.requests.resumable import SaveCheckpoint

P = ParamSpec("P")
T = TypeVar("T")
D = TypeVar("D")

DecodeResult = Callable[[Job], Any]
"""A function that decodes the result of a completed job."""


class TaskContext:
    """The running attempt of a task; see `current_task`.

    `id` is the job's id, and `name` is the task's name. `attempt` counts from 1 to `max_attempts`.
    `message` has the queue, the properties and the times; it is None if the function was called
    directly, outside of a job.
    """

    _on: Any = None
    """The transaction from `using`, in which steps and checkpoints are stored."""
    _has_warned = False
    """Whether this attempt has logged the warning that `job.result()` keeps its worker occupied."""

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
        """Whether the task should stop, because its job was canceled, the attempt has timed out, or
        the worker has lost the job's lease. The task's result is then discarded."""
        return self.message is not None and self.message.lost

    def report_progress(self, progress: float, note: str = "") -> None:
        """Record progress from 0 to 1, with a note. Raises LockLost once the task is `canceled`."""
        self._run(self._report_progress(progress, note))

    async def areport_progress(self, progress: float, note: str = "") -> None:
        """`report_progress` for async tasks."""
        await self._run_async(self._report_progress(progress, note))

    def inputs(self) -> list[Any]:
        """Return the results of the jobs that precede this one in its chain, in order.

        Each result is decoded to the return type of its task.
        """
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

    def step(self, name: str, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `fn` and store its result. Later runs of the job get the stored result without
        calling `fn` again.

        The result can be up to 64 KiB of JSON, and is decoded to the return annotation of `fn`.

        Raises the exceptions of `fn`, and LockLost. Raises InvalidArgument if the step is nested in
        another step, or if this run has already used the name.
        """
        step_calls.check_function(name, fn)
        if self.message is None:
            return step_calls.require_sync_result(name, fn(*args, **kwargs))
        job_run = self._steps
        if stored := self._run(job_run.begin_step(name)):
            return step_calls.result_of(name, fn, stored.value)
        transactions.check_transaction(self.message.mq, self._on, awaited=False)
        with job_run.inside(name):
            request = job_run.result(
                name, step_calls.require_sync_result(name, fn(*args, **kwargs))
            )
            self._save(request, self._on)
        return step_calls.result_of(name, fn, request.value)

    @overload
    async def astep(
        self, name: str, fn: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    async def astep(
        self, name: str, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    async def astep(self, name: str, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """`step` for async tasks. It awaits what `fn` returns, if that is awaitable."""
        step_calls.check_function(name, fn)
        if self.message is None:
            result = fn(*args, **kwargs)
            return await result if isawaitable(result) else result
        job_run = self._steps
        async with job_run.finish_steps_before_parking():
            with job_run.async_step_in_progress():
                if stored := await self._run_async(job_run.begin_step(name)):
                    return step_calls.result_of(name, fn, stored.value)
                transactions.check_transaction(self.message.mq, self._on, awaited=True)
                with job_run.inside(name):
                    result = fn(*args, **kwargs)
                    request = job_run.result(name, await result if isawaitable(result) else result)
                    await self._save_async(request, self._on)
        return step_calls.result_of(name, fn, request.value)

    def checkpoint(self, name: str, value: Any, *, on: Any = None) -> None:
        """Store a value for `restore`, replacing the previous value of this name. With `on`, the
        value is stored in that transaction.

        If the worker is shutting down, the job stops after the checkpoint and runs again later.

        Raises LockLost and MessageTooLarge.
        """
        if self.message is not None:
            on = self._on if on is None else on
            self._save(self._run(self._steps.checkpoint(name, value)), on)
            self._steps.stop_if_draining()

    async def acheckpoint(self, name: str, value: Any, *, on: Any = None) -> None:
        """`checkpoint` for async tasks."""
        if self.message is not None:
            on = self._on if on is None else on
            await self._save_async(await self._run_async(self._steps.checkpoint(name, value)), on)
            async with self._steps.finish_steps_before_parking():
                self._steps.stop_if_draining()

    @overload
    def restore(self, name: str, default: D, *, type: type[T]) -> T | D: ...
    @overload
    def restore(self, name: str, *, type: type[T]) -> T | None: ...
    @overload
    def restore(self, name: str, default: Any = None, *, type: Any = ...) -> Any: ...
    def restore(self, name: str, default: Any = None, *, type: Any = Any) -> Any:
        """Return the last committed value of a checkpoint, decoded to `type`, or `default` if there
        is none."""
        return self._run(self._restore_checkpoint(name, default, type))

    @overload
    async def arestore(self, name: str, default: D, *, type: type[T]) -> T | D: ...
    @overload
    async def arestore(self, name: str, *, type: type[T]) -> T | None: ...
    @overload
    async def arestore(self, name: str, default: Any = None, *, type: Any = ...) -> Any: ...
    async def arestore(self, name: str, default: Any = None, *, type: Any = Any) -> Any:
        """`restore` for async tasks."""
        return await self._run_async(self._restore_checkpoint(name, default, type))

    def sleep(self, name: str, duration: Duration) -> None:
        """Park the job for this long.

        A parked job occupies no worker. Afterwards the task runs again from the top, and this call
        returns immediately.
        """
        self._run(self._job_run_for_wait("sleep").sleep(name, duration))

    async def asleep(self, name: str, duration: Duration) -> None:
        """`sleep` for async tasks."""
        await self._wait_async(self._job_run_for_wait("sleep").sleep(name, duration))

    @overload
    def wait_signal(self, name: str, timeout: Duration | None = None, *, type: type[T]) -> T: ...
    @overload
    def wait_signal(
        self, name: str, timeout: Duration | None = None, *, type: Any = ...
    ) -> Any: ...
    def wait_signal(self, name: str, timeout: Duration | None = None, *, type: Any = Any) -> Any:
        """Park the job until it receives the named signal, and return the signal's value, decoded
        to `type`.

        Raises TimeoutError if `timeout` expires first. The timeout is stored, so the same call also
        raises in later runs of the job, even if the signal has arrived since. If the timeout made
        the job fail, `job.retry()` clears it.

        To keep waiting after a timeout, call `wait_signal` again.
        """
        return self._run(self._receive_signal(name, timeout, type))

    @overload
    async def await_signal(
        self,
        name: str,
        timeout: Duration | None = None,  # noqa: ASYNC109
        *,
        type: type[T],
    ) -> T: ...
    @overload
    async def await_signal(
        self,
        name: str,
        timeout: Duration | None = None,  # noqa: ASYNC109
        *,
        type: Any = ...,
    ) -> Any: ...
    async def await_signal(
        self,
        name: str,
        timeout: Duration | None = None,  # noqa: ASYNC109
        *,
        type: Any = Any,
    ) -> Any:
        """`wait_signal` for async tasks."""
        return await self._wait_async(self._receive_signal(name, timeout, type))

    def gather(self, name: str, calls: Iterable[OutJob]) -> list[Any]:
        """Enqueue child jobs, park this job until they have finished, and return their results in
        order.

        Build the `calls` with `task.job`. They are enqueued only once, however often this job runs.

        Raises JobFailed if a child failed or was canceled.
        """
        return [
            *map(self._result_of, self._run(self._job_run_for_wait("gather").gather(name, calls)))
        ]

    async def agather(self, name: str, calls: Iterable[OutJob]) -> list[Any]:
        """`gather` for async tasks."""
        children = await self._wait_async(self._job_run_for_wait("gather").gather(name, calls))
        return [*map(self._result_of, children)]

    def using(self, *, on: Any) -> TaskContext:
        """Return a copy of this context that stores steps and checkpoints in the transaction `on`.

        They then take effect together with your own writes, when you commit. Waits do not use the
        transaction.
        """
        if self.message is not None:
            _ = self._steps  # create the `JobRun` now, so that both contexts share it
        other = copy(self)
        other._on = on
        return other

    @property
    def _steps(self) -> JobRun:
        """The `JobRun`, which holds the state of this run's steps and waits.

        Most tasks have no steps, so it is created at first use, and cached in the attribute
        `_job_run`. The test `"_job_run" in vars(self)` therefore means "this run has used a step,
        checkpoint or wait, or `using`". If two threads create it at once, `setdefault` gives both
        the same object.
        """
        job_run: JobRun = vars(self).get("_job_run") or vars(self).setdefault(
            "_job_run", JobRun(self.message)
        )
        return job_run

    @property
    def _parking(self) -> Parking | None:
        """The request to park the job, if this run has reached a point at which it must stop."""
        return self._steps.parking if "_job_run" in vars(self) else None

    def _blame(self, error: BaseException) -> None:
        """Marks the stored timeouts, signals or failed gathers that caused the attempt's error, so
        that a retry of the job or a new signal can replace them."""
        if "_job_run" in vars(self):
            self._run(self._steps.blame(error))

    async def _ablame(self, error: BaseException) -> None:
        if "_job_run" in vars(self) and isinstance(error, Exception):
            await self._run_async(self._steps.blame(error))

    def _rejection(self, error: BaseException) -> Reject | None:
        """Returns a `Reject` if the error means that a step's result cannot be stored, and
        otherwise None. Such a job must not be retried: it would call the step's function again,
        repeat its side effects, and fail in the same way."""
        if "_job_run" in vars(self) and error is self._steps.unstorable:
            return Reject("InvalidResult", str(error))
        return None

    def _job_run_for_wait(self, what: str) -> JobRun:
        """Returns the `JobRun` for the wait method named `what`. Raises InvalidArgument outside of
        a job."""
        if self.message is None:
            raise InvalidArgument(
                f"{what} parks a job, but this function was called directly; enqueue it, in a test"
                " inside testing.open_app"
            )
        return self._steps

    async def _wait_async(self, requests: RequestSteps[T]) -> T:
        """Executes the requests of a sleep, signal wait or gather. If they park the job, the async
        steps that are in progress finish first."""
        if self.message is None:
            return self._run(requests)
        await asyncio.sleep(0)  # let steps that were scheduled together with this wait begin
        async with self._steps.finish_steps_before_parking():
            return await self._run_async(requests)

    def _restore_checkpoint(self, name: str, default: Any, value_type: Any) -> RequestSteps[Any]:
        stored = None if self.message is None else (yield from self._steps.restore(name))
        return (
            default if stored is None else decoded(stored.value, value_type, f"checkpoint {name!r}")
        )

    def _receive_signal(
        self, name: str, timeout: Duration | None, value_type: Any
    ) -> RequestSteps[Any]:
        decoded_as = step_calls.checked_type(value_type)
        signal = yield from self._job_run_for_wait("wait_signal").wait_signal(name, timeout)
        return (yield from self._steps.decode_signal(signal, decoded_as))

    def _save(self, request: SaveCheckpoint, on: Any) -> None:
        """Stores a step or checkpoint, in the transaction `on` if there is one. Raises LockLost."""
        message: Any = self.message
        message.claim.check()  # raises if the worker has lost the job's lease
        if on is None:
            self._run(saved(request))  # `saved` retries after a transient error
        else:
            transactions.save_step(message.mq, on, request)
            self._steps.note_transaction(on)

    async def _save_async(self, request: SaveCheckpoint, on: Any) -> None:
        message: Any = self.message
        message.claim.check()
        if on is None:
            await self._run_async(saved(request))
        elif transactions.is_async_connection(on):
            await transactions.save_step_async(message.mq, on, request)
            self._steps.note_transaction(on)
        else:
            # A sync connection belongs to this thread, so use it here although that blocks.
            self._save(request, on)

    def _report_progress(self, progress: float, note: str) -> RequestSteps[None]:
        if self.message is not None:
            yield jobs.report_progress(self.message.queue, *self.message.lease, progress, note)

    def _inputs(self) -> RequestSteps[list[Any]]:
        results = []
        predecessor_ids = (yield from jobs.get_job(self.id)).after if self.id else ()
        for id_ in predecessor_ids:
            results.append(self._result_of((yield from jobs.get_job(id_))))
        return results

    def _result_of(self, job: Job) -> Any:
        """Returns another job's decoded result, or None if that job has not completed."""
        return self._decode(job) if job.state == "completed" else None

    def _failed_jobs(self) -> RequestSteps[list[Job]]:
        """Returns the failed jobs that this job directly depends on, oldest first. They are picked
        from its workflow, which is all jobs that are connected to it by dependencies."""
        if not self.id:
            return []
        predecessor_ids = set((yield from jobs.get_job(self.id)).after)
        failed: list[Job] = []
        page: list[Job] = yield jobs.list_jobs(workflow=self.id, state="failed", limit=MAX_LISTED)
        while len(page) == MAX_LISTED:
            failed += page
            page = yield jobs.list_jobs(
                workflow=self.id, state="failed", before_seq=page[-1].seq_number, limit=MAX_LISTED
            )
        return [job for job in reversed(failed + page) if job.id in predecessor_ids]

    def _run(self, requests: RequestOrSteps[T]) -> T:
        """Executes requests synchronously, on the database or broker that delivered the message."""
        message = self.message
        if message is None:
            # Outside of a job, the generators yield no request, so they need no runner.
            return run(None, requests)  # type: ignore[arg-type]
        if not isinstance(message, AsyncMessage):
            return run(message._runner, requests)
        with message.mq.blocking() as mq:
            return run(mq, requests)

    async def _run_async(self, requests: RequestOrSteps[T]) -> T:
        if isinstance(self.message, AsyncMessage):
            return await run_async(self.message._runner, requests)
        return await asyncio.to_thread(self._run, requests)

    def __repr__(self) -> str:
        return f"<TaskContext {self.name} job {self.id} attempt {self.attempt}>"


_CALLED_DIRECTLY: Final = TaskContext()
"""The context outside of any job."""
_running: Final[ContextVar[TaskContext]] = ContextVar("mqlite_task")


class TaskScope:
    """A context manager in which `current_task` describes this message's job.

    If an outer scope has the same message, its context is reused, so that a task and its
    `around_job` hooks share one.
    """

    def __init__(
        self, message: Any, max_attempts: int = 1, decode: DecodeResult = lambda job: job.result
    ) -> None:
        outer = current_task()
        shared = outer.message is message
        self._context = outer if shared else TaskContext(message, max_attempts, decode)

    def __enter__(self) -> TaskContext:
        self._token = _running.set(self._context)
        return self._context

    def __exit__(self, *_: object) -> None:
        _running.reset(self._token)


def current_task() -> TaskContext:
    """Return the context of the running task. It is also available in `around_job` hooks.

    If the function was called directly, outside of a job, the context's `id` is empty. Steps then
    simply call their function, progress and checkpoints are ignored, and waits raise
    InvalidArgument.
    """
    return _running.get(_CALLED_DIRECTLY)
