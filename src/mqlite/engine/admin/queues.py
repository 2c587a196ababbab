"""Creates, updates, pauses, deletes and lists queues.

A queue of the kind "subscription" is a *backing queue*: it holds the messages of a subscription.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `REPEATABLE` lets the store rerun an operation whose commit has an unknown
outcome. `Changed(name)` removes that name from the store's cache of queues and topics. `HeldBack`
and `Gone` tell waiting receivers that their queue was paused or deleted.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final, Literal, get_args, get_origin

import msgspec

from mqlite.engine.catalog import (
    SELECT_QUEUES,
    SETTINGS,
    Queue,
    Topic,
    existing_queue,
    queue_from_row,
)
from mqlite.engine.names import check_choice, check_name, check_range
from mqlite.engine.schedules import schedules
from mqlite.engine.state import fifo, job_limits
from mqlite.engine.state.fifo import IN_STATE
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    NOW,
    REPEATABLE,
    Changed,
    Gone,
    HeldBack,
    Resolve,
    Statement,
    Steps,
    operation,
)
from mqlite.errors import InvalidArgument, NameConflict, QueueChanged, QueueNotEmpty
from mqlite.types.queues import EXTENSION_SETTINGS, SETTING_TYPES, QueueConfig, QueueInfo

LONGEST_MS: Final = 2**62
"""The longest duration that can be added to a time without overflowing 64 bits."""
_MAX_DELIVERIES: Final = 2**31 - 1

INSERT_QUEUE: Final = Sql.write(f"""
    INSERT INTO mqlite_queues (name, kind, created_at, updated_at, {", ".join(SETTINGS)})
    VALUES (?, ?, ?, ?, {", ".join("?" * len(SETTINGS))})
""")
UPDATE_QUEUE: Final = Sql.write(f"""
    UPDATE mqlite_queues SET updated_at = ?, {", ".join(f"{name} = ?" for name in SETTINGS)}
     WHERE id = ?
""")
SET_PAUSED: Final = Sql.write("UPDATE mqlite_queues SET paused = ?, updated_at = ? WHERE id = ?")
UNLOCK: Final = Sql.write("""
    UPDATE mqlite_messages SET state = 'active', lock_token = NULL, locked_until = 0
     WHERE queue_id = ? AND state = 'locked'
""")
"""Ends the leases of all locked messages in a queue."""
MARK_DELETED: Final = Sql.exclusive("UPDATE mqlite_queues SET deleted_at = ? WHERE id = ?")
_COUNT_LIMIT: Final = 1000
# Counts a queue's messages in each state, but stops at one more than `_COUNT_LIMIT`.
COUNT_UP_TO_LIMIT: Final = Sql.no_lock(
    " UNION ALL ".join(
        f"SELECT '{index_range}', count(*) FROM (SELECT 1 FROM mqlite_messages"
        f" WHERE queue_id = ? AND {condition} LIMIT {_COUNT_LIMIT + 1}) AS of_state"
        for index_range, condition in IN_STATE.items()
    )
)

_HOW_TO_EMPTY: Final = {
    "active": "receive and complete",
    "locked": "complete",
    "deferred": "receive by number and complete",
    "scheduled": "cancel",
    "dead_lettered": "purge or redrive",
}


def merge_settings(settings: Mapping[str, Any], current: QueueConfig | None) -> QueueConfig:
    """Returns the configuration that results from applying `settings` to the `current` one.

    A setting that is left out is reset to its default. The `EXTENSION_SETTINGS` keep their values
    instead: Go mqlite does not have them, so its clients always leave them out. Raises
    InvalidArgument naming the setting.
    """
    merged = dict(settings)
    if current is not None:
        for name in EXTENSION_SETTINGS - merged.keys():
            merged[name] = getattr(current, name)
    config = QueueConfig(**merged)
    defaults = QueueConfig()
    # The HTTP API accepts any negative value. It means "default" for the first two settings below,
    # "off" for the next two, and "unlimited" (stored as -1) for the `dlq_` limits.
    config = msgspec.structs.replace(
        config,
        lock_duration_ms=max(config.lock_duration_ms, 0) or defaults.lock_duration_ms,
        max_delivery_count=min(max(config.max_delivery_count, 0), _MAX_DELIVERIES)
        or defaults.max_delivery_count,
        default_ttl_ms=max(config.default_ttl_ms, 0),
        dedup_window_ms=max(config.dedup_window_ms, 0),
        dlq_max_age_ms=max(config.dlq_max_age_ms, -1),
        dlq_max_count=max(config.dlq_max_count, -1),
        dlq_max_bytes=max(config.dlq_max_bytes, -1),
        ordering_mode=config.ordering_mode or defaults.ordering_mode,
    )
    _check_config(config)
    return config


def _check_config(config: QueueConfig) -> None:
    for name, kind in SETTING_TYPES.items():
        value = getattr(config, name)
        if name.startswith("dlq_"):
            check_range(name, value, -1, LONGEST_MS)
        elif name.endswith("_ms"):
            check_range(name, value, 0, LONGEST_MS)
        elif get_origin(kind) is Literal:
            check_choice(name, value, get_args(kind))
    if not (math.isfinite(config.retry_multiplier) and config.retry_multiplier >= 1):
        raise InvalidArgument(
            f"retry_multiplier must be a finite number of at least 1, got {config.retry_multiplier}"
        )
    if not 0 <= config.retry_jitter <= 1:
        raise InvalidArgument(f"retry_jitter must be 0 to 1, got {config.retry_jitter}")
    if 0 < config.retry_max_delay_ms < config.retry_initial_delay_ms:
        raise InvalidArgument("retry_max_delay_ms must not be below retry_initial_delay_ms")


@operation()
def create_queue(name: str, kind: str, settings: Mapping[str, Any]) -> Steps[None]:
    """Creates a queue, or updates the settings of an existing one of the same kind.

    `settings` are fields of `QueueConfig`. Raises InvalidArgument, NameConflict.
    """
    check_name(name)
    kind = kind or "queue"
    check_choice("kind", kind, ("queue", "subscription"))
    new_config = merge_settings(settings, None)
    yield REPEATABLE
    queue: Queue | Topic | None = yield Resolve(name)
    if isinstance(queue, Topic):
        raise NameConflict(f"{name!r} is a topic")
    if queue is None:
        yield from insert_queue(name, kind, new_config)
    elif queue.kind != kind:
        raise NameConflict(
            f"{name!r} already exists as a {queue.kind}; to change its settings pass kind "
            f"{queue.kind}"
        )
    else:
        yield from update(queue, merge_settings(settings, queue.config))


def insert_queue(name: str, kind: str, config: QueueConfig) -> Steps[None]:
    now: int = yield NOW
    yield Statement(INSERT_QUEUE, (name, kind, now, now, *msgspec.structs.astuple(config)))
    yield Changed(name)


def update(queue: Queue, config: QueueConfig) -> Steps[None]:
    """Replaces a queue's settings. If the queue becomes or stops being `strict_fifo` (one FIFO
    group for all messages), its messages are regrouped."""
    now: int = yield NOW
    yield Statement(UPDATE_QUEUE, (now, *msgspec.structs.astuple(config), queue.id))
    yield Changed(queue.name)
    strict = config.ordering_mode == "strict_fifo"
    if strict != queue.strict:
        yield from fifo.reorder(queue.id, strict=strict)
        if strict:
            yield from job_limits.check_no_limited_jobs(queue)


@operation()
def set_paused(name: str, paused: bool) -> Steps[None]:
    """Pauses or resumes delivery to receivers; sends and settlements continue. Raises NotFound."""
    yield REPEATABLE
    queue = yield from existing_queue(name, "name")
    now: int = yield NOW
    yield Statement(SET_PAUSED, (paused, now, queue.id))
    yield from announce_pause(queue, paused)


def announce_pause(queue: Queue, paused: bool) -> Steps[None]:
    """Notifies the queue's waiting receivers that it, or its topic, was paused or resumed."""
    yield Changed(queue.name)
    if paused:
        yield HeldBack(queue.id)
    else:
        yield from fifo.wake(queue.id)


@operation()
def delete_queue(name: str, expected: str, discard_messages: bool) -> Steps[None]:
    """Deletes a plain queue, if its generation is still the `expected` one. The generation is the
    queue's id as a string, which changes if the queue is deleted and created again.

    Raises InvalidArgument (for a missing generation or a backing queue), NotFound, QueueChanged,
    QueueNotEmpty.
    """
    queue = yield from existing_queue(name, "name")
    if queue.kind != "queue":
        raise InvalidArgument(f"{name!r} is a subscription; unsubscribe removes it")
    yield from check_and_discard(queue, expected, discard_messages)


def check_and_discard(queue: Queue, expected: str, discard_messages: bool) -> Steps[None]:
    """Calls `discard` after checking that the queue has the `expected` generation, and that it is
    empty unless `discard_messages` is set."""
    if not expected:
        raise InvalidArgument("generation must be given; list_queues reports it")
    if expected != queue.generation:
        raise QueueChanged(
            f"{queue.name!r} was recreated, and no longer has generation {expected!r}"
        )
    if not discard_messages:
        counts = dict((yield Statement(COUNT_UP_TO_LIMIT, (queue.id,) * len(IN_STATE))))
        # `IN_STATE` splits active messages into two index ranges, "active" and "aside".
        counts["active"] += counts.pop("aside")
        if descriptions := [
            _describe_count(state, number) for state, number in counts.items() if number
        ]:
            raise QueueNotEmpty(f"{queue.name!r} still holds messages: {', '.join(descriptions)}")
    yield from discard(queue)


def discard(queue: Queue) -> Steps[None]:
    """Marks a queue as deleted, which frees its name immediately. Maintenance deletes its rows
    later, in chunks."""
    now: int = yield NOW
    yield Statement(UNLOCK, (queue.id,))
    yield Statement(MARK_DELETED, (now, queue.id))
    yield from schedules.forget(queue.name)
    yield Changed(queue.name)
    yield Gone(queue.id, queue.name)


def _describe_count(state: str, number: int) -> str:
    amount = f"more than {_COUNT_LIMIT}" if number > _COUNT_LIMIT else number
    return f"{amount} {state} ({_HOW_TO_EMPTY[state]})"


@operation(reads=True)
def list_queues() -> Steps[list[QueueInfo]]:
    """Returns all queues and backing queues, sorted by the bytes of their names."""
    rows = yield Statement(SELECT_QUEUES)
    return [
        QueueInfo(
            name=queue.name,
            kind=queue.kind,
            generation=queue.generation,
            config=queue.config,
            paused=queue.paused,
        )
        for queue in map(queue_from_row, rows)
    ]
