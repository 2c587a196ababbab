"""The metrics of tasks, workers and schedules, for `/metrics`. They come from the database, so
every broker reports the same values."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final, NamedTuple, get_args

from mqlite.broker.exposition import counter, gauge, histogram
from mqlite.embedded.core import OpenDatabase
from mqlite.engine import catalog
from mqlite.engine.activity import (
    limit_overrides,
    property_pauses,
    task_counts,
    task_history,
    task_pauses,
    workers,
)
from mqlite.engine.activity.task_history import TaskKey
from mqlite.engine.admin.blocked_groups import BlockedCounts, count_blocked
from mqlite.engine.admin.space import estimate_dead_letters
from mqlite.engine.operations import TransactionPlan
from mqlite.engine.schedules import run_counts
from mqlite.observation.schema import Bucket, Histogram
from mqlite.types.activity import (
    HISTOGRAM_BOUNDS_MS,
    OTHER_TASKS_NAME,
    TaskSample,
    TimeHistogram,
    WorkerInfo,
    WorkerState,
)
from mqlite.types.controls import PausedTask
from mqlite.types.jobs import JOB_STATES
from mqlite.types.schedules import RunStatus

MAX_LABELED_TASKS: Final = 100
_FIRST_TASKS_OF_QUEUE: Final = 10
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
    """The data from the database that the metrics are made from."""

    attempt_totals: list[TaskSample]
    """The attempts and durations that workers have reported, for each queue and task."""
    state_counts: task_counts.StateCounts
    """The number of jobs and messages in each state, for each queue and task."""
    workers: list[WorkerInfo]
    schedule_runs_by_status: dict[str, int]
    paused_by_queue: dict[str, bool]
    paused_tasks: list[PausedTask]
    overrides: limit_overrides.OverrideCounts
    events_per_second: Mapping[tuple[str, str], float] | None = {}
    blocked_by_queue: Mapping[str, BlockedCounts] = {}
    paused_properties: Sequence[tuple[str, str]] = ()
    dead_letter_bytes: Mapping[str, int] = {}


def read_task_metrics(
    core: OpenDatabase, dead_letters_by_queue: Mapping[str, int]
) -> TransactionPlan[TaskReadings]:
    # `recent_counts` caches large counts, so they may be somewhat out of date.
    state_counts, _counted_at = yield from core.recent_counts.count_by_task()
    attempt_totals = yield from task_history.totals().run()
    known_workers = yield from workers.list_workers().run()
    schedule_runs_by_status = yield from run_counts.count_recent().run()
    queues = yield from catalog.all_queues().run()
    paused = {queue.name: queue.paused or queue.topic_paused for queue in queues}
    paused_tasks = yield from task_pauses.list_paused().run()
    paused_properties = yield from property_pauses.list_pairs().run()
    overrides = yield from limit_overrides.count_overrides().run()
    has_blocking = any(queue.config.block_on_dead_letter for queue in queues)
    blocked_by_queue = (yield from count_blocked().run()) if has_blocking else {}
    dead_counts = {queue.id: dead_letters_by_queue.get(queue.name, 0) for queue in queues}
    has_dead = any(dead_counts.values())
    dead_bytes = (yield from estimate_dead_letters(dead_counts).run()) if has_dead else {}
    return TaskReadings(
        attempt_totals,
        state_counts,
        known_workers,
        schedule_runs_by_status,
        paused,
        paused_tasks,
        overrides,
        core.observer.events_per_second,
        blocked_by_queue,
        paused_properties,
        {queue.name: dead_bytes[queue.id] for queue in queues if queue.id in dead_bytes},
    )


def _choose_labeled(tasks: list[TaskKey], with_jobs: set[TaskKey]) -> set[TaskKey]:
    """Subjects with ids can use up the first labels. So tasks with jobs get as many again, and so do
    the first few tasks of each queue. The rest of each queue is added up as `(other)`."""
    tasks = [(queue, task) for queue, task in tasks if task != OTHER_TASKS_NAME]
    counts: Counter[str] = Counter()
    first_of_queues = []
    for index, (queue, task) in enumerate(tasks):
        counts[queue] += 1
        if index >= MAX_LABELED_TASKS and counts[queue] <= _FIRST_TASKS_OF_QUEUE:
            first_of_queues.append((queue, task))
    groups = tasks, [key for key in tasks if key in with_jobs], first_of_queues
    return {key for group in groups for key in group[:MAX_LABELED_TASKS]}


def _group_by_label(
    readings: TaskReadings,
) -> tuple[dict[TaskKey, Counter[str]], dict[TaskKey, TaskSample]]:
    """Returns the state counts and the attempt totals, each keyed by its labels: queue and task.

    A message's subject is its task name, and plain messages can have any number of subjects. So a
    task is included only if it has jobs or a worker has reported it.
    """
    attempts_by_task = {(each.queue, each.task): each for each in readings.attempt_totals}
    tasks_with_jobs = sorted(
        key for key, counts in readings.state_counts.items() if counts[task_counts.JOB_COUNT_KEY]
    )
    unique_tasks = dict.fromkeys([*attempts_by_task, *tasks_with_jobs])
    labeled = _choose_labeled([*unique_tasks], {*tasks_with_jobs})
    states_by_label: dict[TaskKey, Counter[str]] = {}
    attempts_by_label: dict[TaskKey, TaskSample] = {}
    for key in unique_tasks:
        queue, _ = key
        if queue not in readings.paused_by_queue:  # A deleted queue needs no alert.
            queue = OTHER_TASKS_NAME
        label = key if key in labeled else (queue, OTHER_TASKS_NAME)
        states_by_label.setdefault(label, Counter()).update(readings.state_counts.get(key, ()))
        attempts = attempts_by_task.get(key) or TaskSample()
        attempts_by_label.setdefault(label, TaskSample()).add(attempts)
    return states_by_label, attempts_by_label


def format_metric_families(readings: TaskReadings) -> Iterator[list[str]]:
    """Yields the lines of each metric in Prometheus's text format."""
    states_by_label, attempts_by_label = _group_by_label(readings)
    yield gauge(
        "mqlite_queue_dead_letter_bytes",
        "Estimated size of a queue's dead letters, if it has any.",
        ("queue",),
        [((queue,), size) for queue, size in readings.dead_letter_bytes.items()],
    )
    yield gauge(
        "mqlite_task_jobs",
        "Jobs and messages of a task, by state.",
        (*_LABELS, "state"),
        [
            ((*label, state), counts[state])
            for label, counts in states_by_label.items()
            for state in JOB_STATES
        ],
    )
    yield counter(
        "mqlite_task_attempts_total",
        "Attempts that workers have finished, by outcome.",
        (*_LABELS, "outcome"),
        [
            ((*label, outcome), getattr(attempts, outcome))
            for label, attempts in attempts_by_label.items()
            for outcome in ("succeeded", "failed")
        ],
    )
    yield counter(
        "mqlite_task_snoozes_total",
        "Runs that postponed their job, and are not counted as attempts.",
        _LABELS,
        [(label, attempts.snoozed) for label, attempts in attempts_by_label.items()],
    )
    yield from _format_queue_families(readings)
    yield gauge(
        "mqlite_task_paused",
        "1 for each paused task.",
        ("task",),
        [((task.name,), 1) for task in readings.paused_tasks],
    )
    # The values are users' data, which a monitor may not read.
    paused_values = Counter(name for name, _ in readings.paused_properties)
    yield gauge(
        "mqlite_paused_properties",
        "Paused values of a property.",
        ("property",),
        [((name,), count) for name, count in sorted(paused_values.items())],
    )
    yield gauge(
        "mqlite_limit_overrides",
        "Limit keys whose numbers are overridden, and those that are paused.",
        ("kind",),
        [
            (("numbers",), readings.overrides.changed_keys),
            (("paused",), readings.overrides.paused_keys),
        ],
    )
    yield histogram(
        "mqlite_task_waiting_seconds",
        "Time from when a message was due until its handler started.",
        _LABELS,
        [
            (label, _to_prometheus_histogram(attempts.waiting))
            for label, attempts in attempts_by_label.items()
        ],
    )
    yield histogram(
        "mqlite_task_running_seconds",
        "Time that a handler ran.",
        _LABELS,
        [
            (label, _to_prometheus_histogram(attempts.running))
            for label, attempts in attempts_by_label.items()
        ],
    )
    workers_by_state = Counter(worker.state for worker in readings.workers)
    yield gauge(
        "mqlite_workers",
        "Workers, by state.",
        ("state",),
        [((state,), workers_by_state[state]) for state in get_args(WorkerState)],
    )
    yield gauge(
        "mqlite_schedule_runs",
        "Runs of schedules that are unfinished or have finished in the last hour.",
        ("status",),
        [
            ((status,), readings.schedule_runs_by_status.get(status, 0))
            for status in get_args(RunStatus)
        ],
    )


def _format_queue_families(readings: TaskReadings) -> Iterator[list[str]]:
    backlog: Counter[str] = Counter()
    paused_tasks = {task.name for task in readings.paused_tasks}
    for (queue, task), counts in readings.state_counts.items():
        backlog[queue] += counts["running"]
        if task not in paused_tasks:
            backlog[queue] += counts["queued"] + counts["limited"]
    backlog -= Counter(readings.overrides.paused_jobs_by_queue)
    blocked = readings.blocked_by_queue.items()
    backlog -= Counter({queue: counts.active_messages for queue, counts in blocked})
    queues = sorted(readings.paused_by_queue.items())
    yield gauge(
        "mqlite_queue_backlog",
        "Jobs and messages that are queued, limited or running.",
        ("queue",),
        [((queue,), backlog[queue]) for queue, _ in queues],
    )
    yield gauge(
        "mqlite_queue_paused",
        "1 if the queue or its topic is paused.",
        ("queue",),
        [((queue,), int(paused)) for queue, paused in queues],
    )
    yield gauge(
        "mqlite_queue_blocked_groups",
        "FIFO groups that a dead letter blocks, in a queue with block_on_dead_letter.",
        ("queue",),
        [((queue,), counts.groups) for queue, counts in blocked],
    )
    yield gauge(
        "mqlite_queue_blocked_messages",
        "Messages that wait in those groups.",
        ("queue",),
        [((queue,), counts.messages) for queue, counts in blocked],
    )
    yield gauge(
        "mqlite_blocked_group_messages",
        "Messages that wait for a dead letter, for the ten oldest of each queue.",
        ("queue", "group", "dead_letter"),
        [
            ((queue, group.group_id, str(group.seq_number)), group.waiting)
            for queue, counts in blocked
            for group in counts.first_groups
        ],
    )
    if (rates := readings.events_per_second) is not None:
        yield gauge(
            "mqlite_queue_events_per_second",
            "Estimated throughput of all processes on a database server, in the last full minute.",
            ("queue", "event"),
            [
                ((queue, event), rates.get((queue, event), 0))
                for queue, _ in queues
                for event in ("enqueued", "delivered", "completed", "failed")
            ],
        )


def _to_prometheus_histogram(times: TimeHistogram) -> Histogram:
    """Converts a stored histogram to Prometheus's cumulative buckets in seconds. The stored one has
    a separate count for each index of `HISTOGRAM_BOUNDS_MS`."""
    cumulative = [
        *accumulate(times.buckets.get(index, 0) for index in range(len(HISTOGRAM_BOUNDS_MS)))
    ]
    buckets = [
        Bucket(le=ms / 1000, count=cumulative[HISTOGRAM_BOUNDS_MS.index(ms)])
        for ms in _EXPORTED_BOUNDS_MS
    ]
    return Histogram(count=cumulative[-1], sum=times.sum_ms / 1000, buckets=buckets)
