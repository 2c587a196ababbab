"""Publishes the effects of a committed transaction: wake-ups, deadlines and message events.

If the store commits a transaction itself, the committing thread publishes the effects directly. If
an application commits on its own connection, the effects are stored in the table `mqlite_effects`
as JSON, and are published when the store reads them from there.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from msgspec.structs import asdict

from mqlite.engine.steps import Due, Effect, Event, Gone, HeldBack, Ready, Signal, Unrouted
from mqlite.observation.effects import EffectMeter
from mqlite.stores.deadlines import Deadlines
from mqlite.stores.waiters import Waiters

_decoder: Final = msgspec.json.Decoder(list[Effect])


def encode(effects: Sequence[Effect]) -> str:
    """Serializes effects for a row of `mqlite_effects`."""
    return msgspec.json.encode(effects).decode()


def decode(text: str | bytes) -> list[Effect]:
    """Parses the output of `encode`. Raises ValueError for any other text."""
    try:
        return _decoder.decode(text)
    except RecursionError:
        raise ValueError("the effects are nested too deeply") from None


class Publisher:
    """Publishes committed effects.

    A listener's exception is only logged, because the transaction has committed and its caller must
    see success. If `publish` is interrupted, call it again with the same effects: a repeated
    wake-up is harmless, and no event is counted twice.
    """

    def __init__(
        self, waiters: Waiters, deadlines: Deadlines, meter: EffectMeter, logger: logging.Logger
    ) -> None:
        self.listeners: list[Callable[[Sequence[Event]], None]] = []
        self.mirror: Callable[[Event], None] | None = None
        """An optional function that counts each event in shared memory too, where other processes
        can read the counts."""
        self._waiters = waiters
        self._deadlines = deadlines
        self._meter = meter
        self._logger = logger
        self._events_counted = 0
        """How many events of the current transaction have been counted. Between calls of `publish`
        it is 0, unless the last call was interrupted."""

    def publish(self, effects: Sequence[Effect]) -> None:
        """Publishes the effects of one transaction. `engine/steps.py` describes each kind."""
        events: list[Event] = []
        ready_by_queue: dict[int, int] = {}
        for effect in effects:
            if type(effect) is Event:
                events.append(effect)
            elif type(effect) is Ready:
                ready_by_queue[effect.queue_id] = (
                    ready_by_queue.get(effect.queue_id, 0) + effect.number
                )
            elif isinstance(effect, Due):
                self._deadlines.note(effect.kind, effect.at)
            elif isinstance(effect, HeldBack):  # the queue was paused
                self._waiters.wake_all(effect.queue_id)
            elif isinstance(effect, Signal):
                self._waiters.wake_all(effect.channel)
            elif isinstance(effect, Gone):  # the queue was deleted
                self._waiters.wake_all(effect.queue_id)
                self._meter.gone(effect.queue_id, effect.name)
            elif isinstance(effect, Unrouted):  # a subscription's filter failed
                report(self._logger, effect)
        for queue_id, count in ready_by_queue.items():
            self._waiters.ready(queue_id, count)
        if events and self.listeners:
            self._notify_listeners(events)
        # After an interrupted call, skip the events that it has already counted.
        for event in events[self._events_counted :]:
            self._meter.count(event)
            self._events_counted += 1
            if self.mirror is not None:
                self.mirror(event)
        self._events_counted = 0

    def _notify_listeners(self, events: Sequence[Event]) -> None:
        for listener in self.listeners:
            try:
                listener(events)
            except Exception:
                self._logger.exception("a listener for message events failed")


def report(logger: logging.Logger, failure: Unrouted) -> None:
    """Log that a filter has failed."""
    fields = asdict(failure)
    logger.error(
        "a filter failed: subscription=%(subscription)r expr=%(expr)r error=%(error)r "
        "messages=%(number)d",
        fields,
        extra={name: fields[name] for name in ("subscription", "expr", "error")},
    )
