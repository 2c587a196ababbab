"""Reserves disk space, so that consumers can drain a queue on a full disk.

Receives and completions write, too. A file next to the database holds the space, and is released
when one of them finds the disk full. Sends never get that space, and are refused until the reserve is
restored. Large results and errors may use half of it, and its last part is only for deletions: see
`write/space_guard.py`.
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
from mqlite.runtime.interrupts import pass_over
from mqlite.runtime.lazy_imports import shutil
from mqlite.stores.sqlite.companion_files import Companion, companion_of
from mqlite.stores.sqlite.location import log_of

if sys.platform != "win32":
    import resource

RESERVE_BYTES: Final = 16 * 1024 * 1024

_SUFFIX: Final = "-reserve"
_SHARE: Final = 8
"""Of a small disk only this part is kept."""
_SPARE_BYTES: Final = 256 * 1024
"""Left free, since allocating a disk's last block fails."""
_LARGE_BYTES: Final = 1024 * 1024
_DELETION_BYTES: Final = 512 * 1024
"""What the file must leave free, so that the log can always take a small deletion."""
_LOW_BYTES: Final = 4 * RESERVE_BYTES


class Reserve:
    """The reserve of a database; one in memory needs none.

    `in_use` says that there is too little room for consumers, and sends are refused. `low`
    says that the disk is nearly full, so that every commit is measured. `problem` says why no file
    can keep any, where that is not for want of room.
    """

    def __init__(self, database: Path | None, *, alone: bool = True) -> None:
        """`alone`: no other process has the database open. They all share the file."""
        self.problem = ""
        self._database = database
        self._file = database and companion_of(database, _SUFFIX)
        self.wished_bytes = 0
        """The room that sends were refused for since the last `keep`."""
        self._spent = False
        self._changing = threading.Lock()
        # What was left there may be just what it takes to open the database; `keep` is due
        # as soon as that is done.
        self.was_left = alone and self._free_file()
        self._largest = _largest_file()
        self._size = min(RESERVE_BYTES, min(self._disk()[0], self._largest) // _SHARE)
        self.watch(0)

    def is_short(self, size: int) -> bool:
        """Whether the estimate of free room is too small for a send of `size` bytes, so that the
        disk must be asked again. A send needs its size twice: in the log and in the file."""
        return not self.in_use and 2 * size > self._room

    def admit(self, size: int) -> None:
        """For a send: raises Unavailable where the room is for consumers."""
        if self.in_use:  # a commit that restarts the log may have freed a part of it since
            self.watch(self._growth)
        if not self.in_use and 2 * size <= self._room:
            self._room -= 2 * size
            self._growth += size
        else:
            self.wished_bytes = max(self.wished_bytes, 2 * size)
            raise Unavailable(
                "the disk is full; the remaining space is reserved for consumers, to drain the "
                "queue",
                reason="disk_full",
            )

    def leaves_half(self, growth: int) -> bool:
        """Whether half of the reserve would be left after the file has grown by so much. The space
        of the log counts, since it can be given back."""
        log = 0 if self._database is None else _size_of(log_of(self._database))
        left = min(self._held + self._disk()[1] + log, self._below_largest()) - growth
        return left >= self._size // 2

    def watch(self, growth: int) -> None:
        """The file has to grow by so many bytes before the log can be used from its beginning
        again: that must be possible, too."""
        self._growth = growth
        self._room = -self.lacking_bytes
        self.in_use = self._spent or self._room < 0
        self.low = self.in_use or self._room < _LOW_BYTES

    def growth_to(self, size: int) -> int:
        """By how much the file has to grow to reach `size` bytes."""
        return 0 if self._database is None else size - _size_of(self._database)

    def allows(self, growth: int, *, deleting: bool) -> bool:
        """Whether a commit may leave `growth` bytes in the log for the file."""
        held, free = self._held, self._disk()[1]
        kept = 0 if deleting else min(_DELETION_BYTES, self._size // 2)
        # New pages take free space twice: in the log, and then in the file.
        return growth <= min(held + free // 2, held + free - kept, self._below_largest() - kept)

    def cover_growth(self) -> None:
        """Hold the space that the next checkpoint needs, or the log could take it."""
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
        """Whether the log has more for the file than the reserve covers."""
        return self.low and self._growth > self.covered_bytes

    @property
    def growable_bytes(self) -> int:
        """By how much the file can grow before anything is given up."""
        return min(self._disk()[1], self._below_largest())

    @property
    def lacking_bytes(self) -> int:
        """How much more room there should be, that sends find some, too."""
        wanted = self._size + max(0, self._growth - self.covered_bytes) + _SPARE_BYTES
        return max(
            wanted - self._held - self._disk()[1],
            self._size + self._growth - self._below_largest(),
        )

    @property
    def covered_bytes(self) -> int:
        """By how much the file can grow and leave consumers room to work."""
        return self._size * 3 // 4

    def keep(self) -> None:
        """Hold all that is to be kept, or what there is."""
        self.wished_bytes = 0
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

    def give_up(self) -> bool:
        """Free what is held, for consumers until `keep`; False where that is nothing."""
        with self._changing:
            freed = self._held > 0 and self._free_file()
            self._spent |= freed
            return freed

    def leave(self) -> None:
        """For the last process. Where the disk is full the file stays, for whoever opens the database next."""
        if self._disk()[1] >= self._size:
            self._free_file()
        else:
            self.keep()

    @property
    def _held(self) -> int:
        return 0 if self._file is None else _size_of(self._file)

    def _free_file(self) -> bool:
        """Whether there was one."""
        if self._file is None:
            return False
        try:
            self._file.unlink()
        except OSError:
            return False
        return True

    def _below_largest(self) -> int:
        if self._database is None or self._largest == sys.maxsize:
            return sys.maxsize
        return self._largest - _size_of(self._database)

    def _disk(self) -> tuple[int, int]:
        """The size of the disk and what is free of it; endless where nobody knows."""
        try:
            total, free = _usage(self._file.parent) if self._file else (0, 0)
        except OSError as error:
            pass_over(error)
            total = free = 0
        return (total, free) if total else (sys.maxsize, sys.maxsize)


def _size_of(file: Path) -> int:
    try:
        return os.stat(file).st_size
    except OSError as error:
        pass_over(error)
        return 0


def _usage(folder: Path) -> tuple[int, int]:
    """The total and the free bytes. `shutil` is slow to import; macOS needs it for large disks."""
    if sys.platform == "linux":
        disk = os.statvfs(folder)
        return disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize
    total, _, free = shutil.disk_usage(folder)
    return total, free


def _largest_file() -> int:
    """How large this process may make a file."""
    if sys.platform == "win32":
        limit = -1
    else:
        limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    return sys.maxsize if limit < 0 else limit


def _allocate(database: Path, size: int) -> None:
    """Make the file so that its room is really taken. Raises OSError."""
    with Companion(database, _SUFFIX) as file:
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(file.descriptor, 0, size)
        else:
            for at in range(file.size, size, _LARGE_BYTES):
                file.write(bytes(min(size - at, _LARGE_BYTES)), at)
