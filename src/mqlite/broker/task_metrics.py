"""The metrics of tasks, workers and schedules, for `/metrics`. They come from the database, so
every broker reports the same values."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import accumulate
from typing import Final, NamedTuple, get_args

from mqlite.broker.exposition import counter, gauge, histogram
from mqlite.embedded.core import OpenDatabase
from mqlite.engine.activity import task_counts, task_history, workers
from mqlite.engine.activity.task_history import TaskKey
from mqlite.engine.schedules import run_counts
from mqlite.engine.steps import TransactionPlan
from mqlite.observation.schema import Bucket, Histogram
from mqlite.types.activity import (
    HISTOGRAM_BOUNDS_MS,
    OTHER_TASKS_NAME,
    TaskSample,
    TimeHistogram,
    WorkerInfo,
    WorkerState,
)
from mqlite.types.jobs import JOB_STATES
from mqlite.types.schedules import RunStatus

MAX_LABELED_TASKS: Final = 100
"""Tasks beyond this number are added up under the label `(other)`."""
_LABELS: Final = ("queue", "task")
_EXPORTED_BOUNDS_MS: Final = (
    5,
    25,
    100,
    250,
    1000,
    2500,
    10_000,
    30_000,
    120_000,
    600_000,
    3_000_000,
)
"""The bucket bounds that Prometheus gets: a subset of the stored `HISTOGRAM_BOUNDS_MS`."""


class TaskReadings(NamedTuple):
    """The data that the metrics are made from.

    - `totals`: the attempts and durations that workers have reported, for each queue and task.
    - `counts`: the number of jobs and messages in each state, for each queue and task.
    - `workers`: the known workers.
    - `runs`: the number of recent schedule runs, by status.
    """

    totals: list[TaskSample]
    counts: task_counts.StateCounts
    workers: list[WorkerInfo]
    runs: dict[str, int]


def read_task_metrics(core: OpenDatabase) -> TransactionPlan[TaskReadings]:
    """Reads the data. This is a plan: it yields database operations, and receives their results."""
    # `core.recent_counts` reuses a recent count. It also returns the time of that count.
    counts, _ = yield from core.recent_counts.get(task_counts.count_by_task)
    totals, worker_list = (yield task_history.totals()), (yield workers.list_workers())
    return TaskReadings(totals, counts, worker_list, (yield run_counts.count_recent()))


def format_metric_families(readings: TaskReadings) -> Iterator[list[str]]:
    """Yields the metric families.

    A message's subject is its task name. It becomes a label only if it belongs to a job or a worker
    has reported it, because plain messages can have any number of subjects.
    """
    totals_by_task = {(each.queue, each.task): each for each in readings.totals}
    tasks_with_jobs = sorted(
        key for key, counts in readings.counts.items() if counts[task_counts.JOB_COUNT_KEY]
    )
    totals: dict[TaskKey, TaskSample] = {}
    counts: dict[TaskKey, Counter[str]] = {}
    # Each key is a pair of queue and task name. `dict.fromkeys` drops duplicates in order.
    for number, key in enumerate(dict.fromkeys([*totals_by_task, *tasks_with_jobs])):
        label = key if number < MAX_LABELED_TASKS else (OTHER_TASKS_NAME, OTHER_TASKS_NAME)
        counts.setdefault(label, Counter()).update(readings.counts.get(key, ()))
        totals.setdefault(label, TaskSample()).add(totals_by_task.get(key) or TaskSample())
    yield gauge(
        "mqlite_task_jobs",
        "Jobs and messages of a task, by state.",
        (*_LABELS, "state"),
        [((*key, state), each[state]) for key, each in counts.items() for state in JOB_STATES],
    )
    yield counter(
        "mqlite_task_attempts_total",
        "Attempts that workers have finished, by outcome.",
        (*_LABELS, "outcome"),
        [
            ((*key, outcome), getattr(each, outcome))
            for key, each in totals.items()
            for outcome in ("succeeded", "failed")
        ],
    )
    yield histogram(
        "mqlite_task_waiting_seconds",
        "Time from when a message was due until its handler started.",
        _LABELS,
        [(key, _histogram(each.waiting)) for key, each in totals.items()],
    )
    yield histogram(
        "mqlite_task_running_seconds",
        "Time that a handler ran.",
        _LABELS,
        [(key, _histogram(each.running)) for key, each in totals.items()],
    )
    states = Counter(worker.state for worker in readings.workers)
    yield gauge(
        "mqlite_workers",
        "Workers, by state.",
        ("state",),
        [((state,), states[state]) for state in get_args(WorkerState)],
    )
    yield gauge(
        "mqlite_schedule_runs",
        "Runs of schedules that are unfinished or have finished in the last hour.",
        ("status",),
        [((status,), readings.runs.get(status, 0)) for status in get_args(RunStatus)],
    )


def _histogram(times: TimeHistogram) -> Histogram:
    """Converts a stored histogram, which has a separate count for each index of `HISTOGRAM_BOUNDS_MS`, to
    Prometheus's cumulative buckets in seconds."""
    cumulative = [
        *accumulate(times.buckets.get(index, 0) for index in range(len(HISTOGRAM_BOUNDS_MS)))
    ]
    buckets = [
        Bucket(le=ms / 1000, count=cumulative[HISTOGRAM_BOUNDS_MS.index(ms)])
        for ms in _EXPORTED_BOUNDS_MS
    ]
    return Histogram(count=cumulative[-1], sum=times.sum_ms / 1000, buckets=buckets)
