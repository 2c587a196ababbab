"""Reserves disk space, so that consumers can drain a queue on a full disk.

Receives and completions need to write, too. A file next to the database holds the space, and is
deleted when one of them finds the disk full. Sends never get that space, and are refused until the
reserve is restored. Large results and errors may use half of it, and its last part is only for
deletions: see `write/space_guard.py`.

Commits go to the write-ahead log ("the log"). *Growth* is the number of bytes by which the database
file must grow when the next checkpoint copies the log into it.
"""

from __future__ import annotations

import errno
import os
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

from mqlite.errors import Unavailable
from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.runtime.lazy_imports import shutil
from mqlite.stores.sqlite.companion_files import Companion, companion_of
from mqlite.stores.sqlite.location import log_of

if sys.platform != "win32":
    import resource

RESERVE_BYTES: Final = 16 * 1024 * 1024

_SUFFIX: Final = "-reserve"
_SHARE: Final = 8
"""The reserve is at most one eighth of the disk."""
_SPARE_BYTES: Final = 256 * 1024
"""Left free, since allocating a disk's last block fails."""
_LARGE_BYTES: Final = 1024 * 1024
_DELETION_BYTES: Final = 512 * 1024
"""The space that the database must leave free, so that a small deletion always fits into the
log."""
_LOW_BYTES: Final = 4 * RESERVE_BYTES


class Reserve:
    """The disk reserve of a database. A database in memory has none.

    - `in_use`: consumers need the remaining space, so sends are refused.
    - `low`: the disk is nearly full, so every commit is measured.
    - `problem`: why the reserve file cannot be created, if the cause is not a full disk.
    """

    def __init__(self, database: Path | None, *, alone: bool = True) -> None:
        """`alone` means that no other process has the database open. All share one reserve file."""
        self.problem = ""
        self._database = database
        self._file = database and companion_of(database, _SUFFIX)
        self.refused_bytes = 0
        """The space needed by the largest send that was refused since the last `keep`."""
        self._spent = False
        """Whether the reserve was released, and has not been restored yet."""
        self._changing = threading.Lock()
        # Opening the database may need the space of a leftover reserve file. The caller must call
        # `keep` as soon as the database is open.
        self.was_left = alone and self._free_file()
        self._largest = _largest_file()
        self._size = min(RESERVE_BYTES, min(self._disk()[0], self._largest) // _SHARE)
        self.watch(0)

    def is_short(self, size: int) -> bool:
        """Whether the estimated free space is too small for a send of `size` bytes, and must be
        measured again. A send needs its size twice: in the log and in the file."""
        return not self.in_use and 2 * size > self._available

    def admit(self, size: int) -> None:
        """Accounts for a send of `size` bytes. Raises Unavailable if it would need the reserve."""
        if self.in_use:  # a commit that restarted the log may have freed space since
            self.watch(self._growth)
        if not self.in_use and 2 * size <= self._available:
            self._available -= 2 * size
            self._growth += size
        else:
            self.refused_bytes = max(self.refused_bytes, 2 * size)
            raise Unavailable(
                "the disk is full; the remaining space is reserved for consumers, to drain the "
                "queue",
                reason="disk_full",
            )

    def leaves_half(self, growth: int) -> bool:
        """Whether half of the reserve would remain after this growth. The log's space counts as
        available, since the log can be truncated."""
        log = 0 if self._database is None else _size_of(log_of(self._database))
        left = min(self._held + self._disk()[1] + log, self._below_size_limit()) - growth
        return left >= self._size // 2

    def watch(self, growth: int) -> None:
        """Records the pending growth, measures the disk, and updates `in_use` and `low`."""
        self._growth = growth
        self._available = -self.lacking_bytes
        self.in_use = self._spent or self._available < 0
        self.low = self.in_use or self._available < _LOW_BYTES

    def growth_to(self, size: int) -> int:
        """Returns how many bytes the file must grow by to reach `size`."""
        return 0 if self._database is None else size - _size_of(self._database)

    def allows(self, growth: int, *, deleting: bool) -> bool:
        """Whether a commit may leave this much pending growth."""
        held, free = self._held, self._disk()[1]
        kept = 0 if deleting else min(_DELETION_BYTES, self._size // 2)
        # New pages take free space twice: in the log, and then in the file.
        return growth <= min(held + free // 2, held + free - kept, self._below_size_limit() - kept)

    def cover_growth(self) -> None:
        """Reserves the space that the next checkpoint needs, before the log can take it."""
        with self._changing:
            wanted = min(self._growth, self._size)
            if self._database is not None and not self.problem and self._held < wanted:
                with suppress(OSError):
                    _allocate(self._database, wanted)

    @property
    def is_depleted(self) -> bool:
        """Whether the disk has too little space to restore the reserve."""
        return self._held + self._disk()[1] < self._size

    @property
    def needs_checkpoint(self) -> bool:
        """Whether the pending growth exceeds what the reserve covers."""
        return self.low and self._growth > self.covered_bytes

    @property
    def growable_bytes(self) -> int:
        """How much the file can grow without using the reserve."""
        return min(self._disk()[1], self._below_size_limit())

    @property
    def lacking_bytes(self) -> int:
        """How much more space is needed before sends are accepted. Negative if there is a
        surplus."""
        wanted = self._size + max(0, self._growth - self.covered_bytes) + _SPARE_BYTES
        return max(
            wanted - self._held - self._disk()[1],
            self._size + self._growth - self._below_size_limit(),
        )

    @property
    def covered_bytes(self) -> int:
        """The growth that the reserve can absorb while still leaving consumers enough space."""
        return self._size * 3 // 4

    def keep(self) -> None:
        """Restores the reserve, or as much of it as fits on the disk."""
        self.refused_bytes = 0
        with self._changing:
            held = self._held
            wanted = min(self._size, held + self._disk()[1] - _SPARE_BYTES)
            self._spent &= held < self._size  # another process may have filled it again
            if self._database is not None and wanted > held:
                try:
                    _allocate(self._database, wanted)
                    self._spent, self.problem = False, ""
                except OSError as error:
                    self._free_file()
                    full = error.errno in (errno.ENOSPC, errno.EDQUOT)
                    self.problem = "" if full else str(error)
        self.watch(self._growth)

    def release(self) -> bool:
        """Releases the reserve for consumers until the next `keep`. Returns False if it was
        empty."""
        with self._changing:
            freed = self._held > 0 and self._free_file()
            self._spent |= freed
            return freed

    def leave(self) -> None:
        """Deletes the reserve file when the last process closes. On a full disk the file is kept,
        so that the next process has space to open the database."""
        if self._disk()[1] >= self._size:
            self._free_file()
        else:
            self.keep()

    @property
    def _held(self) -> int:
        """The current size of the reserve file."""
        return 0 if self._file is None else _size_of(self._file)

    def _free_file(self) -> bool:
        """Deletes the reserve file, and returns whether there was one."""
        if self._file is None:
            return False
        try:
            self._file.unlink()
        except OSError:
            return False
        return True

    def _below_size_limit(self) -> int:
        """Returns how much the database can grow before it reaches the process's file size
        limit."""
        if self._database is None or self._largest == sys.maxsize:
            return sys.maxsize
        return self._largest - _size_of(self._database)

    def _disk(self) -> tuple[int, int]:
        """Returns the disk's total and free bytes, or `sys.maxsize` for both if they are
        unknown."""
        try:
            total, free = _usage(self._file.parent) if self._file else (0, 0)
        except OSError as error:
            reraise_if_interrupt(error)
            total = free = 0
        return (total, free) if total else (sys.maxsize, sys.maxsize)


def _size_of(file: Path) -> int:
    try:
        return os.stat(file).st_size
    except OSError as error:
        reraise_if_interrupt(error)
        return 0


def _usage(folder: Path) -> tuple[int, int]:
    """Returns the total and free bytes. `shutil` is slow to import, but macOS needs it for large
    disks."""
    if sys.platform == "linux":
        disk = os.statvfs(folder)
        return disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize
    total, _, free = shutil.disk_usage(folder)
    return total, free


def _largest_file() -> int:
    """Returns this process's file size limit."""
    if sys.platform == "win32":
        limit = -1
    else:
        limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    return sys.maxsize if limit < 0 else limit


def _allocate(database: Path, size: int) -> None:
    """Extends the reserve file with real blocks, not a sparse range. Raises OSError."""
    with Companion(database, _SUFFIX) as file:
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(file.descriptor, 0, size)
        else:
            for at in range(file.size, size, _LARGE_BYTES):
                file.write(bytes(min(size - at, _LARGE_BYTES)), at)
