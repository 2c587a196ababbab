"""Adds the current job's id, task, queue and attempt number to log records, as attributes.

mqlite's own records get them through `log_extra_for`. The records that the application logs while
it runs a job get them only after `annotate_all_records`.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any, Final

from mqlite.api.messages import BaseMessage
from mqlite.types.jobs import PARENT_PROPERTY

JOB_LOG_ATTRIBUTES: Final = ("job_id", "task", "queue", "attempt", "parent_id")

_EXTRA_KEY: Final = "mqlite_job"
_current_job_attributes: Final[ContextVar[dict[str, Any] | None]] = ContextVar(
    "mqlite job", default=None
)
_annotates_all_records = False
"""Whether `annotate_all_records` has been called."""


def _job_attributes(message: BaseMessage) -> dict[str, Any]:
    attributes = {
        "job_id": message.job_id,
        "task": message.subject,
        "queue": message.queue,
        "attempt": message.failure_count + 1,
    }
    if PARENT_PROPERTY in message.properties:
        attributes["parent_id"] = message.properties[PARENT_PROPERTY]
    return attributes


def log_extra_for(message: BaseMessage) -> dict[str, Any]:
    """Returns the `extra` for a log record about this message. The logger needs the filter
    `expand_job_attributes`."""
    return {_EXTRA_KEY: _job_attributes(message)}


def expand_job_attributes(record: logging.LogRecord) -> bool:
    """A logging filter that turns the result of `log_extra_for` into attributes of the record.

    Passing them directly in `extra` would raise if a record factory had already set one of the
    names.
    """
    vars(record).update(vars(record).pop(_EXTRA_KEY, ()))
    return True


def set_current_job(messages: Sequence[BaseMessage]) -> None:
    """Remembers the running job for later log records. Call it in the thread or asyncio task that
    runs the job."""
    if _annotates_all_records:
        first = messages[0]
        _current_job_attributes.set(
            _job_attributes(first) if len(messages) == 1 else {"queue": first.queue}
        )


def annotate_all_records() -> None:
    """Adds the job's attributes to every record that is logged during a job, unless the record
    already has them.

    This patches `logging` for the whole process, so only `mqlite worker` calls it. A record factory
    is not suitable, because the application could then no longer use these names in `extra`.
    """
    global _annotates_all_records
    if _annotates_all_records:
        return
    _annotates_all_records = True
    original_make_record = logging.Logger.makeRecord

    def make_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = original_make_record(*args, **kwargs)
        for name, value in (_current_job_attributes.get() or {}).items():
            vars(record).setdefault(name, value)
        return record

    logging.Logger.makeRecord = make_record  # type: ignore[method-assign]
