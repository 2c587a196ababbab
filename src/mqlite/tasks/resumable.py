"""One run of a job that saves its place: which steps it skips, and where it stops.

A wait only raises `Parked`. The job is parked after the task's function and hooks have returned, so
their `finally` blocks and transactions end while the lease is still held.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import AsyncGenerator, Generator, Iterable
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, NoReturn, cast

import msgspec

from mqlite.durations import to_ms
from mqlite.engine.names import check_name
from mqlite.errors import (
    InvalidArgument,
    JobFailed,
    MessageTooLarge,
    MqliteError,
    OutcomeUnknown,
    Unavailable,
)
from mqlite.receiver.outcomes import Parked, Parking, Reject
from mqlite.requests import checks, jobs, resumable
from mqlite.requests.base import RequestSteps
from mqlite.requests.resumable import Gather, ListSteps, Park, SaveCheckpoint
from mqlite.runtime.lazy_imports import asyncio
from mqlite.tasks.step_calls import decoded
from mqlite.tasks.transactions import StepTransaction
from mqlite.types.job_steps import MAX_STEPS, JobStep, StepKind, StepPage
from mqlite.types.jobs import MAX_ENQUEUE, NOT_NEEDED, Job, OutJob
from mqlite.types.times import Duration

_step: Final[ContextVar[tuple[JobRun, str] | None]] = ContextVar("mqlite_step", default=None)
"""The step whose function is running."""
_SAVE_RETRIES: Final = 2


def only_parked(error: BaseException) -> bool:
    """Whether it is `Parked`, or a task group's exception with nothing else in it."""
    if isinstance(error, BaseExceptionGroup):
        return error.split(Parked)[1] is None
    return isinstance(error, Parked)


def timeouts_of(wait: JobStep) -> int:
    return int(wait.value or wait.state == "timed_out")


def saved(request: SaveCheckpoint) -> RequestSteps[None]:
    """The work is done, so a transient error should not make the job repeat it. Each try waits for the
    database by itself."""
    for _ in range(_SAVE_RETRIES):
        with suppress(Unavailable, OutcomeUnknown):
            yield request
            return
    yield request


class JobRun:
    """The stored steps of a job as one run sees them. Threads and coroutines may share it."""

    def __init__(self, message: Any) -> None:
        self.parking: Parking | None = None
        """Where the job stops. Once set, it holds even if the task catches `Parked`."""
        self.unstorable: BaseException | None = None
        """Why a step that has run could not be stored. Another attempt would only repeat its effects."""
        self.has_warned = False
        """Of a step in a direct call."""
        self._message = message
        self._lease: dict[str, Any] = {
            "queue": message.queue,
            "seq_number": message.seq_number,
            "lock_token": message.lock_token,
        }
        self._running: set[Any] = set()
        self._lock = threading.Lock()
        self._stored: dict[tuple[str, str], JobStep] | None = None
        self._counted: set[tuple[str, str]] = set()
        self._used: set[str] = set()
        self._rewritten: set[str] = set()
        self._timeouts: Counter[str] = Counter()
        self._transactions: list[StepTransaction] = []
        self._raised: list[tuple[BaseException, JobStep]] = []
        self._last_raised: BaseException | None = None
        """The last of those, until the task begins another step or wait."""
        self._step_errors: list[BaseException] = []

    def begin_step(self, name: str) -> RequestSteps[JobStep | None]:
        """The stored step, or None if its function must run now. Raises Parked and LockLost."""
        if (stored := (yield from self._begin("step", name))) is None:
            self._message.claim.check()
            self.stop_if_draining()
        return stored

    @contextmanager
    def inside(self, name: str) -> Generator[None]:
        """Around the function of a step."""
        token = _step.set((self, name))
        try:
            yield
        except Exception as error:
            if self._raised:
                self._step_errors.append(error)
            raise
        finally:
            _step.reset(token)

    def result(self, name: str, value: Any) -> SaveCheckpoint:
        """The request that stores a step's result."""
        try:
            return self._saving("step", name, value, f"the result of step {name!r}")
        except (InvalidArgument, MessageTooLarge) as error:
            self.unstorable = error
            raise

    def checkpoint(self, name: str, value: Any) -> RequestSteps[SaveCheckpoint]:
        """The request that stores a checkpoint."""
        yield from self._find("checkpoint", name)
        self._count("checkpoint", name)
        self._rewritten.add(name)
        return self._saving("checkpoint", name, value, f"checkpoint {name!r}")

    def restore(self, name: str) -> RequestSteps[JobStep | None]:
        stored = yield from self._find("checkpoint", name)
        if name in self._rewritten:  # perhaps in a transaction that was rolled back
            yield from self._refresh(name)
            return (yield from self._find("checkpoint", name))
        return stored

    def sleep(self, name: str, duration: Duration) -> RequestSteps[None]:
        ms = to_ms(duration, "duration")
        stored = yield from self._begin("sleep", name)
        if stored is None or stored.state != "completed":
            self._park(Park(**self._lease, kind="sleep", name=name, after_ms=ms), f"sleep {name!r}")

    def wait_signal(self, name: str, timeout: Duration | None) -> RequestSteps[JobStep]:
        """Each run first gets the stored timeouts of this name, one for each call, and then waits anew."""
        ms = None if timeout is None else to_ms(timeout, "timeout")
        is_first_call = self._stored is None
        wait = yield from self._begin("wait", name)
        if wait is None or self._timeouts[name] >= timeouts_of(wait):
            now, signal = 0, (yield from self._find("signal", name))
            if signal is None and not (is_first_call and wait is None):
                now = yield from self._refresh(name)
                wait = yield from self._find("wait", name)
                signal = yield from self._find("signal", name)
            if signal is not None:
                return signal
            if not (0 < wait.due_at_ms <= now if wait and wait.state != "timed_out" else ms == 0):
                request = Park(**self._lease, kind="wait", name=name, after_ms=ms or 0)
                self._park(request, f"signal {name!r}")
            wait = yield from self._store_failure("wait", name, self._timeouts[name] + 1)
        self._timeouts[name] += 1
        self._raise(TimeoutError(f"signal {name!r} did not arrive in time"), wait)

    def decode_signal(self, signal: JobStep, kind: Any) -> RequestSteps[Any]:
        """Returns the signal's value as this type. If a mismatch fails the attempt, `blame` marks the
        signal as fatal, so that a corrected one can replace it."""
        if signal.fatal:
            # This run may act on the value, so no sender may replace it from now on.
            yield self._saving("signal", signal.name, None)
            yield from self._refresh(signal.name)
            signal = (yield from self._find("signal", signal.name)) or signal
        try:
            return decoded(signal.value, kind, f"signal {signal.name!r}")
        except InvalidArgument as error:
            self._raise(error, signal)

    def gather(self, name: str, calls: Iterable[OutJob]) -> RequestSteps[list[Job]]:
        """The children, which have completed or are failure jobs that were not needed."""
        wanted = cast(jobs.Enqueue, jobs.enqueue_batch(calls)).jobs
        if len(wanted) > MAX_ENQUEUE:
            raise MessageTooLarge(
                f"gather {name!r} has {len(wanted)} children, the limit is {MAX_ENQUEUE}; split them"
                " over several calls"
            )
        stored = yield from self._begin("gather", name)
        if stored is None:
            if not wanted:
                return []
            self._park(Gather(**self._lease, name=name, jobs=wanted), f"children {name!r}")
        if stored.state != "failed":
            children = yield from resumable.list_children(self._message.job_id, name)
            if not all(child.finished for child in children):
                self._park(Gather(**self._lease, name=name), f"children {name!r}")
            if not (
                lost := [c for c in children if c.state != "completed" and c.error != NOT_NEEDED]
            ):
                return children
            # A failure is the cause of the cancellations that follow it in a chain.
            cause = min(lost, key=lambda child: child.state != "failed")
            stored = yield from self._store_failure("gather", name, msgspec.to_builtins(cause))
        self._raise(JobFailed(msgspec.convert(stored.value, Job)), stored)

    def note_transaction(self, on: Any) -> None:
        """Remember a transaction with a step in it, which must end before the job is parked."""
        with self._lock:
            self._transactions = [t for t in self._transactions if t.on is not on and t.is_open()]
            self._transactions.append(StepTransaction(on))

    def stop_if_draining(self) -> None:
        if self._message.claim.draining:
            self._stop(Parking(Park(**self._lease), "the worker is draining"))

    def blame(self, error: BaseException) -> RequestSteps[None]:
        """Mark the stored timeouts and failed children that have caused this failure of the attempt,
        and only those, for `retry_job` to clear."""
        causes: dict[int, BaseException] = {}
        pending = [error]
        if isinstance(error, Reject) and self._last_raised is not None:
            pending.append(self._last_raised)  # a rejection is often returned, or raised later
        while pending:
            each = pending.pop()
            causes[id(each)] = each
            behind = [*each.exceptions] if isinstance(each, BaseExceptionGroup) else []
            # A step that fails while a timeout is being handled has failed by itself.
            if not any(each is other for other in self._step_errors):
                behind += filter(None, [each.__cause__, each.__context__])
            pending += [other for other in behind if id(other) not in causes]
        for raised, step in self._raised:
            # Not by identity: asyncio copies a TimeoutError that comes from another thread.
            fatal = any(type(e) is type(raised) and e.args == raised.args for e in causes.values())
            if step.fatal != fatal:
                request = self._saving(step.kind, step.name, step.value)
                step.fatal = request.fatal = fatal
                with suppress(MqliteError):  # the attempt's own error is the one to report
                    yield request

    @contextmanager
    def running_async(self) -> Generator[None]:
        """Around an async step, until it has stored its result."""
        self._running.add(done := asyncio.get_running_loop().create_future())
        try:
            yield
        finally:
            self._running.remove(done)
            done.set_result(None)

    @asynccontextmanager
    async def may_park(self) -> AsyncGenerator[None]:
        """Lets the concurrent steps finish before `Parked` unwinds the task. Otherwise a task group would
        cancel them, and `asyncio.gather` would leave them behind."""
        try:
            yield
        except Parked:
            if self._running and not self.outer_step():
                await asyncio.wait(self._running)
            raise

    def outer_step(self) -> str:
        step = _step.get()
        return step[1] if step is not None and step[0] is self else ""

    def _begin(self, kind: StepKind, name: str) -> RequestSteps[JobStep | None]:
        if outer := self.outer_step():
            raise InvalidArgument(
                f"{kind} {name!r} is nested in step {outer!r}; call it from the task itself"
            )
        if self.parking is not None:
            self._stop(self.parking)
        stored = yield from self._find(kind, name)
        self._count(kind, name)
        self._last_raised = None
        if kind != "wait":
            with self._lock:
                if name in self._used:
                    raise InvalidArgument(
                        f"the name {name!r} was already used in this run; each step, gather and sleep"
                        " needs its own, so in a loop put the index into it"
                    )
                self._used.add(name)
        return stored

    def _find(self, kind: StepKind, name: str) -> RequestSteps[JobStep | None]:
        """The first call of a run reads all stored steps."""
        check_name(name)
        if self._stored is None:
            if not self._message.job_id:
                raise InvalidArgument(
                    "this message is no job, so it has no steps; enqueue it instead"
                )
            steps = yield from resumable.list_steps(self._message.job_id)
            with self._lock:
                if self._stored is None:
                    self._counted = {(s.kind, s.name) for s in steps if s.kind != "signal"}
                    self._stored = {(step.kind, step.name): step for step in steps}
        return self._stored.get((kind, name))

    def _refresh(self, name: str) -> RequestSteps[int]:
        """Read the steps of this name again; returns the store's time."""
        assert self._stored is not None
        page: StepPage = yield ListSteps(id=self._message.job_id, name=name)
        self._stored.update({(step.kind, step.name): step for step in page.steps})
        return page.now_ms

    def _count(self, kind: StepKind, name: str) -> None:
        if len(self._counted) >= MAX_STEPS and (kind, name) not in self._counted:
            raise MessageTooLarge(
                f"the job already has {MAX_STEPS} steps, which is the limit; in a long loop, overwrite"
                " one checkpoint instead"
            )
        self._counted.add((kind, name))

    def _saving(self, kind: str, name: str, value: Any, what: str = "the value") -> SaveCheckpoint:
        return SaveCheckpoint(**self._lease, kind=kind, name=name, value=checks.result(value, what))

    def _store_failure(self, kind: StepKind, name: str, value: Any) -> RequestSteps[JobStep]:
        """So that later runs take the same branch, even if the signal comes or the child is retried."""
        yield self._saving(kind, name, value)
        yield from self._refresh(name)
        stored = yield from self._find(kind, name)
        assert stored is not None
        return stored

    def _raise(self, error: Exception, step: JobStep) -> NoReturn:
        # Of several timeouts of one wait, only the latest can fail the job.
        self._raised = [each for each in self._raised if each[1].number != step.number]
        self._raised.append((error, step))
        self._last_raised = error
        raise error

    def _park(self, request: Park | Gather, what: str) -> NoReturn:
        self._stop(Parking(request, f"waiting for {what}"))

    def _stop(self, parking: Parking) -> NoReturn:
        self.parking = self.parking or parking
        self.parking.rollbacks = [each.roll_back for each in self._transactions]
        raise Parked(self.parking)
