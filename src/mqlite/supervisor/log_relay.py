"""Passes the supervisor's log records to a child, because only children have the application's
logging configuration.

The supervisor logs most when children hang or die, so nothing here blocks. A record that a child
does not acknowledge is offered to another child, and is finally written to standard error.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from mqlite.clock import SystemClock
from mqlite.receiver.job_log_attributes import JOB_LOG_ATTRIBUTES
from mqlite.runtime.locks import new_rlock
from mqlite.supervisor import protocol
from mqlite.supervisor.children import ChildHandle

_RESPONSE_MS: Final = 1000
"""How long a child has to acknowledge an *offer*, which is a list of records that was sent to
it."""
_HOLD_MS: Final = 10_000
"""How long a record waits for a child, such as the replacement of one that has crashed."""
_SHORT_HOLD_MS: Final = 250
"""How long a record waits at most after a child has failed to start."""
_MAX_OFFERED: Final = 200
"""The maximum number of records in one offer."""
_MAX_HELD: Final = 10_000
"""If more records than this are waiting, the oldest go to the fallback handler."""
_COPIED_ATTRIBUTES: Final = (
    "created",
    "msecs",
    "process",
    "thread",
    "threadName",
    *JOB_LOG_ATTRIBUTES,
)

_now: Final = SystemClock().elapsed
_formatter: Final = logging.Formatter()


class _HeldRecord:
    """A record that waits for a child. At the time `until`, it goes to the fallback handler
    instead."""

    def __init__(self, record: logging.LogRecord) -> None:
        self.record = record
        self.until = _now() + _HOLD_MS
        self.written = False
        """Whether a child has acknowledged writing the record."""
        self.fields = _fields_of(record)


class LogRelay(logging.Handler):
    """A thread-safe log handler that holds records until `offer_held_records` finds a child for them.

    The callbacks in `wakers` are called when a record arrives and none was held.
    """

    def __init__(self, fallback: logging.Handler) -> None:
        super().__init__()
        self.wakers: list[Callable[[], object]] = []
        self._fallback = fallback
        self._held: deque[_HeldRecord] = deque()
        self._offers_lock = new_rlock()
        self._offers: dict[ChildHandle, list[_HeldRecord]] = {}
        """The records that each child has not acknowledged yet. A child gets no new offer until it
        has acknowledged the last."""
        self._awaited_child: ChildHandle | None = None
        """The child that has the latest offer. No other offer is made before `_awaited_until`."""
        self._awaited_until = 0

    @property
    def has_held_records(self) -> bool:
        return bool(self._held)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._held.append(_HeldRecord(record))
        except Exception:
            self.handleError(record)
        if len(self._held) == 1:
            for wake in self.wakers:
                wake()

    def offer_held_records(self, children: Iterable[ChildHandle], now: int) -> None:
        """Offers the oldest records to the first of these children that can take them. Only one
        offer is awaited at a time, which preserves the order."""
        if not self._held:
            return
        with self._offers_lock:
            if now < self._awaited_until:
                return
            while self._held and (self._held[0].until <= now or len(self._held) > _MAX_HELD):
                self._write_to_fallback(self._held.popleft())
            child = next(filter(self._can_take, children), None)
            if child is not None and self._held:
                offer = self._offers[child] = [*islice(self._held.copy(), _MAX_OFFERED)]
                self._awaited_child, self._awaited_until = child, now + _RESPONSE_MS
                child.send(protocol.LogRecords([e.fields for e in offer], self._awaited_until))

    def _can_take(self, child: ChildHandle) -> bool:
        ready = child.hello is not None and child.connected
        return ready and not (child.is_exiting_or_killed or child in self._offers)

    def needs_child(self, child: ChildHandle, now: int, *, is_last_child: bool) -> bool:
        """Returns whether the child must stay alive to write records. `is_last_child` means that no other
        child will replace this one."""
        if is_last_child and self._held and self._can_take(child):
            return True
        return child is self._awaited_child and now < self._awaited_until

    def record_acknowledgement(self, child: ChildHandle, written: int) -> None:
        """Notes that the child has written the first `written` records of its offer. The others
        stay held for another offer. The caller passes 0 for a child that has ended."""
        with self._offers_lock:
            for each in self._offers.pop(child, [])[:written]:
                each.written = True
            while self._held and self._held[0].written:
                self._held.popleft()
            if child is self._awaited_child:
                self._awaited_child, self._awaited_until = None, 0

    def shorten_hold(self, now: int) -> None:
        """Shortens the wait of the held records, because a child failed to start and no replacement
        is expected soon."""
        for each in self._held.copy():
            each.until = min(each.until, now + _SHORT_HOLD_MS)

    def close(self) -> None:
        with self._offers_lock:
            while self._held:
                self._write_to_fallback(self._held.popleft())
        super().close()

    def _write_to_fallback(self, held: _HeldRecord) -> None:
        if not held.written:
            self._fallback.handle(held.record)


def _fields_of(record: logging.LogRecord) -> protocol.RecordFields:
    trace = record.exc_text
    if record.exc_info and not trace:
        trace = _formatter.formatException(record.exc_info)
    copied = {
        name: _serializable(vars(record)[name])
        for name in _COPIED_ATTRIBUTES
        if name in vars(record)
    }
    return protocol.RecordFields(
        record.name,
        record.levelno,
        _serializable(record.pathname),
        record.lineno,
        record.funcName,
        _serializable(record.getMessage()),
        copied | {"exc_text": _serializable(trace)},
    )


def _serializable(value: Any) -> Any:
    """Returns None or a number unchanged, and anything else as a string that is valid in UTF-8."""
    if value is None or isinstance(value, int | float):
        return value
    return str(value).encode(errors="backslashreplace").decode()


def log_relayed_records(offer: protocol.LogRecords) -> int:
    """Runs in a child: logs the records until the offer expires, and returns how many it logged."""
    for written, each in enumerate(offer.records):
        if _now() >= offer.until:
            return written
        logger = logging.getLogger(each.logger)
        with suppress(Exception):  # a filter or handler of the application may raise
            if logger.isEnabledFor(each.level):
                record = logger.makeRecord(
                    each.logger,
                    each.level,
                    each.path,
                    each.line,
                    each.text,
                    (),
                    None,
                    each.function,
                )
                vars(record).update(each.attributes)
                logger.handle(record)
    return len(offer.records)
