"""Requests of operators: workers, attempts, failure groups and statistics by task."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from mqlite.errors import InvalidArgument, Unsupported
from mqlite.requests import checks
from mqlite.requests.base import Asking, Request
from mqlite.requests.jobs import JobRef, id_of
from mqlite.types.activity import (
    MAX_WINDOW_MS,
    Amount,
    FailureGroup,
    HeartbeatReply,
    JobAttempt,
    TaskSample,
    TaskStats,
    WorkerInfo,
    WorkerReport,
)
from mqlite.types.integers import Int64
from mqlite.types.times import Duration


class Heartbeat(Request[HeartbeatReply]):
    """For workers. The `samples` are added once for each `batch` number, so a retry is safe. Times in
    the report are by the worker's clock, which read `sent_at_ms`."""

    worker: WorkerReport | None = None
    sent_at_ms: Amount = 0
    draining: bool = False
    stopped: bool = False
    batch: Amount = 0
    samples: list[TaskSample] = []


class ListWorkers(Request[list[WorkerInfo]]):
    pass


class DrainWorker(Request[None]):
    id: str = ""


class ListAttempts(Request[list[JobAttempt]]):
    """Of the job with this `id`, or of a message. `uncounted` adds the starts that did not count, whose
    outcomes clients of earlier releases cannot decode."""

    id: str = ""
    queue: str = ""
    seq_number: Int64 = 0
    uncounted: bool = False


class ListFailureGroups(Request[list[FailureGroup]]):
    queue: str = ""
    task: str = ""
    fresh: bool = False


class ListTaskStats(Request[list[TaskStats]]):
    queue: str = ""
    window_ms: Int64 = 0
    fresh: bool = False


def list_workers() -> Request[list[WorkerInfo]]:
    """All workers, with the jobs that they run, by host and process. A worker is `dead` after 30
    seconds without a heartbeat, and is removed after 5 minutes. Of more than 10,000, those with the
    latest heartbeats are returned."""
    return ListWorkers()


def drain_worker(worker: WorkerInfo | str) -> Request[None]:
    """Tell a worker to finish its running jobs and exit. It is notified at its next heartbeat, within
    5 seconds. Raises NotFound."""
    id_ = worker.id if isinstance(worker, WorkerInfo) else checks.text(worker, "worker")
    return DrainWorker(id=id_)


def attempts(job: JobRef = "", *, queue: str = "", seq_number: int = 0) -> Asking[list[JobAttempt]]:
    """The attempts of a job, or of the message `seq_number` of a `queue`, oldest first: worker, waiting
    and running time, error and traceback. For a job also the starts that did not count. The latest
    100 of those, and of the failures, are kept. Raises NotFound."""
    request = ListAttempts(
        id=id_of(job, "job"),
        queue=checks.text(queue, "queue"),
        seq_number=checks.bound(seq_number, "seq_number"),
    )
    with suppress(Unsupported):  # an older broker records none
        return [*(yield replace(request, uncounted=True))]
    return [*(yield request)]


def failure_groups(
    queue: str = "", *, task: str = "", fresh: bool = False
) -> Request[list[FailureGroup]]:
    """Dead letters and retrying messages, grouped by task, exception type and location: the 1,000
    largest groups, and one without an `id` that sums up the rest. Counts above 20,000 may be up to a
    minute old, unless `fresh`. Raises NotFound."""
    return ListFailureGroups(
        queue=checks.text(queue, "queue"),
        task=checks.text(task, "task"),
        fresh=checks.flag(fresh, "fresh"),
    )


def task_stats(
    queue: str = "", *, window: Duration = "1h", fresh: bool = False
) -> Request[list[TaskStats]]:
    """For each task: counts by state, and throughput, failure rate and percentiles of waiting and
    running time in the last `window`, at most 7 days. Counts above 20,000 may be up to a minute old,
    unless `fresh`. Raises NotFound."""
    window_ms = checks.positive_ms(window, "window")
    if window_ms > MAX_WINDOW_MS:
        raise InvalidArgument("window must be at most 7 days")
    return ListTaskStats(
        queue=checks.text(queue, "queue"), window_ms=window_ms, fresh=checks.flag(fresh, "fresh")
    )
