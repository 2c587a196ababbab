"""Tracks one run of a resumable job: which steps it skips, and where it stops.

A resumable job runs its task from the top each time, and stores its progress as named `JobStep`
records: the results of steps, checkpoints, waits (sleep, signal, gather) and received signals.
Despite its name, a `JobStep` can be any of these. The record of a signal wait has the kind "wait".

Terms:
- A job is parked when it gives up its worker until a wait is over.
- A worker is draining when it is shutting down and lets its jobs stop at their next step.
- A record error is an exception that a record causes: a timeout, a failed gather, or a signal of
  the wrong type. The record is fatal if that error made the attempt fail. Retrying the job clears a
  fatal timeout or gather, and a new signal may replace a fatal signal.

A wait only raises `Parked`. The job is parked after the task's function and hooks have returned, so
their `finally` blocks and transactions end while the lease is still held.

`RequestGenerator` has nothing to do with a job's steps. It is the type of a generator that yields
requests and receives their responses, so that sync and async tasks can share the same code.
"""

from __future__ import annotations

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
from mqlite.receiver.outcomes import Parked, ParkOutcome, Reject
from mqlite.requests import checks, jobs, resumable
from mqlite.requests.base import RequestGenerator
from mqlite.requests.resumable import Gather, ListSteps, Park, SaveCheckpoint
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock
from mqlite.tasks.step_calls import decode_stored_value
from mqlite.tasks.transactions import StepTransaction
from mqlite.types.job_steps import MAX_STEPS, JobStep, StepKind, StepPage
from mqlite.types.jobs import HANDLER_NOT_NEEDED_ERROR, MAX_JOBS_PER_ENQUEUE, Job, OutJob
from mqlite.types.times import Duration

_current_step: Final[ContextVar[tuple[JobRun, str] | None]] = ContextVar(
    "mqlite_step", default=None
)
"""The run and the name of the step whose function is executing."""
_SAVE_RETRIES: Final = 2


def is_only_parked(error: BaseException) -> bool:
    """Returns whether the error is `Parked`, or an exception group that contains only `Parked`."""
    if isinstance(error, BaseExceptionGroup):
        return error.split(Parked)[1] is None
    return isinstance(error, Parked)


def timeout_count(wait: JobStep) -> int:
    """Returns how often a signal wait has timed out.

    The count is stored as the record's value. If the record has no value, the count is 1 in the
    state "timed_out", and otherwise 0.
    """
    return int(wait.value or wait.state == "timed_out")


def save_with_retries(request: SaveCheckpoint) -> RequestGenerator[None]:
    """Sends a save request, and retries it after a transient error, so that the job need not repeat
    finished work. It does not sleep between tries, because each request already waits for the
    database."""
    for _ in range(_SAVE_RETRIES):
        with suppress(Unavailable, OutcomeUnknown):
            yield request
            return
    yield request


class JobRun:
    """The stored records of a job as one run sees them. Threads and coroutines may share this
    object."""

    def __init__(self, message: Any) -> None:
        self.park_request: ParkOutcome | None = None
        """The wait at which the job stops. Once it is set, the job stops even if the task catches
        `Parked`."""
        self.unstorable_result_error: BaseException | None = None
        """The error that was raised because a step's result cannot be stored. If this error ends
        the attempt, the job is rejected, because another attempt would only repeat the step's side
        effects."""
        self.has_warned_of_unstored_step = False
        """Whether this run has warned that a directly called task's step is not stored."""
        self._message = message
        self._lease: dict[str, Any] = {
            "queue": message.queue,
            "seq_number": message.seq_number,
            "lock_token": message.lock_token,
        }
        """The fields with which a request identifies the leased message."""
        self._async_steps: set[Any] = set()
        """One future for each async step in progress, which resolves when the step ends."""
        self._lock = new_lock()
        self._records: dict[tuple[str, str], JobStep] | None = None
        """The job's records by (kind, name); None until they are first read."""
        self._counted_records: set[tuple[str, str]] = set()
        """The (kind, name) of each record that counts toward `MAX_STEPS`. Signals do not count."""
        self._used_names: set[str] = set()
        """The names of the steps, sleeps and gathers that this run has begun."""
        self._written_checkpoints: set[str] = set()
        """The names of the checkpoints that this run has written; their cached records are out of
        date."""
        self._timeouts_raised: Counter[str] = Counter()
        """How many timeouts this run has raised, by signal name."""
        self._transactions: list[StepTransaction] = []
        """The task's own transactions in which this run has stored steps or checkpoints. They are
        rolled back if they are still open when the job is parked."""
        self._record_errors: list[tuple[BaseException, JobStep]] = []
        """The record errors that this run has raised, each with its record, for `mark_fatal_records`."""
        self._last_record_error: BaseException | None = None
        """The latest of `_record_errors`. It is reset to None when the task begins another step or
        wait, because the task has then handled the error."""
        self._step_function_errors: list[BaseException] = []
        """The errors that steps have raised since the first record error. `mark_fatal_records` does not look for
        causes behind these errors."""

    def begin_step(self, name: str) -> RequestGenerator[JobStep | None]:
        """Returns the stored step, or None if its function must run now. Raises Parked and
        LockLost."""
        if (stored := (yield from self._begin("step", name))) is None:
            self._message.claim.raise_if_lost()  # raises LockLost if the lease is gone
            self.stop_if_draining()
        return stored

    @contextmanager
    def executing_step(self, name: str) -> Generator[None]:
        """Marks the named step as executing, so that nested steps are detected."""
        token = _current_step.set((self, name))
        try:
            yield
        except Exception as error:
            if self._record_errors:
                self._step_function_errors.append(error)
            raise
        finally:
            _current_step.reset(token)

    def build_result_request(self, name: str, value: Any) -> SaveCheckpoint:
        """Returns the request that stores a step's result."""
        try:
            return self._save_request("step", name, value, f"the result of step {name!r}")
        except (InvalidArgument, MessageTooLarge) as error:
            self.unstorable_result_error = error
            raise

    def build_checkpoint_request(self, name: str, value: Any) -> RequestGenerator[SaveCheckpoint]:
        """Returns the request that stores a checkpoint."""
        yield from self._find("checkpoint", name)  # validates the name and loads the records
        self._count_toward_limit("checkpoint", name)
        self._written_checkpoints.add(name)
        return self._save_request("checkpoint", name, value, f"checkpoint {name!r}")

    def load_checkpoint(self, name: str) -> RequestGenerator[JobStep | None]:
        """Returns the last committed checkpoint of this name, or None."""
        stored = yield from self._find("checkpoint", name)
        if name in self._written_checkpoints:
            # This run wrote it, perhaps in a transaction that was rolled back, so read it again.
            yield from self._refresh(name)
            return (yield from self._find("checkpoint", name))
        return stored

    def sleep(self, name: str, duration: Duration) -> RequestGenerator[None]:
        """Parks the job, unless an earlier run has already finished this sleep."""
        ms = to_ms(duration, "duration")
        stored = yield from self._begin("sleep", name)
        if stored is None or stored.state != "completed":
            self._park(Park(**self._lease, kind="sleep", name=name, after_ms=ms), f"sleep {name!r}")

    def wait_signal(self, name: str, timeout: Duration | None) -> RequestGenerator[JobStep]:
        """Returns the signal, raises TimeoutError, or parks the job.

        A task may wait for one name repeatedly, and every run must take the same branches. So if N
        timeouts are stored, the first N calls of a run raise TimeoutError, and only the next call
        looks for the signal.
        """
        timeout_ms = None if timeout is None else to_ms(timeout, "timeout")
        is_first_read = self._records is None  # `_begin` is about to read them
        wait = yield from self._begin("wait", name)
        if wait is None or self._timeouts_raised[name] >= timeout_count(wait):
            # This run has raised all stored timeouts, so look for the signal. The 0 is only a
            # placeholder: whenever `now` is needed, `_refresh` sets it first.
            now, signal = 0, (yield from self._find("signal", name))
            # Read the records again, unless `_begin` has just read them and found no wait. The
            # signal may have arrived meanwhile, and a wait's deadline needs the database's time.
            if signal is None and not (is_first_read and wait is None):
                now = yield from self._refresh(name)
                wait = yield from self._find("wait", name)
                signal = yield from self._find("signal", name)
            if signal is not None:
                return signal
            if wait and wait.state != "timed_out":  # an earlier run began this wait
                has_timed_out = 0 < wait.due_at_ms <= now  # 0 means no deadline
            else:  # a new wait begins
                has_timed_out = timeout_ms == 0
            if not has_timed_out:
                request = Park(**self._lease, kind="wait", name=name, after_ms=timeout_ms or 0)
                self._park(request, f"signal {name!r}")
            wait = yield from self._store_failure("wait", name, self._timeouts_raised[name] + 1)
        self._timeouts_raised[name] += 1
        self._raise_for_record(TimeoutError(f"signal {name!r} did not arrive in time"), wait)

    def decode_signal(self, signal: JobStep, kind: Any) -> RequestGenerator[Any]:
        """Returns the signal's value, decoded to the Python type `kind`. Raises a record error if
        the value does not fit that type."""
        if signal.fatal:
            # Saving the signal clears its fatal mark. This run may act on the value, so no sender
            # may replace it from now on.
            yield self._save_request("signal", signal.name, None)
            yield from self._refresh(signal.name)
            signal = (yield from self._find("signal", signal.name)) or signal
        try:
            return decode_stored_value(signal.value, kind, f"signal {signal.name!r}")
        except InvalidArgument as error:
            self._raise_for_record(error, signal)

    def gather(self, name: str, calls: Iterable[OutJob]) -> RequestGenerator[list[Job]]:
        """Parks the job until its child jobs have finished, and then returns them. The first run
        also enqueues them.

        Raises JobFailed if a child failed or was canceled. An `on_failure` job that was canceled
        because nothing failed (`HANDLER_NOT_NEEDED_ERROR`) does not count.
        """
        new_jobs = cast(jobs.Enqueue, jobs.enqueue_batch(calls)).jobs
        if len(new_jobs) > MAX_JOBS_PER_ENQUEUE:
            raise MessageTooLarge(
                f"gather {name!r} has {len(new_jobs)} children, the limit is {MAX_JOBS_PER_ENQUEUE}; split them"
                " over several calls"
            )
        stored = yield from self._begin("gather", name)
        if stored is None:
            if not new_jobs:
                return []
            self._park(Gather(**self._lease, name=name, jobs=new_jobs), f"children {name!r}")
        if stored.state != "failed":
            children = yield from resumable.list_children(self._message.job_id, name)
            if not all(child.finished for child in children):
                self._park(Gather(**self._lease, name=name), f"children {name!r}")
            if not (
                unsuccessful := [
                    c
                    for c in children
                    if c.state != "completed" and c.error != HANDLER_NOT_NEEDED_ERROR
                ]
            ):
                return children
            # Report the first failed child, or a canceled one if none has failed. In a chain, the
            # failure is what caused the cancellations.
            cause = min(unsuccessful, key=lambda child: child.state != "failed")
            stored = yield from self._store_failure("gather", name, msgspec.to_builtins(cause))
        self._raise_for_record(JobFailed(msgspec.convert(stored.value, Job)), stored)

    def track_transaction(self, on: Any) -> None:
        """Remembers that the task has stored a record in its own transaction `on`, so that the
        transaction can be rolled back if it is still open when the job is parked."""
        with self._lock:
            self._transactions = [t for t in self._transactions if t.on is not on and t.is_open()]
            self._transactions.append(StepTransaction(on))

    def stop_if_draining(self) -> None:
        """Raises `Parked` if the worker is shutting down. The `Park` request names no wait, so
        another worker can continue the job immediately."""
        if self._message.claim.draining:
            self._stop(ParkOutcome(Park(**self._lease), "the worker is draining"))

    def mark_fatal_records(self, error: BaseException) -> RequestGenerator[None]:
        """Marks the records that caused the attempt's `error` as fatal, and unmarks the others.

        A record caused `error` if its record error is in the exception chain of `error`.
        """
        causes_by_id: dict[int, BaseException] = {}
        unvisited = [error]
        if isinstance(error, Reject) and self._last_record_error is not None:
            # A `Reject` that is returned, or raised after the `except` block, is not chained to the
            # error that led to it. So assume that the latest record error led to it.
            unvisited.append(self._last_record_error)
        while unvisited:
            cause = unvisited.pop()
            causes_by_id[id(cause)] = cause
            chained = [*cause.exceptions] if isinstance(cause, BaseExceptionGroup) else []
            # Do not follow the chain of a step's own error. If the step ran in an `except` block for
            # a timeout, Python chains the timeout to that error, although it did not cause it.
            if not any(cause is other for other in self._step_function_errors):
                chained += filter(None, [cause.__cause__, cause.__context__])
            unvisited += [other for other in chained if id(other) not in causes_by_id]
        for record_error, record in self._record_errors:
            # Compare by type and arguments rather than by identity, because asyncio copies a
            # TimeoutError that comes from another thread.
            fatal = any(
                type(e) is type(record_error) and e.args == record_error.args
                for e in causes_by_id.values()
            )
            if record.fatal != fatal:
                request = self._save_request(record.kind, record.name, record.value)
                record.fatal = request.fatal = fatal
                with suppress(MqliteError):  # the attempt's own error is the one to report
                    yield request

    @contextmanager
    def async_step_in_progress(self) -> Generator[None]:
        """Registers an async step as in progress, until it has stored its result."""
        self._async_steps.add(done := asyncio.get_running_loop().create_future())
        try:
            yield
        finally:
            self._async_steps.remove(done)
            done.set_result(None)

    @asynccontextmanager
    async def finish_steps_before_parking(self) -> AsyncGenerator[None]:
        """Lets the concurrent steps finish before `Parked` unwinds the task. Otherwise a task group would
        cancel them, and `asyncio.gather` would leave them behind."""
        try:
            yield
        except Parked:
            if self._async_steps and not self.enclosing_step_name():
                await asyncio.wait(self._async_steps)
            raise

    def enclosing_step_name(self) -> str:
        """Returns the name of this run's step whose function the calling code is running in, or ""
        outside of a step."""
        step = _current_step.get()
        return step[1] if step is not None and step[0] is self else ""

    def _begin(self, kind: StepKind, name: str) -> RequestGenerator[JobStep | None]:
        """Checks that a step or wait may begin now, and returns its stored record, if any."""
        if outer := self.enclosing_step_name():
            raise InvalidArgument(
                f"{kind} {name!r} is nested in step {outer!r}; call it from the task itself"
            )
        if self.park_request is not None:
            self._stop(self.park_request)
        stored = yield from self._find(kind, name)
        self._count_toward_limit(kind, name)
        self._last_record_error = None
        if kind != "wait":  # only a signal wait may repeat its name
            with self._lock:
                if name in self._used_names:
                    raise InvalidArgument(
                        f"the name {name!r} was already used in this run; each step, gather and sleep"
                        " needs its own, so in a loop put the index into it"
                    )
                self._used_names.add(name)
        return stored

    def _find(self, kind: StepKind, name: str) -> RequestGenerator[JobStep | None]:
        """Returns a stored record, or None. The first call of a run reads all of the job's
        records."""
        check_name(name)
        if self._records is None:
            if not self._message.job_id:
                raise InvalidArgument(
                    "this message is no job, so it has no steps; enqueue it instead"
                )
            records = yield from resumable.list_steps(self._message.job_id)
            with self._lock:
                if self._records is None:
                    self._counted_records = {
                        (s.kind, s.name) for s in records if s.kind != "signal"
                    }
                    self._records = {(record.kind, record.name): record for record in records}
        return self._records.get((kind, name))

    def _refresh(self, name: str) -> RequestGenerator[int]:
        """Reads the records of this name again, and returns the database's time in milliseconds."""
        assert self._records is not None
        page: StepPage = yield ListSteps(id=self._message.job_id, name=name)
        self._records.update({(step.kind, step.name): step for step in page.steps})
        return page.now_ms

    def _count_toward_limit(self, kind: StepKind, name: str) -> None:
        if len(self._counted_records) >= MAX_STEPS and (kind, name) not in self._counted_records:
            raise MessageTooLarge(
                f"the job already has {MAX_STEPS} steps, which is the limit; in a long loop, overwrite"
                " one checkpoint instead"
            )
        self._counted_records.add((kind, name))

    def _save_request(
        self, kind: str, name: str, value: Any, what: str = "the value"
    ) -> SaveCheckpoint:
        return SaveCheckpoint(
            **self._lease, kind=kind, name=name, value=checks.encode_result(value, what)
        )

    def _store_failure(self, kind: StepKind, name: str, value: Any) -> RequestGenerator[JobStep]:
        """Stores a timeout or a failed gather, and returns the record.

        Later runs then take the same branch, even if the signal arrives or the child is retried.
        """
        yield self._save_request(kind, name, value)
        yield from self._refresh(name)
        stored = yield from self._find(kind, name)
        assert stored is not None
        return stored

    def _raise_for_record(self, error: Exception, record: JobStep) -> NoReturn:
        """Raises the error, and remembers for `mark_fatal_records` which stored record it came from."""
        # Drop any earlier error of the same record (`number` identifies a record): of several
        # timeouts of one wait, only the latest can fail the job.
        self._record_errors = [
            each for each in self._record_errors if each[1].number != record.number
        ]
        self._record_errors.append((error, record))
        self._last_record_error = error
        raise error

    def _park(self, request: Park | Gather, what: str) -> NoReturn:
        self._stop(ParkOutcome(request, f"waiting for {what}"))

    def _stop(self, parking: ParkOutcome) -> NoReturn:
        """Raises `Parked`. The first wait that stops a run determines how the job is parked."""
        self.park_request = self.park_request or parking
        self.park_request.rollbacks = [each.roll_back for each in self._transactions]
        raise Parked(self.park_request)
