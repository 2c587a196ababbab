"""Defines `TaskContext`, through which a running task reads its job, stores progress and waits.

A task can *wait* for a time, for a signal, or for child jobs. Its job is then *parked*: the job
gives up its worker, and later runs the task's function again from the top. One attempt can
therefore consist of several *runs*.

Steps and checkpoints let a later run skip finished work. A *step* is a named function call whose
result is stored. A *checkpoint* is a named value that the task can overwrite. The outcome of each
wait is stored too, so that a later run does not wait again.

The sync and async methods share their logic as generators that yield database requests.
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
from mqlite.receiver.outcomes import ParkOutcome, Reject
from mqlite.requests import jobs
from mqlite.requests.base import (
    RequestGenerator,
    RequestOrGenerator,
    run_requests,
    run_requests_async,
)
from mqlite.runtime.lazy_imports import asyncio
from mqlite.tasks import step_calls, transactions, waits
from mqlite.tasks.resumable import JobRun, save_with_retries
from mqlite.tasks.retries import attempt_number_of
from mqlite.types.jobs import MAX_JOBS_PER_PAGE, Job, OutJob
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
    `message` is the message that delivered the job, with its queue, properties and timestamps.
    `message` is None if the task's function was called directly, outside of a job.
    """

    _transaction: Any = None
    """The transaction in which steps and checkpoints are stored, if `using` has set one."""
    _has_warned_of_blocking_result = False
    """Whether this run has already logged a warning about calling `job.result()`. That call
    occupies the worker while it waits for another job."""
    _cached_job_run: JobRun | None = None
    """The value of the property `_job_run`. None until the first use, because most tasks have no
    steps, checkpoints or waits."""

    def __init__(
        self,
        message: Delivery | AsyncDelivery | None = None,
        max_attempts: int = 1,
        decode: DecodeResult = lambda job: job.result,
    ) -> None:
        self.message = message
        self.id = message.job_id if message else ""
        self.name = message.subject if message else ""
        self.attempt = attempt_number_of(message) if message else 1
        self.max_attempts = max_attempts
        self._decode_result = decode

    @property
    def canceled(self) -> bool:
        """Whether the task should stop, because its job was canceled, the attempt has timed out, or
        the worker has lost the job's lease. The task's result is then discarded."""
        return self.message is not None and self.message.lost

    def report_progress(self, progress: float, note: str = "") -> None:
        """Record progress from 0 to 1, with a note. Raises LockLost once the task is `canceled`."""
        self._execute(self._report_progress(progress, note))

    async def areport_progress(self, progress: float, note: str = "") -> None:
        """`report_progress` for async tasks."""
        await self._execute_async(self._report_progress(progress, note))

    def inputs(self) -> list[Any]:
        """Return the results of the jobs that precede this one in its chain, in order.

        Each result is decoded to the return type of its task.
        """
        return self._execute(self._inputs())

    async def ainputs(self) -> list[Any]:
        """`inputs` for async tasks."""
        return await self._execute_async(self._inputs())

    def failed_jobs(self) -> list[Job]:
        """For an `on_failure` task: the jobs of its chain that have failed, oldest first."""
        return self._execute(self._failed_jobs())

    async def afailed_jobs(self) -> list[Job]:
        """`failed_jobs` for async tasks."""
        return await self._execute_async(self._failed_jobs())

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
        job_run = self._job_run
        if stored := self._execute(job_run.begin_step(name)):
            return step_calls.decode_step_result(name, fn, stored.value)
        transactions.check_transaction(self.message.mq, self._transaction, allow_async=False)
        with job_run.executing_step(name):
            result = step_calls.require_sync_result(name, fn(*args, **kwargs))
            request = job_run.build_result_request(name, result)
            self._save(request, self._transaction)
        return step_calls.decode_step_result(name, fn, request.value)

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
        job_run = self._job_run
        async with job_run.finish_steps_before_parking():
            with job_run.async_step_in_progress():
                if stored := await self._execute_async(job_run.begin_step(name)):
                    return step_calls.decode_step_result(name, fn, stored.value)
                transactions.check_transaction(self.message.mq, self._transaction, allow_async=True)
                with job_run.executing_step(name):
                    result = fn(*args, **kwargs)
                    if isawaitable(result):
                        result = await result
                    request = job_run.build_result_request(name, result)
                    await self._save_async(request, self._transaction)
        return step_calls.decode_step_result(name, fn, request.value)

    def checkpoint(self, name: str, value: Any, *, on: Any = None) -> None:
        """Store a value for `restore`, replacing the previous value of this name. To store the
        value inside a database transaction of your own, pass that transaction as `on`.

        If the worker is shutting down, the job stops after the checkpoint and runs again later.

        Raises LockLost and MessageTooLarge.
        """
        if self.message is not None:
            transaction = self._transaction if on is None else on
            request = self._execute(self._job_run.build_checkpoint_request(name, value))
            self._save(request, transaction)
            self._job_run.park_if_worker_is_stopping()

    async def acheckpoint(self, name: str, value: Any, *, on: Any = None) -> None:
        """`checkpoint` for async tasks."""
        if self.message is not None:
            transaction = self._transaction if on is None else on
            request = await self._execute_async(self._job_run.build_checkpoint_request(name, value))
            await self._save_async(request, transaction)
            async with self._job_run.finish_steps_before_parking():
                self._job_run.park_if_worker_is_stopping()

    @overload
    def restore(self, name: str, default: D, *, type: type[T]) -> T | D: ...
    @overload
    def restore(self, name: str, *, type: type[T]) -> T | None: ...
    @overload
    def restore(self, name: str, default: Any = None, *, type: Any = ...) -> Any: ...
    def restore(self, name: str, default: Any = None, *, type: Any = Any) -> Any:
        """Return the last committed value of a checkpoint, decoded to `type`, or `default` if there
        is none."""
        return self._execute(self._restore_checkpoint(name, default, type))

    @overload
    async def arestore(self, name: str, default: D, *, type: type[T]) -> T | D: ...
    @overload
    async def arestore(self, name: str, *, type: type[T]) -> T | None: ...
    @overload
    async def arestore(self, name: str, default: Any = None, *, type: Any = ...) -> Any: ...
    async def arestore(self, name: str, default: Any = None, *, type: Any = Any) -> Any:
        """`restore` for async tasks."""
        return await self._execute_async(self._restore_checkpoint(name, default, type))

    def sleep(self, name: str, duration: Duration) -> None:
        """Park the job for this long.

        A parked job occupies no worker. Afterwards the task runs again from the top, and this call
        returns immediately.
        """
        self._execute(waits.sleep(self._job_run_for_wait("sleep"), name, duration))

    async def asleep(self, name: str, duration: Duration) -> None:
        """`sleep` for async tasks."""
        await self._wait_async(waits.sleep(self._job_run_for_wait("sleep"), name, duration))

    @overload
    def wait_signal(self, name: str, timeout: Duration | None = None, *, type: type[T]) -> T: ...
    @overload
    def wait_signal(
        self, name: str, timeout: Duration | None = None, *, type: Any = ...
    ) -> Any: ...
    def wait_signal(self, name: str, timeout: Duration | None = None, *, type: Any = Any) -> Any:
        """Park the job until it receives the named signal, and return the signal's value, decoded
        to `type`.

        Raises TimeoutError if `timeout` expires first. The timeout is stored, so this call also
        raises in later runs of the job, even if the signal has arrived since. To keep waiting,
        catch the error and make a second call to `wait_signal`.

        If the TimeoutError made the job fail, `job.retry()` clears the stored timeout.
        """
        return self._execute(self._receive_signal(name, timeout, type))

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
        children = self._execute(waits.gather(self._job_run_for_wait("gather"), name, calls))
        return [self._result_of(child) for child in children]

    async def agather(self, name: str, calls: Iterable[OutJob]) -> list[Any]:
        """`gather` for async tasks."""
        children = await self._wait_async(
            waits.gather(self._job_run_for_wait("gather"), name, calls)
        )
        return [self._result_of(child) for child in children]

    def using(self, *, on: Any) -> TaskContext:
        """Return a copy of this context that stores steps and checkpoints in the transaction `on`.

        The steps and checkpoints then take effect together with your own writes, when you commit.
        `sleep`, `wait_signal` and `gather` do not use the transaction.
        """
        if self.message is not None:
            _ = self._job_run  # create the `JobRun` now, so that both contexts share it
        other = copy(self)
        other._transaction = on
        return other

    @property
    def _job_run(self) -> JobRun:
        """The state of this run's steps and waits, which is created at first use."""
        if self._cached_job_run is not None:
            return self._cached_job_run
        # If two threads get here at once, `setdefault` gives both the same object.
        job_run: JobRun = vars(self).setdefault("_cached_job_run", JobRun(self.message))
        return job_run

    def _job_run_for_wait(self, method_name: str) -> JobRun:
        """Returns `_job_run`. Raises InvalidArgument outside of a job, where no wait can work."""
        if self.message is None:
            raise InvalidArgument(
                f"{method_name} parks a job, but this function was called directly; enqueue it, in"
                " a test inside testing.open_app"
            )
        return self._job_run

    # The worker uses the next four members after the task's function has returned or raised.

    @property
    def _park_outcome(self) -> ParkOutcome | None:
        """The request to park the job, if this run has made one; otherwise None."""
        return self._cached_job_run.park_outcome if self._cached_job_run else None

    def _allow_retry_of_waits_that_caused(self, error: BaseException) -> None:
        """Marks the stored outcome (the *record*) of a wait as replaceable, if it caused `error`.

        For example, `wait_signal` times out, and the task does not catch the error. Every later run
        would read the stored timeout, and fail in the same way. The mark allows a manual retry of
        the job to discard the timeout, and wait again.
        """
        if self._cached_job_run:
            self._execute(self._cached_job_run.mark_fatal_records(error))

    async def _allow_retry_of_waits_that_caused_async(self, error: BaseException) -> None:
        if self._cached_job_run and isinstance(error, Exception):
            await self._execute_async(self._cached_job_run.mark_fatal_records(error))

    def _rejection_for_unstorable_result(self, error: BaseException) -> Reject | None:
        """Returns a `Reject` if the error means that a step's result cannot be stored. Such a job
        must not be retried: it would repeat the step's side effects, and fail in the same way."""
        if self._cached_job_run and error is self._cached_job_run.unstorable_result_error:
            return Reject("InvalidResult", str(error))
        return None

    # Helpers of the public methods

    async def _wait_async(self, requests: RequestGenerator[T]) -> T:
        """Executes the database requests of a wait. If the wait parks the job, any async steps that
        are still running finish first."""
        if self.message is None:
            # Waiting outside of a job is an error, which the generator raises when it is run.
            return self._execute(requests)
        await asyncio.sleep(0)  # let concurrent steps start before the job can be parked
        async with self._job_run.finish_steps_before_parking():
            return await self._execute_async(requests)

    def _restore_checkpoint(
        self, name: str, default: Any, value_type: Any
    ) -> RequestGenerator[Any]:
        if self.message is None:
            return default
        stored = yield from self._job_run.load_checkpoint(name)
        if stored is None:
            return default
        return step_calls.decode_stored_value(stored.value, value_type, f"checkpoint {name!r}")

    def _receive_signal(
        self, name: str, timeout: Duration | None, value_type: Any
    ) -> RequestGenerator[Any]:
        step_calls.check_type_is_decodable(value_type)
        job_run = self._job_run_for_wait("wait_signal")
        signal = yield from waits.wait_signal(job_run, name, timeout)
        return (yield from waits.decode_signal(job_run, signal, value_type))

    def _save(self, request: SaveCheckpoint, transaction: Any) -> None:
        """Stores a step or checkpoint in `transaction`, which the task has opened. If `transaction`
        is None, stores and commits the value immediately. Raises LockLost if the worker has lost
        the job's lease."""
        message: Any = self.message
        message.claim.raise_if_lost()
        if transaction is None:
            self._execute(save_with_retries(request))
        else:
            transactions.save_step(message.mq, transaction, request)
            self._job_run.track_transaction(transaction)

    async def _save_async(self, request: SaveCheckpoint, transaction: Any) -> None:
        message: Any = self.message
        message.claim.raise_if_lost()
        if transaction is None:
            await self._execute_async(save_with_retries(request))
        elif transactions.is_async_connection(transaction):
            await transactions.save_step_async(message.mq, transaction, request)
            self._job_run.track_transaction(transaction)
        else:
            # A sync connection must be used in its own thread, even if that blocks the event loop.
            self._save(request, transaction)

    def _report_progress(self, progress: float, note: str) -> RequestGenerator[None]:
        if self.message is not None:
            yield jobs.report_progress(self.message.queue, *self.message.lease, progress, note)

    def _inputs(self) -> RequestGenerator[list[Any]]:
        if not self.id:
            return []
        job = yield from jobs.get_job(self.id)
        results = []
        for predecessor_id in job.after:
            predecessor = yield from jobs.get_job(predecessor_id)
            results.append(self._result_of(predecessor))
        return results

    def _result_of(self, job: Job) -> Any:
        """Returns another job's decoded result, or None if that job has not completed."""
        return self._decode_result(job) if job.state == "completed" else None

    def _failed_jobs(self) -> RequestGenerator[list[Job]]:
        """Returns the failed jobs that this job directly depends on, oldest first. The search
        covers this job's *workflow*: all the jobs that are connected to it by dependencies."""
        if not self.id:
            return []
        predecessor_ids = set((yield from jobs.get_job(self.id)).after)
        failed: list[Job] = []
        # The pages list the newest jobs first. A page that is not full is the last one.
        page: list[Job] = yield jobs.list_jobs(
            workflow=self.id, state="failed", limit=MAX_JOBS_PER_PAGE
        )
        while len(page) == MAX_JOBS_PER_PAGE:
            failed += page
            page = yield jobs.list_jobs(
                workflow=self.id,
                state="failed",
                before_seq=page[-1].seq_number,
                limit=MAX_JOBS_PER_PAGE,
            )
        return [job for job in reversed(failed + page) if job.id in predecessor_ids]

    def _execute(self, requests: RequestOrGenerator[T]) -> T:
        """Executes requests synchronously, on the database or broker that delivered the message."""
        message = self.message
        if message is None:
            # Outside of a job, the generators yield no request, so they need no database.
            return run_requests(None, requests)  # type: ignore[arg-type]
        if not isinstance(message, AsyncMessage):
            return run_requests(message._runner, requests)
        with message.mq.blocking() as sync_mq:  # an async task has called a sync method
            return run_requests(sync_mq, requests)

    async def _execute_async(self, requests: RequestOrGenerator[T]) -> T:
        if isinstance(self.message, AsyncMessage):
            return await run_requests_async(self.message._runner, requests)
        return await asyncio.to_thread(self._execute, requests)

    def __repr__(self) -> str:
        return f"<TaskContext {self.name} job {self.id} attempt {self.attempt}>"


_NO_JOB_CONTEXT: Final = TaskContext()
"""The context outside of any job."""
_current_task_context: Final[ContextVar[TaskContext]] = ContextVar("mqlite_task")


class TaskScope:
    """A context manager in which `current_task` describes this message's job.

    If an enclosing `TaskScope` has the same message, this scope reuses that scope's `TaskContext`.
    A task and its `around_job` hooks therefore see the same context.
    """

    def __init__(
        self,
        message: Any,
        max_attempts: int = 1,
        decode_result: DecodeResult = lambda job: job.result,
    ) -> None:
        outer = current_task()
        if outer.message is message:
            self._context = outer
        else:
            self._context = TaskContext(message, max_attempts, decode_result)

    def __enter__(self) -> TaskContext:
        self._token = _current_task_context.set(self._context)
        return self._context

    def __exit__(self, *_: object) -> None:
        _current_task_context.reset(self._token)


def current_task() -> TaskContext:
    """Return the context of the running task. It is also available in `around_job` hooks.

    If the function was called directly, outside of a job, the context's `id` is empty. Steps then
    simply call their function, progress and checkpoints are ignored, and waits raise
    InvalidArgument.
    """
    return _current_task_context.get(_NO_JOB_CONTEXT)
