"""Manages topics and their subscriptions, each of which stores its messages in a backing queue.

A topic is `lasting` if it was created explicitly or was given a schedule. Any other topic was
created by its first subscription, and is deleted with its last.

A *subscriber* is a subscription that was created through the `/v1` API. Its backing queue is named
`<topic>/<name>`; any other subscription has the same name as its backing queue.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `MARK_SAFE_TO_RETRY` lets the store rerun an operation whose commit has an unknown
outcome. `ResolveName(name)` looks up a queue or topic through the store's cache, and `CatalogChanged(name)`
removes it from that cache. `create_steps()` runs another operation within the current transaction.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from uuid import uuid4

import msgspec

from mqlite.engine.admin import queues
from mqlite.engine.catalog import Queue, Topic, require_backing_queue, require_topic, resolve_queue
from mqlite.engine.filters import compile_or_raise
from mqlite.engine.names import check_name, check_nonempty_text
from mqlite.engine.schedules import schedules
from mqlite.engine.sizes import check_text
from mqlite.engine.state.fifo import count_in_state_sql
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    MARK_SAFE_TO_RETRY,
    CatalogChanged,
    GetQueueById,
    OperationSteps,
    ResolveName,
    Statement,
    operation,
)
from mqlite.errors import InvalidArgument, NameConflict, NotFound
from mqlite.types.limits import MAX_SUBSCRIPTIONS
from mqlite.types.queues import QueueConfig, SubscriptionInfo, TopicInfo

SELECT_TOPIC_OF: Final = Sql.no_lock("SELECT topic FROM mqlite_subscriptions WHERE queue_id = ?")
INSERT_TOPIC: Final = Sql.write("""
    INSERT INTO mqlite_topics (uuid, name, lasting, created_at) VALUES (?, ?, ?, ?)
        ON CONFLICT (name) DO UPDATE SET lasting = max(mqlite_topics.lasting, excluded.lasting)
""")
"""Inserts a topic. An existing topic can become `lasting` this way, but never loses that flag."""
DELETE_TOPIC: Final = Sql.write("DELETE FROM mqlite_topics WHERE name = ?")
DELETE_UNUSED_TOPIC: Final = Sql.write("""
    DELETE FROM mqlite_topics WHERE name = ? AND lasting = 0
       AND NOT EXISTS (SELECT 1 FROM mqlite_subscriptions WHERE topic = mqlite_topics.name)
""")
SET_TOPIC_PAUSED: Final = Sql.write("UPDATE mqlite_topics SET paused = ? WHERE name = ?")
SELECT_TOPICS: Final = Sql.no_lock("""
    SELECT name, uuid, paused, created_at FROM mqlite_topics WHERE name > ? ORDER BY name LIMIT ?
""")
INSERT_SUBSCRIPTION: Final = Sql.write("""
    INSERT INTO mqlite_subscriptions (queue_id, topic, name, expr, created_at, updated_at)
    VALUES (?, ?, ?, ?, ?, ?)
""")
UPDATE_EXPR: Final = Sql.write(
    "UPDATE mqlite_subscriptions SET expr = ?, updated_at = ? WHERE queue_id = ?"
)
DELETE_SUBSCRIPTION: Final = Sql.write("DELETE FROM mqlite_subscriptions WHERE queue_id = ?")
COUNT_UNFINISHED: Final = Sql.no_lock(f"""
    SELECT {count_in_state_sql("active")} + {count_in_state_sql("scheduled")} + {count_in_state_sql("deferred")}, {count_in_state_sql("locked")}
""")
"""Counts a queue's waiting (active, scheduled or deferred) messages, and its locked ones."""
SELECT_SUBSCRIPTIONS: Final = Sql.no_lock("""
    SELECT s.topic, q.name, s.expr FROM mqlite_subscriptions AS s
      JOIN mqlite_queues AS q ON q.id = s.queue_id ORDER BY s.topic, q.name
""")


@operation()
def subscribe(topic: str, name: str, expr: str = "") -> OperationSteps[None]:
    """Creates a subscription and a backing queue of the same name, or replaces an existing
    subscription's filter.

    Raises InvalidArgument, NameConflict.
    """
    check_name(topic, "topic")
    check_name(name, "name")
    if topic == name:
        raise NameConflict("a subscription cannot have the name of its topic")
    compile_or_raise(expr)
    check_text(expr, "expr")  # Checks the length, which compiling skips for a blank filter.
    yield MARK_SAFE_TO_RETRY
    yield from ensure_topic(topic, lasting=False)
    queue: Queue | Topic | None = yield ResolveName(name)
    if isinstance(queue, Topic):
        raise NameConflict(f"{name!r} is a topic")
    if queue is None:
        queue = yield from _new_queue(name, QueueConfig())
    elif queue.kind != "subscription":
        raise NameConflict(
            f"{name!r} is a queue; a subscription needs an unused name for its own queue"
        )
    yield from _attach(queue, topic, expr)
    yield CatalogChanged(topic)


def ensure_topic(name: str, *, lasting: bool) -> OperationSteps[None]:
    """Creates the topic if it does not exist. Raises NameConflict if a queue has this name."""
    if (yield from resolve_queue(name)) is not None:
        raise NameConflict(f"topic {name!r} already names a queue or subscription")
    now: int = yield GET_TIME
    yield Statement(INSERT_TOPIC, (str(uuid4()), name, lasting, now))
    yield CatalogChanged(name)


def _check_subscription_limit(topic: Topic, additional: int) -> None:
    """Raises InvalidArgument if adding `additional` subscriptions would exceed the topic's limit."""
    if len(topic.subscriptions) + additional > MAX_SUBSCRIPTIONS:
        raise InvalidArgument(
            f"topic {topic.name!r} can have at most {MAX_SUBSCRIPTIONS} subscriptions"
        )


def _new_queue(name: str, config: QueueConfig) -> OperationSteps[Queue]:
    yield from queues.insert_queue(name, "subscription", config)
    queue: Queue = yield ResolveName(name)
    return queue


def _attach(queue: Queue, topic: str, expr: str) -> OperationSteps[None]:
    """Subscribes the backing queue to the topic, or updates its filter if it is already subscribed.
    Raises NameConflict if it belongs to another topic."""
    now: int = yield GET_TIME
    owner_rows = yield Statement(SELECT_TOPIC_OF, (queue.id,))
    if not owner_rows:
        stored_topic = yield from require_topic(topic)
        if queue.name in [subscription.name for subscription in stored_topic.subscriptions]:
            raise NameConflict(f"topic {topic!r} already has a subscription {queue.name!r}")
        _check_subscription_limit(stored_topic, 1)
        yield Statement(INSERT_SUBSCRIPTION, (queue.id, topic, queue.name, expr, now, now))
        yield CatalogChanged(queue.name)
    elif owner_rows[0][0] != topic:
        raise NameConflict(f"{queue.name!r} is a subscription of topic {owner_rows[0][0]!r}")
    else:
        yield Statement(UPDATE_EXPR, (expr, now, queue.id))


@operation()
def unsubscribe(
    topic: str, name: str, expected: str, discard_messages: bool
) -> OperationSteps[None]:
    """Removes the backing queue `name` and its subscription, if the queue's generation is still the
    `expected` one. The generation is the queue's id as a string, which changes if the queue is
    deleted and created again. A topic that is not `lasting` is deleted with its last subscription.

    Raises InvalidArgument, NotFound, QueueChanged, QueueNotEmpty.
    """
    queue = yield from _subscribed_queue(topic, name)
    yield from queues.check_and_mark_deleted(queue, expected, discard_messages)
    yield Statement(DELETE_SUBSCRIPTION, (queue.id,))
    yield Statement(DELETE_UNUSED_TOPIC, (topic,))
    yield CatalogChanged(topic)


def _subscribed_queue(topic: str, name: str) -> OperationSteps[Queue]:
    """Returns the backing queue of this name. Raises NotFound unless it belongs to the topic."""
    check_nonempty_text(topic, "topic")
    check_nonempty_text(name, "name")
    queue = yield from resolve_queue(name)
    owner = (yield Statement(SELECT_TOPIC_OF, (queue.id,))) if queue else []
    if queue is None or not owner or owner[0][0] != topic:
        raise NotFound(f"topic {topic!r} has no subscription {name!r}")
    return queue


@operation(read_only=True)
def list_subscriptions() -> OperationSteps[list[SubscriptionInfo]]:
    """Returns all subscriptions, named after their backing queues, sorted by topic and name."""
    rows = yield Statement(SELECT_SUBSCRIPTIONS)
    return [SubscriptionInfo(topic=row[0], name=row[1], expr=row[2]) for row in rows]


@operation()
def create_topic(name: str) -> OperationSteps[None]:
    """Creates a topic that exists until it is deleted, or marks an existing topic as `lasting`.
    Raises InvalidArgument, NameConflict."""
    check_name(name)
    yield MARK_SAFE_TO_RETRY
    yield from ensure_topic(name, lasting=True)


@operation()
def create_with_subscribers(
    name: str, subscribers: Mapping[str, QueueConfig]
) -> OperationSteps[Topic]:
    """Creates a new topic with subscribers. Raises NameConflict, and then creates nothing."""
    if (yield ResolveName(name)) is not None:
        raise NameConflict(f"the name {name!r} is taken")
    yield from ensure_topic(name, lasting=True)
    yield from _add_subscribers(name, subscribers)
    return (yield from require_topic(name))


@operation()
def add_subscribers(topic: str, subscribers: Mapping[str, QueueConfig]) -> OperationSteps[None]:
    """Adds new subscribers to a topic. Raises NotFound or NameConflict, and then adds none."""
    stored_topic = yield from require_topic(topic)
    existing_names = {
        subscription.name for subscription in stored_topic.subscriptions
    } & subscribers.keys()
    if existing_names:
        raise NameConflict(f"topic {topic!r} already has a subscription {min(existing_names)!r}")
    yield from _add_subscribers(topic, subscribers)


@operation()
def configure(topic: str, name: str, settings: Mapping[str, Any]) -> OperationSteps[None]:
    """Changes the given settings of a subscription's backing queue, and keeps the others. Raises
    NotFound."""
    queue = yield from require_backing_queue(topic, name)
    yield from queues.update_settings(queue, msgspec.structs.replace(queue.config, **settings))


def _add_subscribers(topic: str, subscribers: Mapping[str, QueueConfig]) -> OperationSteps[None]:
    """Adds subscriptions whose backing queues are named `<topic>/<name>`."""
    _check_subscription_limit((yield from require_topic(topic)), len(subscribers))
    now: int = yield GET_TIME
    for name, config in subscribers.items():
        queue_name = f"{topic}/{name}"
        if (yield ResolveName(queue_name)) is not None:
            raise NameConflict(f"the name {queue_name!r} is taken")
        queue = yield from _new_queue(queue_name, config)
        yield Statement(INSERT_SUBSCRIPTION, (queue.id, topic, name, "", now, now))
        yield CatalogChanged(queue_name)
    yield CatalogChanged(topic)


@operation()
def discard_subscription(topic: str, name: str) -> OperationSteps[None]:
    """Removes a subscription with all its messages. Raises NotFound."""
    queue = yield from require_backing_queue(topic, name)
    yield from queues.mark_deleted(queue)
    yield Statement(DELETE_SUBSCRIPTION, (queue.id,))
    yield Statement(DELETE_UNUSED_TOPIC, (topic,))
    yield CatalogChanged(topic)


@operation()
def delete_topic(name: str) -> OperationSteps[None]:
    """Removes a topic with its subscriptions and all their messages. Raises NotFound."""
    topic = yield from require_topic(name)
    for subscription in topic.subscriptions:
        yield from queues.mark_deleted((yield GetQueueById(subscription.queue_id)))
        yield Statement(DELETE_SUBSCRIPTION, (subscription.queue_id,))
    yield Statement(DELETE_TOPIC, (name,))
    yield from schedules.delete_schedules_of_target(name)
    yield CatalogChanged(name)


@operation()
def set_topic_paused(name: str, paused: bool) -> OperationSteps[None]:
    """Pauses or resumes delivery from all subscriptions of a topic. Each subscription's own pause
    flag is unchanged. Raises NotFound."""
    yield MARK_SAFE_TO_RETRY
    topic = yield from require_topic(name)
    yield Statement(SET_TOPIC_PAUSED, (paused, name))
    yield CatalogChanged(name)
    for subscription in topic.subscriptions:
        yield from queues.announce_pause((yield GetQueueById(subscription.queue_id)), paused)


@operation(read_only=True)
def list_topics(after: str = "", limit: int = -1) -> OperationSteps[list[TopicInfo]]:
    """Returns the topics whose names sort after `after`, ordered by the bytes of their names. A
    `limit` of -1 means all."""
    rows = yield Statement(SELECT_TOPICS, (after, limit))
    return [
        TopicInfo(name=name, id=uuid, paused=bool(paused), created_at_ms=created_at)
        for name, uuid, paused, created_at in rows
    ]


@operation()
def set_subscription_paused(topic: str, name: str, paused: bool) -> OperationSteps[None]:
    """Pauses or resumes delivery from one subscription. Raises NotFound."""
    queue = yield from require_backing_queue(topic, name)
    yield from queues.set_paused(queue.name, paused).create_steps()


@operation(read_only=True)
def get_subscription(topic: str, subscription: str) -> OperationSteps[tuple[Queue, int, int]]:
    """Returns a subscription's backing queue, and its numbers of waiting and of locked messages.
    Raises NotFound."""
    queue = yield from require_backing_queue(topic, subscription)
    [(waiting, locked)] = yield Statement(COUNT_UNFINISHED, (queue.id,))
    return queue, waiting, locked


@operation(read_only=True)
def list_subscriptions_of(
    topic: str, after: str, limit: int
) -> OperationSteps[list[tuple[str, int, int, int]]]:
    """Returns a page of a topic's subscriptions whose names sort after `after`. Each is a tuple of
    name, queue id, waiting messages and locked messages. Raises NotFound."""
    stored_topic = yield from require_topic(topic)
    page = []
    for each in [each for each in stored_topic.subscriptions if each.name > after][:limit]:
        [(waiting, locked)] = yield Statement(COUNT_UNFINISHED, (each.queue_id,))
        page.append((each.name, each.queue_id, waiting, locked))
    return page
