"""How the operations of the engine end, and how long they take."""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from itertools import accumulate, product
from time import perf_counter
from types import TracebackType
from typing import Any, Final, Protocol

from mqlite.observation.faults import detail, fault_of
from mqlite.observation.reporting import FailureLog
from mqlite.observation.schema import Bucket, ErrorDetail, Histogram, StorageOperation
from mqlite.observation.vocabulary import (
    OPERATIONS,
    STORAGE_BOUNDS,
    STORAGE_RESULTS,
    OperationKind,
    StorageOutcome,
)

_FOLD: Final = 1024
"""So many durations wait before they are counted: to append costs a sender less than a lock."""


class Measurable(Protocol):
    """An operation of the engine, as far as it is measured."""

    @property
    def name(self) -> str: ...
    @property
    def reads(self) -> bool: ...


class Told(Protocol):
    """Who waits for an operation."""

    @property
    def done(self) -> Callable[[], bool]: ...
    @property
    def set_result(self) -> Callable[[Any], object]: ...
    @property
    def set_exception(self) -> Callable[[BaseException], object]: ...


class Measured:
    """A `with` block that runs an operation: it is done, or fails, when the block ends."""

    __slots__ = ("_meter", "_operation", "_started")

    def __init__(self, meter: StorageMeter, operation: Measurable) -> None:
        self._meter = meter
        self._operation = operation

    def __enter__(self) -> None:
        self._started = perf_counter()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        operation = self._operation
        name: OperationKind = "read" if operation.reads else "write"
        if error is None:
            self._meter.succeeded(name, self._started)
        else:
            self._meter.failed(name, operation.name, self._started, error)


class MeasuredWaiter:
    """Waits for an operation in another's place, and tells it: the operation ends then."""

    __slots__ = ("_measured", "_waiter", "done")

    def __init__(self, meter: StorageMeter, operation: Measurable, waiter: Told) -> None:
        self._measured = Measured(meter, operation)
        self._measured.__enter__()
        self._waiter = waiter
        self.done = waiter.done

    def set_result(self, answer: object, /) -> None:
        self._measured.__exit__(None, None, None)
        self._waiter.set_result(answer)

    def set_exception(self, error: BaseException, /) -> None:
        self._measured.__exit__(type(error), error, None)
        self._waiter.set_exception(error)


class _Cell:
    """Operations of one kind that ended in the same way."""

    __slots__ = ("durations", "last_error", "number", "retries", "waiting")

    def __init__(self, number: int) -> None:
        self.number = number
        self.durations = Durations(STORAGE_BOUNDS)
        self.retries = 0
        self.last_error: ErrorDetail | None = None
        self.waiting: deque[float] = deque()
        """Durations that are not counted yet: any thread may append without a lock."""

    def fold(self) -> None:
        """Count what waits. One thread at a time."""
        while self.waiting:
            self.durations.add(self.waiting.popleft())


class StorageMeter:
    """Counts logical operations, not statements. Any thread may use it."""

    def __init__(self, now: Callable[[], int], log: FailureLog) -> None:
        self.mirror: Callable[[int, float], None] = lambda kind, seconds: None
        """Counts an operation for other processes, which pass it to their `add`."""
        self._now = now
        self._log = log
        self._lock = threading.Lock()
        self._pending_retries = 0
        self._cells: dict[tuple[OperationKind, StorageOutcome, str], _Cell] = {
            (operation, *result): _Cell(number)
            for number, (operation, result) in enumerate(product(OPERATIONS, STORAGE_RESULTS))
        }
        self._succeeded = {operation: self._cells[operation, "ok", ""] for operation in OPERATIONS}

    def succeeded(self, operation: OperationKind, started: float) -> None:
        """An operation is done that was asked for at `started` (seconds, `perf_counter`)."""
        cell = self._succeeded[operation]
        waiting = cell.waiting
        seconds = perf_counter() - started
        waiting.append(seconds)
        self.mirror(cell.number, seconds)
        if len(waiting) >= _FOLD or self._pending_retries:
            self._ended(operation, cell)

    def failed(
        self, operation: OperationKind, step: str, started: float, error: BaseException
    ) -> None:
        """An operation came to nothing. `step` is its name; `started` as of `succeeded`."""
        fault = fault_of(error)
        found = detail(error, fault, step, self._now())
        cell = self._cells[operation, fault.outcome, fault.code]
        cell.last_error = found
        seconds = perf_counter() - started
        cell.waiting.append(seconds)
        self.mirror(cell.number, seconds)
        self._ended(operation, cell)
        if fault.interrupted:
            self._log.interrupted("storage.interrupted", found, operation=operation)
        elif fault.outcome != "rejected":
            self._log.failed("storage.failure", found, error, operation=operation)

    def add(self, kind: int, buckets: Sequence[int], seconds: float) -> None:
        """Count operations of another process: how many fell into each bucket, and their sum."""
        with self._lock:
            for cell in self._cells.values():
                if cell.number == kind:
                    cell.durations.merge(buckets, seconds)

    def retried(self) -> None:
        """What was refused for the moment is tried again. Counted with the next operation
        that ends and writes: the one that retried, unless others gave up meanwhile."""
        with self._lock:
            self._pending_retries += 1

    def writes(self) -> tuple[int, float]:
        """How many writes have succeeded, and the seconds that they took."""
        cell = self._succeeded["write"]
        with self._lock:
            cell.fold()
            durations = cell.durations.snapshot()
        return durations.count, durations.sum

    def snapshot(self) -> list[StorageOperation]:
        with self._lock:
            for cell in self._cells.values():
                cell.fold()
            return [
                StorageOperation(
                    operation=operation,
                    outcome=outcome,
                    error_code=code,
                    count=cell.durations.count,
                    retries=cell.retries,
                    duration_seconds=cell.durations.snapshot(),
                    last_error=cell.last_error,
                )
                for (operation, outcome, code), cell in self._cells.items()
            ]

    def _ended(self, operation: OperationKind, cell: _Cell) -> None:
        with self._lock:
            cell.fold()
            if operation != "read":
                cell.retries += self._pending_retries
                self._pending_retries = 0


class Durations:
    """Counts durations in buckets. One thread at a time adds; any thread reads."""

    __slots__ = ("_bounds", "_counts", "_sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        self._bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self._sum = 0.0

    def add(self, seconds: float) -> None:
        self._counts[bisect_left(self._bounds, seconds)] += 1
        self._sum += seconds

    def merge(self, buckets: Sequence[int], seconds: float) -> None:
        self._counts = [own + more for own, more in zip(self._counts, buckets, strict=True)]
        self._sum += seconds

    @property
    def count(self) -> int:
        return sum(self._counts)

    def snapshot(self) -> Histogram:
        """As it is now. A duration that another thread adds meanwhile may be in the sum and not
        in the buckets yet."""
        counts = self._counts.copy()
        *upto, total = accumulate(counts)
        buckets = [
            Bucket(le=bound, count=count) for bound, count in zip(self._bounds, upto, strict=True)
        ]
        return Histogram(buckets=buckets, count=total, sum=self._sum if total else 0.0)
