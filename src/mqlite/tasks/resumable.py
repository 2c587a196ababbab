"""Tracks one run of a resumable job: which steps it skips, and where it stops.

A job is one call of a task, which is a function of the application. A resumable job can stop, and
later continue without repeating finished work. Each *run* calls the task from the top, and the task
skips finished work by looking up named *records* in the database. A record holds one of these:

- The result of a *step*, a function call that should not be repeated.
- A *checkpoint*, a value that the task saves and may overwrite.
- The state of a *wait*. A task can sleep, wait for a *signal* (a named value sent to the job from
  outside), or *gather* child jobs (wait for them to end).
- A signal that the job has received.

During a wait, the job is *parked*: the exception `Parked` ends the run, which frees the worker. A
new run starts when the wait is over.

Methods that need the database are generators. They yield a request, and their caller executes it
and sends back the result. Sync and async tasks can therefore share these methods.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, NoReturn

from mqlite.engine.names import check_name
from mqlite.errors import (
    InvalidArgument,
    MessageTooLarge,
    MqliteError,
    OutcomeUnknown,
    Unavailable,
)
from mqlite.receiver.outcomes import Parked, ParkOutcome
from mqlite.requests import checks
from mqlite.requests.base import RequestGenerator
from mqlite.requests.resumable import Gather, ListSteps, Park, SaveCheckpoint, list_steps
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock
from mqlite.tasks.record_errors import RecordErrorTracker
from mqlite.tasks.transactions import StepTransaction
from mqlite.types.job_steps import MAX_STEPS, JobStep, StepKind, StepPage

_current_step: Final[ContextVar[tuple[JobRun, str] | None]] = ContextVar(
    "mqlite_step", default=None
)
"""The run and the name of the step whose function is executing."""
_SAVE_RETRIES: Final = 2


def is_only_parked(error: BaseException) -> bool:
    """Returns whether the error is `Parked`, or an exception group that contains only `Parked`."""
    if isinstance(error, BaseExceptionGroup):
        _, other_errors = error.split(Parked)
        return other_errors is None
    return isinstance(error, Parked)


def save_with_retries(request: SaveCheckpoint) -> RequestGenerator[None]:
    """Sends a save request, and retries it after a transient error, so that the job need not repeat
    finished work. There is no sleep between tries, because each request already waits for an
    unavailable database."""
    for _ in range(_SAVE_RETRIES):
        with suppress(Unavailable, OutcomeUnknown):
            yield request
            return
    yield request


class JobRecordCache:
    """A job's stored records, which are loaded at first use. A record is identified by its kind,
    such as "step", "checkpoint" or "signal", and its name."""

    def __init__(self, job_id: str) -> None:
        self._job_id = job_id
        self._lock = new_lock()
        self._records: dict[tuple[str, str], JobStep] | None = None
        self._counted_keys: set[tuple[str, str]] = set()
        """A job may have at most `MAX_STEPS` records, apart from signals. This set holds the
        (kind, name) of each record that counts toward the limit."""

    @property
    def is_loaded(self) -> bool:
        return self._records is not None

    def find(self, kind: StepKind, name: str) -> RequestGenerator[JobStep | None]:
        """Returns a stored record, or None. The first call loads all of the job's records."""
        check_name(name)
        if self._records is None:
            if not self._job_id:
                raise InvalidArgument(
                    "this message is no job, so it has no steps; enqueue it instead"
                )
            records = yield from list_steps(self._job_id)
            with self._lock:
                if self._records is None:  # another thread may have loaded them meanwhile
                    self._counted_keys = {
                        (record.kind, record.name) for record in records if record.kind != "signal"
                    }
                    self._records = {(record.kind, record.name): record for record in records}
        return self._records.get((kind, name))

    def refresh(self, name: str) -> RequestGenerator[int]:
        """Reads the records of this name again, and returns the database's time in milliseconds."""
        assert self._records is not None
        page: StepPage = yield ListSteps(id=self._job_id, name=name)
        self._records.update({(record.kind, record.name): record for record in page.steps})
        return page.now_ms

    def count_toward_limit(self, kind: StepKind, name: str) -> None:
        """Raises MessageTooLarge if this record is new and the job has no room for it."""
        if len(self._counted_keys) >= MAX_STEPS and (kind, name) not in self._counted_keys:
            raise MessageTooLarge(
                f"the job already has {MAX_STEPS} steps, which is the limit; in a long loop,"
                " overwrite one checkpoint instead"
            )
        self._counted_keys.add((kind, name))


class JobRun:
    """The state of one run of a job's task. Threads and coroutines may share this object."""

    def __init__(self, message: Any) -> None:
        """`message` is the received message that carries the job."""
        self._message = message
        self.job_id: str = message.job_id
        self.lease_fields: dict[str, Any] = {
            "queue": message.queue,
            "seq_number": message.seq_number,
            "lock_token": message.lock_token,
        }
        """The request fields that identify the job's message. The `lock_token` proves that this
        worker holds the *lease*, the exclusive right to run the job."""
        self.records = JobRecordCache(message.job_id)
        self.errors = RecordErrorTracker()
        """A wait raises an error if its record stores a failure, such as a timeout. This tracker
        remembers which error came from which record, for `mark_fatal_records`."""
        self.timeouts_raised: Counter[str] = Counter()
        """For each signal name, how many waits for that signal have timed out in this run."""
        self.park_outcome: ParkOutcome | None = None
        """Says how to park the job, or is None if the run may continue. Keeping this here lets the
        worker park the job even if the task catches `Parked`."""
        self.unstorable_result_error: BaseException | None = None
        """The error that was raised because a step's result is invalid or too large to store.
        If this error ends the attempt, the job is rejected, because another attempt would only
        repeat the step's side effects."""
        self.has_warned_of_unstored_step = False
        """Whether this run has warned that a step is not stored. That happens when the task calls
        another task as a plain function, and the other task has steps."""

        self._lock = new_lock()
        self._used_names: set[str] = set()
        """The names of the steps, sleeps and gathers that this run has begun."""
        self._written_checkpoint_names: set[str] = set()
        self._async_step_futures: set[Any] = set()
        """One future for each async step in progress, which resolves when the step ends."""
        self._transactions: list[StepTransaction] = []
        """The transactions that the task has opened on its own database connections, and has used
        to store records."""

    # Steps and checkpoints

    def begin(self, kind: StepKind, name: str) -> RequestGenerator[JobStep | None]:
        """Checks that a step or wait may begin now, and returns its stored record, if any."""
        if enclosing_step := self.enclosing_step_name():
            raise InvalidArgument(
                f"{kind} {name!r} is nested in step {enclosing_step!r}; call it from the task"
                " itself"
            )
        if self.park_outcome is not None:  # the run is already parking, and must begin nothing new
            self._raise_parked(self.park_outcome)
        record = yield from self.records.find(kind, name)
        self.records.count_toward_limit(kind, name)
        self.errors.note_task_moved_on()
        # The kind "wait" means a wait for a signal. A task may wait for the same signal repeatedly.
        may_repeat_name = kind == "wait"
        if not may_repeat_name:
            with self._lock:
                if name in self._used_names:
                    raise InvalidArgument(
                        f"the name {name!r} was already used in this run; each step, gather and"
                        " sleep needs its own, so in a loop put the index into it"
                    )
                self._used_names.add(name)
        return record

    def begin_step(self, name: str) -> RequestGenerator[JobStep | None]:
        """Returns the step's record, or None if the step's function must run now.

        Raises Parked if the run must stop, and LockLost if the worker has lost the job's lease.
        """
        record = yield from self.begin("step", name)
        if record is None:
            self._message.claim.raise_if_lost()  # `claim` is the worker's record of the lease
            self.park_if_worker_is_stopping()
        return record

    @contextmanager
    def executing_step(self, name: str) -> Generator[None]:
        """Marks the named step as executing, so that nested steps are detected."""
        token = _current_step.set((self, name))
        try:
            yield
        except Exception as error:
            self.errors.add_step_error(error)
            raise
        finally:
            _current_step.reset(token)

    def enclosing_step_name(self) -> str:
        """Returns the name of the step that the calling code runs in, or "" outside of a step."""
        current = _current_step.get()
        if current is None:
            return ""
        run, step_name = current
        return step_name if run is self else ""

    def build_result_request(self, name: str, value: Any) -> SaveCheckpoint:
        """Returns the request that stores a step's result."""
        try:
            return self.build_save_request("step", name, value, f"the result of step {name!r}")
        except (InvalidArgument, MessageTooLarge) as error:
            self.unstorable_result_error = error
            raise

    def build_checkpoint_request(self, name: str, value: Any) -> RequestGenerator[SaveCheckpoint]:
        """Returns the request that stores a checkpoint."""
        # `find` validates the name. It also loads the records, so that they can be counted below.
        yield from self.records.find("checkpoint", name)
        self.records.count_toward_limit("checkpoint", name)
        self._written_checkpoint_names.add(name)
        return self.build_save_request("checkpoint", name, value, f"checkpoint {name!r}")

    def build_save_request(
        self, kind: str, name: str, value: Any, label_in_errors: str = "the value"
    ) -> SaveCheckpoint:
        """Returns the request that stores a record of any kind."""
        encoded = checks.encode_result(value, label_in_errors)
        return SaveCheckpoint(**self.lease_fields, kind=kind, name=name, value=encoded)

    def load_checkpoint(self, name: str) -> RequestGenerator[JobStep | None]:
        """Returns the last committed checkpoint of this name, or None."""
        record = yield from self.records.find("checkpoint", name)
        if name in self._written_checkpoint_names:
            # This run has written the checkpoint, but perhaps in a transaction that was then rolled
            # back. Only the database knows the committed value.
            yield from self.records.refresh(name)
            return (yield from self.records.find("checkpoint", name))
        return record

    def mark_fatal_records(self, attempt_error: BaseException) -> RequestGenerator[None]:
        """Sets the flag `fatal` on the records that caused `attempt_error`, which makes them
        replaceable. Clears the flag on the records whose errors the task has handled.

        Suppose that a wait times out, and the task does not catch the error. The timeout is stored
        in a record, so every later run would fail in the same way. But a manual retry of the job
        restarts a wait that is flagged. Likewise, a new signal replaces a flagged signal.
        """
        for record, is_fatal in self.errors.classify_records(attempt_error):
            if record.fatal != is_fatal:
                request = self.build_save_request(record.kind, record.name, record.value)
                record.fatal = request.fatal = is_fatal
                with suppress(MqliteError):  # a failed save must not hide `attempt_error`
                    yield request

    # Parking

    def park(self, request: Park | Gather, *, waiting_for: str) -> NoReturn:
        """Stops the run by raising `Parked`.

        `request` stores what the job waits for, and ends the job's lease. The worker sends the
        request only after the task has exited, so the task's `finally` blocks run while the worker
        still holds the lease.
        """
        self._raise_parked(ParkOutcome(request, f"waiting for {waiting_for}"))

    def park_if_worker_is_stopping(self) -> None:
        """Raises `Parked` if the worker is shutting down. The job is parked without anything to
        wait for, so another worker can continue it immediately."""
        if self._message.claim.draining:
            self._raise_parked(ParkOutcome(Park(**self.lease_fields), "the worker is draining"))

    def _raise_parked(self, outcome: ParkOutcome) -> NoReturn:
        self.park_outcome = self.park_outcome or outcome  # the run's first outcome wins
        self.park_outcome.rollbacks = [each.roll_back for each in self._transactions]
        raise Parked(self.park_outcome)

    def track_transaction(self, connection: Any) -> None:
        """Remembers the task's open transaction on `connection`. If the task leaves the transaction
        open when the job is parked, the worker rolls it back."""
        with self._lock:
            self._transactions = [
                each
                for each in self._transactions
                if each.given_connection is not connection and each.is_open()
            ]
            self._transactions.append(StepTransaction(connection))

    @contextmanager
    def async_step_in_progress(self) -> Generator[None]:
        """Registers an async step as in progress, until it has stored its result."""
        done = asyncio.get_running_loop().create_future()
        self._async_step_futures.add(done)
        try:
            yield
        finally:
            self._async_step_futures.remove(done)
            done.set_result(None)

    @asynccontextmanager
    async def finish_steps_before_parking(self) -> AsyncGenerator[None]:
        """Lets concurrent async steps finish before `Parked` unwinds the task. Otherwise an
        `asyncio.TaskGroup` would cancel the steps, and `asyncio.gather` would leave them running
        after the run has ended."""
        try:
            yield
        except Parked:
            # Skip this inside a step, which could otherwise end up awaiting its own future.
            if self._async_step_futures and not self.enclosing_step_name():
                await asyncio.wait(self._async_step_futures)
            raise
