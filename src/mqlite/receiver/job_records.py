"""Gives log records the job that they are about, as attributes."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any, Final

from mqlite.api.messages import BaseMessage

ATTRIBUTES: Final = ("job_id", "task", "queue", "attempt")

_ABOUT: Final = "mqlite_job"
_running: Final[ContextVar[dict[str, Any] | None]] = ContextVar("mqlite job", default=None)
_annotating = False


def _attributes(message: BaseMessage) -> dict[str, Any]:
    return {
        "job_id": message.job_id,
        "task": message.subject,
        "queue": message.queue,
        "attempt": message.failure_count + 1,
    }


def about(message: BaseMessage) -> dict[str, Any]:
    """The `extra` of a record about this message, for a logger that has the filter `expand`."""
    return {_ABOUT: _attributes(message)}


def expand(record: logging.LogRecord) -> bool:
    """`extra` cannot set the attributes itself: it raises if a record factory has set one of them."""
    vars(record).update(vars(record).pop(_ABOUT, ()))
    return True


def note_running(messages: Sequence[BaseMessage]) -> None:
    """Call it in the context of their handler."""
    if _annotating:
        first = messages[0]
        _running.set(_attributes(first) if len(messages) == 1 else {"queue": first.queue})


def annotate_all_records() -> None:
    """From now on every record that a handler logs has its job's attributes, unless it has its own.

    This changes `logging` for the process, so only the command calls it. A record factory would not do:
    the application could no longer use these names in `extra`."""
    global _annotating
    if _annotating:
        return
    _annotating, inner = True, logging.Logger.makeRecord

    def make_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = inner(*args, **kwargs)
        for name, value in (_running.get() or {}).items():
            vars(record).setdefault(name, value)
        return record

    logging.Logger.makeRecord = make_record  # type: ignore[method-assign]
