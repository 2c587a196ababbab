"""A file next to the database whose only purpose is to occupy disk space."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from mqlite.stores.sqlite.companion_files import CompanionFile, companion_path
from mqlite.stores.sqlite.file.disk_usage import file_size_or_zero

_SUFFIX: Final = "-reserve"
_WRITE_CHUNK_BYTES: Final = 1024 * 1024


class ReserveFile:
    """The reserve file of `database`. For a database in memory (None), no file is ever created."""

    def __init__(self, database: Path | None) -> None:
        self._database = database
        self._path = None if database is None else companion_path(database, _SUFFIX)

    def size_bytes(self) -> int:
        """Returns the file's size, or 0 if it does not exist."""
        return 0 if self._path is None else file_size_or_zero(self._path)

    def extend_to(self, size_bytes: int) -> None:
        """Creates or extends the file, with real blocks and not a sparse range. Raises OSError."""
        if self._database is None:
            return
        with CompanionFile(self._database, _SUFFIX) as file:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(file.descriptor, 0, size_bytes)
            else:
                for offset in range(file.size, size_bytes, _WRITE_CHUNK_BYTES):
                    zeros = bytes(min(size_bytes - offset, _WRITE_CHUNK_BYTES))
                    file.write(zeros, offset)

    def delete(self) -> bool:
        """Deletes the file. Returns False if there is none, or if it cannot be deleted."""
        if self._path is None:
            return False
        try:
            self._path.unlink()
        except OSError:
            return False
        return True
