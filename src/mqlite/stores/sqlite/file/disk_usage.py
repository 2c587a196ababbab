"""Measures a database's files, and the space that is left for them on the disk.

`DiskReserve` uses these measurements to decide which writes still fit.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final, NamedTuple

from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.runtime.lazy_imports import shutil
from mqlite.stores.sqlite.location import wal_path_of

if sys.platform != "win32":
    import resource

_UNLIMITED: Final = sys.maxsize


class _DiskBytes(NamedTuple):
    total: int
    free: int


_UNLIMITED_DISK: Final = _DiskBytes(total=_UNLIMITED, free=_UNLIMITED)


class DiskMeter:
    """Measures the disk that holds `database`, which is None for a database in memory.

    The disk counts as unlimited if it cannot be measured, or if the database is in memory.
    """

    def __init__(self, database: Path | None) -> None:
        self._database = database
        self._file_size_limit = _process_file_size_limit()

    def capacity_bytes(self) -> int:
        """Returns the size of the disk, or the process's file size limit if that is smaller."""
        return min(self._measure().total, self._file_size_limit)

    def free_bytes(self) -> int:
        return self._measure().free

    def bytes_below_size_limit(self) -> int:
        """Returns how much the database file can grow before it reaches the process's file size
        limit."""
        if self._database is None or self._file_size_limit == _UNLIMITED:
            return _UNLIMITED
        return self._file_size_limit - file_size_or_zero(self._database)

    def growth_bytes_to_reach(self, size_bytes: int) -> int:
        return 0 if self._database is None else size_bytes - file_size_or_zero(self._database)

    def wal_bytes(self) -> int:
        return 0 if self._database is None else file_size_or_zero(wal_path_of(self._database))

    def _measure(self) -> _DiskBytes:
        if self._database is None:
            return _UNLIMITED_DISK
        try:
            disk = _measure_disk_of(self._database.parent)
        except OSError as error:
            reraise_if_interrupt(error)
            return _UNLIMITED_DISK
        return disk if disk.total else _UNLIMITED_DISK


def file_size_or_zero(file: Path) -> int:
    try:
        return os.stat(file).st_size
    except OSError as error:
        reraise_if_interrupt(error)
        return 0


def _measure_disk_of(folder: Path) -> _DiskBytes:
    # Linux avoids `shutil`, which is slow to import. macOS needs it to measure large disks.
    if sys.platform == "linux":
        disk = os.statvfs(folder)
        return _DiskBytes(total=disk.f_blocks * disk.f_frsize, free=disk.f_bavail * disk.f_frsize)
    total, _used, free = shutil.disk_usage(folder)
    return _DiskBytes(total, free)


def _process_file_size_limit() -> int:
    """Returns the size in bytes to which this process may extend a file (`ulimit -f`)."""
    if sys.platform == "win32":
        soft_limit = -1
    else:
        soft_limit, _hard_limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    return _UNLIMITED if soft_limit < 0 else soft_limit
