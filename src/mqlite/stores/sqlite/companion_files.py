"""Manages the files that mqlite keeps next to a database: their permissions and their locks.

The locks use `flock`, or `LockFileEx` on Windows. They belong to one open file, and end with the
process. POSIX locks would not do: a process loses those when it closes any descriptor of the file,
as happens if the application copies the database's folder.
"""

from __future__ import annotations

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from mqlite.runtime import forks
from mqlite.runtime.interrupts import reraise_if_interrupt

_ACL_ATTRIBUTE: Final = "system.posix_acl_access"
_EXTRA_OPEN_FLAGS: Final = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0)
_STDERR_DESCRIPTOR: Final = 2

_open_companions: Final[set[CompanionFile]] = set()
"""The files to close in a forked child."""


def companion_path(database: Path, suffix: str) -> Path:
    return database.with_name(database.name + suffix)


def remove_companion(database: Path, suffix: str) -> bool:
    """Deletes a companion file. Returns False if there is none, or if it cannot be deleted."""
    try:
        os.unlink(companion_path(database, suffix))
    except OSError as error:
        reraise_if_interrupt(error)
        return False
    return True


def open_descriptor(path: Path, flags: int, mode: int = 0o600) -> int:
    """Like `os.open`, but never returns the descriptor of a closed standard stream. Otherwise
    output to that stream would be written into the file."""
    # Fill any free descriptors among 0, 1 and 2 with the null device, and leave those open.
    while (descriptor := os.open(os.devnull, os.O_RDONLY)) <= _STDERR_DESCRIPTOR:
        pass
    os.close(descriptor)
    return os.open(path, flags, mode)


def copy_permissions(database: Path, file: Path | int) -> None:
    """Gives a file the database's mode, group and access list, as far as this process may. Under
    root it also copies the owner."""
    if sys.platform == "win32":
        return
    with suppress(OSError):
        database_stat = database.stat()
        file_stat = os.fstat(file) if isinstance(file, int) else file.lstat()
        if file_stat.st_nlink > 1 or stat.S_ISLNK(file_stat.st_mode):
            return  # a link may lead to an unrelated file
        mode = database_stat.st_mode & 0o666
        user = database_stat.st_uid if os.geteuid() == 0 else file_stat.st_uid
        if (file_stat.st_uid, file_stat.st_gid) != (user, database_stat.st_gid):
            try:
                os.chown(file, user, database_stat.st_gid, follow_symlinks=isinstance(file, int))
            except PermissionError:
                # The file keeps a different group, which must get no more rights than "others".
                # So keep only those group bits that are also set for "others".
                mode &= 0o606 | (mode & 0o006) << 3
                os.chmod(file, mode)
                return
        if stat.S_IMODE(file_stat.st_mode) != mode:
            os.chmod(file, mode)
        if sys.platform == "linux":
            os.setxattr(file, _ACL_ATTRIBUTE, os.getxattr(database, _ACL_ATTRIBUTE))


class CompanionFile:
    """An open file next to a database. A forked child closes its copy, and so holds no lock."""

    def __init__(self, database: Path, suffix: str, *, create: bool = True) -> None:
        """Raises OSError."""
        self.path = companion_path(database, suffix)
        try:
            self.descriptor = open_descriptor(self.path, os.O_RDWR | _EXTRA_OPEN_FLAGS)
        except FileNotFoundError:
            if not create:
                raise
            self.descriptor = open_descriptor(self.path, os.O_RDWR | os.O_CREAT | _EXTRA_OPEN_FLAGS)
        _open_companions.add(self)
        # On Windows a locked byte cannot be read, so we lock one far beyond the contents. In the
        # `.lock` file it must be the first byte, because earlier versions of mqlite lock that one.
        self._windows_lock_offset = 0 if suffix == ".lock" else 2**31
        if create:
            copy_permissions(database, self.descriptor)

    def __enter__(self) -> CompanionFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def read(self, size: int = -1) -> bytes:
        """Returns the first `size` bytes, or the whole file."""
        os.lseek(self.descriptor, 0, os.SEEK_SET)
        return os.read(self.descriptor, self.size if size < 0 else size)

    def write(self, data: bytes, offset: int = 0) -> None:
        """Writes all of `data`. Raises OSError, for example on a full disk."""
        os.lseek(self.descriptor, offset, os.SEEK_SET)
        while data:
            data = data[os.write(self.descriptor, data) :]

    @property
    def size(self) -> int:
        return os.fstat(self.descriptor).st_size

    @property
    def is_still_at_path(self) -> bool:
        """Whether the path still leads to this file."""
        if sys.platform == "win32":  # an open file can be neither deleted nor renamed there
            return True
        try:
            return os.path.samestat(os.fstat(self.descriptor), os.stat(self.path))
        except OSError as error:
            reraise_if_interrupt(error)
            return False

    def try_lock(self, *, shared: bool = False) -> bool:
        """Takes the lock without waiting. If this file already holds it, the lock changes to the
        requested mode, but another process may take it in between.

        If this returns False, no lock is held. Raises OSError if the file system has no locks.
        """
        if sys.platform == "win32":
            self.unlock()
            # The flags are 1 (do not wait), plus 2 for an exclusive lock.
            return _windows_call("LockFileEx", self, 1 if shared else 3)
        else:
            kind = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
            try:
                fcntl.flock(self.descriptor, kind | fcntl.LOCK_NB)
            except BlockingIOError:
                self.unlock()
                return False
            return True

    def unlock(self) -> None:
        if sys.platform == "win32":
            _windows_call("UnlockFileEx", self)
        else:
            fcntl.flock(self.descriptor, fcntl.LOCK_UN)

    def close(self) -> None:
        if self in _open_companions:
            _open_companions.remove(self)
            try:
                with suppress(OSError):
                    # Closing would not release the lock while a child that was forked by C code
                    # still has the file open.
                    self.unlock()
            finally:
                os.close(self.descriptor)


if sys.platform == "win32":
    import ctypes
    import msvcrt
    from ctypes import wintypes

    class _Overlapped(ctypes.Structure):
        _fields_ = (
            ("internal", ctypes.c_void_p * 2),
            ("offset", wintypes.DWORD * 2),
            ("event", wintypes.HANDLE),
        )

    def _windows_call(function: str, file: CompanionFile, *flags: int) -> bool:
        """Calls `LockFileEx` or `UnlockFileEx` on one byte, and returns whether that succeeded."""
        where = _Overlapped(offset=(wintypes.DWORD * 2)(file._windows_lock_offset, 0))
        handle = wintypes.HANDLE(msvcrt.get_osfhandle(file.descriptor))
        call = getattr(ctypes.windll.kernel32, function)
        # 0 is a reserved argument, and 1, 0 are the low and high halves of the length.
        return bool(call(handle, *flags, 0, 1, 0, ctypes.byref(where)))

else:
    import fcntl


def _close_inherited() -> None:
    while _open_companions:
        with suppress(OSError):
            os.close(_open_companions.pop().descriptor)


forks.on_fork(_close_inherited)
