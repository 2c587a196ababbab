"""Places mqlite's own locks on a SQLite database file.

These locks solve three problems:

- A hard link or a bind mount can give one database two paths. Each path would have its own lock
  file, so lock files cannot keep other processes out. `lock_database_under_one_name` therefore
  locks the database file itself (its inode), which is the same through every path.
- SQLite uses POSIX locks. A process loses all its POSIX locks on a file as soon as it closes any
  descriptor of that file. So `duplicate_sqlite_locks` takes extra locks that are not lost this way.
- An application's own connections ignore mqlite's lock files. `exclude_sqlite_connections` finds
  them by SQLite's locks, and works even if the file is too damaged for SQLite to open.

These functions use the open file description (OFD) locks of Linux and macOS. An OFD lock covers a
range of bytes, which may lie beyond the end of the file. The lock belongs to one `open` call, so
closing a descriptor from another `open` call does not release it.
"""

from __future__ import annotations

import errno
import os
import struct
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final
from zlib import crc32

from mqlite.runtime import forks
from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.runtime.locks import new_lock
from mqlite.stores.sqlite.companion_files import open_descriptor
from mqlite.stores.sqlite.lock_keeper import LockKeeper

with suppress(ImportError):  # on Windows
    import fcntl

FileIdentity = tuple[int, int]
"""A file's device and inode numbers."""

_DESCRIPTOR_DIRECTORY: Final = "/dev/fd" if sys.platform == "darwin" else "/proc/self/fd"
_LINUX_FLOCK: Final = struct.Struct("hhqqi0q")
"""The layout of `struct flock`, which differs between Linux and macOS."""
_DARWIN_FLOCK: Final = struct.Struct("qqihh")
_DARWIN_COMMANDS: Final = {"F_OFD_SETLK": 90, "F_OFD_GETLK": 92}
"""The numbers of the OFD commands on macOS, from `sys/fcntl.h`. Python's `fcntl` module lacks these
constants if Python was built with an older macOS SDK."""
_ACCESS_BYTE: Final = 0x40000000 + 512
"""mqlite locks this byte while it uses the database. SQLite's own locks are on the 512 bytes from
offset 0x40000000. This is the first byte after them, so the locks do not interfere."""
_NAME_BYTES_START: Final = _ACCESS_BYTE + 1
"""The offset at which the *name bytes* begin. Each possible name of the database file is hashed to
one of these bytes. A process locks that byte to show which name it has used to open the file."""
_SQLITE_IN_USE_BYTES: Final = {"": 0x40000000 + 2, "-shm": 128}
"""The offset of a byte that SQLite keeps locked while it uses a file. There is one for the database
file (no suffix) and one for the index of the write-ahead log (suffix `-shm`)."""
_TO_END: Final = 0
"""To `fcntl`, a length of 0 means that the range has no end."""

_descriptors_lock = new_lock()
_locking_descriptors: Final[set[int]] = set()
_idle_descriptors: Final[set[int]] = set()
"""The descriptors that hold no lock any more, and wait to be reused or closed.

Closing a descriptor would drop the POSIX locks that SQLite holds on the same file. So an idle
descriptor stays open for as long as this process uses the file through any other descriptor.
"""


def file_identity(file: Path | int) -> FileIdentity:
    """Returns the identity of a path or descriptor. Raises OSError."""
    found = os.stat(file)
    return found.st_dev, found.st_ino


def is_same_file(one: Path, other: Path) -> bool:
    try:
        return file_identity(one) == file_identity(other)
    except OSError as error:
        reraise_if_interrupt(error)
        return False


class InodeLock:
    """An OFD lock on one byte of a file. The constructor acquires the lock. The operating system
    releases the lock when the process ends."""

    _byte: int
    _descriptor: int

    def __init__(self, path: Path, byte: int = _ACCESS_BYTE, lock_type: str = "F_WRLCK") -> None:
        """Locks one byte of the file at `path`. `lock_type` names a constant of `fcntl`: "F_WRLCK"
        is exclusive, and "F_RDLCK" is shared.

        Raises BlockingIOError if another lock conflicts, NotImplementedError if the system has no
        OFD locks, and OSError for any other failure.
        """
        if sys.platform not in ("linux", "darwin"):
            raise NotImplementedError
        self._byte = byte
        with _descriptors_lock:
            self._descriptor = _open_or_reuse_descriptor(path)
            _locking_descriptors.add(self._descriptor)
        try:
            _set_lock(self._descriptor, lock_type, byte)
        except BaseException:
            self._retire_descriptor()
            raise

    def read(self, size: int, offset: int) -> bytes:
        """Reads from the file through this lock's descriptor. Opening and closing another
        descriptor would drop SQLite's locks on the file."""
        if sys.platform == "win32":
            raise NotImplementedError
        return os.pread(self._descriptor, size, offset)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def has_other_holders(self) -> bool:
        """Whether another lock, in this process or another, covers the same byte."""
        return _is_locked(self._descriptor, start=self._byte, length=1)

    def release(self) -> None:
        _set_lock(self._descriptor, "F_UNLCK", start=0, length=_TO_END)
        self._retire_descriptor()

    def _retire_descriptor(self) -> None:
        """Gives up the descriptor, which is closed as soon as that is safe."""
        with _descriptors_lock:
            _locking_descriptors.remove(self._descriptor)
            _idle_descriptors.add(self._descriptor)
            _close_idle_descriptors()


def lock_database_under_one_name(database: Path, *, shared: bool) -> InodeLock:
    """Locks a database, and refuses if another process has it open under another name, such as a
    hard link. With `shared`, processes that use the same name can hold the lock together.

    A *name* is a directory plus a file name. Each process locks the name byte that belongs to the
    name it uses. Processes that use the same name therefore lock the same byte. If any other name
    byte is locked, the file is open under another name.

    Raises the same errors as `InodeLock`.
    """
    # Name bytes are untested on macOS, where a wrongly reported conflict would keep every database
    # from opening. So behave as if macOS had no OFD locks.
    if sys.platform == "darwin":
        raise NotImplementedError
    name_hash = crc32(repr((file_identity(database.parent), database.name)).encode())
    # The check below tests the name bytes before `our_byte`. Add 1 so that this range is never
    # empty, because `fcntl` treats a length of 0 as a range without an end.
    our_byte = _NAME_BYTES_START + 1 + name_hash
    lock = InodeLock(database, _ACCESS_BYTE, "F_RDLCK" if shared else "F_WRLCK")
    try:
        descriptor = lock._descriptor
        _set_lock(descriptor, "F_RDLCK", our_byte)
        if _is_any_other_name_byte_locked(descriptor, our_byte):
            raise BlockingIOError(errno.EAGAIN, "open by another name")
    except BaseException:
        lock.release()
        raise
    return lock


def _is_any_other_name_byte_locked(descriptor: int, our_byte: int) -> bool:
    if _is_locked(descriptor, start=_NAME_BYTES_START, length=our_byte - _NAME_BYTES_START):
        return True
    return _is_locked(descriptor, start=our_byte + 1, length=_TO_END)


def duplicate_sqlite_locks(database: Path, cleanup: ExitStack) -> InodeLock | None:
    """Takes extra locks that show other processes that this process is using the database.

    The application may open and close the database file, for example to copy it. This process then
    loses SQLite's own locks. Without the extra locks, SQLite in another process could conclude that
    it is the database's last user, and delete the write-ahead log when it closes.

    Closing `cleanup` releases the extra locks. Do that before closing the last connection, if
    SQLite should then delete the log as usual.

    Returns the lock on the `-shm` file, whose `read` method is a safe way to read that file.
    Returns None on Windows, after a failure to lock, and on systems without OFD locks.
    """
    if sys.platform == "win32":  # Windows locks belong to a handle, and are not lost
        return None
    byte_by_path = {
        database.with_name(database.name + suffix): byte
        for suffix, byte in _SQLITE_IN_USE_BYTES.items()
    }
    with suppress(OSError):
        try:
            for path, byte in byte_by_path.items():
                lock = InodeLock(path, byte, "F_RDLCK")
                cleanup.callback(lock.release)
            return lock  # the last one, which is on the `-shm` file
        except NotImplementedError:
            # This system has no OFD locks, so a helper process holds POSIX locks for us.
            cleanup.callback(LockKeeper(byte_by_path).release)
    return None


def exclude_sqlite_connections(database: Path, cleanup: ExitStack) -> bool:
    """Keeps all SQLite connections from reading or writing the database until `cleanup` is closed.
    Returns False if a connection is using it.

    A connection holds no lock before its first statement. On a file without a write-ahead log, it
    holds none between transactions either. Only Windows reveals such a connection, but Windows
    keeps no new one out. Raises OSError.
    """
    for suffix, byte in _SQLITE_IN_USE_BYTES.items():
        path = database.with_name(database.name + suffix)
        if path.exists() and not _try_lock_exclusively(path, byte, cleanup):
            return False
    return True


def _try_lock_exclusively(path: Path, byte: int, cleanup: ExitStack) -> bool:
    if sys.platform == "win32":
        try:
            path.rename(path)  # Windows refuses to rename an open file, even to its own name.
        except PermissionError:
            return False
        return True
    try:
        try:
            cleanup.callback(InodeLock(path, byte).release)
        except NotImplementedError:
            file = cleanup.enter_context(path.open("rb+"))
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
    except BlockingIOError:
        return False
    return True


def _set_lock(descriptor: int, lock_type: str, start: int, length: int = 1) -> None:
    _fcntl_lock(descriptor, "F_OFD_SETLK", lock_type, start, length)


def _is_locked(descriptor: int, start: int, length: int) -> bool:
    """Whether another open file has locked any of these bytes."""
    return _fcntl_lock(descriptor, "F_OFD_GETLK", "F_WRLCK", start, length)


def _fcntl_lock(descriptor: int, command: str, lock_type: str, start: int, length: int) -> bool:
    """Runs a locking command. For F_OFD_GETLK, returns whether a conflicting lock exists."""
    if sys.platform == "win32":
        raise NotImplementedError
    mode = getattr(fcntl, lock_type)
    try:
        if sys.platform == "darwin":
            request = _DARWIN_FLOCK.pack(start, length, 0, mode, os.SEEK_SET)
            response = fcntl.fcntl(descriptor, _DARWIN_COMMANDS[command], request)
            _start, _length, _pid, mode, _whence = _DARWIN_FLOCK.unpack(response)
        else:
            request = _LINUX_FLOCK.pack(mode, os.SEEK_SET, start, length, 0)
            response = fcntl.fcntl(descriptor, getattr(fcntl, command), request)
            mode, _whence, _start, _length, _pid = _LINUX_FLOCK.unpack(response)
    except AttributeError as error:  # a Python that was built without the command
        raise NotImplementedError from error
    except OSError as error:
        if error.errno in (errno.EINVAL, errno.ENOTSUP):  # a kernel or file system without it
            raise NotImplementedError from error
        raise
    return bool(mode != fcntl.F_UNLCK)


def _open_or_reuse_descriptor(path: Path) -> int:
    """Returns a descriptor for the file, reusing an idle one if possible."""
    with suppress(FileNotFoundError):
        wanted = file_identity(path)
        for descriptor in _idle_descriptors:
            if file_identity(descriptor) == wanted:
                _idle_descriptors.remove(descriptor)
                return descriptor
    return open_descriptor(path, os.O_RDWR)


def _close_idle_descriptors() -> None:
    """Closes each idle descriptor, unless the process still uses another one for the same file."""
    files_in_use = set()
    try:
        for name in os.listdir(_DESCRIPTOR_DIRECTORY):
            if int(name) not in _idle_descriptors:
                with suppress(OSError):  # closed meanwhile
                    files_in_use.add(file_identity(int(name)))
    except OSError:  # without /proc, it is not known whether closing is safe
        return
    closable = [each for each in _idle_descriptors if file_identity(each) not in files_in_use]
    for descriptor in closable:
        _idle_descriptors.remove(descriptor)
        os.close(descriptor)


def _close_descriptors_in_forked_child() -> None:
    """Closes the inherited descriptors in a forked child. Otherwise they would keep the parent's
    locks alive after the parent exits. Closing is safe, because the child has no SQLite locks
    yet."""
    global _descriptors_lock
    _descriptors_lock = new_lock()
    for descriptor in _locking_descriptors | _idle_descriptors:
        os.close(descriptor)
    _locking_descriptors.clear()
    _idle_descriptors.clear()


forks.on_fork(_close_descriptors_in_forked_child)
