"""Implements the three ways in which a task can wait: for a time, for a signal and for child jobs.

A wait that is not over parks the job: the job gives up its worker, and later runs its task again
from the top. The job stores a record of each wait, from which the later run learns how it ended.
The functions here yield database requests, so that sync and async tasks can share them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, cast

import msgspec

from mqlite.durations import to_ms
from mqlite.errors import InvalidArgument, JobFailed, MessageTooLarge
from mqlite.requests import jobs
from mqlite.requests.base import RequestGenerator
from mqlite.requests.resumable import Gather, Park, list_children
from mqlite.tasks.resumable import JobRun
from mqlite.tasks.step_calls import decode_stored_value
from mqlite.types.job_steps import JobStep, StepKind
from mqlite.types.jobs import HANDLER_NOT_NEEDED_ERROR, MAX_JOBS_PER_ENQUEUE, Job, OutJob
from mqlite.types.times import Duration


def sleep(run: JobRun, name: str, duration: Duration) -> RequestGenerator[None]:
    """Parks the job, unless this sleep is already over."""
    duration_ms = to_ms(duration, "duration")
    record = yield from run.begin("sleep", name)
    if record is None or record.state != "completed":
        request = Park(**run.lease_fields, kind="sleep", name=name, after_ms=duration_ms)
        run.park(request, waiting_for=f"sleep {name!r}")


def wait_signal(run: JobRun, name: str, timeout: Duration | None) -> RequestGenerator[JobStep]:
    """Returns the signal's record, raises TimeoutError, or parks the job.

    A task may wait for one name repeatedly, and every run must take the same branches. So if N
    timeouts are stored, the first N calls of a run raise TimeoutError, and only the next call looks
    for the signal.
    """
    timeout_ms = None if timeout is None else to_ms(timeout, "timeout")
    cache_may_be_stale = run.records.is_loaded  # otherwise `begin` is about to load the records
    # There are two records with this name: the "wait" for the signal, and the "signal" itself.
    wait_record = yield from run.begin("wait", name)
    if wait_record is None or run.timeouts_raised[name] >= _stored_timeout_count(wait_record):
        # A wait from an earlier run also needs a refresh, which returns the database's time.
        needs_refresh = cache_may_be_stale or wait_record is not None
        signal = yield from _find_signal_or_park(run, name, timeout_ms, refresh=needs_refresh)
        if signal is not None:
            return signal
        timeout_count = run.timeouts_raised[name] + 1
        wait_record = yield from _store_failure(run, "wait", name, timeout_count)
    run.timeouts_raised[name] += 1
    error = TimeoutError(f"signal {name!r} did not arrive in time")
    run.errors.raise_for_record(error, wait_record)


def _stored_timeout_count(wait_record: JobStep) -> int:
    """Returns how often the wait for a signal has timed out."""
    if wait_record.value:
        return int(wait_record.value)
    return 1 if wait_record.state == "timed_out" else 0


def _find_signal_or_park(
    run: JobRun, name: str, timeout_ms: int | None, *, refresh: bool
) -> RequestGenerator[JobStep | None]:
    """Returns the signal's record, returns None if the wait has timed out, or parks the job.

    With `refresh`, a signal that is not in the run's cache is looked up in the database.
    """
    has_timed_out = timeout_ms == 0  # a new wait can time out only with a timeout of zero
    signal = yield from run.records.find("signal", name)
    if signal is None and refresh:
        now_ms = yield from run.records.refresh(name)
        wait_record = yield from run.records.find("wait", name)
        signal = yield from run.records.find("signal", name)
        if wait_record and wait_record.state != "timed_out":
            # An earlier run began this wait, so its deadline applies. 0 means no deadline.
            has_timed_out = 0 < wait_record.due_at_ms <= now_ms
    if signal is None and not has_timed_out:
        request = Park(**run.lease_fields, kind="wait", name=name, after_ms=timeout_ms or 0)
        run.park(request, waiting_for=f"signal {name!r}")
    return signal


def decode_signal(run: JobRun, signal: JobStep, value_type: Any) -> RequestGenerator[Any]:
    """Returns the signal's value as a `value_type`. Raises InvalidArgument if it does not fit."""
    if signal.fatal:
        # The signal made an earlier attempt fail, so senders are allowed to replace it. This run
        # may act on its value, so it must not change any more. Saving it clears the `fatal` mark.
        yield run.build_save_request("signal", signal.name, value=None)
        yield from run.records.refresh(signal.name)
        signal = (yield from run.records.find("signal", signal.name)) or signal
    try:
        return decode_stored_value(signal.value, value_type, f"signal {signal.name!r}")
    except InvalidArgument as error:
        run.errors.raise_for_record(error, signal)


def gather(run: JobRun, name: str, calls: Iterable[OutJob]) -> RequestGenerator[list[Job]]:
    """Parks the job until its child jobs have finished, and then returns them. The first run also
    enqueues them. Raises JobFailed if a child failed or was canceled."""
    # Building an enqueue request flattens and validates the calls. The request is not sent.
    new_jobs = cast(jobs.Enqueue, jobs.enqueue_batch(calls)).jobs
    if len(new_jobs) > MAX_JOBS_PER_ENQUEUE:
        raise MessageTooLarge(
            f"gather {name!r} has {len(new_jobs)} children, the limit is {MAX_JOBS_PER_ENQUEUE};"
            " split them over several calls"
        )
    record = yield from run.begin("gather", name)
    if record is None:
        if not new_jobs:
            return []
        request = Gather(**run.lease_fields, name=name, jobs=new_jobs)
        run.park(request, waiting_for=f"children {name!r}")
    if record.state != "failed":
        children = yield from list_children(run.job_id, name)
        if not all(child.finished for child in children):
            run.park(Gather(**run.lease_fields, name=name), waiting_for=f"children {name!r}")
        culprit = _find_unsuccessful_child(children)
        if culprit is None:
            return children
        record = yield from _store_failure(run, "gather", name, msgspec.to_builtins(culprit))
    run.errors.raise_for_record(JobFailed(msgspec.convert(record.value, Job)), record)


def _find_unsuccessful_child(children: list[Job]) -> Job | None:
    """Returns the first failed child, or else the first canceled one, or else None."""
    # An `on_failure` job is canceled with `HANDLER_NOT_NEEDED_ERROR` if nothing has failed.
    unsuccessful = [
        child
        for child in children
        if child.state != "completed" and child.error != HANDLER_NOT_NEEDED_ERROR
    ]
    # Prefer a failed child, because in a chain of jobs the failure causes the cancellations.
    for child in unsuccessful:
        if child.state == "failed":
            return child
    return unsuccessful[0] if unsuccessful else None


def _store_failure(run: JobRun, kind: StepKind, name: str, value: Any) -> RequestGenerator[JobStep]:
    """Stores a timeout or a failed gather, and returns the record.

    Later runs then take the same branch, even if the signal arrives or the child is retried.
    """
    yield run.build_save_request(kind, name, value)
    yield from run.records.refresh(name)
    record = yield from run.records.find(kind, name)
    assert record is not None
    return record
