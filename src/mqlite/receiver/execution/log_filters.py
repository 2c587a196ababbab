"""Applies the changes of the application's log filters to a record that a job keeps.

`logging` skips a filter if the record is below its handler's level or another filter has refused
it, and a `QueueListener` filters only a copy. The kept record needs their redactions all the same.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from itertools import chain
from typing import Any, Final

_applied: Final[ContextVar[tuple[logging.LogRecord, set[int]] | None]] = ContextVar(
    "mqlite applied filters", default=None
)
_TRACEBACK: Final = "Traceback (most recent call last):\n"


def install() -> None:
    """Makes handlers note which filters they run, so that none changes a record twice."""
    run_filters = logging.Handler.filter

    def run_and_note_filters(self: logging.Handler, record: logging.LogRecord) -> Any:
        noting = _applied.get()
        if noting is None or not self.filters:
            return run_filters(self, record)
        original, applied = noting
        result = None
        for each in self.filters:
            result = _run_filter(each, record)
            record = result if isinstance(result, logging.LogRecord) else record
            if record is original:
                applied.add(id(each))
            if not result:
                break
        return result

    logging.Handler.filter = run_and_note_filters  # type: ignore[method-assign, assignment]


@contextmanager
def noting_applied(record: logging.LogRecord) -> Generator[set[int]]:
    """Collects the ids of the filters that have had their effect on this record."""
    applied: set[int] = set()
    token = _applied.set((record, applied))
    try:
        yield applied
    finally:
        _applied.reset(token)


def apply_remaining(
    logger: logging.Logger, record: logging.LogRecord, applied: set[int]
) -> logging.LogRecord:
    """Returns a copy of the record, as all other filters change it. Raises their exceptions."""
    record = copy(record)
    record.args = copy(record.args)
    handlers = _with_targets(_handlers_of(logger))
    record = _apply(handlers, record, applied)
    queued: list[logging.Handler] = []
    for handler in chain(handlers, queued):  # A listener's handler may feed another queue.
        queued += [
            each for each in _with_targets(_handlers_behind_queue(handler)) if each not in queued
        ]
    if any(map(_filters_of, queued)):
        # These filters expect what a `QueueHandler` sends: one text, with the traceback in it.
        record.msg = record.message = logging.Formatter().format(record)
        had_traceback = bool(record.exc_text)
        record.args = record.exc_info = record.exc_text = record.stack_info = None
        record = _apply(queued, record, set())
        message, found, traceback = record.getMessage().partition(f"\n{_TRACEBACK}")
        if had_traceback and found:
            record.msg, record.args, record.exc_text = message, None, _TRACEBACK + traceback
    return record


def _apply(handlers: list[Any], record: logging.LogRecord, applied: set[int]) -> logging.LogRecord:
    for handler in handlers:
        for each in _filters_of(handler):
            if id(each) not in applied:
                applied.add(id(each))
                result = _run_filter(_with_own_state(each), record)
                record = result if isinstance(result, logging.LogRecord) else record
    return record


def _filters_of(handler: logging.Handler) -> list[Any]:
    has_own_method = type(handler).filter is not logging.Handler.filter
    return [*handler.filters, *[handler] * has_own_method]


def _run_filter(log_filter: Any, record: logging.LogRecord) -> Any:
    """Leaves it to `logging` what a filter's result means, which has changed in Python 3.12."""
    filterer = logging.Filterer()
    filterer.addFilter(log_filter)
    return filterer.filter(record)


def _with_own_state(log_filter: Any) -> Any:
    """Keeps a filter that counts records or drops duplicates from remembering the extra call."""
    if not isinstance(log_filter, logging.Filter):
        return log_filter
    other = copy(log_filter)
    for name, value in vars(log_filter).items():
        if isinstance(value, list | dict | set | deque):
            vars(other)[name] = copy(value)
    return other


def _handlers_of(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    while logger:
        yield from logger.handlers
        logger = logger.parent if logger.propagate else None


def _with_targets(handlers: Iterable[logging.Handler]) -> list[logging.Handler]:
    """Adds the handlers to which a `MemoryHandler` passes its records later."""
    found = [*handlers]
    for handler in found:
        target = getattr(handler, "target", None)
        if isinstance(target, logging.Handler) and target not in found:
            found.append(target)
    return found


def _handlers_behind_queue(handler: Any) -> list[logging.Handler]:
    if not (hasattr(handler, "queue") and hasattr(handler, "enqueue")):
        return []
    # Only `dictConfig` links a handler to its listener, but the listener's thread runs its method.
    targets = (getattr(thread, "_target", None) for thread in threading.enumerate())
    owners = (getattr(target, "__self__", None) for target in targets)
    for listener in (getattr(handler, "listener", None), *owners):
        if getattr(listener, "queue", None) is handler.queue:
            return [*getattr(listener, "handlers", ())]
    # The listener runs in the parent process, or not yet. Its handlers belong to no logger.
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    attached = [each for logger in loggers for each in getattr(logger, "handlers", ())]
    existing = (reference() for reference in [*vars(logging)["_handlerList"]])
    return [each for each in existing if each and each not in attached]
