"""Passes the log records of a worker's supervisor process to one of its child processes. Only the
children import the application, so only they have its logging configuration.

The supervisor logs most when children hang or die, so nothing here blocks. The relay holds each
record until a child acknowledges that it has written it. If the child does not do so in time, the
relay offers the record to another child. As a last resort, a fallback handler writes it to standard
error.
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
from mqlite.receiver.reports import TRACED_ATTRIBUTE
from mqlite.runtime.locks import new_rlock
from mqlite.supervisor import protocol
from mqlite.supervisor.children import ChildHandle

_ACK_TIMEOUT_MS: Final = 1000
"""How long a child has to write and acknowledge the records that it was sent."""
_HOLD_MS: Final = 10_000
"""How long a record waits for a child, such as the replacement of one that has crashed."""
_HOLD_AFTER_FAILED_START_MS: Final = 250
_MAX_RECORDS_PER_FRAME: Final = 200
_MAX_HELD_RECORDS: Final = 10_000
"""If more records than this are waiting, the oldest go to the fallback handler."""
_COPIED_ATTRIBUTES: Final = (
    "created",
    "msecs",
    "process",
    "thread",
    "threadName",
    TRACED_ATTRIBUTE,
    *JOB_LOG_ATTRIBUTES,
)

_now_ms: Final = SystemClock().elapsed
_formatter: Final = logging.Formatter()


class _HeldRecord:
    """A record that waits for a child to write it."""

    def __init__(self, record: logging.LogRecord) -> None:
        self.record = record
        self.fallback_at_ms = _now_ms() + _HOLD_MS
        """When the record goes to the fallback handler instead."""
        self.written = False
        """Whether a child has acknowledged writing the record."""
        self.fields = _encode_record(record)


class LogRelay(logging.Handler):
    """A thread-safe log handler that holds records until `offer_held_records` sends them."""

    def __init__(self, fallback: logging.Handler) -> None:
        super().__init__()
        self.wakeup_callbacks: list[Callable[[], object]] = []
        """Called when a record arrives and none was held."""
        self._fallback = fallback
        self._held: deque[_HeldRecord] = deque()
        self._state_lock = new_rlock()
        self._unacknowledged: dict[ChildHandle, list[_HeldRecord]] = {}
        """The records that each child has not acknowledged yet. A child gets no more records until
        it acknowledges these."""
        self._awaited_child: ChildHandle | None = None
        """The child that was sent records last. No other child gets any until this one acknowledges
        them or `_ack_deadline_ms` passes, which preserves their order."""
        self._ack_deadline_ms = 0

    @property
    def has_held_records(self) -> bool:
        return bool(self._held)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._held.append(_HeldRecord(record))
        except Exception:
            self.handleError(record)
        if len(self._held) == 1:
            for wake in self.wakeup_callbacks:
                wake()

    def offer_held_records(self, children: Iterable[ChildHandle], now: int) -> None:
        """Sends the oldest records to the first of these children that can take them. Records that
        have waited too long go to the fallback handler."""
        if not self._held:
            return
        with self._state_lock:
            if now < self._ack_deadline_ms:
                return
            while self._held and (
                self._held[0].fallback_at_ms <= now or len(self._held) > _MAX_HELD_RECORDS
            ):
                self._write_to_fallback(self._held.popleft())
            child = next(filter(self._can_take_records, children), None)
            if child is not None and self._held:
                records = [*islice(self._held.copy(), _MAX_RECORDS_PER_FRAME)]
                self._unacknowledged[child] = records
                self._awaited_child = child
                self._ack_deadline_ms = now + _ACK_TIMEOUT_MS
                fields = [held.fields for held in records]
                child.send(protocol.LogRecords(fields, deadline_ms=self._ack_deadline_ms))

    def _can_take_records(self, child: ChildHandle) -> bool:
        # A child sends its `hello` once it has loaded the application.
        ready = child.hello is not None and child.connected
        return ready and not (child.is_exiting_or_killed or child in self._unacknowledged)

    def needs_child(self, child: ChildHandle, now: int, *, is_last_child: bool) -> bool:
        """Returns whether the child must stay alive to write records. `is_last_child` means that no
        other child will replace this one."""
        if is_last_child and self._held and self._can_take_records(child):
            return True
        return child is self._awaited_child and now < self._ack_deadline_ms

    def record_acknowledgement(self, child: ChildHandle, written_count: int) -> None:
        """Notes that the child has written the first `written_count` of the records that it was
        sent. The others stay held, and are sent again."""
        with self._state_lock:
            for held in self._unacknowledged.pop(child, [])[:written_count]:
                held.written = True
            while self._held and self._held[0].written:
                self._held.popleft()
            if child is self._awaited_child:
                self._awaited_child, self._ack_deadline_ms = None, 0

    def shorten_hold(self, now: int) -> None:
        """Shortens the wait of the held records, because a child failed to start and no replacement
        is expected soon."""
        for held in self._held.copy():
            held.fallback_at_ms = min(held.fallback_at_ms, now + _HOLD_AFTER_FAILED_START_MS)

    def close(self) -> None:
        with self._state_lock:
            while self._held:
                self._write_to_fallback(self._held.popleft())
        super().close()

    def _write_to_fallback(self, held: _HeldRecord) -> None:
        if not held.written:
            self._fallback.handle(held.record)


def _encode_record(record: logging.LogRecord) -> protocol.RecordFields:
    traceback_text = record.exc_text
    if record.exc_info and not traceback_text:
        traceback_text = _formatter.formatException(record.exc_info)
    copied = {
        name: _serializable(vars(record)[name])
        for name in _COPIED_ATTRIBUTES
        if name in vars(record)
    }
    return protocol.RecordFields(
        logger=record.name,
        level=record.levelno,
        path=_serializable(record.pathname),
        line=record.lineno,
        function=record.funcName,
        text=_serializable(record.getMessage()),
        attributes=copied | {"exc_text": _serializable(traceback_text)},
    )


def _serializable(value: Any) -> Any:
    """Returns None or a number unchanged, and anything else as a string that is valid in UTF-8."""
    if value is None or isinstance(value, int | float):
        return value
    return str(value).encode(errors="backslashreplace").decode()


def log_relayed_records(frame: protocol.LogRecords) -> int:
    """Runs in a child: logs the records until the frame's deadline. Returns how many it logged."""
    for written_count, fields in enumerate(frame.records):
        if _now_ms() >= frame.deadline_ms:
            return written_count
        logger = logging.getLogger(fields.logger)
        with suppress(Exception):  # a filter or handler of the application may raise
            if logger.isEnabledFor(fields.level):
                record = logger.makeRecord(
                    fields.logger,
                    fields.level,
                    fields.path,
                    fields.line,
                    fields.text,
                    (),  # args
                    None,  # exc_info
                    fields.function,
                )
                vars(record).update(fields.attributes)
                logger.handle(record)
    return len(frame.records)
