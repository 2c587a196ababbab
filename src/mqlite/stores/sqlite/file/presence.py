"""Detects that an open database was deleted, moved or replaced.

SQLite does not check this. It keeps writing to the old file, and a process that opens the path
later finds none of those writes.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.runtime.locks import new_lock
from mqlite.stores.sqlite.failures import FileLost
from mqlite.stores.sqlite.file.overwrite_detection import (
    DATABASE_SUFFIX,
    WAL_SUFFIX,
    OverwriteDetector,
)
from mqlite.stores.sqlite.inode import FileIdentity, InodeLock, file_identity
from mqlite.stores.sqlite.location import wal_path_of

_WAL_FILE_LABELS: Final = {
    WAL_SUFFIX: "its write-ahead log (-wal)",
    "-shm": "the index of its write-ahead log (-shm)",
}
_FILE_LABELS: Final = {DATABASE_SUFFIX: "the file"} | _WAL_FILE_LABELS
"""How messages name each of the database's files, by the suffix of its name."""
_GONE: Final = "was deleted or moved away"
_REPLACED: Final = "was replaced by another"
_OVERWRITTEN: Final = "was overwritten or truncated"


class FilePresenceMonitor:
    """Checks that a database's paths still lead to the files that were opened."""

    def __init__(
        self,
        path: Path | None,
        database_file: InodeLock | None = None,
        wal_index_file: InodeLock | None = None,
    ) -> None:
        """`path` is None for a database in memory. The two `InodeLock`s serve as open files, from
        which the check for overwrites reads. Raises OSError."""
        self.problem = ""
        """Describes what has happened to the files, or is empty while all are in place."""
        self.overwritten_suffix: str | None = None
        """The suffix of the file that was written outside SQLite, or None if there is no such file.
        The database file's own suffix is the empty string."""
        self._last_reported_problem = ""
        self._overwrite_detector: OverwriteDetector | None = None
        if path and database_file:
            self._overwrite_detector = OverwriteDetector(
                database_file, wal_index_file, wal_path_of(path)
            )
        self._check_lock = new_lock()
        self._opened_files: dict[str, tuple[Path, FileIdentity]] = {}
        """The path and the inode of each file when it was opened, by suffix."""
        if path is not None:
            for suffix in _FILE_LABELS:
                file = path.with_name(path.name + suffix)
                self._opened_files[suffix] = file, file_identity(file)

    def inspect_files(self) -> None:
        """Checks the files, and updates `problem` and `overwritten_suffix`."""
        with self._check_lock:
            # An overwrite is permanent, because SQLite's cached state of the file is now invalid.
            if self.overwritten_suffix is None and self._overwrite_detector is not None:
                self.overwritten_suffix = self._overwrite_detector.find_overwritten_file_suffix()
            self.problem = self._describe_first_problem()

    def consume_problem_change(self) -> bool:
        """Returns whether `problem` has changed since the previous call."""
        with self._check_lock:
            has_changed = self.problem != self._last_reported_problem
            self._last_reported_problem = self.problem
            return has_changed

    def raise_if_lost(self) -> None:
        """Raises FileLost, an `sqlite3.Error`, if the last check found a problem."""
        if self.problem:
            raise FileLost(self.problem)

    @property
    def has_original_wal_files(self) -> bool:
        """Whether neither the write-ahead log nor its index has been replaced by another file."""
        return all(self._problem_with(suffix) != _REPLACED for suffix in _WAL_FILE_LABELS)

    def _describe_first_problem(self) -> str:
        for suffix, label in _FILE_LABELS.items():
            if problem := self._problem_with(suffix):
                return f"{label} {problem}"
        return ""

    def _problem_with(self, suffix: str) -> str:
        """Describes what has happened to one of the files, or returns "" if it is in place."""
        if suffix == self.overwritten_suffix:
            return _OVERWRITTEN
        if suffix not in self._opened_files:
            return ""
        file, original_identity = self._opened_files[suffix]
        try:
            return "" if file_identity(file) == original_identity else _REPLACED
        except (FileNotFoundError, NotADirectoryError):
            return _GONE
        except OSError as error:  # other errors do not show that the file has moved
            reraise_if_interrupt(error)
            return ""
