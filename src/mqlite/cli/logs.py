"""Where the log of a broker goes, from which level, and in which form."""

from __future__ import annotations

import logging
import sys
from datetime import UTC, datetime
from typing import Any

import msgspec

from mqlite.broker.requestlog import LineFormatter, RequestRecord
from mqlite.runtime.quoting import safe_json


class JsonFormatter(logging.Formatter):
    """An object a line, with `time`, `level` and `msg`; a line of its own for every request."""

    def format(self, record: logging.LogRecord) -> str:
        requests: list[RequestRecord] | None = getattr(record, "requests", None)
        if requests is not None:
            return "\n".join(map(_request, requests))
        message = super().format(record)  # with the traceback, if there is one
        return _line(record.created, record.levelno, message, logger=record.name)


def _request(one: RequestRecord) -> str:
    notes = dict(zip(one.notes[::2], one.notes[1::2], strict=True))
    about = {"path": one.path, "status": one.status, "duration_ms": round(one.seconds * 1000, 3)}
    return _line(one.time, one.level, "request", **about, **{str(k): v for k, v in notes.items()})


def _line(seconds: float, level: int, message: str, **more: Any) -> str:
    time = datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")
    said = {"time": time, "level": logging.getLevelName(level), "msg": message, **more}
    return safe_json(msgspec.json.encode(said))


def log_to(*, stdout: bool = False, level: str = "info", form: str = "text") -> None:
    """Set up logging for the process. `form` is text or json."""
    stream = sys.stdout if stdout else sys.stderr
    handler = logging.StreamHandler(stream)
    handler.setFormatter(
        JsonFormatter() if form == "json" else LineFormatter(color=stream.isatty())
    )
    logging.basicConfig(level=level.upper(), handlers=[handler])
    logging.getLogger("uvicorn").setLevel(logging.WARNING)
