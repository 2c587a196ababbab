"""Selects the subscriptions of a topic that receive a message.

A `Budget` limits the work and time that the filters may use. Each match is a *delivery*, and
`check_fan_out` limits their number.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from mqlite.engine.catalog import Subscription, Topic
from mqlite.engine.filters import (
    FilterCompileError,
    build_filter_budget,
    build_filter_input,
    loggable_error_text,
)
from mqlite.engine.sizes import check_fan_out
from mqlite.engine.steps import FilterFailed, FilterFailureStage
from mqlite.types.messages import OutMessage

if TYPE_CHECKING:
    from mqlite.expr import Budget

# The limits of `route_if_cheap`.
_QUICK_WORK: Final = 2_000
_QUICK_SECONDS: Final = 0.01
_QUICK_EVALUATIONS: Final = 512
_QUICK_BYTES: Final = 64 * 1024


class Routes(msgspec.Struct, frozen=True):
    """The result of running a topic's filters on a batch.

    `indexes_by_subscription` pairs each subscription that matches any message with the indexes of those messages.
    `failures` has the filters' errors. Routes are computed before the write lock is taken, and are
    used only if the topic has not changed since.
    """

    topic: Topic
    indexes_by_subscription: tuple[tuple[Subscription, tuple[int, ...]], ...]
    failures: tuple[FilterFailed, ...] = ()


def compute_routes(
    topic: Topic,
    messages: Sequence[OutMessage],
    enqueued_at: int,
    visible_at: Sequence[int],
    budget: Budget | None = None,
) -> Routes:
    """Runs the topic's filters on the messages; `visible_at` has one time for each. A filter that
    raises does not match. Raises MessageTooLarge if there would be too many deliveries."""
    subscriptions, filters = topic.subscriptions, topic.filters
    if not topic.has_filters:
        check_fan_out(len(messages) * len(subscriptions))
        all_indexes = tuple(range(len(messages)))
        return Routes(topic, tuple((subscription, all_indexes) for subscription in subscriptions))
    if budget is None:
        budget = build_filter_budget(messages, len(filters))
    # A position identifies a subscription within the topic, and an index identifies a message
    # within the batch. `failure_counts` is keyed by position, error text and stage.
    indexes_by_position: dict[int, list[int]] = {}
    failure_counts: dict[tuple[int, str, FilterFailureStage], int] = {}
    deliveries = 0
    for index, message in enumerate(messages):
        filter_input = build_filter_input(message, enqueued_at, visible_at[index])
        for position, matches in enumerate(filters):
            try:
                if matches(filter_input, budget):
                    indexes_by_position.setdefault(position, []).append(index)
                    deliveries += 1
            except Exception as error:
                stage: FilterFailureStage = (
                    "compile" if isinstance(error, FilterCompileError) else "evaluate"
                )
                failure = position, loggable_error_text(error, subscriptions[position].expr), stage
                failure_counts[failure] = failure_counts.get(failure, 0) + 1
        check_fan_out(deliveries)
    accepted = [
        (subscriptions[position], tuple(indexes_by_position[position]))
        for position in sorted(indexes_by_position)
    ]
    failures = [
        _unrouted(subscriptions[position], error, number, stage)
        for (position, error, stage), number in sorted(failure_counts.items())
    ]
    return Routes(topic, tuple(accepted), tuple(failures))


def merge_routes(parts: Sequence[Routes]) -> Routes:
    """Combines the routes of single messages to one topic into the routes of a batch."""
    by_name: dict[str, tuple[Subscription, list[int]]] = {}
    for index, part in enumerate(parts):
        for subscription, _ in part.indexes_by_subscription:
            by_name.setdefault(subscription.name, (subscription, []))[1].append(index)
    accepted = tuple((matched, tuple(indexes)) for _, (matched, indexes) in sorted(by_name.items()))
    return Routes(parts[0].topic, accepted, tuple(f for part in parts for f in part.failures))


def _unrouted(
    subscription: Subscription, error: str, number: int, stage: FilterFailureStage
) -> FilterFailed:
    name, expr = subscription.name, subscription.expr
    return FilterFailed(subscription.queue_id, name, expr, error, number, stage)


def route_if_cheap(
    topic: Topic, messages: Sequence[OutMessage], enqueued_at: int, visible_at: Sequence[int]
) -> Routes | None:
    """Like `compute_routes`, but returns None instead if that would take more than a few milliseconds."""
    if (
        len(messages) * len(topic.subscriptions) > _QUICK_EVALUATIONS
        or sum(len(message.body) for message in messages) > _QUICK_BYTES
    ):
        return None
    from mqlite.expr import Budget

    budget = Budget(_QUICK_WORK, _QUICK_SECONDS)
    routes = compute_routes(topic, messages, enqueued_at, visible_at, budget)
    # A negative `work` means that the filters ran out of budget, so some matches may be missing.
    return routes if budget.work >= 0 else None
