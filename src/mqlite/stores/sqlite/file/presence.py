"""Detects that an open database was deleted, moved or replaced.

SQLite does not check this. It keeps writing to the old file, and a process that opens the path
later finds none of those writes.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from mqlite.runtime.locks import new_lock
from mqlite.stores.sqlite.failures import FileLost
from mqlite.stores.sqlite.file.overwrite_detection import OverwriteDetector
from mqlite.stores.sqlite.inode import FileIdentity, InodeLock, file_identity
from mqlite.stores.sqlite.location import wal_path_of

_LOG_FILES: Final = {
    "-wal": "its write-ahead log (-wal)",
    "-shm": "the index of its write-ahead log (-shm)",
}
_FILES: Final = {"": "the file"} | _LOG_FILES
"""How messages name each of the database's files, by suffix."""
_GONE: Final = "was deleted or moved away"
_REPLACED: Final = "was replaced by another"
_OVERWRITTEN: Final = "was overwritten or truncated"


class FilePresenceMonitor:
    """Compares a database's files with those that were opened.

    `problem` describes what has happened to them. It is empty while all are in place, and for a
    database in memory. `overwritten_suffix` is the suffix of a file that was written outside SQLite, or
    None.
    """

    def __init__(
        self, path: Path | None, lock: InodeLock | None = None, index: InodeLock | None = None
    ) -> None:
        """`lock` and `index` are the locks on the database and its `-shm` file. Raises OSError."""
        self.problem = self._reported = ""
        self.overwritten_suffix: str | None = None
        self._overwrite_detector = (
            OverwriteDetector(lock, index, wal_path_of(path)) if path and lock else None
        )
        self._check_lock = new_lock()
        self._opened: dict[str, tuple[Path, FileIdentity]] = {}
        """The path and the inode of each file when it was opened, by suffix."""
        if path is not None:
            for suffix in _FILES:
                file = path.with_name(path.name + suffix)
                self._opened[suffix] = file, file_identity(file)

    def inspect_files(self) -> None:
        """Checks the files, and updates `problem` and `overwritten_suffix`."""
        with self._check_lock:
            # An overwrite is permanent, because SQLite's cached state of the file is now invalid.
            if self.overwritten_suffix is None and self._overwrite_detector is not None:
                self.overwritten_suffix = self._overwrite_detector.find_overwritten_file_suffix()
            problems = ((label, self._problem_with(suffix)) for suffix, label in _FILES.items())
            self.problem = next(
                (f"{label} {problem}" for label, problem in problems if problem), ""
            )

    def consume_problem_change(self) -> bool:
        """Whether `problem` has changed since the previous call."""
        with self._check_lock:
            previous, self._reported = self._reported, self.problem
            return previous != self.problem

    def raise_if_lost(self) -> None:
        """Raises FileLost, an `sqlite3.Error`, if the last check found a problem."""
        if self.problem:
            raise FileLost(self.problem)

    @property
    def has_original_log_files(self) -> bool:
        """Whether neither the write-ahead log nor its index has been replaced by another file."""
        return all(self._problem_with(suffix) != _REPLACED for suffix in _LOG_FILES)

    def _problem_with(self, suffix: str) -> str:
        """Describes what has happened to one of the files, or returns "" if it is in place."""
        if suffix == self.overwritten_suffix:
            return _OVERWRITTEN
        if suffix not in self._opened:
            return ""
        file, opened = self._opened[suffix]
        try:
            return "" if file_identity(file) == opened else _REPLACED
        except (FileNotFoundError, NotADirectoryError):
            return _GONE
        except OSError:  # other errors do not show that the file has moved
            return ""
