"""Configures the log of a broker or worker: its stream, level and format."""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from mqlite.broker.requestlog import LOGGER, LineFormatter, RequestRecord
from mqlite.receiver.job_records import ATTRIBUTES
from mqlite.runtime.quoting import safe_json

_NOT_EXTRA: Final = {
    *vars(logging.LogRecord("", 0, "", 0, "", (), None)),
    *("message", "asctime", "time", "level", "logger"),
    *("color_message", "_logger", "_name", "_from_structlog"),  # internals of uvicorn and structlog
}


class JsonFormatter(logging.Formatter):
    """Formats a record as one line of JSON with `time`, `level`, `msg`, the job's attributes and
    any `extra` fields. A batch of request records gets one line for each request."""

    def format(self, record: logging.LogRecord) -> str:
        requests: list[RequestRecord] | None = getattr(record, "requests", None)
        if requests is not None and record.name == LOGGER.name:
            return "\n".join(map(_request, requests))
        message = super().format(record)  # This includes the traceback, if there is one.
        fields = vars(record)
        names = [*ATTRIBUTES, *(name for name in fields if name not in _NOT_EXTRA)]
        extra = {_plain(str(name)): _plain(fields[name]) for name in names if name in fields}
        return _line(record.created, record.levelno, _plain(message), logger=record.name, **extra)


def _plain(value: Any) -> Any:
    """Converts a value to one that JSON can encode, because the application can attach anything to
    a record."""
    if value is None or type(value) in (int, bool, float):
        return value
    if type(value) in (dict, list, tuple):
        with suppress(TypeError, ValueError, RecursionError, OverflowError):
            return msgspec.Raw(msgspec.json.encode(value, enc_hook=str))
    return str(value).encode(errors="backslashreplace").decode()


def _request(one: RequestRecord) -> str:
    notes = dict(zip(one.notes[::2], one.notes[1::2], strict=True))
    about = {"path": one.path, "status": one.status, "duration_ms": round(one.seconds * 1000, 3)}
    return _line(one.time, one.level, "request", **about, **{str(k): v for k, v in notes.items()})


def _line(seconds: float, level: int, message: str, /, **more: Any) -> str:
    time = datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")
    entry = {"time": time, "level": logging.getLevelName(level), "msg": message, **more}
    return safe_json(msgspec.json.encode(entry))


def log_to(*, stdout: bool = False, level: str = "info", form: str = "text") -> None:
    """Set up logging for the process. `form` is text or json."""
    stream = sys.stdout if stdout else sys.stderr
    handler = logging.StreamHandler(stream)
    handler.setFormatter(
        JsonFormatter() if form == "json" else LineFormatter(color=stream.isatty())
    )
    logging.basicConfig(level=level.upper(), handlers=[handler])
    logging.getLogger("uvicorn").setLevel(logging.WARNING)
