"""Collects the records that a job with `keep_logs` logs in its thread or asyncio task."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from contextvars import ContextVar, Token
from typing import Final

from mqlite.receiver.execution import log_filters
from mqlite.receiver.state import Batch
from mqlite.runtime.locks import new_lock
from mqlite.runtime.safe_logging import SafeFormatter
from mqlite.types.activity import MAX_LOG_BYTES

_batch: Final[ContextVar[Batch | None]] = ContextVar("mqlite kept logs", default=None)
_formatter: Final = SafeFormatter(
    "%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s", "%Y-%m-%dT%H:%M:%S"
)
_formatter.converter = time.gmtime
_install_lock: Final = new_lock()
_is_installed = False


def start(batch: Batch) -> Token[Batch | None] | None:
    """Starts collecting if the job keeps logs. Pass a result other than None to `stop`."""
    route = batch.claims[0].route
    if not (route and route.keep_logs and batch.lane.settings.tracebacks):
        return None
    _install()
    return _batch.set(batch)


def stop(token: Token[Batch | None]) -> None:
    with suppress(ValueError):  # The garbage collector closes a coroutine in another context.
        _batch.reset(token)


def _install() -> None:
    """Patches `logging`. A handler would miss loggers that do not propagate, be removed by
    `dictConfig`, and turn `basicConfig` off."""
    global _is_installed
    with _install_lock:
        if _is_installed:
            return
        _is_installed = True
        log_filters.install()
        call_handlers = logging.Logger.callHandlers

        def call_handlers_and_keep(self: logging.Logger, record: logging.LogRecord) -> None:
            batch = _batch.get()
            if batch is None or self.name.partition(".")[0] == "mqlite":
                call_handlers(self, record)
                return
            with log_filters.noting_applied(record) as applied:
                call_handlers(self, record)
            _keep(batch, self, record, applied)

        logging.Logger.callHandlers = call_handlers_and_keep  # type: ignore[method-assign]


def _keep(
    batch: Batch, logger: logging.Logger, record: logging.LogRecord, applied: set[int]
) -> None:
    token = _batch.set(None)  # A `__str__` or a finalizer may log in turn.
    try:
        try:
            record = log_filters.apply_remaining(logger, record, applied)
        except Exception as error:  # The record may still hold what that filter removes.
            text = f"<not kept, because filtering it raised {type(error).__name__}>"
            record = logging.LogRecord(record.name, record.levelno, "", 0, text, None, None)
        with suppress(Exception):  # The handlers have reported a record that cannot be formatted.
            line = f"{_formatter.format(record)}\n"
            batch.add_log(line.encode(errors="replace")[-MAX_LOG_BYTES:])
    finally:
        _batch.reset(token)
