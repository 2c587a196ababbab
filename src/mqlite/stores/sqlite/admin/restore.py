"""Replaces a database file with a snapshot, and keeps the old file in a *kept folder* next to it.

The process may be killed at any point, so the steps have this order:

1. Copy the snapshot into a staging folder next to the database.
2. Checkpoint the old file, so that it is complete without its log. A damaged file is left as it
   is, because a checkpoint could make the damage worse.
3. Put the old file, and any log that remains, into the kept folder. The file also stays at its path.
4. If a log remains, replace the old file with a placeholder, and then delete the log.
5. Rename the copy to the database's path.

Step 4 exists because no call replaces a file and deletes its log together. SQLite would apply the
log to the snapshot, and without the log the old file would lack its last commits. The placeholder
is no database, so a program that starts in between fails.
"""

from __future__ import annotations

import glob
import os
import shutil
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from io import BytesIO
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from mqlite.errors import DatabaseLocked, InvalidArgument, SchemaMismatch, Unavailable
from mqlite.stores.sqlite.admin import backup
from mqlite.stores.sqlite.admin.contents import FileContents, read_contents
from mqlite.stores.sqlite.admin.integrity_check import open_interruptible, require_existing_path
from mqlite.stores.sqlite.admin.ownership import copy_file, create_file, create_private_folder
from mqlite.stores.sqlite.companion_files import (
    CompanionFile,
    companion_path,
    copy_permissions,
    remove_companion,
)
from mqlite.stores.sqlite.file.disk_usage import file_size_or_zero
from mqlite.stores.sqlite.file.preflight import check_file, check_sqlite_library, inspection_uri
from mqlite.stores.sqlite.inode import exclude_sqlite_connections, is_same_file
from mqlite.stores.sqlite.location import SqliteLocation
from mqlite.stores.sqlite.processes import owner_file
from mqlite.stores.sqlite.processes.access import check_no_wal_under_other_name
from mqlite.stores.sqlite.processes.lock_file import acquire_lock_file
from mqlite.stores.sqlite.processes.shared_memory import STATE_FILE_SUFFIX

_KEPT_FOLDER_INFIX: Final = "-before-"
_PLACEHOLDER: Final = (
    b"`mqlite restore` was interrupted while it replaced this file. Run it again.\n"
)
_MIB: Final = 1024 * 1024


class RestoreResult(NamedTuple):
    database: Path
    snapshot: backup.Snapshot
    contents: FileContents
    old_contents: FileContents | None
    """None if there was no old file, or if it would be refused as a snapshot."""
    kept_folder: Path | None
    """None if there was nothing to keep."""
    earlier_kept_folders: list[Path]


def restore_snapshot(
    source: SqliteLocation, target: SqliteLocation, now: int, show_progress: Callable[[str], None]
) -> RestoreResult:
    """Verifies the snapshot `source`, and installs a copy of it as `target`. `now` is in epoch
    milliseconds. Raises InvalidArgument, DatabaseLocked, SchemaMismatch, Unavailable, OSError."""
    check_sqlite_library()
    database = target.path
    if database is None:
        raise InvalidArgument("a queue in memory cannot be restored: give a path")
    if is_same_file(require_existing_path(source), database):
        raise InvalidArgument(f"{source} is the database itself: give a snapshot")
    show_progress(f"verifying {source}")
    snapshot, contents = _verify(source, now)
    with _locked(database), _staging_folder(database) as staging:
        _remove_unfinished_kept_folders(database)
        earlier_kept_folders = _kept_folders(database)
        _require_space(database, snapshot)
        show_progress(f"copying {source}")
        new_file = _copy_snapshot(snapshot, staging / "snapshot", database)
        show_progress(f"checking {target}")
        old_contents = _examine_old_file(database, now)
        if old_contents is not None:
            _checkpoint(database)
        with _without_connections(database):
            try:
                kept_folder = _keep_old_files(database, staging / "kept", now)
                _install(new_file, database)
            finally:
                _remove_unfinished_kept_folders(database)
    return RestoreResult(
        database, snapshot, contents, old_contents, kept_folder, earlier_kept_folders
    )


def _verify(source: SqliteLocation, now: int) -> tuple[backup.Snapshot, FileContents]:
    try:
        snapshot = backup.verify_snapshot(source, for_restore=True)
        with open_interruptible(source.uri(mode="ro", immutable=1), str(source)) as connection:
            return snapshot, read_contents(connection, now)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        raise Unavailable(f"{source} cannot be verified ({error})", reason="storage") from error


@contextmanager
def _locked(database: Path) -> Iterator[None]:
    """Keeps mqlite's programs from opening the database, and refuses if any program has it open.

    `FileAccess` would create a missing file, on which a program could then start empty.
    """
    if not os.access(database.parent, os.W_OK):
        raise InvalidArgument(
            f"this user cannot write to {database.parent}: run the command as its owner, or as root"
        )
    try:
        lock_file = acquire_lock_file(database, share=False)
    except DatabaseLocked:
        raise _in_use_error(database, "a broker, a worker or another program") from None
    with lock_file, ExitStack() as cleanup:
        with _without_connections(database):
            check_no_wal_under_other_name(database)
            owner_file.check_not_open_on_other_machine(database, is_locked=False)
        # From the state file and the owner file, a program that starts learns who keeps it out.
        cleanup.callback(remove_companion, database, STATE_FILE_SUFFIX)
        cleanup.enter_context(CompanionFile(database, STATE_FILE_SUFFIX)).try_lock()
        cleanup.callback(remove_companion, database, owner_file.OWNER_FILE_SUFFIX)
        owner_file.write(database, is_exclusive=True)
        yield
        # Without an old file, the lock file had no owner and mode to inherit.
        copy_permissions(database, lock_file.descriptor)


@contextmanager
def _without_connections(database: Path) -> Iterator[None]:
    with ExitStack() as locks:
        if not exclude_sqlite_connections(database, locks):
            raise _in_use_error(database, "another connection, such as an application's,")
        yield


def _in_use_error(database: Path, user: str) -> DatabaseLocked:
    return DatabaseLocked(f"{user} has {database} open: stop every program that uses the file")


@contextmanager
def _staging_folder(database: Path) -> Iterator[Path]:
    """Yields an empty private folder. Its name is fixed, so that it replaces a killed restore's."""
    folder = database.with_name(f".{database.name}.restoring")
    with suppress(FileNotFoundError):
        shutil.rmtree(folder)
    try:
        create_private_folder(folder, database)
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _kept_folders(database: Path) -> list[Path]:
    pattern = glob.escape(database.name + _KEPT_FOLDER_INFIX) + "*"
    return sorted(path for path in database.parent.glob(pattern) if path.is_dir())


def _remove_unfinished_kept_folders(database: Path) -> None:
    """Removes the kept folder of a restore that ended before it replaced the old file. That folder
    holds only a second name of the database, so it would change with it."""
    for folder in _kept_folders(database):
        link = folder / database.name
        if is_same_file(link, database) and not _logs_of(link):
            link.unlink()
            with suppress(OSError):  # The operator may have put other files there.
                folder.rmdir()


def _require_space(database: Path, snapshot: backup.Snapshot) -> None:
    # A log is either copied, or checkpointed into the old file, which then grows at most as much.
    needed = snapshot.size_bytes + sum(map(file_size_or_zero, _logs_of(database)))
    free = shutil.disk_usage(database.parent).free
    if free < needed:
        raise Unavailable(
            f"the restore needs {needed / _MIB:.2f} MiB of space in {database.parent}, but only"
            f" {free / _MIB:.2f} MiB are free",
            reason="disk_full",
        )


def _copy_snapshot(snapshot: backup.Snapshot, new_file: Path, database: Path) -> Path:
    copy_file(snapshot.path, new_file, database)
    if backup.compute_sha256(new_file) != snapshot.sha256:
        raise Unavailable(f"{snapshot.path} changed while it was being read", reason="storage")
    return new_file


def _examine_old_file(database: Path, now: int) -> FileContents | None:
    """Checks the old file like a snapshot, but together with its log, which it leaves in place.
    Returns None if the file is missing or fails a check."""
    # SQLite must not open an empty file, because it would delete the log.
    if not _has_old_file(database) or database.stat().st_size == 0:
        return None
    location = SqliteLocation(database)
    try:
        check_file(location)
        with open_interruptible(inspection_uri(location, database), str(database)) as connection:
            backup.check_contents(connection, database, str(database))
            return read_contents(connection, now)
    except (SchemaMismatch, Unavailable, sqlite3.Error, UnicodeDecodeError) as error:
        if isinstance(error, Unavailable) and error.reason != "storage":
            raise  # The disk is full, for example. That says nothing about the file.
        return None


def _checkpoint(database: Path) -> None:
    if _logs_of(database):
        uri = SqliteLocation(database).uri(mode="rw")
        with open_interruptible(uri, str(database)) as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


def _keep_old_files(database: Path, staged: Path, now: int) -> Path | None:
    """Creates the kept folder, which appears complete or not at all. Returns None if there is
    nothing to keep."""
    logs, has_old_file = _logs_of(database), _has_old_file(database)
    if not logs and not has_old_file:
        return None
    create_private_folder(staged, database)
    for log in logs:
        copy_file(log, staged / log.name, database)
    if has_old_file:
        try:
            os.link(database, staged / database.name)
        except OSError:  # Some file systems have no hard links.
            copy_file(database, staged / database.name, database)
    backup.fsync_directory(staged)
    folder = staged.rename(_unused_kept_folder(database, now))
    backup.fsync_directory(database.parent)
    return folder


def _unused_kept_folder(database: Path, now: int) -> Path:
    date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now // 1000))
    suffixes = (date if number == 1 else f"{date}-{number}" for number in count(1))
    folders = (companion_path(database, _KEPT_FOLDER_INFIX + suffix) for suffix in suffixes)
    return next(folder for folder in folders if not os.path.lexists(folder))


def _install(new_file: Path, database: Path) -> None:
    """Runs steps 4 and 5."""
    if _logs_of(database):
        placeholder = new_file.with_name("placeholder")
        create_file(placeholder, BytesIO(_PLACEHOLDER), database)
        placeholder.replace(database)
        backup.fsync_directory(database.parent)
    for suffix in (*backup.LOG_SUFFIXES, "-shm"):
        companion_path(database, suffix).unlink(missing_ok=True)
    backup.fsync_directory(database.parent)
    new_file.replace(database)
    backup.fsync_directory(database.parent)


def _logs_of(database: Path) -> list[Path]:
    logs = (companion_path(database, suffix) for suffix in backup.LOG_SUFFIXES)
    return [log for log in logs if file_size_or_zero(log)]


def _has_old_file(database: Path) -> bool:
    """Whether the path has a file other than the placeholder of an interrupted restore."""
    if file_size_or_zero(database) == len(_PLACEHOLDER):
        return database.read_bytes() != _PLACEHOLDER
    return database.exists()
