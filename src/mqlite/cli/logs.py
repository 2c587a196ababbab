"""Configures the log of a broker or worker: its stream, level and format."""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from mqlite.broker.requestlog import LOGGER, LineFormatter, RequestRecord
from mqlite.receiver.job_log_attributes import JOB_LOG_ATTRIBUTES
from mqlite.runtime.quoting import safe_json

_STANDARD_ATTRIBUTES: Final = {
    *vars(logging.LogRecord("", 0, "", 0, "", (), None)),
    *("message", "asctime", "time", "level", "logger"),
    *("color_message", "_logger", "_name", "_from_structlog"),  # internals of uvicorn and structlog
}
"""The attributes of a record that are not shown as `extra` fields."""


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of JSON with `time`, `level`, `msg`, the job's attributes and
    any `extra` fields. A record of the broker's request log can cover several requests, and gets
    one line for each."""

    def format(self, record: logging.LogRecord) -> str:
        requests: list[RequestRecord] | None = getattr(record, "requests", None)
        if requests is not None and record.name == LOGGER.name:
            return "\n".join(map(_request_line, requests))
        message = super().format(record)  # This includes the traceback, if there is one.
        fields = vars(record)
        names = [
            *JOB_LOG_ATTRIBUTES,
            *(name for name in fields if name not in _STANDARD_ATTRIBUTES),
        ]
        extra = {
            _to_encodable(str(name)): _to_encodable(fields[name])
            for name in names
            if name in fields
        }
        return _json_line(
            record.created, record.levelno, _to_encodable(message), logger=record.name, **extra
        )


def _to_encodable(value: Any) -> Any:
    """Converts a value to one that JSON can encode, because the application can attach anything to
    a record."""
    if value is None or type(value) in (int, bool, float):
        return value
    if type(value) in (dict, list, tuple):
        with suppress(TypeError, ValueError, RecursionError, OverflowError):
            return msgspec.Raw(msgspec.json.encode(value, enc_hook=str))
    return str(value).encode(errors="backslashreplace").decode()


def _request_line(request: RequestRecord) -> str:
    # `notes` is a flat sequence of alternating keys and values.
    notes = dict(zip(request.notes[::2], request.notes[1::2], strict=True))
    summary = {
        "path": request.path,
        "status": request.status,
        "duration_ms": round(request.seconds * 1000, 3),
    }
    return _json_line(
        request.time, request.level, "request", **summary, **{str(k): v for k, v in notes.items()}
    )


def _json_line(seconds: float, level: int, message: str, /, **extra_fields: Any) -> str:
    time = datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")
    entry = {"time": time, "level": logging.getLevelName(level), "msg": message, **extra_fields}
    return safe_json(msgspec.json.encode(entry))


def configure_logging(
    *, stdout: bool = False, level: str = "info", log_format: str = "text"
) -> None:
    """Sets up logging for the process. `log_format` is "text" or "json"."""
    stream = sys.stdout if stdout else sys.stderr
    handler = logging.StreamHandler(stream)
    handler.setFormatter(
        JsonFormatter() if log_format == "json" else LineFormatter(color=stream.isatty())
    )
    logging.basicConfig(level=level.upper(), handlers=[handler])
