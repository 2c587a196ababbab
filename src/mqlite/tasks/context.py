"""What a running task can know about its job, report, store and wait for."""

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

DecodeResult = Callable[[Job], Any]


class TaskContext:
    """The attempt of a task that is running; see `current_task`.

    `id` is the job's, `name` the task's. `attempt` counts from 1 to `max_attempts`. `message` has
    the queue, the properties and the times."""

    _on: Any = None
    _has_warned = False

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

    def step(self, name: str, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `fn` and store its result. Later runs of the job get that result without the call.

        The result is up to 64 KiB of JSON, and is decoded by the return annotation of `fn`. Raises
        what `fn` raises, LockLost, and InvalidArgument for a nested step or a name that this run has used.
        """
        step_calls.check_function(name, fn)
        if self.message is None:
            return step_calls.not_awaitable(name, fn(*args, **kwargs))
        steps = self._steps
        if stored := self._run(steps.begin_step(name)):
            return step_calls.result_of(name, fn, stored.value)
        transactions.check_transaction(self.message.mq, self._on, awaited=False)
        with steps.inside(name):
            request = steps.result(name, step_calls.not_awaitable(name, fn(*args, **kwargs)))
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
        steps = self._steps
        async with steps.may_park():
            with steps.running_async():
                if stored := await self._run_async(steps.begin_step(name)):
                    return step_calls.result_of(name, fn, stored.value)
                transactions.check_transaction(self.message.mq, self._on, awaited=True)
                with steps.inside(name):
                    result = fn(*args, **kwargs)
                    request = steps.result(name, await result if isawaitable(result) else result)
                    await self._save_async(request, self._on)
        return step_calls.result_of(name, fn, request.value)

    def checkpoint(self, name: str, value: Any, *, on: Any = None) -> None:
        """Store a value for `restore`, replacing the last one; with `on`, in that transaction. A
        draining worker then stops the job. Raises LockLost and MessageTooLarge."""
        if self.message is not None:
            on = self._on if on is None else on
            self._save(self._run(self._steps.checkpoint(name, value)), on)
            self._steps.stop_if_draining()

    async def acheckpoint(self, name: str, value: Any, *, on: Any = None) -> None:
        """`checkpoint` for async tasks."""
        if self.message is not None:
            on = self._on if on is None else on
            await self._save_async(await self._run_async(self._steps.checkpoint(name, value)), on)
            async with self._steps.may_park():
                self._steps.stop_if_draining()

    def restore(self, name: str, default: Any = None, *, type: Any = Any) -> Any:
        """The last committed value of a checkpoint, decoded to `type`; `default` if there is none."""
        return self._run(self._restoring(name, default, type))

    async def arestore(self, name: str, default: Any = None, *, type: Any = Any) -> Any:
        """`restore` for async tasks."""
        return await self._run_async(self._restoring(name, default, type))

    def sleep(self, name: str, duration: Duration) -> None:
        """Park the job for this long. It holds no worker meanwhile, and then runs again from the top."""
        self._run(self._waits("sleep").sleep(name, duration))

    async def asleep(self, name: str, duration: Duration) -> None:
        """`sleep` for async tasks."""
        await self._wait_async(self._waits("sleep").sleep(name, duration))

    def wait_signal(self, name: str, timeout: Duration | None = None, *, type: Any = Any) -> Any:
        """The value of the job's signal of this name, decoded to `type`. Parks the job until it comes.
        Raises TimeoutError, and this call then does so in every later run until `job.retry()`. A further
        call waits anew."""
        return self._run(self._receiving(name, timeout, type))

    async def await_signal(
        self,
        name: str,
        timeout: Duration | None = None,  # noqa: ASYNC109
        *,
        type: Any = Any,
    ) -> Any:
        """`wait_signal` for async tasks."""
        return await self._wait_async(self._receiving(name, timeout, type))

    def gather(self, name: str, calls: Iterable[OutJob]) -> list[Any]:
        """Enqueue what `task.job` has made, once, and park the job until these children have ended.
        Returns their results in order. Raises JobFailed if one failed or was canceled."""
        return [*map(self._result_of, self._run(self._waits("gather").gather(name, calls)))]

    async def agather(self, name: str, calls: Iterable[OutJob]) -> list[Any]:
        """`gather` for async tasks."""
        children = await self._wait_async(self._waits("gather").gather(name, calls))
        return [*map(self._result_of, children)]

    def using(self, *, on: Any) -> TaskContext:
        """This context, with its steps and checkpoints stored in the transaction `on`. They then take
        effect together with your own writes, when you commit. Waits do not use it."""
        if self.message is not None:
            _ = self._steps  # the copy shares them
        other = copy(self)
        other._on = on
        return other

    @property
    def _steps(self) -> JobRun:
        """Made at first use, because most tasks have no steps."""
        steps: JobRun = vars(self).get("_run_of_job") or vars(self).setdefault(
            "_run_of_job", JobRun(self.message)
        )
        return steps

    @property
    def _parking(self) -> Parking | None:
        return self._steps.parking if "_run_of_job" in vars(self) else None

    def _blame(self, error: BaseException) -> None:
        if "_run_of_job" in vars(self):
            self._run(self._steps.blame(error))

    async def _ablame(self, error: BaseException) -> None:
        if "_run_of_job" in vars(self) and isinstance(error, Exception):
            await self._run_async(self._steps.blame(error))

    def _rejection(self, error: BaseException) -> Reject | None:
        """A retry would only repeat the effects of a step whose result cannot be stored."""
        if "_run_of_job" in vars(self) and error is self._steps.unstorable:
            return Reject("InvalidResult", str(error))
        return None

    def _waits(self, what: str) -> JobRun:
        if self.message is None:
            raise InvalidArgument(
                f"{what} parks a job, but this function was called directly; enqueue it, in a test"
                " inside testing.open_app"
            )
        return self._steps

    async def _wait_async(self, asked: RequestSteps[T]) -> T:
        if self.message is None:
            return self._run(asked)
        await asyncio.sleep(0)  # so that steps which were started together with the wait have begun
        async with self._steps.may_park():
            return await self._run_async(asked)

    def _restoring(self, name: str, default: Any, kind: Any) -> RequestSteps[Any]:
        stored = None if self.message is None else (yield from self._steps.restore(name))
        return default if stored is None else decoded(stored.value, kind, f"checkpoint {name!r}")

    def _receiving(self, name: str, timeout: Duration | None, kind: Any) -> RequestSteps[Any]:
        decoded_as = step_calls.checked_type(kind)
        signal = yield from self._waits("wait_signal").wait_signal(name, timeout)
        return (yield from self._steps.decode_signal(signal, decoded_as))

    def _save(self, request: SaveCheckpoint, on: Any) -> None:
        message: Any = self.message
        message.claim.check()
        if on is None:
            self._run(saved(request))
        else:
            transactions.save_step(message.mq, on, request)
            self._steps.note_transaction(on)

    async def _save_async(self, request: SaveCheckpoint, on: Any) -> None:
        message: Any = self.message
        message.claim.check()
        if on is None:
            await self._run_async(saved(request))
        elif transactions.is_awaited(on):
            await transactions.save_step_async(message.mq, on, request)
            self._steps.note_transaction(on)
        else:
            self._save(request, on)  # the connection belongs to this thread

    def _reporting(self, progress: float, note: str) -> RequestSteps[None]:
        if self.message is not None:
            yield jobs.report_progress(self.message.queue, *self.message.lease, progress, note)

    def _inputs(self) -> RequestSteps[list[Any]]:
        results = []
        for id_ in (yield from jobs.get_job(self.id)).after if self.id else ():
            results.append(self._result_of((yield from jobs.get_job(id_))))
        return results

    def _result_of(self, job: Job) -> Any:
        return self._decode(job) if job.state == "completed" else None

    def _failed_jobs(self) -> RequestSteps[list[Job]]:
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

    def _run(self, asked: RequestOrSteps[T]) -> T:
        message = self.message
        if message is None:
            return run(None, asked)  # type: ignore[arg-type]  # it makes no request
        if not isinstance(message, AsyncMessage):
            return run(message._runner, asked)
        with message.mq.blocking() as mq:
            return run(mq, asked)

    async def _run_async(self, asked: RequestOrSteps[T]) -> T:
        if isinstance(self.message, AsyncMessage):
            return await run_async(self.message._runner, asked)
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

    def __enter__(self) -> TaskContext:
        self._token = _running.set(self._context)
        return self._context

    def __exit__(self, *_: object) -> None:
        _running.reset(self._token)


def current_task() -> TaskContext:
    """The context of the task that is running, also in its `around_job` hooks. In a function that was
    called directly, its `id` is empty, steps just run, progress and checkpoints are ignored, and waits raise."""
    return _running.get(_CALLED_DIRECTLY)
