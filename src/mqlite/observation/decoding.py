"""Decodes and validates an observation that a broker has sent."""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Sequence
from itertools import pairwise
from typing import Final

import msgspec

from mqlite.observation.schema import Histogram, Observation, QueueGauges
from mqlite.observation.vocabulary import (
    AUTHENTICATION_OUTCOMES,
    FILTER_STAGES,
    MAINTENANCE_TASKS,
    OPERATION_KINDS,
    STORAGE_RESULTS,
)
from mqlite.types.messages import MESSAGE_STATES

MAX_BYTES: Final = 32 * 1024 * 1024

_DECODER: Final = msgspec.json.Decoder(Observation)


def decode(text: bytes) -> Observation:
    """Returns the validated observation. A newer broker may send additional fields and label
    values, but none may be missing.

    Raises ValueError if the input is over 32 MiB, incomplete or inconsistent.
    """
    if len(text) > MAX_BYTES:
        raise ValueError(f"the observation is {len(text)} bytes, the limit is {MAX_BYTES}")
    try:
        observed = _DECODER.decode(text)
    except (msgspec.DecodeError, RecursionError) as problem:
        raise ValueError(f"the observation is malformed: {problem}") from None
    _check_availability(observed)
    _check_labels(observed)
    _check_histograms(observed)
    return observed


def _check_availability(observed: Observation) -> None:
    """Checks that each part of the observation has data if and only if it claims to be
    available."""
    collection, runtime, http = observed.collection, observed.runtime, observed.http
    # `collection` is the outcome of counting the queues' messages.
    if collection.state == "available":
        _require(observed.queues is not None, "the collection is available and queues are null")
        _require(not collection.error_code, "the collection is available and has an error_code")
        _check_queues(observed, observed.queues or [])
    else:
        _require(observed.queues is None, "the collection is unavailable and there are queues")
        _require(bool(collection.error_code), "the collection is unavailable and has no error_code")
    _require(
        runtime.read_available == (runtime.ping_seconds is not None),
        "runtime.read_available disagrees with ping_seconds",
    )
    _require(
        runtime.db_size_available == (runtime.db_size_bytes is not None),
        "runtime.db_size_available disagrees with db_size_bytes",
    )
    if http.state == "not_applicable":
        has_counts = http.requests or http.handlers or http.authentication
        _require(not has_counts, "http is not applicable but has nonzero counts")


def _check_queues(observed: Observation, queues: list[QueueGauges]) -> None:
    _require_unique("queues", (queue.queue for queue in queues))
    subscriptions = sum(queue.kind == "subscription" for queue in queues)
    actual_counts = len(queues) - subscriptions, subscriptions
    _require(
        actual_counts == (observed.queue_count, observed.subscription_count),
        "queue_count and subscription_count disagree with queues",
    )
    for queue in queues:
        _require(
            sum(getattr(queue, state) for state in MESSAGE_STATES) + queue.unexpected
            == queue.retained,
            f"the states of queue {queue.queue!r} do not add up to retained",
        )


def _check_labels(observed: Observation) -> None:
    """Checks that no list repeats a label, and that no required label is missing."""
    operations = [
        (each.operation, each.outcome, each.error_code) for each in observed.storage.operations
    ]
    required_operations = (
        (operation, *result) for operation in OPERATION_KINDS for result in STORAGE_RESULTS
    )
    _require_complete("storage.operations", operations, required_operations)
    _require_complete(
        "maintenance", [each.task for each in observed.maintenance], MAINTENANCE_TASKS
    )
    _require_complete("filters", [each.stage for each in observed.filters], FILTER_STAGES)
    _require_unique("messages", ((each.queue, each.event) for each in observed.messages))
    _require_unique("http.requests", ((each.rpc, each.code) for each in observed.http.requests))
    _require_unique("http.handlers", (each.rpc for each in observed.http.handlers))
    if observed.http.state == "available":
        outcomes = [each.outcome for each in observed.http.authentication]
        _require_complete("http.authentication", outcomes, AUTHENTICATION_OUTCOMES)


def _check_histograms(observed: Observation) -> None:
    for operation in observed.storage.operations:
        name = f"storage.operations[{operation.operation}, {operation.outcome}]"
        _require(
            operation.count == operation.duration_seconds.count,
            f"{name}.count disagrees with its histogram",
        )
        _check_histogram(name, operation.duration_seconds)
    for task in observed.maintenance:
        _check_histogram(f"maintenance[{task.task}]", task.duration_seconds)
    for handler in observed.http.handlers:
        _check_histogram(f"http.handlers[{handler.rpc}]", handler.duration_seconds)


def _check_histogram(field: str, histogram: Histogram) -> None:
    buckets = histogram.buckets
    bounds_ascend = all(bucket.le < next_bucket.le for bucket, next_bucket in pairwise(buckets))
    _require(bool(buckets) and bounds_ascend, f"{field}: the bounds of the histogram do not ascend")
    counts_ascend = all(
        bucket.count <= next_bucket.count for bucket, next_bucket in pairwise(buckets)
    )
    _require(
        counts_ascend and buckets[-1].count <= histogram.count,
        f"{field}: the buckets of the histogram are not cumulative",
    )
    _require(
        math.isfinite(histogram.sum) and (histogram.count > 0 or histogram.sum == 0),
        f"{field}: the histogram has a sum of {histogram.sum} for {histogram.count} durations",
    )


def _require_complete(field: str, labels: Sequence[Hashable], required: Iterable[Hashable]) -> None:
    _require_unique(field, labels)
    missing = set(required).difference(labels)
    _require(not missing, f"{field} lacks {missing}")


def _require_unique(field: str, labels: Iterable[Hashable]) -> None:
    seen: set[Hashable] = set()
    for each in labels:
        _require(each not in seen, f"{field} holds {each!r} twice")
        seen.add(each)


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise ValueError(message)
