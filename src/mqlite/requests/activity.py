"""Requests for operators: workers, attempts, failure groups and statistics by task.

The functions validate their arguments and build the requests. `requests/base.py` makes them methods
of `MQ` and `AsyncMQ`. A generator function yields each request, and is sent that request's result.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from mqlite.errors import InvalidArgument, Unsupported
from mqlite.requests import checks
from mqlite.requests.base import Request, RequestGenerator
from mqlite.requests.jobs import JobRef, resolve_job_id
from mqlite.types.activity import (
    MAX_STATS_WINDOW_MS,
    FailureGroup,
    HeartbeatReply,
    JobAttempt,
    JsonSafeCount,
    TaskSample,
    TaskStats,
    WorkerInfo,
    WorkerReport,
)
from mqlite.types.integers import Int64
from mqlite.types.times import Duration


class Heartbeat(Request[HeartbeatReply]):
    """A worker's periodic report. Its times are on the worker's own clock."""

    worker: WorkerReport | None = None
    sent_at_ms: JsonSafeCount = 0
    """The time on the worker's clock when it sent this report."""
    draining: bool = False
    stopped: bool = False
    batch: JsonSafeCount = 0
    """The serial number of `samples`. Samples with the same number are added only once, so a retry
    is safe."""
    samples: list[TaskSample] = []
    """The worker's task statistics since its last report."""


class ListWorkers(Request[list[WorkerInfo]]):
    pass


class DrainWorker(Request[None]):
    id: str = ""


class ListAttempts(Request[list[JobAttempt]]):
    """Lists the attempts of the job with this `id`, or of the message `seq_number` in `queue`.

    `uncounted` adds the runs that did not count as attempts, such as snoozes. They are left out by
    default, because clients of earlier releases cannot decode their outcomes.
    """

    id: str = ""
    queue: str = ""
    seq_number: Int64 = 0
    uncounted: bool = False


class ListFailureGroups(Request[list[FailureGroup]]):
    """The request of `failure_groups`. With `fresh`, recently cached counts are not used."""

    queue: str = ""
    task: str = ""
    fresh: bool = False


class ListTaskStats(Request[list[TaskStats]]):
    """The request of `task_stats`. With `fresh`, recently cached counts are not used."""

    queue: str = ""
    window_ms: Int64 = 0
    fresh: bool = False


def list_workers() -> Request[list[WorkerInfo]]:
    """List the workers with their running jobs, sorted by host and process. A worker is `dead`
    after 30 seconds without a heartbeat, and is removed after 5 minutes. If there are more than
    10,000, those with the latest heartbeats are returned."""
    return ListWorkers()


def drain_worker(worker: WorkerInfo | str) -> Request[None]:
    """Tell a worker to finish its running jobs and exit. It is notified at its next heartbeat,
    within 5 seconds. Raises NotFound."""
    id_ = worker.id if isinstance(worker, WorkerInfo) else checks.validate_text(worker, "worker")
    return DrainWorker(id=id_)


def attempts(
    job: JobRef = "", *, queue: str = "", seq_number: int = 0
) -> RequestGenerator[list[JobAttempt]]:
    """List the attempts of a job, or of the message `seq_number` in `queue`, oldest first. Each has
    its worker, waiting and running time, error and traceback. For a job, the list includes the
    runs that did not count as attempts. The latest 100 such runs and the latest 100 failures
    are kept. Raises NotFound."""
    request = ListAttempts(
        id=resolve_job_id(job, "job"),
        queue=checks.validate_text(queue, "queue"),
        seq_number=checks.validate_non_negative(seq_number, "seq_number"),
    )
    with suppress(Unsupported):  # an older broker does not know `uncounted`
        return [*(yield replace(request, uncounted=True))]
    return [*(yield request)]


def failure_groups(
    queue: str = "", *, task: str = "", fresh: bool = False
) -> Request[list[FailureGroup]]:
    """List failed and retrying jobs and messages, grouped by task, exception type and location.
    Returns the 1,000 largest groups, and a last group without an `id` that sums up the rest. Counts
    above 20,000 may be up to a minute old, unless `fresh` is true. Raises NotFound."""
    return ListFailureGroups(
        queue=checks.validate_text(queue, "queue"),
        task=checks.validate_text(task, "task"),
        fresh=checks.validate_bool(fresh, "fresh"),
    )


def task_stats(
    queue: str = "", *, window: Duration = "1h", fresh: bool = False
) -> Request[list[TaskStats]]:
    """Return statistics for each task: its counts by state, and its throughput, failure rate and
    percentiles of waiting and running time in the last `window`, which is at most 7 days. Counts
    above 20,000 may be up to a minute old, unless `fresh` is true. Raises NotFound."""
    window_ms = checks.to_positive_ms(window, "window")
    if window_ms > MAX_STATS_WINDOW_MS:
        raise InvalidArgument("window must be at most 7 days")
    return ListTaskStats(
        queue=checks.validate_text(queue, "queue"),
        window_ms=window_ms,
        fresh=checks.validate_bool(fresh, "fresh"),
    )
