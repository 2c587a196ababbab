"""Reports a receiver's events to the log or to `on_error`, and counts messages by outcome."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec

from mqlite.api.messages import BaseMessage
from mqlite.receiver.job_log_attributes import expand_job_attributes, log_extra_for
from mqlite.runtime.locks import new_lock, new_rlock
from mqlite.runtime.safe_logging import LineHandler, get_logger, sanitize

OnError = Callable[[BaseException, BaseMessage | None], object]

HANDLER_FAILED: Final = "handler failed"

log: Final = get_logger("mqlite.receiver")
# A record about a message is logged with `extra=about(message)`. The filter `expand_job_attributes` turns that
# into attributes of the record that describe the job.
log.addFilter(expand_job_attributes)
_PARENT_LOGGER: Final = logging.getLogger("mqlite")
_OWN_FILTERS: Final = [sanitize, expand_job_attributes]


def _only_handler() -> LineHandler | None:
    """Returns mqlite's own log handler if no other handler, filter or hook would see or change a
    record of `log`; otherwise None."""
    handlers = logging.root.handlers
    if len(handlers) != 1 or type(handler := handlers[0]) is not LineHandler:
        return None
    is_default_setup = (
        not (log.handlers or _PARENT_LOGGER.handlers or handler.filters or handler.level)
        and log.propagate
        and _PARENT_LOGGER.propagate
        and log.filters == _OWN_FILTERS
        and handler.formatter is handler.own_formatter
        and logging.getLogRecordFactory() is logging.LogRecord
        # Error trackers replace `callHandlers` to see every record. A replacement is defined
        # outside the `logging` module, so it has other globals.
        and getattr(logging.Logger.callHandlers, "__globals__", None) is vars(logging)
    )
    return handler if is_default_setup else None


class Counts(msgspec.Struct, frozen=True):
    """The number of messages so far, by outcome.

    - `released`: they were returned to the queue unhandled, without counting the delivery.
    - `lost`: their lease ended before they were settled.
    - `unsettled`: settling failed, so they are redelivered when their lease ends.
    - `canceled`: their job was canceled while the receiver held them.
    """

    completed: int = 0
    abandoned: int = 0
    snoozed: int = 0
    rejected: int = 0
    deferred: int = 0
    released: int = 0
    lost: int = 0
    unsettled: int = 0
    canceled: int = 0


class Reporter:
    """Reports the events of one queue.

    Failures go to `on_error`, one call at a time, or to the log if there is no `on_error`. Other
    events are only logged.
    """

    def __init__(self, queue: str, on_error: OnError | None) -> None:
        self._queue = queue
        self._on_error = on_error
        self._on_error_lock = new_rlock()
        self._counts_lock = new_lock()
        self._counts = dict.fromkeys(Counts.__struct_fields__, 0)

    def report_message_error(self, what: str, error: BaseException, message: BaseMessage) -> None:
        """Reports a failure that concerns one message. `what` describes it, such as "lease
        lost"."""
        # Only a handler's failure is logged with its traceback.
        exc_info_error = error if what == HANDLER_FAILED else None
        self._report(f"{what}: {self._describe(message)}", error, message, exc_info_error)

    def report_queue_error(self, what: str, error: BaseException) -> None:
        """Reports a failure of the whole queue. `what` precedes the queue's name, such as "stopped
        receiving from"."""
        self._report(f"{what} {self._queue!r}", error, None, None)

    def _report(
        self,
        description: str,
        error: BaseException,
        message: BaseMessage | None,
        exc_info_error: BaseException | None,
    ) -> None:
        if not self.call_on_error(error, message):
            self.log(
                logging.WARNING,
                "%s: %s",
                description,
                error,
                exc_info=exc_info_error,
                message=message,
            )

    def call_on_error(self, error: BaseException, message: BaseMessage | None) -> bool:
        """Calls `on_error`, and returns False if there is none."""
        if self._on_error is None:
            return False
        with self._on_error_lock:
            try:
                self._on_error(error, message)
            except BaseException:
                text = "on_error of the receiver of %r failed"
                self.log(logging.ERROR, text, self._queue, exc_info=True, message=message)
        return True

    def log(
        self,
        level: int,
        text: str,
        *values: object,
        exc_info: Any = None,
        message: BaseMessage | None = None,
    ) -> None:
        """Writes a log record, which may concern the queue message `message`. Errors in logging are
        suppressed, so that they cannot end a dispatcher thread."""
        with suppress(Exception):
            extra = None if message is None else log_extra_for(message)
            log.log(level, text, *values, exc_info=exc_info, extra=extra)

    def log_started(self, message: BaseMessage) -> None:
        redelivery = f", delivery {n}" if (n := message.delivery_count) > 1 else ""
        self._log_info(message, f"started {self._describe(message)}{redelivery}")

    def log_ended(self, message: BaseMessage, outcome: str, ms: int) -> None:
        self._log_info(message, f"{outcome} {self._describe(message)} in {ms} ms")

    def _log_info(self, message: BaseMessage, line: str) -> None:
        """Logs a job's start or end.

        Creating a log record takes longer than running a quick job. If only mqlite's own log
        handler would see the record, the line is therefore written directly to that log handler.
        """
        if handler := _only_handler():
            handler.write_info(line)
        else:
            self.log(logging.INFO, "%s", line, message=message)

    def report_canceled(self, message: BaseMessage) -> None:
        self.increment_count("canceled")
        self.log(logging.INFO, "%s was canceled", self._describe(message), message=message)

    def report_dead_letter(self, message: BaseMessage, why: str) -> None:
        text = "job failed: %s: %s" if message.job_id else "dead-lettered %s: %s"
        self.log(logging.WARNING, text, self._describe(message), why, message=message)

    def _describe(self, message: BaseMessage) -> str:
        task = f", {message.subject[:255]!r}" if message.subject else ""
        job = f" (job {message.job_id}{task})" if message.job_id else ""
        return f"message {message.seq_number} of {self._queue!r}{job}"

    def increment_count(self, name: str, number: int = 1) -> None:
        """Adds to the field `name` of the counts."""
        with self._counts_lock:
            self._counts[name] += number

    @property
    def counts(self) -> Counts:
        with self._counts_lock:
            return Counts(**self._counts)
