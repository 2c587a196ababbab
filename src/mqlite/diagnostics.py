"""The diagnostic log: failures and recoveries as JSON lines in a separate file.

The file is readable only by its owner, is appended to across restarts, and is synced after each
record. A separate thread writes it, so that a failing disk does not block the code that logs.
"""

from __future__ import annotations

import logging
import os
import queue
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from logging.handlers import QueueHandler, QueueListener
from pathlib import Path
from typing import Any, Final

import msgspec

from mqlite.errors import InvalidArgument
from mqlite.observation.reporting import DIAGNOSTIC_ATTRIBUTE
from mqlite.runtime.quoting import safe_json
from mqlite.stores.sqlite.location import COMPANION_SUFFIXES, parse_location
from mqlite.stores.urls import is_server_url

MAX_BYTES: Final = 4 * 1024 * 1024
ARCHIVES: Final = 3
_MODE: Final = 0o600
_RECORD_PREFIX: Final = b'{"event":'
"""Every record starts with these bytes."""

_PATH_ADVICE: Final = "give a new or empty file, or an earlier diagnostic log"

_LOGGER: Final = logging.getLogger("mqlite.diagnostics")


class RotatingFile:
    """Appends lines to a log file, and rotates it before it exceeds `MAX_BYTES`.

    The file then becomes archive `.1`, the former `.1` becomes `.2`, and so on. If another program
    moves or deletes the file, a new one is created.
    """

    def __init__(self, path: Path) -> None:
        """Opens or creates the file. Raises OSError."""
        self.path = path
        self._last_line_incomplete = False
        self._descriptor = self._open()
        """The descriptor of the open log file, or -1 while the file is closed."""

    def write(self, line: bytes) -> None:
        """Appends the line, and syncs it to the disk. Raises OSError; a later call can still
        succeed, and starts a new line if this one was written only in part."""
        self._reopen_if_moved()
        size = os.fstat(self._descriptor).st_size
        if size and size + len(line) > MAX_BYTES:
            self._rotate()
        if self._last_line_incomplete:
            line = b"\n" + line
        written = os.write(self._descriptor, line)
        self._last_line_incomplete = written < len(line)
        if self._last_line_incomplete:
            raise OSError(f"only {written} of {len(line)} bytes could be written")
        os.fsync(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _reopen_if_moved(self) -> None:
        """Reopens the path if it no longer refers to our open file. A log rotation tool, or another
        process that writes the same log, may have moved the file."""
        if self._descriptor >= 0 and not self._is_at_path():
            self.close()
        if self._descriptor < 0:
            self._descriptor = self._open()

    def _is_at_path(self) -> bool:
        try:
            path_status = os.stat(self.path)
        except FileNotFoundError:
            return False
        return os.path.samestat(path_status, os.fstat(self._descriptor))

    def _open(self) -> int:
        descriptor = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, _MODE)
        try:
            os.chmod(self.path, _MODE)  # an existing file may have had another mode
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    def _rotate(self) -> None:
        self.close()
        for newer, older in reversed(list(pairwise(_files(self.path)))):
            with suppress(FileNotFoundError):
                newer.replace(older)
        self._descriptor = self._open()


class DiagnosticHandler(logging.Handler):
    """Writes the `diagnostic` attribute of each record to the file. If writing fails, it logs one
    warning, and no more until writing has worked again."""

    def __init__(self, file: RotatingFile) -> None:
        super().__init__()
        self.file = file
        self._failing = False

    def emit(self, record: logging.LogRecord) -> None:
        fields: dict[str, Any] = getattr(record, DIAGNOSTIC_ATTRIBUTE)
        line = safe_json(msgspec.json.encode(fields)).encode() + b"\n"
        try:
            self.file.write(line)
        except OSError as error:
            if not self._failing:
                _LOGGER.warning(
                    "the diagnostic log %s cannot be written: %s", self.file.path, error
                )
            self._failing = True
        else:
            self._failing = False


@contextmanager
def diagnostic_log(
    path: str, logger: logging.Logger, *, database: str | os.PathLike[str] | None = None
) -> Iterator[None]:
    """A context manager that writes a logger's diagnostic records to the file at `path`.

    `database` is mqlite's database, which the log must not overwrite. Raises InvalidArgument if the
    directory is missing or the file cannot be written, and if the file or one of its archives
    belongs to the database or holds anything other than diagnostic records.
    """
    database_path = (
        None if database is None or is_server_url(database) else parse_location(database).path
    )
    try:
        file = RotatingFile(_checked_path(path, database_path))
    except OSError as error:
        raise _path_error(path, error.strerror or str(error)) from None
    records: queue.SimpleQueue[logging.LogRecord] = queue.SimpleQueue()
    handler = QueueHandler(records)
    handler.addFilter(lambda record: hasattr(record, DIAGNOSTIC_ATTRIBUTE))
    listener = QueueListener(records, DiagnosticHandler(file))
    listener.start()
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        listener.stop()
        file.close()


def _checked_path(path: str, database: Path | None) -> Path:
    """Checks that the log and its archives can be used without damaging other files, and returns
    the log's real path. Symbolic links are resolved, so that the archives are next to the file
    itself.

    Raises InvalidArgument, OSError.
    """
    real = Path(os.path.realpath(path))
    for file in _files(real):
        if database is not None and _is_database_file(file, database):
            raise _path_error(path, f"{file} is a file of the database {database}")
        if file.exists() and not file.is_file():
            raise _path_error(path, f"{file} is not a file")
        if file.exists() and not _holds_records(file):
            raise _path_error(path, f"{file} has other content")
    return real


def _files(path: Path) -> list[Path]:
    """Returns the paths of the log and its archives, newest first."""
    return [path, *(Path(f"{path}.{number + 1}") for number in range(ARCHIVES))]


def _is_database_file(file: Path, database: Path) -> bool:
    """Whether the file is one of the database's files, or has a name that the database may use
    later."""
    database_files = [Path(f"{database}{each}") for each in ("", *COMPANION_SUFFIXES)]
    names = {os.path.normcase(each) for each in database_files}
    name = os.path.normcase(os.path.realpath(file))
    # Each process that opens the database has a numbered lock file and socket.
    is_process_file = re.fullmatch(rf"{re.escape(os.path.normcase(database))}-p\d+(\.sock)?", name)
    return (
        name in names
        or bool(is_process_file)
        or any(file.exists() and each.exists() and file.samefile(each) for each in database_files)
    )


def _holds_records(file: Path) -> bool:
    """Whether an existing file is empty or begins with a record, possibly one that a full disk cut
    short."""
    descriptor = os.open(file, os.O_RDONLY)
    if not _RECORD_PREFIX.startswith(os.read(descriptor, len(_RECORD_PREFIX))):
        # The descriptor is deliberately left open. The file may be a SQLite database that this
        # process uses, and closing any descriptor of it would drop SQLite's POSIX locks.
        return False
    os.close(descriptor)
    return True


def _path_error(path: str, why: str) -> InvalidArgument:
    return InvalidArgument(f"{path!r} cannot be the diagnostic log: {why}; {_PATH_ADVICE}")
