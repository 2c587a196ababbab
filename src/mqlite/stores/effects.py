"""Publishes the effects of a committed transaction.

If the store commits a transaction itself, the committing thread publishes the effects directly. If
an application commits on its own SQLite connection, the effects are stored as JSON in the table
`mqlite_effects`, and are published when the store reads them from there.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from msgspec.structs import asdict

from mqlite.clock import Clock
from mqlite.engine.effects import (
    CountMessageEvent,
    Effect,
    FilterFailed,
    MessagesReady,
    QueueDeleted,
    QueuePaused,
    WakeWaiters,
    WorkDue,
)
from mqlite.observation.effects import MessageEventCounter
from mqlite.stores.due_times import MaintenanceDueTimes
from mqlite.stores.waiters import Waiters

_decoder: Final = msgspec.json.Decoder(list[Effect])
_FILTER_LOG_INTERVAL_MS: Final = 60_000
_MAX_LOGGED_FILTERS: Final = 10_000
_REPEATED_FAILURE_NOTE: Final = (
    " since the last such line; if a field may be missing, write ?. after it instead of a dot"
)


def encode(effects: Sequence[Effect]) -> str:
    """Serializes effects for a row of `mqlite_effects`."""
    return msgspec.json.encode(effects).decode()


def decode(text: str | bytes) -> list[Effect]:
    """Parses the output of `encode`. Raises ValueError for any other text."""
    try:
        return _decoder.decode(text)
    except RecursionError:
        raise ValueError("the effects are nested too deeply") from None


class EffectPublisher:
    """Publishes committed effects.

    If `publish` is interrupted, call it again with the same effects: a repeated wake-up is
    harmless, and no event is counted twice.
    """

    def __init__(
        self,
        waiters: Waiters,
        due_times: MaintenanceDueTimes,
        event_counter: MessageEventCounter,
        logger: logging.Logger,
        clock: Clock,
    ) -> None:
        self.count_in_shared_memory: Callable[[CountMessageEvent], None] | None = None
        """An optional function that counts each event in shared memory too, where other processes
        can read the counts."""
        self._waiters = waiters
        self._due_times = due_times
        self._event_counter = event_counter
        self._clock = clock
        self._filter_failures = FilterFailureLog(logger)
        self._events_counted = 0
        """How many events of the current transaction have been counted. Between calls of `publish`
        it is 0, unless the last call was interrupted."""

    def publish(self, effects: Sequence[Effect]) -> None:
        """Publishes the effects of one transaction. `engine/effects.py` describes each kind."""
        events: list[CountMessageEvent] = []
        ready_counts: dict[int, int] = {}
        for effect in effects:
            if type(effect) is CountMessageEvent:
                events.append(effect)
            elif type(effect) is MessagesReady:
                ready_counts[effect.queue_id] = ready_counts.get(effect.queue_id, 0) + effect.count
            elif isinstance(effect, WorkDue):
                self._due_times.record_due_time(effect.kind, effect.at)
            elif isinstance(effect, QueuePaused):
                self._waiters.wake_channel(effect.queue_id)
            elif isinstance(effect, WakeWaiters):
                self._waiters.wake_channel(effect.channel)
            elif isinstance(effect, QueueDeleted):
                self._waiters.wake_channel(effect.queue_id)
                self._event_counter.record_queue_deleted(effect.queue_id, effect.name)
            elif isinstance(effect, FilterFailed):
                self._filter_failures.add(effect, self._clock.now())
        for queue_id, count in ready_counts.items():
            self._waiters.wake_for_new_messages(queue_id, count)
        # After an interrupted call, skip the events that it has already counted.
        for event in events[self._events_counted :]:
            self._event_counter.count_event(event)
            self._events_counted += 1
            if self.count_in_shared_memory is not None:
                self.count_in_shared_memory(event)
        self._events_counted = 0


class FilterFailureLog:
    """Logs a filter's first failure, and then at most one line a minute."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._logged: dict[tuple[str, str], tuple[int, int]] = {}
        """By subscription and filter, the time of the last line and the failures since then."""

    def add(self, failure: FilterFailed, now_ms: int) -> None:
        key = failure.subscription, failure.expr
        logged_at_ms, count = self._logged.get(key, (None, 0))
        count += failure.count
        if logged_at_ms is not None and 0 <= now_ms - logged_at_ms < _FILTER_LOG_INTERVAL_MS:
            self._logged[key] = logged_at_ms, count
            return
        if len(self._logged) >= _MAX_LOGGED_FILTERS:
            self._logged.clear()
        self._logged[key] = now_ms, 0
        fields = asdict(failure) | {"number": count}
        self._logger.error(
            "a filter failed: subscription=%(subscription)r expr=%(expr)r error=%(error)r "
            "messages=%(number)d" + ("" if logged_at_ms is None else _REPEATED_FAILURE_NOTE),
            fields,
            extra={name: fields[name] for name in ("subscription", "expr", "error")},
        )
