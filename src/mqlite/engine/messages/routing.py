"""Runs a topic's filters, to select the subscriptions that receive each message.

A `Budget` limits the work and time that the filters may use. Each match creates a copy of the
message, and `check_fan_out` limits the number of these copies.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from mqlite.engine.catalog import Subscription, Topic
from mqlite.engine.effects import FilterFailed, FilterFailureStage
from mqlite.engine.filters import (
    FilterCompileError,
    build_filter_budget,
    build_filter_input,
    loggable_error_text,
)
from mqlite.engine.sizes import check_fan_out
from mqlite.types.messages import OutMessage

if TYPE_CHECKING:
    from mqlite.expr import Budget

# The limits of `route_if_cheap`.
_CHEAP_WORK_UNITS: Final = 2_000
_CHEAP_SECONDS: Final = 0.01
_CHEAP_EVALUATIONS: Final = 512
_CHEAP_BODY_BYTES: Final = 64 * 1024


class Routes(msgspec.Struct, frozen=True):
    """The result of running a topic's filters on a batch. Routes are computed before the write lock
    is taken, and are used only if the topic has not changed since."""

    topic: Topic
    indexes_by_subscription: tuple[tuple[Subscription, tuple[int, ...]], ...]
    """Pairs each subscription that matches any message with the indexes of those messages."""
    failures: tuple[FilterFailed, ...] = ()
    """The errors that the filters raised."""


def compute_routes(
    topic: Topic,
    messages: Sequence[OutMessage],
    enqueued_at: int,
    visible_at: Sequence[int],
    budget: Budget | None = None,
) -> Routes:
    """Runs the topic's filters on the messages; `visible_at` has one time for each. A filter that
    raises does not match. Raises MessageTooLarge if there would be too many copies."""
    subscriptions, filters = topic.subscriptions, topic.filters
    if not topic.has_filters:
        check_fan_out(len(messages) * len(subscriptions))
        all_indexes = tuple(range(len(messages)))
        return Routes(topic, tuple((subscription, all_indexes) for subscription in subscriptions))
    if budget is None:
        budget = build_filter_budget(messages, len(filters))
    # The indexes of the matching messages, by subscription index.
    matched_messages: dict[int, list[int]] = {}
    # The number of filter errors, by subscription index, error text and stage.
    failure_counts: dict[tuple[int, str, FilterFailureStage], int] = {}
    copy_count = 0
    for message_index, message in enumerate(messages):
        filter_input = build_filter_input(message, enqueued_at, visible_at[message_index])
        for subscription_index, filter_matches in enumerate(filters):
            try:
                if filter_matches(filter_input, budget):
                    matched_messages.setdefault(subscription_index, []).append(message_index)
                    copy_count += 1
            except Exception as error:
                stage: FilterFailureStage = (
                    "compile" if isinstance(error, FilterCompileError) else "evaluate"
                )
                error_text = loggable_error_text(error, subscriptions[subscription_index].expr)
                failure_key = (subscription_index, error_text, stage)
                failure_counts[failure_key] = failure_counts.get(failure_key, 0) + 1
        check_fan_out(copy_count)
    indexes_by_subscription = [
        (subscriptions[subscription_index], tuple(matched_messages[subscription_index]))
        for subscription_index in sorted(matched_messages)
    ]
    failures = [
        _filter_failure(subscriptions[subscription_index], error, count, stage)
        for (subscription_index, error, stage), count in sorted(failure_counts.items())
    ]
    return Routes(topic, tuple(indexes_by_subscription), tuple(failures))


def merge_routes(parts: Sequence[Routes]) -> Routes:
    """Combines the routes of single messages to one topic into the routes of a batch."""
    subscriptions: dict[str, Subscription] = {}
    indexes_by_name: dict[str, list[int]] = {}
    for index, part in enumerate(parts):
        for subscription, _ in part.indexes_by_subscription:
            if subscription.name not in subscriptions:
                subscriptions[subscription.name] = subscription
                indexes_by_name[subscription.name] = []
            indexes_by_name[subscription.name].append(index)
    indexes_by_subscription = tuple(
        (subscriptions[name], tuple(indexes_by_name[name])) for name in sorted(subscriptions)
    )
    failures = tuple(failure for part in parts for failure in part.failures)
    return Routes(parts[0].topic, indexes_by_subscription, failures)


def _filter_failure(
    subscription: Subscription, error: str, message_count: int, stage: FilterFailureStage
) -> FilterFailed:
    name, expr = subscription.name, subscription.expr
    return FilterFailed(subscription.queue_id, name, expr, error, message_count, stage)


def route_if_cheap(
    topic: Topic, messages: Sequence[OutMessage], enqueued_at: int, visible_at: Sequence[int]
) -> Routes | None:
    """Like `compute_routes`, but returns None if that would take more than a few milliseconds."""
    if (
        len(messages) * len(topic.subscriptions) > _CHEAP_EVALUATIONS
        or sum(len(message.body) for message in messages) > _CHEAP_BODY_BYTES
    ):
        return None
    from mqlite.expr import Budget

    budget = Budget(_CHEAP_WORK_UNITS, _CHEAP_SECONDS)
    routes = compute_routes(topic, messages, enqueued_at, visible_at, budget)
    # A filter that runs out of budget does not match, so the routes would then be incomplete.
    budget_is_used_up = budget.remaining_work < 0
    return None if budget_is_used_up else routes
