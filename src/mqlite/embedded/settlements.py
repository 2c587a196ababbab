"""Maps requests that settle a message (complete, abandon, reject and so on) or renew its lease to
engine operations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from mqlite.engine.activity import uncounted_starts
from mqlite.engine.jobs import checkpoints, parking
from mqlite.engine.messages import (
    renew,
    settle,
    settle_batch,
)
from mqlite.engine.state.worker_leases import is_marked
from mqlite.engine.steps import Operation
from mqlite.errors import InvalidArgument
from mqlite.requests import (
    checks,
    resumable,
    settling,
)
from mqlite.requests.base import Request
from mqlite.types.activity import AttemptOutcome
from mqlite.types.jobs import MAX_RESULT_BYTES
from mqlite.types.messages import Lease

T = TypeVar("T")


def held(request: settling.Settlement[Any]) -> tuple[str, int, str]:
    """Returns the queue, sequence number and lock token that identify a request's lease."""
    return request.queue, request.seq_number, request.lock_token


def leases_of(
    request: settling.CompleteBatch | settling.ReleaseBatch | settling.RenewBatch,
) -> list[Lease]:
    return [(item.seq_number, item.lock_token) for item in request.messages]


def stored(result: Any, max_bytes: int = MAX_RESULT_BYTES) -> bytes:
    """Validates a job's result or a step's value, and returns the bytes to store."""
    return bytes(checks.result(result, max_bytes=max_bytes) or b"")


def _settlement(operation: Operation[T], leases: Sequence[Any]) -> Operation[T]:
    """Marks a worker's settlement to fail rather than wait if a transaction has locked the message,
    because the worker has other messages to settle. `is_marked` recognizes a worker's lock
    token."""
    operation.no_wait = bool(leases) and is_marked(leases[0].lock_token)
    return operation


def complete(request: settling.Complete, max_result_bytes: int) -> Operation[None]:
    result = b"" if request.result is None else stored(request.result, max_result_bytes)
    return settle.complete(
        request.queue, request.seq_number, request.lock_token, result, request.attempt
    )


def complete_batch(request: settling.CompleteBatch, max_result_bytes: int) -> Operation[Any]:
    leases, results = leases_of(request), request.results
    if results and len(results) != len(leases):
        raise InvalidArgument(f"results must be none or {len(leases)}, one for each message")
    by_lease = {
        lease: stored(each, max_result_bytes) for lease, each in zip(leases, results, strict=False)
    }
    if request.attempts and len(request.attempts) != len(leases):
        raise InvalidArgument(f"attempts must be none or {len(leases)}, one for each message")
    reports = {seq: each for (seq, _), each in zip(leases, request.attempts, strict=False) if each}
    operation = settle_batch.complete_batch(request.queue, leases, by_lease, reports)
    return _settlement(operation, request.messages)


def _uncounted(operation: Operation[T], request: Any, outcome: AttemptOutcome) -> Operation[T]:
    """Also records the request's attempt report, if any, as a start that is not counted as an
    attempt."""
    if request.attempt is None:
        return operation
    reports = {(request.seq_number, request.lock_token): request.attempt}
    return uncounted_starts.recorded_with(operation, request.queue, outcome, reports)


def _abandon(r: settling.Abandon) -> Operation[bool]:
    operation = _settlement(settle.abandon(*held(r), r.delay_ms, r.snooze, r.error, r.attempt), [r])
    return _uncounted(operation, r, "snoozed") if r.snooze else operation


def gather(r: resumable.Gather, max_bytes: int) -> Operation[None]:
    return _uncounted(parking.gather(*held(r), r.name, r.jobs, max_bytes), r, "released")


def _release_batch(request: settling.ReleaseBatch) -> Operation[Any]:
    leases = leases_of(request)
    operation = settle_batch.release_batch(request.queue, leases)
    if not request.attempts:
        return operation
    if len(request.attempts) != len(leases):
        raise InvalidArgument(f"attempts must be none or {len(leases)}, one for each message")
    reports = dict(zip(leases, request.attempts, strict=True))
    return uncounted_starts.recorded_with(operation, request.queue, "released", reports)


OPERATIONS: Final[dict[type[Request[Any]], Callable[[Any], Operation[Any]]]] = {
    settling.Abandon: _abandon,
    settling.Release: lambda r: _uncounted(
        _settlement(settle.release(*held(r), r.after_ms), [r]), r, "released"
    ),
    resumable.Park: lambda r: _uncounted(
        parking.park(*held(r), r.kind, r.name, r.after_ms), r, "released"
    ),
    resumable.SaveCheckpoint: lambda r: checkpoints.save(
        r.queue, r.seq_number, r.lock_token, r.kind, r.name, stored(r.value) or None, r.fatal
    ),
    settling.Reject: lambda r: _settlement(
        settle.reject(*held(r), r.dead_letter_reason, r.dead_letter_description, r.attempt), [r]
    ),
    settling.Defer: lambda r: _uncounted(_settlement(settle.defer(*held(r)), [r]), r, "deferred"),
    settling.Renew: lambda r: _uncounted(renew.renew(*held(r), r.durable), r, "interrupted"),
    settling.ReleaseBatch: lambda r: _settlement(_release_batch(r), r.messages),
    settling.RenewBatch: lambda r: renew.renew_batch(r.queue, leases_of(r)),
}
