"""Measures how long database operations take, and how they end.

`StorageMeter` keeps the statistics in a table. The table has one *cell* for each combination of the
operation's kind (such as "read"), its outcome (such as "ok"), and its error code. Each cell holds a
histogram of durations.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import product
from time import perf_counter
from types import TracebackType
from typing import Any, Final, Protocol

from mqlite.observation.faults import classify_error, make_error_detail
from mqlite.observation.histogram import HistogramRecorder
from mqlite.observation.reporting import FailureLog
from mqlite.observation.schema import ErrorDetail, StorageOperation
from mqlite.observation.vocabulary import (
    OPERATION_KINDS,
    STORAGE_BUCKET_BOUNDS_S,
    STORAGE_RESULTS,
    OperationKind,
    StorageOutcome,
)
from mqlite.runtime.locks import new_lock

_BUFFER_SIZE: Final = 1024
"""How many durations a cell buffers before they are added to its histogram. Updating the histogram
needs a lock, whereas appending to the buffer does not."""


class MeasurableOperation(Protocol):
    """The attributes of an operation that `StorageMeter` needs."""

    @property
    def name(self) -> str: ...
    @property
    def read_only(self) -> bool: ...


class ResultWaiter(Protocol):
    """A future-like object that waits for an operation's result."""

    @property
    def done(self) -> Callable[[], bool]: ...
    @property
    def set_result(self) -> Callable[[Any], object]: ...
    @property
    def set_exception(self) -> Callable[[BaseException], object]: ...


class MeasuredBlock:
    """A context manager that measures its `with` block as one operation. If the block raises an
    exception, the operation counts as failed."""

    __slots__ = ("_meter", "_operation", "_started")

    def __init__(self, meter: StorageMeter, operation: MeasurableOperation) -> None:
        self._meter = meter
        self._operation = operation

    def __enter__(self) -> None:
        self._started = perf_counter()

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        operation = self._operation
        operation_kind: OperationKind = "read" if operation.read_only else "write"
        if error is None:
            self._meter.record_success(operation_kind, self._started)
        else:
            self._meter.record_failure(operation_kind, operation.name, self._started, error)


class MeasuredWaiter:
    """Wraps a waiter, and measures the time until it receives the result or error."""

    __slots__ = ("_measured", "_waiter", "done")

    def __init__(
        self, meter: StorageMeter, operation: MeasurableOperation, waiter: ResultWaiter
    ) -> None:
        self._measured = MeasuredBlock(meter, operation)
        self._measured.__enter__()
        self._waiter = waiter
        self.done = waiter.done

    def set_result(self, result: object, /) -> None:
        self._measured.__exit__(None, None, None)
        self._waiter.set_result(result)

    def set_exception(self, error: BaseException, /) -> None:
        self._measured.__exit__(type(error), error, None)
        self._waiter.set_exception(error)


class _Cell:
    """The statistics of operations with the same kind, outcome and error code. `number` is the
    cell's index in the table, which is the same in every process."""

    __slots__ = ("buffered", "durations", "last_error", "number", "retries")

    def __init__(self, number: int) -> None:
        self.number = number
        self.durations = HistogramRecorder(STORAGE_BUCKET_BOUNDS_S)
        self.retries = 0
        self.last_error: ErrorDetail | None = None
        self.buffered: deque[float] = deque()
        """Durations that are not in the histogram yet. Any thread may append without a lock."""

    def flush_buffer(self) -> None:
        """Moves the buffered durations into the histogram. The caller must hold the meter's
        lock."""
        while self.buffered:
            self.durations.add(self.buffered.popleft())


class StorageMeter:
    """Keeps the statistics of one store. An operation counts once, however many SQL statements it
    runs. Thread-safe."""

    def __init__(self, now: Callable[[], int], log: FailureLog) -> None:
        self.on_measurement: Callable[[int, float], None] = lambda cell_number, seconds: None
        """A callback that receives the cell number and the duration of every operation.

        By default, the callback does nothing. A store can replace it to share the measurements with
        other processes. Those processes add the measurements with `merge_from_process`.
        """
        self._now = now
        self._log = log
        self._lock = new_lock()
        self._pending_retries = 0
        """The retries that are not attributed to a cell yet; see `record_retry`."""
        self._cells: dict[tuple[OperationKind, StorageOutcome, str], _Cell] = {
            (kind, *outcome_and_code): _Cell(number)
            for number, (kind, outcome_and_code) in enumerate(
                product(OPERATION_KINDS, STORAGE_RESULTS)
            )
        }
        self._success_cells = {kind: self._cells[kind, "ok", ""] for kind in OPERATION_KINDS}

    def record_success(self, kind: OperationKind, started: float) -> None:
        """Counts a successful operation. `started` is the value of `perf_counter` at the time when
        the operation was requested."""
        cell = self._success_cells[kind]
        buffered = cell.buffered
        seconds = perf_counter() - started
        buffered.append(seconds)
        self.on_measurement(cell.number, seconds)
        if len(buffered) >= _BUFFER_SIZE or self._pending_retries:
            self._flush_and_assign_retries(kind, cell)

    def record_failure(
        self, kind: OperationKind, operation_name: str, started: float, error: BaseException
    ) -> None:
        """Like `record_success`, but counts and logs a failure."""
        classification = classify_error(error)
        error_detail = make_error_detail(error, classification, operation_name, self._now())
        cell = self._cells[kind, classification.outcome, classification.code]
        cell.last_error = error_detail
        seconds = perf_counter() - started
        cell.buffered.append(seconds)
        self.on_measurement(cell.number, seconds)
        self._flush_and_assign_retries(kind, cell)
        if classification.interrupted:
            self._log.log_interruption("storage.interrupted", error_detail, operation=kind)
        elif classification.outcome != "rejected":
            self._log.log_failure("storage.failure", error_detail, error, operation=kind)

    def merge_from_process(
        self, cell_number: int, bucket_counts: Sequence[int], seconds: float
    ) -> None:
        """Adds another process's operations to a cell. `bucket_counts` is the number of operations
        in each bucket of the histogram, and `seconds` is their total duration."""
        with self._lock:
            for cell in self._cells.values():
                if cell.number == cell_number:
                    cell.durations.merge(bucket_counts, seconds)

    def record_retry(self) -> None:
        """Counts a retry after a transient error.

        The retried operation has no outcome yet, so its cell is unknown. The retry is therefore
        added to the cell of the next write that finishes, which is normally the retried operation.
        """
        with self._lock:
            self._pending_retries += 1

    def write_count_and_seconds(self) -> tuple[int, float]:
        cell = self._success_cells["write"]
        with self._lock:
            cell.flush_buffer()
            durations = cell.durations.snapshot()
        return durations.count, durations.sum

    def snapshot(self) -> list[StorageOperation]:
        with self._lock:
            for cell in self._cells.values():
                cell.flush_buffer()
            return [
                StorageOperation(
                    operation=kind,
                    outcome=outcome,
                    error_code=code,
                    count=cell.durations.count,
                    retries=cell.retries,
                    duration_seconds=cell.durations.snapshot(),
                    last_error=cell.last_error,
                )
                for (kind, outcome, code), cell in self._cells.items()
            ]

    def _flush_and_assign_retries(self, kind: OperationKind, cell: _Cell) -> None:
        with self._lock:
            cell.flush_buffer()
            if kind != "read":
                cell.retries += self._pending_retries
                self._pending_retries = 0
