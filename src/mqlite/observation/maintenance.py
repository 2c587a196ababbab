"""Measures a database's background maintenance. A task is one kind of maintenance, such as
expiring leases, and a pass is one run of it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from time import perf_counter
from typing import Any, Final, Protocol, TypeVar

from mqlite.observation.faults import classify_error, make_error_detail
from mqlite.observation.histogram import HistogramRecorder
from mqlite.observation.reporting import FailureLog
from mqlite.observation.schema import Diagnostics, ErrorDetail, MaintenanceTask, PassCounts
from mqlite.observation.vocabulary import MAINTENANCE_TASKS, STORAGE_BUCKET_BOUNDS_S, TaskOutcome
from mqlite.runtime.interrupts import is_from_signal_handler

KEPT_FAILURES: Final = 8
"""How many of its latest failures each task keeps for diagnostics."""

T = TypeVar("T")


class NamedOperation(Protocol):
    """A database operation, of which only the name is needed here."""

    @property
    def name(self) -> str: ...


class TaskPass:
    """One pass of a task. `errors` has the name and the exception of each operation that failed."""

    def __init__(self, task: str) -> None:
        self.errors: list[tuple[str, BaseException]] = []
        self._task = task

    def with_error_recording(self, run: Callable[[Any], T]) -> Callable[[Any], T]:
        """Wraps `run`, which runs an operation, so that its errors are recorded in this pass."""

        def run_and_record(operation: NamedOperation) -> T:
            try:
                return run(operation)
            except BaseException as error:
                # The reason "open_transaction" means that the application's transaction has locked
                # a row that the operation needs. That is no failure, as the work is retried later.
                if getattr(error, "reason", "") != "open_transaction":
                    self.errors.append((operation.name, error))
                raise

        return run_and_record

    def record_final_error(self, error: BaseException) -> None:
        """Records the error that ended the pass, unless one of its operations has already recorded
        it."""
        if all(recorded is not error for _, recorded in self.errors):
            self.errors.append((self._task, error))


class _TaskStatistics:
    def __init__(self, name: str) -> None:
        self.name = name
        self.enabled = False
        self.runs = PassCounts(success=0, error=0, interrupted=0)
        self.durations = HistogramRecorder(STORAGE_BUCKET_BOUNDS_S)
        self.outcome: TaskOutcome = "never"
        self.last_run_at = 0
        self.last_success_at = 0
        self.failure_streak = 0
        self.recovered_at = 0
        self.failures: deque[ErrorDetail] = deque(maxlen=KEPT_FAILURES)

    def snapshot(self, lag: float | None) -> MaintenanceTask:
        return MaintenanceTask(
            task=self.name,
            enabled=self.enabled,
            runs=copy(self.runs),
            duration_seconds=self.durations.snapshot(),
            last_success_at_ms=self.last_success_at,
            lag_seconds=lag,
            diagnostics=Diagnostics(
                outcome=self.outcome,
                last_run_at_ms=self.last_run_at,
                consecutive_failures=self.failure_streak,
                recovered_at_ms=self.recovered_at,
                failures=list(self.failures.copy()),  # A pass may append to the deque concurrently.
            ),
        )


class MaintenanceMeter:
    """Counts passes. Only one thread at a time runs them, but any thread may read.

    Passes can nest, and the outer one's duration then includes the inner one's.
    """

    def __init__(self, now: Callable[[], int], log: FailureLog) -> None:
        self._now = now
        self._log = log
        self._tasks = {name: _TaskStatistics(name) for name in MAINTENANCE_TASKS}

    def register_tasks(self, tasks: Iterable[str]) -> None:
        """Adds tasks beyond the standard `MAINTENANCE_TASKS`."""
        for name in tasks:
            self._tasks.setdefault(name, _TaskStatistics(name))

    def enable(self, tasks: Iterable[str]) -> None:
        """Marks tasks as running automatically."""
        for name in tasks:
            self._tasks[name].enabled = True

    @contextmanager
    def measure_pass(self, name: str) -> Iterator[TaskPass]:
        """Measures a `with` block as one pass of a task.

        An exception in the block is logged, counted and suppressed. An interrupt, such as
        KeyboardInterrupt or a signal handler's TimeoutError, propagates.
        """
        task_pass = TaskPass(name)
        started = perf_counter()
        try:
            yield task_pass
        except BaseException as error:
            task_pass.record_final_error(error)
            if not isinstance(error, Exception):
                raise
        finally:
            # The pass may have caught the interrupt, and continued with its next operation.
            for _, recorded in task_pass.errors:
                if isinstance(recorded, Exception) and is_from_signal_handler(recorded):
                    raise recorded
            self._record_pass(self._tasks[name], task_pass, perf_counter() - started)

    def snapshot(self, lags: Mapping[str, float]) -> list[MaintenanceTask]:
        """Returns each task's statistics. `lags` says how many seconds a task's earliest due work
        has been waiting."""
        return [task.snapshot(lags.get(name)) for name, task in self._tasks.items()]

    def _record_pass(self, task: _TaskStatistics, task_pass: TaskPass, seconds: float) -> None:
        task.durations.add(seconds)
        task.last_run_at = self._now()
        if not task_pass.errors:
            self._record_success(task)
            return
        failed = False
        for operation_name, error in task_pass.errors:
            classification = classify_error(error)
            error_detail = make_error_detail(
                error, classification, operation_name, task.last_run_at
            )
            if classification.interrupted:
                self._log.log_interruption("maintenance.interrupted", error_detail, task=task.name)
            else:
                failed = True
                task.failures.append(error_detail)
                self._log.log_failure("maintenance.failure", error_detail, error, task=task.name)
        if failed:
            task.runs.error += 1
            task.outcome = "failed"
            task.failure_streak += 1
        else:
            task.runs.interrupted += 1
            task.outcome = "interrupted"

    def _record_success(self, task: _TaskStatistics) -> None:
        task.runs.success += 1
        task.outcome = "ok"
        task.last_success_at = task.last_run_at
        if task.failure_streak:
            task.recovered_at = task.last_run_at
            self._log.log_recovery(task.name, task.failure_streak, task.last_run_at)
            task.failure_streak = 0
