"""The model of queues, topics and subscriptions, which share one flat namespace."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from mqlite.types.messages import Hold
from mqlite.types.queues import BlockedGroup

from .claiming import running_in_line
from .world import EXTENSIONS, SETTINGS, STATES, Queue, Refused, Row, Topic, World

NEW_QUEUE = SETTINGS | EXTENSIONS | {"max_counts": "failures"}


def create_queue(world: World, name: str, kind: str, settings: dict[str, Any]) -> None:
    if name in world.topics:
        raise Refused("NameConflict")
    queue = world.queues.get(name)
    if queue is not None and queue.kind != kind:
        raise Refused("NameConflict")
    merged = (NEW_QUEUE if queue is None else queue.settings) | settings
    _check(merged)
    if queue is None:
        _insert(world, name, kind, merged)
        return
    queue.settings = merged
    for row in queue.rows:
        row.blocks &= queue.block_on_dead_letter and queue.is_grouped(row)


def _check(settings: dict[str, Any]) -> None:
    if 0 < settings["retry_max_delay_ms"] < settings["retry_initial_delay_ms"]:
        raise Refused("InvalidArgument")
    if settings["block_on_dead_letter"] and not settings["dead_letter_on_expire"]:
        raise Refused("InvalidArgument")


def _insert(world: World, name: str, kind: str, settings: dict[str, Any]) -> None:
    world.last_queue += 1
    world.queues[name] = Queue(world.last_queue, name, kind, settings)


def subscribe(world: World, topic: str, name: str) -> None:
    if topic == name or topic in world.queues or name in world.topics:
        raise Refused("NameConflict")
    queue = world.queues.get(name)
    if queue is not None and queue.kind == "queue":
        raise Refused("NameConflict")
    if world.subscribed.get(name, topic) != topic:
        raise Refused("NameConflict")
    if name not in world.subscribed and name in world.subscriptions(topic):
        raise Refused("NameConflict")
    if queue is None:
        _insert(world, name, "subscription", dict(NEW_QUEUE))
    world.subscribed[name] = topic
    world.topics.setdefault(topic, Topic())


def unsubscribe(world: World, topic: str, name: str, generation: str | None) -> None:
    if world.subscribed.get(name) != topic:
        raise Refused("NotFound")
    _retire(world, world.queues[name], generation)
    _forget_topic(world, topic)


def delete_queue(world: World, name: str, generation: str | None) -> None:
    queue = world.queue(name)
    if queue.kind != "queue":
        raise Refused("InvalidArgument")
    _retire(world, queue, generation)


def _retire(world: World, queue: Queue, generation: str | None) -> None:
    if generation is not None and generation != str(queue.id):
        raise Refused("QueueChanged")
    if queue.rows:
        raise Refused("QueueNotEmpty")
    _discard(world, queue)


def _discard(world: World, queue: Queue) -> None:
    world.ruins += queue.everything()
    del world.queues[queue.name]
    world.subscribed.pop(queue.name, None)


def _forget_topic(world: World, name: str) -> None:
    if not world.topics[name].lasting and not world.subscriptions(name):
        del world.topics[name]


def set_paused(world: World, name: str, paused: bool) -> None:
    world.queue(name).paused = paused


def topic(world: World, name: str) -> Topic:
    if name not in world.topics:
        raise Refused("NotFound")
    return world.topics[name]


def backing_queue(world: World, name: str, subscription: str) -> Queue:
    topic(world, name)
    if subscription not in world.subscriptions(name):
        raise Refused("NotFound")
    return world.subscriptions(name)[subscription]


def create_topic(world: World, name: str) -> None:
    if name in world.queues:
        raise Refused("NameConflict")
    world.topics.setdefault(name, Topic()).lasting = True


def found_topic(world: World, name: str, subscription: str, settings: dict[str, Any]) -> None:
    if name in world.queues or name in world.topics or f"{name}/{subscription}" in world.queues:
        raise Refused("NameConflict")
    world.topics[name] = Topic(lasting=True)
    add_subscriber(world, name, subscription, settings)


def add_subscriber(world: World, name: str, subscription: str, settings: dict[str, Any]) -> None:
    topic(world, name)
    queue_name = f"{name}/{subscription}"
    if subscription in world.subscriptions(name) or queue_name in world.queues:
        raise Refused("NameConflict")
    _insert(world, queue_name, "subscription", {**SETTINGS, **EXTENSIONS, **settings})
    world.subscribed[queue_name] = name


def discard_subscription(world: World, name: str, subscription: str) -> None:
    _discard(world, backing_queue(world, name, subscription))
    _forget_topic(world, name)


def delete_topic(world: World, name: str) -> None:
    topic(world, name)
    for queue in world.subscriptions(name).values():
        _discard(world, queue)
    del world.topics[name]


def set_topic_paused(world: World, name: str, paused: bool) -> None:
    topic(world, name).paused = paused


def list_topics(world: World) -> list[tuple[str, bool]]:
    return sorted((name, topic.paused) for name, topic in world.topics.items())


def list_queues(world: World) -> list[dict[str, Any]]:
    return [
        {
            "name": queue.name,
            "kind": queue.kind,
            "generation": str(queue.id),
            "paused": queue.paused,
            "config": queue.settings,
        }
        for queue in sorted(world.queues.values(), key=lambda queue: queue.name.encode())
    ]


def list_subscriptions(world: World) -> list[tuple[str, str, str]]:
    return sorted((topic, name, "") for name, topic in world.subscribed.items())


def _claimed_by_number(queue: Queue, row: Row) -> bool:
    """Whether neither a priority, nor a time, nor an earlier message of its line decides its turn."""
    behind = any(other.seq < row.seq for other in queue.group_of(row))
    return not (row.priority or row.sort_at or behind)


def stats(world: World, name: str) -> dict[str, Any]:
    queue = world.queue(name)
    counts = {state: len(queue.of(state)) for state in STATES}
    # The smallest sequence number of each kind stands for its oldest, which it is unless the clock
    # was set back; upstream takes the smallest time.
    active = queue.of("active")
    kinds = [
        [row for row in active if _claimed_by_number(queue, row)],
        [row for row in active if not _claimed_by_number(queue, row)],
        queue.of("locked"),
    ]
    firsts = [min(rows, key=lambda row: row.seq) for rows in kinds if rows]
    if waiting := [row for row in firsts if row.state == "active" and queue.blocker_of(row)]:
        # The message that is next in turn stands in for one that waits for a dead letter.
        heads = [row for row in active if queue.group_of(row)[:1] in ([], [row])]
        firsts.remove(*waiting)
        firsts += sorted(heads, key=lambda row: (-row.priority, row.sort_at, row.seq))[:1]
    oldest = [row.enqueued_at for row in firsts]
    age = max(world.now - min(oldest), 0) if oldest else 0
    return {
        "queue": name,
        "total": len(queue.rows),
        "oldest_message_age_ms": age,
        **counts,
    }


def peek(world: World, name: str, from_seq: int, state: str | None, limit: int) -> list[Any]:
    """The page ends with the message that reaches the byte bound."""
    queue = world.queue(name)
    page: list[Any] = []
    total = 0
    for row in sorted(queue.rows, key=lambda row: row.seq):
        if row.seq < from_seq or (state is not None and row.state != state):
            continue
        if len(page) == limit or total >= world.answer_bytes:
            break
        total += row.size
        page.append(row.peeked())
    return page


def hold(world: World, queue: Queue, row: Row) -> Hold:
    """Why it is not delivered now."""
    found = _hold_without_blocker(world, queue, row)
    if (blocker := queue.blocker_of(row)) is None:
        return found
    waiting = _waiting_for(queue, row) if row is blocker else 0
    return replace(found, blocked_by=blocker.seq, waiting=waiting)


def _waiting_for(queue: Queue, blocker: Row) -> int:
    return sum(row.state not in ("locked", "dead_lettered") for row in queue.group_of(blocker))


def blocked_groups(queue: Queue) -> list[BlockedGroup]:
    strict = queue.ordering_mode == "strict_fifo"
    return [
        BlockedGroup("" if strict else row.group, row.seq, _waiting_for(queue, row))
        for row in sorted(queue.rows, key=lambda row: row.seq)
        if queue.blocker_of(row) is row
    ]


def _hold_without_blocker(world: World, queue: Queue, row: Row) -> Hold:
    if row.state != "active":
        return Hold(
            row.state, until_ms=row.locked_until or row.visible_at * (row.state == "scheduled")
        )
    if 0 < row.expires_at <= world.now:
        return Hold("expired")
    line = [one.seq for one in queue.group_of(row)]
    if row.seq > min(line, default=row.seq):
        return Hold("behind", seq_number=min(line))
    if running := running_in_line(queue, row):
        return Hold("behind", seq_number=running[0].seq)
    if world.held_back(queue):
        return Hold("queue_paused" if queue.paused else "topic_paused")
    return Hold("ready")
