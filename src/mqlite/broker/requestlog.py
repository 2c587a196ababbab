"""The request log: one structured record per request, written in batches.

Calling `logging` for each request would cost a third of the broker's throughput. So records are
collected, and a separate thread passes them to `logging` within 100 ms; a slow log handler then
delays no request. A record never contains a body, a property or a credential.
"""

from __future__ import annotations

import json
import logging
import re
import threading
import time
import weakref
from collections import deque
from functools import cache, lru_cache
from itertools import groupby
from operator import attrgetter
from typing import Final

import msgspec

from mqlite.runtime.safe_logging import SafeFormatter

LOGGER: Final = logging.getLogger("mqlite.requests")
_DELAY_SECONDS: Final = 0.1
_MAX_PENDING: Final = 20_000
"""While this many records are waiting to be written, further ones are dropped."""
_MAX_VALUE_LENGTH: Final = 256
_NEEDS_NO_QUOTES: Final = re.compile(r"[\w./:@*+~-]+", re.ASCII)

LogFields = tuple[str | int, ...]
"""Details of a request for the log, as alternating names and values."""


class RequestRecord(msgspec.Struct, frozen=True, gc=False):
    """One finished request. `time` is in epoch seconds, and `path` omits the API's prefix. `notes`
    holds the `fields` that were passed to `RequestLog.add`, and `seconds` is the duration."""

    time: float
    level: int
    path: str
    status: int
    notes: LogFields
    seconds: float

    def __str__(self) -> str:
        return str(LogBatch([self]))


class LogBatch(list[RequestRecord]):
    """Records of the same level. Its string form has one line for each."""

    def __str__(self) -> str:
        return "\n".join(self.lines())

    def lines(self) -> list[str]:
        """Returns one line per record. A busy broker's lines mostly differ only in the duration, so
        the part before the duration is formatted once and reused."""
        describe = cache(_describe)
        return [
            f"{describe(entry.path, entry.status, entry.notes)}"
            f" dur={format_go_duration(entry.seconds)}"
            for entry in self
        ]


class RequestLog:
    """Collects records. Safe to use from several threads and event loops."""

    def __init__(self, *, max_pending: int = _MAX_PENDING) -> None:
        self._max_pending = max_pending
        self._pending: deque[RequestRecord] = deque()
        self._timer_running = False
        self._dropped = 0
        # Write the remaining records when the log is freed or the program exits.
        weakref.finalize(self, _write_records, self._pending)

    def add(self, path: str, status: int, fields: LogFields, seconds: float, quiet: bool) -> None:
        """Adds a record. `quiet` logs a routine success, such as an empty poll, at DEBUG level."""
        level = logging.INFO if status < 400 and not quiet else _level_for_error_or_quiet(status)
        if not LOGGER.isEnabledFor(level):
            return
        if len(self._pending) >= self._max_pending:
            self._dropped += 1
            return
        self._pending.append(RequestRecord(time.time(), level, path, status, fields, seconds))
        if not self._timer_running:
            self._arm()

    def flush(self) -> None:
        _write_records(self._pending)
        dropped, self._dropped = self._dropped, 0
        if dropped:
            LOGGER.warning("%d request records were dropped: the log could not keep up", dropped)

    def _arm(self) -> None:
        """Starts the timer that writes the pending records."""
        self._timer_running = True
        timer = threading.Timer(_DELAY_SECONDS, self._on_timer)
        timer.daemon = True
        try:
            timer.start()
        except RuntimeError:  # No thread can be started now; the next record retries.
            self._timer_running = False

    def _on_timer(self) -> None:
        try:
            self.flush()
        finally:  # Keep logging even if a log handler raised.
            self._timer_running = False
            if self._pending:
                self._arm()


class LineFormatter(SafeFormatter):
    """Formats log lines with millisecond timestamps, and each request of a batch on its own
    line."""

    _COLORS: Final = {
        logging.DEBUG: "\x1b[2m",
        logging.WARNING: "\x1b[33m",
        logging.ERROR: "\x1b[31m",
        logging.CRITICAL: "\x1b[31m",
    }

    def __init__(self, *, color: bool = False) -> None:
        super().__init__()
        self._color = color

    def format(self, record: logging.LogRecord) -> str:
        # `_write_records` attaches its batch to the `logging` record as the attribute `requests`.
        requests: LogBatch | None = getattr(record, "requests", None)
        if requests is None:
            times, texts = [record.created], [super().format(record)]
        else:
            times, texts = [entry.time for entry in requests], requests.lines()
        level = f"{logging.getLevelName(record.levelno):<7}"
        color = self._COLORS.get(record.levelno, "") if self._color else ""
        end = "\x1b[0m" if color else ""
        return "\n".join(
            [
                f"{color}{_timestamp_text(int(at * 1000))} {level} {text}{end}"
                for at, text in zip(times, texts, strict=True)
            ]
        )


def format_go_duration(seconds: float) -> str:
    """Formats a duration as Go does, rounded to microseconds: `350µs`, `1.234ms`, `2.5s`,
    `1m0.5s`."""
    micros = round(seconds * 1_000_000)
    if micros < 1000:
        return f"{micros}µs" if micros else "0s"
    if micros < 1_000_000:
        return f"{micros / 1000:.6g}ms"
    minutes, rest = divmod(micros, 60_000_000)
    text = f"{rest / 1_000_000:.6f}".rstrip("0").rstrip(".")
    return f"{minutes}m{text}s" if minutes else f"{text}s"


def _level_for_error_or_quiet(status: int) -> int:
    """Returns the log level for an error or a quiet success."""
    if status >= 500:
        return logging.ERROR
    return logging.WARNING if status >= 400 else logging.DEBUG


def _describe(path: str, status: int, fields: LogFields) -> str:
    text = f"{_quoted(path)} status={status}"
    for name, value in zip(fields[::2], fields[1::2], strict=True):
        text += f" {name}={_quoted(value) if isinstance(value, str) else value}"
    return text


def _quoted(value: str) -> str:
    """Shortens a value, and quotes it if it has special characters, so that a client cannot forge a
    log line."""
    if len(value) > _MAX_VALUE_LENGTH:
        value = value[:_MAX_VALUE_LENGTH] + "…"
    return value if _NEEDS_NO_QUOTES.fullmatch(value) else json.dumps(value)


@lru_cache(maxsize=2)
def _timestamp_text(millis: int) -> str:
    return f"{_seconds_text(millis // 1000)}.{millis % 1000:03}"


@lru_cache(maxsize=2)
def _seconds_text(seconds: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))


def _write_records(pending: deque[RequestRecord]) -> None:
    """Empties `pending`, and logs each run of records with the same level as one `LogBatch`."""
    # Pop the records one at a time, because other threads may be adding or popping them too.
    drained: list[RequestRecord] = []
    try:
        while True:
            drained.append(pending.popleft())
    except IndexError:
        pass
    for level, records in groupby(drained, key=attrgetter("level")):
        batch = LogBatch(records)
        LOGGER.log(level, "%s", batch, extra={"requests": batch})
