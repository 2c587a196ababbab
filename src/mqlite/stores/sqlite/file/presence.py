"""Detects that an open database was deleted, moved or replaced.

SQLite does not look: it goes on writing to a file that was deleted, moved away or replaced by
another, and whoever opens the path later finds nothing of it.
"""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Final

from mqlite.stores.sqlite.failures import FileLost
from mqlite.stores.sqlite.file.overwrite_detection import Contents
from mqlite.stores.sqlite.inode import Identity, InodeLock, identity
from mqlite.stores.sqlite.location import log_of

_LOG: Final = {
    "-wal": "its write-ahead log (-wal)",
    "-shm": "the index of its write-ahead log (-shm)",
}
_FILES: Final = {"": "the file"} | _LOG
_GONE: Final = "was deleted or moved away"
_REPLACED: Final = "was replaced by another"
_OVERWRITTEN: Final = "was overwritten or truncated"


class Presence:
    """The files of a database, as they were when this was made. `lost` says what has become of
    them since; it is empty while all are in their place, and for a database in memory.
    `overwritten` is the suffix of the file that somebody else has written to, or None."""

    def __init__(
        self, path: Path | None, lock: InodeLock | None = None, index: InodeLock | None = None
    ) -> None:
        """`lock` is on the file, `index` on that of its log. Raises OSError."""
        self.lost = self._told = ""
        self.overwritten: str | None = None
        self._contents = Contents(lock, index, log_of(path)) if path and lock else None
        self._looking = threading.Lock()
        self._opened: dict[str, tuple[Path, Identity]] = {}
        if path is not None:
            for suffix in _FILES:
                file = path.with_name(path.name + suffix)
                self._opened[suffix] = file, identity(file)

    def look(self) -> None:
        """Look at the files again."""
        with self._looking:
            # For good: nothing that SQLite remembers of the file holds any more.
            if self.overwritten is None and self._contents is not None:
                self.overwritten = self._contents.harmed()
            fates = ((what, self._fate(suffix)) for suffix, what in _FILES.items())
            self.lost = next((f"{what} {fate}" for what, fate in fates if fate), "")

    def has_changed(self) -> bool:
        """Whether `lost` is another than when this was asked before."""
        with self._looking:
            told, self._told = self._told, self.lost
            return told != self.lost

    def check(self) -> None:
        """Raises FileLost, an `sqlite3.Error`."""
        if self.lost:
            raise FileLost(self.lost)

    @property
    def log_is_ours(self) -> bool:
        """Whether nobody has begun another log in the place of the one that was opened."""
        return all(self._fate(suffix) != _REPLACED for suffix in _LOG)

    def _fate(self, suffix: str) -> str:
        """What has become of one of the files; empty where it is in its place."""
        if suffix == self.overwritten:
            return _OVERWRITTEN
        if suffix not in self._opened:
            return ""
        file, opened = self._opened[suffix]
        try:
            return "" if identity(file) == opened else _REPLACED
        except (FileNotFoundError, NotADirectoryError):
            return _GONE
        except OSError:  # it says nothing of where the file is
            return ""
