"""Maps requests that settle a message (complete, abandon, reject and so on) or renew its lease to
engine operations.

A worker may attach a report on one run of a job to a request, in the field `attempt` or `attempts`.
A run that ends without success or failure, such as a snoozed one, is an uncounted start: it appears
in the job's timeline, but does not count towards the job's limit on attempts.
"""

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
from mqlite.engine.state.worker_leases import is_worker_token
from mqlite.engine.steps import Operation
from mqlite.errors import InvalidArgument
from mqlite.requests import (
    checks,
    resumable,
    settling,
)
from mqlite.requests.base import Request
from mqlite.types.activity import AttemptOutcome
from mqlite.types.jobs import DEFAULT_MAX_RESULT_BYTES
from mqlite.types.messages import Lease

T = TypeVar("T")


def lease_of(request: settling.Settlement[Any]) -> tuple[str, int, str]:
    """Returns the queue, sequence number and lock token that identify a request's lease."""
    return request.queue, request.seq_number, request.lock_token


def leases_of(
    request: settling.CompleteBatch | settling.ReleaseBatch | settling.RenewBatch,
) -> list[Lease]:
    return [(item.seq_number, item.lock_token) for item in request.messages]


def encode_result_or_empty(result: Any, max_bytes: int = DEFAULT_MAX_RESULT_BYTES) -> bytes:
    """Validates a job's result or a step's value, and returns the bytes to store."""
    return bytes(checks.encode_result(result, max_bytes=max_bytes) or b"")


def _no_wait_for_workers(operation: Operation[T], items: Sequence[Any]) -> Operation[T]:
    """Makes a worker's settlement fail rather than wait if a transaction has locked the message,
    because the worker has other messages to settle.

    `items` has one object with a `lock_token` for each message to settle. `is_worker_token` tells whether
    such a token belongs to a worker.
    """
    operation.fail_fast_if_locked = bool(items) and is_worker_token(items[0].lock_token)
    return operation


def complete(request: settling.Complete, max_result_bytes: int) -> Operation[None]:
    result = (
        b"" if request.result is None else encode_result_or_empty(request.result, max_result_bytes)
    )
    return settle.complete(
        request.queue, request.seq_number, request.lock_token, result, request.attempt
    )


def complete_batch(request: settling.CompleteBatch, max_result_bytes: int) -> Operation[Any]:
    leases, results = leases_of(request), request.results
    if results and len(results) != len(leases):
        raise InvalidArgument(f"results must be none or {len(leases)}, one for each message")
    results_by_lease = {
        lease: encode_result_or_empty(each, max_result_bytes)
        for lease, each in zip(leases, results, strict=False)
    }
    if request.attempts and len(request.attempts) != len(leases):
        raise InvalidArgument(f"attempts must be none or {len(leases)}, one for each message")
    reports = {seq: each for (seq, _), each in zip(leases, request.attempts, strict=False) if each}
    operation = settle_batch.complete_batch(request.queue, leases, results_by_lease, reports)
    return _no_wait_for_workers(operation, request.messages)


def _with_uncounted_start(
    operation: Operation[T], request: Any, outcome: AttemptOutcome
) -> Operation[T]:
    """Extends the operation to record the request's attempt report, if any, as an uncounted start
    with this outcome."""
    if request.attempt is None:
        return operation
    reports = {(request.seq_number, request.lock_token): request.attempt}
    return uncounted_starts.wrap_to_record_runs(operation, request.queue, outcome, reports)


def _abandon(r: settling.Abandon) -> Operation[bool]:
    operation = _no_wait_for_workers(
        settle.abandon(*lease_of(r), r.delay_ms, r.snooze, r.error, r.attempt), [r]
    )
    return _with_uncounted_start(operation, r, "snoozed") if r.snooze else operation


def gather(r: resumable.Gather, max_bytes: int) -> Operation[None]:
    """Enqueues a job's children, and suspends the job until they have finished."""
    return _with_uncounted_start(
        parking.gather(*lease_of(r), r.name, r.jobs, max_bytes), r, "released"
    )


def _release_batch(request: settling.ReleaseBatch) -> Operation[Any]:
    leases = leases_of(request)
    operation = settle_batch.release_batch(request.queue, leases)
    if not request.attempts:
        return operation
    if len(request.attempts) != len(leases):
        raise InvalidArgument(f"attempts must be none or {len(leases)}, one for each message")
    reports = dict(zip(leases, request.attempts, strict=True))
    return uncounted_starts.wrap_to_record_runs(operation, request.queue, "released", reports)


OPERATION_BUILDERS: Final[dict[type[Request[Any]], Callable[[Any], Operation[Any]]]] = {
    settling.Abandon: _abandon,
    settling.Release: lambda r: _with_uncounted_start(
        _no_wait_for_workers(settle.release(*lease_of(r), r.after_ms), [r]), r, "released"
    ),
    resumable.Park: lambda r: _with_uncounted_start(
        parking.park(*lease_of(r), r.kind, r.name, r.after_ms), r, "released"
    ),
    resumable.SaveCheckpoint: lambda r: checkpoints.save(
        r.queue,
        r.seq_number,
        r.lock_token,
        r.kind,
        r.name,
        encode_result_or_empty(r.value) or None,
        r.fatal,
    ),
    settling.Reject: lambda r: _no_wait_for_workers(
        settle.reject(*lease_of(r), r.dead_letter_reason, r.dead_letter_description, r.attempt), [r]
    ),
    settling.Defer: lambda r: _with_uncounted_start(
        _no_wait_for_workers(settle.defer(*lease_of(r)), [r]), r, "deferred"
    ),
    # A report on a renewal describes a run that was interrupted while the worker kept the lease.
    settling.Renew: lambda r: _with_uncounted_start(
        renew.renew(*lease_of(r), r.durable), r, "interrupted"
    ),
    settling.ReleaseBatch: lambda r: _no_wait_for_workers(_release_batch(r), r.messages),
    settling.RenewBatch: lambda r: renew.renew_batch(r.queue, leases_of(r)),
}
"""For each request, the function that builds its operation. `Park` suspends a job that sleeps or
waits for a signal. Completions and `Gather` need the database's size limits, so `dispatch.py` calls
`complete`, `complete_batch` and `gather` directly."""
