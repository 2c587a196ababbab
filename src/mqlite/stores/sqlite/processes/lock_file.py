"""Locks a database's *lock file*, `<database>.lock`, or explains which process is in the way.

A process takes a shared lock if it lets other processes open the database too (`share=True`), and
otherwise an exclusive lock. Earlier versions of mqlite always take an exclusive lock. That keeps
this version from migrating a database while an earlier version is using it.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, suppress
from pathlib import Path
from time import monotonic
from typing import Final

from mqlite.errors import DatabaseLocked
from mqlite.stores.sqlite.companion_files import CompanionFile, remove_companion
from mqlite.stores.sqlite.location import wal_path_of
from mqlite.stores.sqlite.processes import owner_file
from mqlite.stores.sqlite.processes.shared_memory import STATE_FILE_SUFFIX

_LOCK_FILE_SUFFIX: Final = ".lock"
"""The lock file is never deleted on release: one process could then lock the deleted file, while
another locks a new file of the same name."""
_EXCLUSIVE_HOLDER_WAIT_S: Final = 1.0
"""How long to wait while another process has locked the lock file exclusively. That process may be
a short command, or may be about to exit."""
_RETRY_PAUSE_S: Final = 0.02


def acquire_lock_file(database: Path, *, share: bool) -> CompanionFile:
    """Opens and locks `<database>.lock`. Raises DatabaseLocked if it stays locked."""
    deadline = monotonic() + _EXCLUSIVE_HOLDER_WAIT_S
    while True:
        timed_out = monotonic() >= deadline
        try:
            lock_file = CompanionFile(database, _LOCK_FILE_SUFFIX)
        except PermissionError:
            # Another user may have created the lock file with an earlier version of mqlite, which
            # gave other users no access to it. As a last resort, delete the file and try again.
            if timed_out and not _remove_unreadable_lock_file(database):
                raise
        else:
            with ExitStack() as cleanup:
                cleanup.callback(lock_file.close)
                if lock_file.try_lock(shared=share):
                    cleanup.pop_all()  # keeps the file open
                    return lock_file
                _raise_unless_worth_waiting(database, lock_file, share=share, timed_out=timed_out)
        time.sleep(_RETRY_PAUSE_S)


def _raise_unless_worth_waiting(
    database: Path, lock_file: CompanionFile, *, share: bool, timed_out: bool
) -> None:
    """After a failed attempt to lock `lock_file`, raises DatabaseLocked unless the caller should
    try again. A request for shared access waits for any holder of the lock. A request for exclusive
    access waits only if the holder runs an earlier version of mqlite."""
    by_this_version = _is_locked_by_this_version(database, lock_file, share=share)
    may_wait = share or not by_this_version
    if timed_out or not may_wait:
        raise _lock_file_error(database, share=share, by_this_version=by_this_version)


def _remove_unreadable_lock_file(database: Path) -> bool:
    """Tries to delete another user's lock file, and returns whether it did. Raises DatabaseLocked
    if a write-ahead log shows that the database might be open."""
    wal_path = wal_path_of(database)
    if not wal_path.exists() and remove_companion(database, _LOCK_FILE_SUFFIX):
        return True
    if wal_path.exists():
        raise _permission_error(database) from None
    return False


def _is_locked_by_this_version(database: Path, lock_file: CompanionFile, *, share: bool) -> bool:
    """After a failed attempt to lock `lock_file`, returns whether its holder runs this version of
    mqlite. Earlier versions never take a shared lock, and never lock `<database>-state`."""
    # If an exclusive lock has failed but a shared one succeeds, the holder's lock is shared. The
    # caller releases this trial lock by closing the file.
    holder_has_shared_lock = not share and lock_file.try_lock(shared=True)
    return holder_has_shared_lock or _is_state_file_locked(database)


def _is_state_file_locked(database: Path) -> bool:
    """Whether `<database>-state` is locked, as it is while this version has the database open."""
    with suppress(OSError), CompanionFile(database, STATE_FILE_SUFFIX, create=False) as state:
        return not state.try_lock()
    return False


def _lock_file_error(database: Path, *, share: bool, by_this_version: bool) -> DatabaseLocked:
    if by_this_version:
        error = _in_use_error(database, share=share)
    else:
        error = _older_version_error(database)
    error.by_same_name = True  # the other process has opened the file by the same path
    return error


def _in_use_error(database: Path, *, share: bool) -> DatabaseLocked:
    if share:
        return DatabaseLocked(
            f"{database} is open in {owner_file.read(database) or 'a process'}, which does not "
            "share it: it has opened the file with share=False, or with a clock"
        )
    return DatabaseLocked(
        f"{database} is already open in this or another process, and this needs exclusive "
        "access: close it there first"
    )


def _older_version_error(database: Path) -> DatabaseLocked:
    owner = owner_file.read(database)
    # Name the owner only if an older version certainly wrote the owner file. The file could also be
    # left over from this version, which always sets `serves_no_requests`.
    is_from_older_version = owner and not owner.serves_no_requests
    where = f", in {owner}" if is_from_older_version else ""
    return DatabaseLocked(
        f"an older version of mqlite has {database} open{where}: stop all of its processes before "
        "you start this version"
    )


def _permission_error(database: Path) -> DatabaseLocked:
    return DatabaseLocked(
        f"this user cannot open {database}{_LOCK_FILE_SUFFIX}, and another user's process may "
        f"have the database open: stop it, or give all files {database.name}* the mode and group "
        "of the database"
    )
