"""Room on the disk that is kept for consumers.

To receive and to complete is to write, too. On a full disk nobody could drain the queue, so a
file beside the database keeps some room, and is given up when a write of theirs finds none.
Sends and job results never get it, and are refused until it is whole again.
"""

from __future__ import annotations

import errno
import os
import sys
import threading
from pathlib import Path
from typing import Final

from mqlite.deferred import shutil
from mqlite.errors import Unavailable
from mqlite.interrupts import pass_over

if sys.platform != "win32":
    import resource

RESERVE_BYTES: Final = 16 * 1024 * 1024

_SHARE: Final = 8
"""Of a small disk only this part is kept."""
_SPARE_BYTES: Final = 256 * 1024
"""Left free, since allocating a disk's last block fails."""
_LARGE_BYTES: Final = 1024 * 1024


class Reserve:
    """The reserve of a database; one in memory needs none.

    `in_use` says that there is too little room for consumers, and sends are refused. `problem`
    says why no file can keep any, where that is not for want of room.
    """

    def __init__(self, database: Path | None) -> None:
        self.problem = ""
        self._database = database
        self._file = database and database.with_name(f"{database.name}-reserve")
        self.wished_bytes = 0
        """The room that sends were refused for since the last `keep`."""
        self._held = 0
        self._spent = False
        self._changing = threading.Lock()
        # What was left there may be just what it takes to open the database; `keep` is due
        # as soon as that is done.
        self.was_left = self._free_file()
        self._largest = _largest_file()
        self._size = min(RESERVE_BYTES, min(self._disk()[0], self._largest) // _SHARE)
        self.watch(0)

    def is_short(self, size: int) -> bool:
        """Whether the estimate of free room is too small for a send of `size` bytes, so that the
        disk must be asked again. A send needs its size twice: in the log and in the file."""
        return not self.in_use and 2 * size > self._room

    def admit(self, size: int) -> None:
        """For a send: raises Unavailable where the room is for consumers."""
        if not self.in_use and 2 * size <= self._room:
            self._room -= 2 * size
            self._growth += size
        else:
            self.wished_bytes = max(self.wished_bytes, 2 * size)
            raise Unavailable(
                "the disk is full; what room is left is kept for consumers, to drain the queue",
                reason="disk_full",
            )

    def has_space(self, size: int) -> bool:
        """`admit` for what a settlement stores, such as a result; False in place of an error."""
        if self.is_short(size):
            self.watch(self._growth)
        try:
            self.admit(size)
        except Unavailable:
            return False
        return True

    def watch(self, growth: int) -> None:
        """The file has to grow by so many bytes before the log can be used from its beginning
        again: that must be possible, too."""
        self._growth = growth
        self._room = -self.lacking_bytes
        self.in_use = self._spent or self._room < 0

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
            wanted = min(self._size, self._held + self._disk()[1] - _SPARE_BYTES)
            if self._file is not None and wanted > self._held:
                try:
                    _allocate(self._file, wanted)
                    self._held, self._spent, self.problem = wanted, False, ""
                except OSError as error:
                    self._held = 0
                    self._free_file()
                    full = error.errno in (errno.ENOSPC, errno.EDQUOT)
                    self.problem = "" if full else str(error)
        self.watch(self._growth)

    def give_up(self) -> bool:
        """Free what is held, for consumers until `keep`; False where that is nothing."""
        with self._changing:
            held, self._held = self._held, 0
            self._free_file()
            self._spent |= held > 0
            return held > 0

    def leave(self) -> None:
        """At the end. Where the disk is full the file stays, for whoever opens the database next."""
        if self._disk()[1] >= self._size:
            self.give_up()
        else:
            self.keep()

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
        try:
            return self._largest - self._database.stat().st_size
        except OSError as error:
            pass_over(error)
            return self._largest

    def _disk(self) -> tuple[int, int]:
        """The size of the disk and what is free of it; endless where nobody knows."""
        try:
            disk = shutil.disk_usage(self._file.parent) if self._file else None
        except OSError as error:
            pass_over(error)
            disk = None
        return (disk.total, disk.free) if disk and disk.total else (sys.maxsize, sys.maxsize)


def _largest_file() -> int:
    """How large this process may make a file."""
    limit = -1 if sys.platform == "win32" else resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    return sys.maxsize if limit < 0 else limit


def _allocate(file: Path, size: int) -> None:
    """Make the file so that its room is really taken. Raises OSError."""
    handle = os.open(file, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(handle, 0, size)
        else:
            while size > 0:
                size -= os.write(handle, bytes(min(size, _LARGE_BYTES)))
    finally:
        os.close(handle)
