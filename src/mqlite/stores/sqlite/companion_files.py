"""Opens and locks *companion files*, which are the files that mqlite keeps next to a database.

A companion file is named after the database, as in `jobs.db.lock`, and gets the same permissions.

The files are locked with `flock`, or with `LockFileEx` on Windows. Such a lock belongs to one open
file, and is released when the process ends. POSIX record locks are unsuitable, because a process
loses them when it closes any descriptor of the file. That would happen if the application copied
the database's folder, for example.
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
    """Like `os.open`, but never returns 0, 1 or 2, the descriptors of the standard streams.

    If standard output is closed, for example, `os.open` could reuse descriptor 1 for the file.
    Anything that the process printed would then be written into the file.
    """
    # Fill any free descriptors among 0, 1 and 2 with the null device, and leave those open.
    while (descriptor := os.open(os.devnull, os.O_RDONLY)) <= _STDERR_DESCRIPTOR:
        pass
    os.close(descriptor)
    return os.open(path, flags, mode)


def copy_permissions(database: Path, file: Path | int) -> None:
    """Copies the database's mode, group and access control list to a file, as far as this process
    is allowed to. If the process runs as root, the owner is copied too."""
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
                # The file could not be given the database's group. The file's own group must not
                # gain access, so keep only the group permissions that all other users have too.
                allowed_group_bits = (mode & stat.S_IRWXO) << 3
                mode &= stat.S_IRWXU | allowed_group_bits | stat.S_IRWXO
                os.chmod(file, mode)
                return
        if stat.S_IMODE(file_stat.st_mode) != mode:
            os.chmod(file, mode)
        if sys.platform == "linux":
            os.setxattr(file, _ACL_ATTRIBUTE, os.getxattr(database, _ACL_ATTRIBUTE))


class CompanionFile:
    """An open companion file. A forked child closes the file, so the child holds no lock on it."""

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
        # Windows locks a range of bytes, and other processes cannot read that range. So we lock a
        # byte far beyond the file's contents. The `.lock` file is empty, and earlier versions of
        # mqlite lock its first byte. A migration must exclude them, so we lock that byte too.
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
        """Tries to lock the file without waiting, and returns whether that succeeded.

        If this object already holds the lock, the call switches between shared and exclusive mode.
        The switch is not atomic, so another process may take the lock during the switch.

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
                    # C code can fork without running Python's hooks. Such a child still has the
                    # file open, so closing our descriptor alone would not release the lock.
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
