"""Describes a handler's exception for the attempt's record: its type, location and traceback."""

from __future__ import annotations

import os
import sysconfig
from functools import cache
from traceback import format_exception, walk_tb
from types import FrameType
from typing import Final, NamedTuple

from mqlite.receiver.outcomes import Abandon, Decided, InvalidPayload, Outcome, Reject
from mqlite.types.activity import MAX_TRACEBACK_BYTES

_HEAD_BYTES: Final = MAX_TRACEBACK_BYTES // 4
_HALF_LINE: Final = 500
_PUBLIC: Final = ("mqlite.errors", "mqlite.receiver.outcomes")
_GAP: Final = "\n[... truncated ...]\n"
_INSTALLED: Final = (f"{os.sep}site-packages{os.sep}", f"{os.sep}dist-packages{os.sep}")


class Raised(NamedTuple):
    error_type: str
    location: str
    traceback: str


def raised(decided: Decided, *, with_traceback: bool) -> Raised | None:
    """Describes a failure; returns None for any other result.

    For `Abandon` and `Reject`, it describes the exception that they were raised from. The traceback
    has source lines, but no local variables.
    """
    error: BaseException = decided
    if isinstance(decided, Outcome):
        if not isinstance(decided, Abandon | Reject) or isinstance(decided, InvalidPayload):
            return None
        # Twice, because the task layer wraps a task's `Abandon` in another one.
        error = _cause_of(_cause_of(decided))
        if not location_of(error):
            return None
    shown = error
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    text = _formatted(shown) if with_traceback and shown.__traceback__ else ""
    return Raised(_storable(_type_of(error)), _storable(location_of(error)), text)


def _cause_of(error: BaseException) -> BaseException:
    if not isinstance(error, Outcome):
        return error
    hidden = error.__suppress_context__ and not isinstance(error.__context__, Outcome)
    return error.__cause__ or (None if hidden else error.__context__) or error


def _type_of(error: BaseException) -> str:
    kind = type(error)
    module = "mqlite" if kind.__module__ in _PUBLIC else kind.__module__
    return (
        kind.__qualname__ if module in ("builtins", "__main__") else f"{module}.{kind.__qualname__}"
    )


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


@cache
def _is_library(file: str) -> bool:
    standard = file.startswith((sysconfig.get_path("stdlib"), "<"))
    return standard or any(folder in file for folder in _INSTALLED)


def location_of(error: BaseException) -> str:
    """Returns the innermost location in the application's own code.

    Library frames are skipped, because unrelated failures would otherwise share one location.
    """
    frames = [each for each in walk_tb(error.__traceback__) if _package(each[0]) != "mqlite"]
    if not frames:
        return ""
    own = [each for each in frames if not _is_library(each[0].f_code.co_filename)]
    # If the application is itself installed as a package, use the frames of the handler's package.
    frame, line = (own or [each for each in frames if _package(each[0]) == _package(frames[0][0])])[
        -1
    ]
    parts = frame.f_code.co_filename.replace(os.sep, "/").split("/")
    depth = str(frame.f_globals.get("__name__", "")).count(".") + 1 + (parts[-1] == "__init__.py")
    return f"{'/'.join(parts[-depth:])}:{line} in {frame.f_code.co_name}"


def _formatted(error: BaseException) -> str:
    """Formats the traceback from the handler's frame on. A long text is cut in the middle."""
    start = error.__traceback__
    while start is not None and start.tb_next and _package(start.tb_frame) == "mqlite":
        start = start.tb_next
    try:
        lines = "".join(format_exception(type(error), error, start)).splitlines(keepends=True)
    except Exception:  # formatting runs the exception's own code
        return ""
    text = "".join(
        line if len(line) <= 2 * _HALF_LINE else f"{line[:_HALF_LINE]} ... {line[-_HALF_LINE:]}"
        for line in lines
    )
    data = text.encode(errors="replace")
    if len(data) > MAX_TRACEBACK_BYTES:
        tail = MAX_TRACEBACK_BYTES - _HEAD_BYTES - len(_GAP)
        data = data[:_HEAD_BYTES] + _GAP.encode() + data[-tail:]
    return data.decode(errors="ignore")


def _storable(text: str) -> str:
    """Replaces lone surrogates, which a file name may contain but the database cannot store."""
    return text.encode(errors="replace").decode()
