"""Describes the exception that made a message handler fail.

mqlite stores the exception's type, location and traceback, so that users can see later why the
handler failed. The traceback has source lines, but not the values of local variables.
"""

from __future__ import annotations

import os
import sysconfig
from functools import cache
from traceback import format_exception, walk_tb
from types import FrameType
from typing import Final, NamedTuple

from mqlite.receiver.outcomes import Abandon, HandlerResult, InvalidPayload, Outcome, Reject
from mqlite.receiver.reports import error_type_name
from mqlite.runtime.secret_texts import mask
from mqlite.types.activity import MAX_TRACEBACK_BYTES

_HEAD_BYTES: Final = MAX_TRACEBACK_BYTES // 4
"""How much of the start of a truncated traceback is kept. The rest comes from its end."""
_HALF_LINE_CHARS: Final = 500
"""An overlong line in a traceback keeps this many characters of its start, and as many of its
end."""
_REEXPORTED_MODULES: Final = ("mqlite.errors", "mqlite.receiver.outcomes")
"""Users import the exceptions of these modules from `mqlite`, so they are shown as
`mqlite.Name`."""
_TRUNCATION_MARK: Final = "\n[... truncated ...]\n"
_PACKAGE_FOLDERS: Final = (f"{os.sep}site-packages{os.sep}", f"{os.sep}dist-packages{os.sep}")


class ExceptionDetails(NamedTuple):
    """The details of an exception, as they are stored. `traceback` may be empty."""

    error_type: str
    location: str
    traceback: str


def describe_failure(result: HandlerResult, *, with_traceback: bool) -> ExceptionDetails | None:
    """Returns the details of a handler's failure, or None if there is nothing to describe.

    `result` is either an ordinary exception or an `Outcome`.

    - For an ordinary exception, this function describes that exception.
    - The outcomes `Abandon` (retry later) and `Reject` (give up) report a failure. If the handler
      raised the outcome because of another exception, this function describes the other exception.
      Otherwise it describes the outcome itself, or returns None if the handler only returned it.
    - Other outcomes do not report a failure, so this function returns None.
    """
    error: BaseException = result
    if isinstance(result, Outcome):
        # `InvalidPayload` is a `Reject`, but it comes from mqlite and not from the handler.
        if not isinstance(result, Abandon | Reject) or isinstance(result, InvalidPayload):
            return None
        # Follow the cause twice. If a task raises `Abandon` while handling a KeyError,
        # `mqlite.tasks` raises a new outcome in its place. The chain is then: new outcome,
        # `Abandon`, KeyError.
        error = _cause_of(_cause_of(result))
        if not location_of(error):  # the application's code did not raise it
            return None
    outer_error = error
    # For an exception group with one member, take the type and location from that member, but show
    # the traceback of the whole group.
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    text = _format_traceback(outer_error) if with_traceback and outer_error.__traceback__ else ""
    return ExceptionDetails(
        _replace_surrogates(_type_name(error)), _replace_surrogates(location_of(error)), text
    )


def describe_stack(carrier: BaseException, *, with_traceback: bool) -> ExceptionDetails:
    """Describes a running handler, whose frames are the traceback of `carrier`."""
    lines = _format_traceback(carrier).splitlines(keepends=True) if with_traceback else []
    # The first line is a heading, and the last names the exception.
    return ExceptionDetails("", _replace_surrogates(location_of(carrier)), "".join(lines[1:-1]))


def _cause_of(error: BaseException) -> BaseException:
    """Returns the exception that caused the outcome `error`. Returns `error` itself if it has no
    cause or is not an outcome."""
    if not isinstance(error, Outcome):
        return error
    # `raise ... from None` hides the previous exception. If that exception is an outcome too, use
    # it anyway, because it may lead to the real cause.
    context_is_hidden = error.__suppress_context__ and not isinstance(error.__context__, Outcome)
    context = None if context_is_hidden else error.__context__
    return error.__cause__ or context or error


def _type_name(error: BaseException) -> str:
    if type(error) is Abandon:
        return "mqlite.Retry"  # Of the class's two names, this one says what happens next.
    if type(error).__module__ in _REEXPORTED_MODULES:
        return f"mqlite.{type(error).__qualname__}"
    return error_type_name(error)


def _top_level_package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


@cache
def is_library(file: str) -> bool:
    is_stdlib_or_generated = file.startswith((sysconfig.get_path("stdlib"), "<"))
    return is_stdlib_or_generated or any(folder in file for folder in _PACKAGE_FOLDERS)


def location_of(error: BaseException) -> str:
    """Returns where the application's code raised the error, as in "shop/tasks.py:12 in charge".
    Returns "" if the traceback has no frames outside mqlite.

    If a library raised the error, the location is the application's call to the library. Otherwise
    unrelated failures would share one location inside the library.
    """
    frames = [
        (frame, line)
        for frame, line in walk_tb(error.__traceback__)
        if _top_level_package(frame) != "mqlite"
    ]
    if not frames:
        return ""
    app_frames = [
        (frame, line) for frame, line in frames if not is_library(frame.f_code.co_filename)
    ]
    if not app_frames:
        # Every frame looks like library code, as when the application is installed as a package.
        # The outermost frame is the handler's, so treat its package as the application.
        handler_package = _top_level_package(frames[0][0])
        app_frames = [
            (frame, line) for frame, line in frames if _top_level_package(frame) == handler_package
        ]
    frame, line = app_frames[-1]
    # Shorten the path to the part that matches the module's name, such as "shop/tasks.py".
    parts = frame.f_code.co_filename.replace(os.sep, "/").split("/")
    module_name = str(frame.f_globals.get("__name__", ""))
    is_package = parts[-1] == "__init__.py"  # its path has one more part than its name
    depth = module_name.count(".") + 1 + is_package
    return f"{'/'.join(parts[-depth:])}:{line} in {frame.f_code.co_name}"


def _format_traceback(error: BaseException) -> str:
    """Formats the traceback, without mqlite's own frames that lead up to the handler. An overlong
    line or traceback is shortened by removing its middle."""
    start = error.__traceback__
    while start is not None and start.tb_next and _top_level_package(start.tb_frame) == "mqlite":
        start = start.tb_next
    try:
        lines = mask("".join(format_exception(type(error), error, start))).splitlines(keepends=True)
    except Exception:  # formatting runs the exception's own code
        return ""
    text = "".join(
        line
        if len(line) <= 2 * _HALF_LINE_CHARS
        else f"{line[:_HALF_LINE_CHARS]} ... {line[-_HALF_LINE_CHARS:]}"
        for line in lines
    )
    data = text.encode(errors="replace")
    if len(data) > MAX_TRACEBACK_BYTES:
        tail_bytes = MAX_TRACEBACK_BYTES - _HEAD_BYTES - len(_TRUNCATION_MARK)
        data = data[:_HEAD_BYTES] + _TRUNCATION_MARK.encode() + data[-tail_bytes:]
    return data.decode(errors="ignore")


def _replace_surrogates(text: str) -> str:
    """Replaces lone surrogates, which a file name may contain but the database cannot store."""
    return text.encode(errors="replace").decode()
