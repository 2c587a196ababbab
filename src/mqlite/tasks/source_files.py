"""Notices that a task's source file no longer has the code that the worker has imported."""

from __future__ import annotations

import inspect
import os
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from mqlite.receiver.reports import warn_once_in_worker

if TYPE_CHECKING:
    from mqlite.receiver.deliveries import AnyDelivery

_CHECK_INTERVAL_S: Final = 0.25
_BURST_S: Final = 1.0
"""A busy worker checks a file once in each interval. An idle one saves up the checks of this
period, so that a job which follows an edit closely is checked too."""


class SourceFile:
    """A file as it was when its tasks were declared. Raises OSError if it cannot be read."""

    def __init__(self, path: str) -> None:
        self._path = Path(path)
        self.stamp = _read_stamp(path)
        self._checked_stamp = self.stamp
        self._checksum = zlib.crc32(self._path.read_bytes())
        self._next_check_s = 0.0

    def warn_if_changed(self, message: AnyDelivery) -> None:
        now_s = monotonic()
        if now_s < self._next_check_s:
            return
        self._next_check_s = max(self._next_check_s, now_s - _BURST_S) + _CHECK_INTERVAL_S
        if self._has_new_content() and not self._will_reload():
            warn_once_in_worker(
                message.claim,
                [f"changed source: {self._path} {self._checksum}"],
                f"{self._path} has changed, but this worker still runs the old code; restart the"
                " worker, or during development start it with --reload",
            )

    def _has_new_content(self) -> bool:
        try:
            stamp = _read_stamp(self._path)
            if stamp == self._checked_stamp:
                return False
            checksum = zlib.crc32(self._path.read_bytes())
        except OSError:  # An editor is replacing the file, or a deploy has removed an old release.
            return False
        self._checked_stamp = stamp
        return checksum != self._checksum

    def _will_reload(self) -> bool:
        # `--reload` uses watchfiles, which sets this variable and watches the current directory.
        return "WATCHFILES_CHANGES" in os.environ and self._path.is_relative_to(Path.cwd())


_file_by_path: Final[dict[str, SourceFile]] = {}
_file_by_function: Final[WeakKeyDictionary[Callable[..., Any], SourceFile]] = WeakKeyDictionary()
"""A function keeps the version of the file that it was first seen with. A reloaded module has new
functions."""


def find_source_file(function: Callable[..., Any]) -> SourceFile | None:
    """Returns the file that defines the function. Code from an archive or a prompt has none."""
    function = inspect.unwrap(function)
    while isinstance(function, partial):
        function = inspect.unwrap(function.func)
    function = getattr(function, "__func__", function)
    if not inspect.isfunction(function):
        function = type(function).__call__
    if not inspect.isfunction(function):
        return None
    if function in _file_by_function:
        return _file_by_function[function]
    try:
        path = os.path.abspath(function.__code__.co_filename)
        if path not in _file_by_path or _file_by_path[path].stamp != _read_stamp(path):
            _file_by_path[path] = SourceFile(path)
    except OSError:
        return None
    return _file_by_function.setdefault(function, _file_by_path[path])


def _read_stamp(path: str | Path) -> tuple[int, int, int]:
    status = os.stat(path)
    return status.st_mtime_ns, status.st_size, status.st_ino
