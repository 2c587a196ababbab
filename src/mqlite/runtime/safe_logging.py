"""Loggers that replace control characters with spaces, so that user text cannot forge a log line or
control a terminal."""

from __future__ import annotations

import logging
import sys
import time
from contextlib import nullcontext, suppress
from traceback import TracebackException
from typing import TextIO

from mqlite.runtime.quoting import escape_to_one_line
from mqlite.runtime.secret_texts import mask


def get_logger(name: str) -> logging.Logger:
    """Returns the named logger, with a filter that sanitizes its records for all handlers."""
    logger = logging.getLogger(name)
    logger.addFilter(sanitize)
    return logger


class SafeFormatter(logging.Formatter):
    """Sanitizes the records of all loggers, also those of the user's code and of libraries."""

    def format(self, record: logging.LogRecord) -> str:
        sanitize(record)
        return super().format(record)


class _JobFormatter(SafeFormatter):
    """Appends the logger, task and job to lines that a job logs. mqlite's own messages are left
    alone, because they already name the job."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        line = super().formatMessage(record)
        job = getattr(record, "job_id", "")
        if not job or record.name.partition(".")[0] == "mqlite":
            return line
        details = f"logger={record.name} task={getattr(record, 'task', '')} job={job}"
        if parent := getattr(record, "parent_id", ""):
            details += f" parent={parent}"
        return f"{line} [{escape_to_one_line(details)}]"


class LineHandler(logging.StreamHandler[TextIO]):
    """Writes `prefix`, time, level and message to standard error."""

    def __init__(self, prefix: str = "") -> None:
        super().__init__(sys.stderr)
        self.own_formatter = _JobFormatter(f"{prefix}%(asctime)s %(levelname)s %(message)s")
        """The original formatter, so that callers can tell whether it has been replaced."""
        self.setFormatter(self.own_formatter)
        self._prefix = prefix
        self._cached_timestamp = 0, ""
        """The epoch second of the last line, and that second as text."""

    def write_info(self, message: str) -> None:
        """Writes the line of an INFO record without the cost of creating one. It does not flush,
        because standard error is line-buffered."""
        second, ms = divmod(time.time_ns() // 1_000_000, 1000)
        if second != self._cached_timestamp[0]:
            self._cached_timestamp = (
                second,
                time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(second)),
            )
        text = message if message.isprintable() else escape_to_one_line(message)
        with suppress(OSError, ValueError), self.lock or nullcontext():
            self.stream.write(f"{self._prefix}{self._cached_timestamp[1]},{ms:03} INFO {text}\n")


def sanitize(record: logging.LogRecord) -> bool:
    """Puts the record's message, and the text of each exception in its traceback, on one line
    without control characters or secrets. It returns True, so that as a logging filter it drops no
    record."""
    with suppress(Exception):  # If formatting fails, the handler will report that later.
        message = record.getMessage()
        if (masked := mask(message)) != message or not message.isprintable():
            record.msg, record.args = escape_to_one_line(masked), ()
    if record.exc_info and (error := record.exc_info[1]) is not None:
        trace = TracebackException(type(error), error, record.exc_info[2], lookup_lines=False)
        is_changed, has_secret = _escape_exception_texts(trace)
        if is_changed:
            # A formatter uses `exc_text`, if it is set, instead of formatting the traceback.
            record.exc_text = "".join(trace.format()).removesuffix("\n")
        if has_secret:
            record.exc_info = None  # An error monitor would read the exception itself.
    return True


def _escape_exception_texts(trace: TracebackException) -> tuple[bool, bool]:
    """Changes `trace` so that the text of each exception is formatted as one line without control
    characters. This includes causes, contexts and members of exception groups. Returns whether any
    text has changed, and whether one had a secret."""
    changed = has_secret = False
    pending = [trace]
    while pending:
        exception = pending.pop()
        pending += filter(
            None, (exception.__cause__, exception.__context__, *(exception.exceptions or ()))
        )
        text = "".join(exception.format_exception_only()).removesuffix("\n")
        if (masked := mask(text)) != text or not text.isprintable():
            changed, has_secret = True, has_secret or masked != text
            lines = [f"{escape_to_one_line(masked)}\n"]
            # The traceback module has no public way to change the text of an exception. So
            # replace the method that formats the text, on this one object.
            vars(exception)["format_exception_only"] = lambda lines=lines, **_: lines
    return changed, has_secret
