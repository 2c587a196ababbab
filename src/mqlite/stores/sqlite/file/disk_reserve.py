"""Reserves disk space, so that consumers can drain the queues on a full disk.

Receives and completions need to write, too. So a file next to the database, the *reserve*, occupies
some space, and is *released* (deleted) when such a write finds the disk full. Sends are then
refused until `DiskReserve.restore` has restored the reserve. Large results and errors of jobs may use only
half of the released space, and its last part is only for deletions. `write/space_guard.py` applies
these limits.

Commits go to the write-ahead log ("the log"). *Growth* is the number of bytes by which the database
file must grow when the next checkpoint copies the log into it.
"""

from __future__ import annotations

import errno
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from mqlite.errors import Unavailable
from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.runtime.lazy_imports import shutil
from mqlite.runtime.locks import new_lock
from mqlite.stores.sqlite.companion_files import CompanionFile, companion_path
from mqlite.stores.sqlite.location import wal_path_of

if sys.platform != "win32":
    import resource

RESERVE_BYTES: Final = 16 * 1024 * 1024

_SUFFIX: Final = "-reserve"
_DISK_DIVISOR: Final = 8
"""The reserve is at most one eighth of the disk."""
_SPARE_BYTES: Final = 256 * 1024
"""The space that the reserve leaves free, because allocating a disk's last block fails."""
_WRITE_CHUNK_BYTES: Final = 1024 * 1024
_DELETION_BYTES: Final = 512 * 1024
"""The space that the database must leave free, so that a small deletion fits into the log."""
_LOW_BYTES: Final = 4 * RESERVE_BYTES
"""With less than this available to sends, the disk counts as `is_disk_low`."""


class DiskReserve:
    """The disk reserve of a database. A database in memory has none.

    - `refuses_sends`: consumers need the remaining space, so sends are refused.
    - `is_disk_low`: the disk is nearly full, so the growth is measured at every commit.
    - `creation_error`: why the reserve file cannot be created, if the cause is not a full disk.
    """

    def __init__(self, database: Path | None, *, alone: bool = True) -> None:
        """`alone` means that no other process has the database open. Only then may an existing
        reserve file be deleted, because all processes share it."""
        self.creation_error = ""
        self._database = database
        self._file = database and companion_path(database, _SUFFIX)
        self.largest_refused_send_bytes = 0
        """The space needed by the largest send that was refused since `restore` last tried to restore
        the reserve."""
        self._released = False
        """Whether the reserve was released, and has not been restored yet."""
        self._file_lock = new_lock()
        # Delete a leftover reserve file, because opening the database may need its space. The store
        # must call `restore` to restore the reserve as soon as the database is open.
        self.had_leftover_file = alone and self._delete_file()
        """Whether an earlier process left a reserve file behind, which is now deleted."""
        self._file_size_limit = _process_file_size_limit()
        self._full_size = min(
            RESERVE_BYTES, min(self._disk()[0], self._file_size_limit) // _DISK_DIVISOR
        )
        """The size of the reserve file when it is complete."""
        self.measure_disk(
            0
        )  # sets `refuses_sends`, `is_disk_low`, `_growth` and `_available_to_sends`

    def needs_measurement_for(self, size: int) -> bool:
        """Whether the disk must be measured again before a send of `size` bytes, because the
        estimated free space is too small. A send needs its size twice: in the log and in the file.
        Returns False while sends are refused anyway."""
        return not self.refuses_sends and 2 * size > self._available_to_sends

    def charge_send(self, size: int) -> None:
        """Accounts for a send of `size` bytes. Raises Unavailable if it would need the reserve."""
        if (
            self.refuses_sends
        ):  # measure again, because SQLite might have truncated the log meanwhile
            self.measure_disk(self._growth)
        if not self.refuses_sends and 2 * size <= self._available_to_sends:
            self._available_to_sends -= 2 * size
            self._growth += size
        else:
            self.largest_refused_send_bytes = max(self.largest_refused_send_bytes, 2 * size)
            raise Unavailable(
                "the disk is full; the remaining space is reserved for consumers, to drain the "
                "queue",
                reason="disk_full",
            )

    def would_keep_half_of_reserve(self, growth: int) -> bool:
        """Whether half of the reserve would remain after this growth. The log's space counts as
        available, since the log can be truncated."""
        log_bytes = 0 if self._database is None else _file_size(wal_path_of(self._database))
        remaining = (
            min(
                self._reserved_bytes + self._free_disk_bytes() + log_bytes,
                self._bytes_below_size_limit(),
            )
            - growth
        )
        return remaining >= self._full_size // 2

    def measure_disk(self, growth: int) -> None:
        """Records the pending growth, measures the disk, and updates `refuses_sends` and `is_disk_low`."""
        self._growth = growth
        self._available_to_sends = -self.shortfall_bytes
        """The bytes that sends may still use. `charge_send` lowers this estimate between measurements."""
        self.refuses_sends = self._released or self._available_to_sends < 0
        self.is_disk_low = self.refuses_sends or self._available_to_sends < _LOW_BYTES

    def growth_bytes_to_reach(self, size: int) -> int:
        """Returns how many bytes the file must grow by to reach `size`."""
        return 0 if self._database is None else size - _file_size(self._database)

    def has_room_for_growth(self, growth: int, *, deleting: bool) -> bool:
        """Whether the disk has room for this much growth. A commit that is `deleting` can also use
        the space that is kept for deletions."""
        reserved, free = self._reserved_bytes, self._free_disk_bytes()
        kept_for_deletions = 0 if deleting else min(_DELETION_BYTES, self._full_size // 2)
        # The growth must stay within three limits:
        # - The reserve plus half of the free space. Only half counts, because new pages take free
        #   space twice: in the log, and then in the file.
        # - All remaining space, less the part for deletions.
        # - The process's file size limit, less the part for deletions.
        return growth <= min(
            reserved + free // 2,
            reserved + free - kept_for_deletions,
            self._bytes_below_size_limit() - kept_for_deletions,
        )

    def reserve_pending_growth(self) -> None:
        """Extends the reserve file to the size of the growth, at most to its complete size. This
        holds the space for the next checkpoint, which the log could otherwise take first."""
        with self._file_lock:
            wanted = min(self._growth, self._full_size)
            if (
                self._database is not None
                and not self.creation_error
                and self._reserved_bytes < wanted
            ):
                with suppress(OSError):
                    _allocate(self._database, wanted)

    @property
    def is_depleted(self) -> bool:
        """Whether the disk has too little space to restore the reserve."""
        return self._reserved_bytes + self._free_disk_bytes() < self._full_size

    @property
    def needs_checkpoint(self) -> bool:
        """Whether the disk is `is_disk_low`, and the growth is more than the reserve can absorb."""
        return self.is_disk_low and self._growth > self.max_absorbable_growth_bytes

    @property
    def growable_bytes(self) -> int:
        """How much the file can grow without using the reserve."""
        return min(self._free_disk_bytes(), self._bytes_below_size_limit())

    @property
    def shortfall_bytes(self) -> int:
        """How much more space is needed before sends are accepted. Negative if there is a
        surplus."""
        # This is the larger of two shortfalls. The disk must hold a complete reserve, plus the
        # growth beyond `max_absorbable_growth_bytes`. And the file size limit must leave room for the reserve's
        # size plus all growth.
        wanted = (
            self._full_size + max(0, self._growth - self.max_absorbable_growth_bytes) + _SPARE_BYTES
        )
        return max(
            wanted - self._reserved_bytes - self._free_disk_bytes(),
            self._full_size + self._growth - self._bytes_below_size_limit(),
        )

    @property
    def max_absorbable_growth_bytes(self) -> int:
        """The growth that the reserve can absorb. The last quarter is left for consumers."""
        return self._full_size * 3 // 4

    def restore(self) -> None:
        """Restores the reserve, or as much of it as fits on the disk."""
        self.largest_refused_send_bytes = 0
        with self._file_lock:
            reserved = self._reserved_bytes
            target_size = min(self._full_size, reserved + self._free_disk_bytes() - _SPARE_BYTES)
            self._released &= reserved < self._full_size  # another process might have restored it
            if self._database is not None and target_size > reserved:
                try:
                    _allocate(self._database, target_size)
                    self._released, self.creation_error = False, ""
                except OSError as error:
                    self._delete_file()
                    disk_is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
                    self.creation_error = "" if disk_is_full else str(error)
        self.measure_disk(self._growth)

    def release(self) -> bool:
        """Deletes the reserve file, so that consumers get its space until the next `restore`. Returns
        whether that freed any space."""
        with self._file_lock:
            freed = self._reserved_bytes > 0 and self._delete_file()
            self._released |= freed
            return freed

    def on_last_close(self) -> None:
        """Called when the last process closes the database. Deletes the reserve file, unless the
        disk is nearly full: the next process then needs that file's space to open the database."""
        if self._free_disk_bytes() >= self._full_size:
            self._delete_file()
        else:
            self.restore()

    @property
    def _reserved_bytes(self) -> int:
        return 0 if self._file is None else _file_size(self._file)

    def _delete_file(self) -> bool:
        """Deletes the reserve file, and returns whether there was one."""
        if self._file is None:
            return False
        try:
            self._file.unlink()
        except OSError:
            return False
        return True

    def _free_disk_bytes(self) -> int:
        return self._disk()[1]

    def _bytes_below_size_limit(self) -> int:
        """Returns how much the database can grow before it reaches the process's file size
        limit."""
        if self._database is None or self._file_size_limit == sys.maxsize:
            return sys.maxsize
        return self._file_size_limit - _file_size(self._database)

    def _disk(self) -> tuple[int, int]:
        """Returns the disk's total and free bytes, or `sys.maxsize` for both if they are
        unknown."""
        try:
            total, free = _usage(self._file.parent) if self._file else (0, 0)
        except OSError as error:
            reraise_if_interrupt(error)
            total = free = 0
        return (total, free) if total else (sys.maxsize, sys.maxsize)


def _file_size(file: Path) -> int:
    try:
        return os.stat(file).st_size
    except OSError as error:
        reraise_if_interrupt(error)
        return 0


def _usage(folder: Path) -> tuple[int, int]:
    """Returns the total and free bytes. Linux avoids `shutil`, which is slow to import, but macOS
    needs it to measure large disks."""
    if sys.platform == "linux":
        disk = os.statvfs(folder)
        return disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize
    total, _, free = shutil.disk_usage(folder)
    return total, free


def _process_file_size_limit() -> int:
    """Returns this process's file size limit, or `sys.maxsize` if there is none."""
    if sys.platform == "win32":
        limit = -1
    else:
        limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    return sys.maxsize if limit < 0 else limit


def _allocate(database: Path, size: int) -> None:
    """Extends the reserve file with real blocks, not a sparse range. Raises OSError."""
    with CompanionFile(database, _SUFFIX) as file:
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(file.descriptor, 0, size)
        else:
            for at in range(file.size, size, _WRITE_CHUNK_BYTES):
                file.write(bytes(min(size - at, _WRITE_CHUNK_BYTES)), at)
