"""Acquires shared or exclusive access to a database file.

Every process locks `<database>.lock`. Earlier versions of mqlite always lock it exclusively, so
they never have the database open together with this version, which could migrate it under them.

The `SharedMemoryState` is memory that the database's processes share. The *announcement* is a file that tells
earlier versions and other machines that the database is open.
"""

from __future__ import annotations

import errno
import os
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from time import monotonic
from typing import Final

from mqlite.errors import DatabaseLocked, Unavailable
from mqlite.runtime.interrupts import reraise_if_interrupt
from mqlite.stores.sqlite.companion_files import CompanionFile, open_descriptor, remove_companion
from mqlite.stores.sqlite.inode import InodeLock, is_same_file, lock_database_under_one_name
from mqlite.stores.sqlite.location import wal_path_of
from mqlite.stores.sqlite.processes import announcement
from mqlite.stores.sqlite.processes.board import INODE_INDEX, STATE_FILE_SUFFIX, SharedMemoryState
from mqlite.stores.sqlite.processes.registry import ProcessRegistration

_LOCK: Final = ".lock"
"""The suffix of the lock file. That file is not deleted on release: one process could then lock the
deleted file, while another locks a new file of the same name."""
_NAME_ATTRIBUTE: Final = "user.mqlite.name"
"""An extended attribute that records the path by which the file was last opened."""
_BUSY_S: Final = 1.0
"""How long to wait for an exclusive holder, which may be a short command or a dying process."""
_RETRY_S: Final = 0.02


class FileAccess:
    """Holds the locks on a database, and creates an empty file if there is none.

    `alone` means that no other process had the file open. This process may then migrate it and
    reclaim all leases, while others wait for `registry.admit_others`. `inode_lock` is the lock on the
    database file itself, or None if the system has no such lock.
    """

    def __init__(self, database: Path, board: SharedMemoryState, *, share: bool) -> None:
        """Raises DatabaseLocked, Unavailable."""
        self._database = database
        self._share = share
        self._is_last: bool | None = None
        """Whether this is the last process to close the file. It is None until closing starts."""
        self.is_only_process = False
        self.inode_lock: InodeLock | None = None
        with ExitStack() as resources:
            try:
                self._acquire(resources, board)
            except OSError as error:
                reraise_if_interrupt(error)
                raise Unavailable(
                    f"{database} and the files next to it cannot be written or locked ({error})",
                    reason="read_only",
                ) from error
            self._resources = resources.pop_all()

    def _acquire(self, resources: ExitStack, board: SharedMemoryState) -> None:
        """Creates the file if needed, and takes three locks: on `<database>.lock`, on the registry
        of processes, and on the database's inode. `resources` receives their cleanup."""
        database = self._database
        created = False
        with suppress(FileExistsError):
            os.close(open_descriptor(database, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644))
            created = True
        if not os.access(database, os.W_OK, effective_ids=os.access in os.supports_effective_ids):
            raise PermissionError(errno.EACCES, "this user may not write it", str(database))
        self._lock = _lock_companion(database, share=self._share)
        resources.callback(lambda: self._lock.close())
        self.registry = ProcessRegistration(database, board)
        resources.callback(self._leave)
        self._inode = database.stat().st_ino % 2**63  # the board holds signed 64-bit integers
        if not self.registry.is_first_process and board.attach(database):
            self._refuse_replaced(board.numbers[INODE_INDEX], created)
        try:
            self.inode_lock = _lock_inode(database, share=self._share)
            resources.callback(self.inode_lock.release)
        except NotImplementedError:
            _refuse_other_names(database)
        check_no_wal_under_other_name(database)
        self.is_only_process = self.registry.is_first_process and not (
            self.inode_lock and self.inode_lock.has_other_holders()
        )
        announcement.check_not_open_on_other_machine(database, is_locked=not self.is_only_process)
        if sys.platform == "linux":
            with suppress(OSError):
                os.setxattr(database, _NAME_ATTRIBUTE, os.fsencode(database))

    def _refuse_replaced(self, inode: int, created: bool) -> None:
        """Refuses a file that has replaced an open one. SQLite would apply the old log to it.

        `inode` identifies the file that the other processes have open, and is 0 if they have not
        recorded it. `created` means that this process has just created the file, and so must delete
        it again.
        """
        if inode not in (0, self._inode):
            if created:
                self._database.unlink()
            raise Unavailable(
                f"{self._database} was deleted or replaced while other processes have it open: stop "
                "them first; see 'The database is gone' in docs/operations.md",
                reason="database_gone",
            )

    def register_process(self, now: int) -> None:
        """Registers this process. Raises Unavailable."""
        try:
            self.registry.register(now, alone=self.is_only_process)
        except OSError as error:
            reraise_if_interrupt(error)
            raise Unavailable(
                f"no file can be created next to {self._database} ({error})", reason="read_only"
            ) from error
        self.registry.board.numbers[INODE_INDEX] = self._inode
        if self.is_only_process:
            announcement.write(self._database, share=self._share)

    def recreate_missing_files(self, now: int) -> bool:
        """Recreates those of our files next to the database that were deleted or replaced. Returns
        whether this process had to register again."""
        with suppress(OSError, DatabaseLocked):
            if not self._lock.is_still_at_path:
                lost, self._lock = self._lock, _lock_companion(self._database, share=self._share)
                lost.close()
            announcement.rewrite_if_missing_or_challenged(self._database, share=self._share)
            return self.registry.reregister_if_files_replaced(now)
        return False

    def begin_close_and_check_last(self) -> bool:
        """Starts closing, and returns whether no other process has the file open. If so, processes
        that open it now wait until this one is done."""
        if self._is_last is None:
            self._is_last = False
            with suppress(OSError):
                others = self.inode_lock is not None and self.inode_lock.has_other_holders()
                self._is_last = not others and self.registry.try_lock_as_last_process()
        return self._is_last

    def release(self) -> None:
        self.begin_close_and_check_last()
        self._resources.close()

    def _leave(self) -> None:
        if self._is_last:
            remove_companion(self._database, announcement.OWNER_FILE_SUFFIX)
        # `_is_last` is still None if opening has failed. This process is then the last one if it
        # was also the first.
        self.registry.unregister(
            last=self.registry.is_first_process if self._is_last is None else self._is_last
        )


def _lock_companion(database: Path, *, share: bool) -> CompanionFile:
    """Opens and locks `<database>.lock`. Raises DatabaseLocked after `_BUSY_S`."""
    until = monotonic() + _BUSY_S
    while True:
        timed_out = monotonic() >= until
        try:
            lock = CompanionFile(database, _LOCK)
        except PermissionError:
            # Earlier versions created this file for their own user only. After the timeout, delete
            # it and retry, unless a write-ahead log shows that the database might be open.
            if timed_out and (
                wal_path_of(database).exists() or not remove_companion(database, _LOCK)
            ):
                if wal_path_of(database).exists():
                    raise _permission_error(database) from None
                raise
        else:
            with ExitStack() as undo:
                undo.callback(lock.close)
                if lock.try_lock(shared=share):
                    undo.pop_all()
                    return lock
                # Find out who holds the lock, for the error. Only this version takes it in shared
                # mode, or registers itself.
                by_this_version = (not share and lock.try_lock(shared=True)) or _is_registered(
                    database
                )
                # A request for exclusive access does not wait for a process of this version.
                if timed_out or (by_this_version and not share):
                    refusal = (
                        _in_use_error(database, share=share)
                        if by_this_version
                        else _older_version_error(database)
                    )
                    refusal.by_same_name = True
                    raise refusal
        time.sleep(_RETRY_S)


def _is_registered(database: Path) -> bool:
    """Whether a process of this version has the file open."""
    with suppress(OSError), CompanionFile(database, STATE_FILE_SUFFIX, create=False) as state:
        return not state.try_lock()
    return False


def _in_use_error(database: Path, *, share: bool) -> DatabaseLocked:
    if share:
        return DatabaseLocked(
            f"{database} is open in {announcement.read(database) or 'a process'}, which does not "
            "share it: it has opened the file with share=False, or with a clock"
        )
    return DatabaseLocked(
        f"{database} is already open in this or another process, and this needs exclusive "
        "access: close it there first"
    )


def _older_version_error(database: Path) -> DatabaseLocked:
    found = announcement.read(database)
    where = f", in {found}" if found and not found.alone else ""
    return DatabaseLocked(
        f"an older version of mqlite has {database} open{where}: stop all of its processes before "
        "you start this version"
    )


def _permission_error(database: Path) -> DatabaseLocked:
    return DatabaseLocked(
        f"this user cannot open {database}{_LOCK}, and another user's process may have the "
        f"database open: stop it, or give all files {database.name}* the mode and group of "
        "the database"
    )


def _lock_inode(database: Path, *, share: bool) -> InodeLock:
    """Locks the file against use under another name. SQLite keeps a write-ahead log for each name,
    and two logs would corrupt the database."""
    try:
        return lock_database_under_one_name(database, shared=share)
    except BlockingIOError:
        raise DatabaseLocked(
            f"{database} is already open under another name, by a hard link or a mount, or because "
            "it was moved: all processes must open it by one name"
        ) from None


def _refuse_other_names(database: Path) -> None:
    """Refuses a file with hard links. Without a lock on the file itself, there is no way to detect
    that it is open under another name."""
    if database.stat().st_nlink > 1:
        raise DatabaseLocked(
            f"{database} has other names (hard links), by which it could be open too: remove them"
        )


def check_no_wal_under_other_name(database: Path) -> None:
    """Raises DatabaseLocked if the file was opened under another name, and not closed.

    The latest messages are then in the write-ahead log of that name. A reader would miss them, and
    a writer would corrupt the file. This check needs Linux's extended attributes.
    """
    if sys.platform != "linux":
        return
    try:
        name = Path(os.fsdecode(os.getxattr(database, _NAME_ATTRIBUTE)))
        log = wal_path_of(name)
        if (
            log.exists()
            and is_same_file(name, database)
            and not is_same_file(log, wal_path_of(database))
        ):
            raise DatabaseLocked(
                f"{database} is open as {name}, or was not closed cleanly there; open {name}, "
                "which has the write-ahead log"
            )
    except OSError as error:
        reraise_if_interrupt(error)
