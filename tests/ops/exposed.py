"""What `/metrics` exposes: the families of an observation in which nothing is missing."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Final, NamedTuple

from prometheus_client.parser import text_string_to_metric_families

import mqlite
from mqlite import errors
from mqlite.broker import publish_metrics, task_metrics
from mqlite.broker.metrics import render_metrics
from mqlite.engine.activity.limit_overrides import OverrideCounts
from mqlite.engine.admin.blocked_groups import BlockedCounts
from mqlite.observation import schema, vocabulary
from mqlite.types.activity import TaskSample
from mqlite.types.messages import MESSAGE_STATES
from mqlite.types.queues import BlockedGroup

_SELECTOR: Final = re.compile(r"\b((?:mqlite_\w+)|up|ALERTS)\b(?:\{([^}]*)\})?")
_MATCHER: Final = re.compile(r'(\w+)\s*(?:=~|!~|!=|=)\s*"([^"]*)"')
_TARGET: Final = frozenset({"job", "instance"})

_NO_DURATIONS: Final = schema.Histogram([schema.Bucket(1, 0)], 0, 0)


class Selector(NamedTuple):
    """A metric in an expression, and the values of labels that it asks for."""

    name: str
    labels: dict[str, list[str]]


def selectors(expression: str) -> Iterator[Selector]:
    """The selectors of mqlite's metrics in a PromQL expression."""
    for name, matchers in _SELECTOR.findall(expression):
        if name.startswith("mqlite_"):
            labels = {
                label: [value for value in values.split("|") if value]
                for label, values in _MATCHER.findall(matchers)
                if label not in _TARGET and not values.startswith("$")
            }
            yield Selector(name, labels)


@cache
def series() -> dict[str, dict[str, set[str]]]:
    """By the name of a sample, the values its labels can have."""
    found: dict[str, dict[str, set[str]]] = {}
    readings = task_metrics.TaskReadings(
        [TaskSample(queue="q", task="t")],
        {},
        [],
        {},
        {"q": False},
        paused_tasks=[],
        overrides=OverrideCounts(changed_keys=0, paused_keys=0, paused_jobs_by_queue={}),
        blocked_by_queue={"q": BlockedCounts(1, 1, 1, (BlockedGroup("g", 1, 1),))},
        dead_letter_bytes={"q": 1},
    )
    with mqlite.open(":memory:") as mq:
        text = render_metrics(
            _complete(), readings, publish_metrics.format_metric_families(mq.core, [])
        )
    for family in text_string_to_metric_families(text.decode()):
        for sample in family.samples:
            labels = found.setdefault(sample.name, {})
            for label, value in sample.labels.items():
                labels.setdefault(label, set()).add(value)
    return found


def _complete() -> schema.Observation:
    return schema.Observation(
        sampled_at_ms=1,
        started_at_ms=1,
        backend="local file",
        version="0",
        access="monitor",
        collection=schema.CollectionStatus("available", 1, 0.1, ""),
        queue_count=1,
        subscription_count=0,
        queues=[
            schema.QueueGauges("q", "queue", *[1] * len(MESSAGE_STATES), 0, len(MESSAGE_STATES), 1)
        ],
        runtime=schema.Runtime("py1", True, 0.1, True, 1, 1, 1),
        messages=[schema.MessageEvents("q", event, 1) for event in vocabulary.MESSAGE_EVENTS],
        storage=schema.Storage(
            [
                schema.StorageOperation(operation, *result, 0, 0, _NO_DURATIONS)
                for operation in vocabulary.OPERATION_KINDS
                for result in vocabulary.STORAGE_RESULTS
            ],
            schema.Pool(1, 1, 1, 1, 1, 1),
        ),
        maintenance=[
            schema.MaintenanceTask(task, True, schema.PassCounts(1, 1, 1), _NO_DURATIONS, 1, 0.1)
            for task in vocabulary.MAINTENANCE_TASKS
        ],
        filters=[schema.FilterFailures(stage, 1) for stage in vocabulary.FILTER_STAGES],
        http=schema.Http(
            "available",
            [schema.Requests("Send", code, 1, 1) for code in ("ok", *_codes())],
            [schema.HandlerDuration("Send", _NO_DURATIONS)],
            [schema.Authentication(outcome, 1) for outcome in vocabulary.AUTHENTICATION_OUTCOMES],
        ),
    )


def _codes() -> set[str]:
    kinds = [kind for kind in vars(errors).values() if isinstance(kind, type)]
    return {kind.code for kind in kinds if issubclass(kind, errors.MqliteError)}
