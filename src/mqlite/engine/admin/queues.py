"""Creates, updates, pauses, deletes and lists queues.

A queue of the kind "subscription" is a *backing queue*: it holds the messages of a subscription.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `MARK_SAFE_TO_RETRY` lets the store rerun an operation whose commit has an unknown
outcome. `CatalogChanged(name)` removes that name from the store's cache of queues and topics. `QueuePaused`
and `QueueDeleted` tell waiting receivers that their queue was paused or deleted.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final, Literal, get_args, get_origin

import msgspec

from mqlite.engine.catalog import (
    SELECT_QUEUES,
    SETTING_NAMES,
    Queue,
    Topic,
    queue_from_row,
    require_queue,
)
from mqlite.engine.names import check_choice, check_name, check_range
from mqlite.engine.schedules import schedules
from mqlite.engine.state import fifo, job_limits
from mqlite.engine.state.fifo import INDEX_RANGE_CONDITIONS
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    MARK_SAFE_TO_RETRY,
    CatalogChanged,
    OperationSteps,
    QueueDeleted,
    QueuePaused,
    ResolveName,
    Statement,
    operation,
)
from mqlite.errors import InvalidArgument, NameConflict, QueueChanged, QueueNotEmpty
from mqlite.types.queues import PYTHON_ONLY_SETTINGS, SETTING_TYPES, QueueConfig, QueueInfo

MAX_DURATION_MS: Final = 2**62
"""The longest duration that can be added to a time without overflowing 64 bits."""
_MAX_DELIVERIES: Final = 2**31 - 1

INSERT_QUEUE: Final = Sql.write(f"""
    INSERT INTO mqlite_queues (name, kind, created_at, updated_at, {", ".join(SETTING_NAMES)})
    VALUES (?, ?, ?, ?, {", ".join("?" * len(SETTING_NAMES))})
""")
UPDATE_QUEUE: Final = Sql.write(f"""
    UPDATE mqlite_queues SET updated_at = ?, {", ".join(f"{name} = ?" for name in SETTING_NAMES)}
     WHERE id = ?
""")
SET_PAUSED: Final = Sql.write("UPDATE mqlite_queues SET paused = ?, updated_at = ? WHERE id = ?")
RELEASE_ALL_LEASES: Final = Sql.write("""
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
        for index_range, condition in INDEX_RANGE_CONDITIONS.items()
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

    A setting that is left out is reset to its default. The `PYTHON_ONLY_SETTINGS` keep their values
    instead: Go mqlite does not have them, so its clients always leave them out. Raises
    InvalidArgument naming the setting.
    """
    merged = dict(settings)
    if current is not None:
        for name in PYTHON_ONLY_SETTINGS - merged.keys():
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
            check_range(name, value, -1, MAX_DURATION_MS)
        elif name.endswith("_ms"):
            check_range(name, value, 0, MAX_DURATION_MS)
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
def create_queue(name: str, kind: str, settings: Mapping[str, Any]) -> OperationSteps[None]:
    """Creates a queue, or updates the settings of an existing one of the same kind.

    `settings` are fields of `QueueConfig`. Raises InvalidArgument, NameConflict.
    """
    check_name(name)
    kind = kind or "queue"
    check_choice("kind", kind, ("queue", "subscription"))
    new_config = merge_settings(settings, None)
    yield MARK_SAFE_TO_RETRY
    queue: Queue | Topic | None = yield ResolveName(name)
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
        yield from update_settings(queue, merge_settings(settings, queue.config))


def insert_queue(name: str, kind: str, config: QueueConfig) -> OperationSteps[None]:
    now: int = yield GET_TIME
    yield Statement(INSERT_QUEUE, (name, kind, now, now, *msgspec.structs.astuple(config)))
    yield CatalogChanged(name)


def update_settings(queue: Queue, config: QueueConfig) -> OperationSteps[None]:
    """Replaces a queue's settings. If the queue becomes or stops being `strict_fifo` (one FIFO
    group for all messages), its messages are regrouped."""
    now: int = yield GET_TIME
    yield Statement(UPDATE_QUEUE, (now, *msgspec.structs.astuple(config), queue.id))
    yield CatalogChanged(queue.name)
    strict = config.ordering_mode == "strict_fifo"
    if strict != queue.is_strict_fifo:
        yield from fifo.reassign_lines(queue.id, strict=strict)
        if strict:
            yield from job_limits.check_no_limited_jobs(queue)


@operation()
def set_paused(name: str, paused: bool) -> OperationSteps[None]:
    """Pauses or resumes delivery to receivers; sends and settlements continue. Raises NotFound."""
    yield MARK_SAFE_TO_RETRY
    queue = yield from require_queue(name, "name")
    now: int = yield GET_TIME
    yield Statement(SET_PAUSED, (paused, now, queue.id))
    yield from announce_pause(queue, paused)


def announce_pause(queue: Queue, paused: bool) -> OperationSteps[None]:
    """Notifies the queue's waiting receivers that it, or its topic, was paused or resumed."""
    yield CatalogChanged(queue.name)
    if paused:
        yield QueuePaused(queue.id)
    else:
        yield from fifo.wake_receivers(queue.id)


@operation()
def delete_queue(name: str, expected: str, discard_messages: bool) -> OperationSteps[None]:
    """Deletes a plain queue, if its generation is still the `expected` one. The generation is the
    queue's id as a string, which changes if the queue is deleted and created again.

    Raises InvalidArgument (for a missing generation or a backing queue), NotFound, QueueChanged,
    QueueNotEmpty.
    """
    queue = yield from require_queue(name, "name")
    if queue.kind != "queue":
        raise InvalidArgument(f"{name!r} is a subscription; unsubscribe removes it")
    yield from check_and_mark_deleted(queue, expected, discard_messages)


def check_and_mark_deleted(
    queue: Queue, expected: str, discard_messages: bool
) -> OperationSteps[None]:
    """Calls `mark_deleted` after checking that the queue has the `expected` generation, and that it is
    empty unless `discard_messages` is set."""
    if not expected:
        raise InvalidArgument("generation must be given; list_queues reports it")
    if expected != queue.generation:
        raise QueueChanged(
            f"{queue.name!r} was recreated, and no longer has generation {expected!r}"
        )
    if not discard_messages:
        counts = dict(
            (yield Statement(COUNT_UP_TO_LIMIT, (queue.id,) * len(INDEX_RANGE_CONDITIONS)))
        )
        # `INDEX_RANGE_CONDITIONS` splits active messages into two index ranges, "active" and "aside".
        counts["active"] += counts.pop("aside")
        if descriptions := [
            _describe_count(state, number) for state, number in counts.items() if number
        ]:
            raise QueueNotEmpty(f"{queue.name!r} still holds messages: {', '.join(descriptions)}")
    yield from mark_deleted(queue)


def mark_deleted(queue: Queue) -> OperationSteps[None]:
    """Marks a queue as deleted, which frees its name immediately. Maintenance deletes its rows
    later, in chunks."""
    now: int = yield GET_TIME
    yield Statement(RELEASE_ALL_LEASES, (queue.id,))
    yield Statement(MARK_DELETED, (now, queue.id))
    yield from schedules.delete_schedules_of_target(queue.name)
    yield CatalogChanged(queue.name)
    yield QueueDeleted(queue.id, queue.name)


def _describe_count(state: str, number: int) -> str:
    amount = f"more than {_COUNT_LIMIT}" if number > _COUNT_LIMIT else number
    return f"{amount} {state} ({_HOW_TO_EMPTY[state]})"


@operation(read_only=True)
def list_queues() -> OperationSteps[list[QueueInfo]]:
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
