"""Creates and finds *kept folders*, in which a restore keeps the old file next to the database.

While a restore changes the database, the file starts with a *placeholder* instead of SQLite's
header. Programs refuse such a file. The placeholder names the kept folder, for the next restore.
"""

from __future__ import annotations

import filecmp
import glob
import os
import shutil
import time
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import BinaryIO, Final

from mqlite.stores.sqlite.admin import backup
from mqlite.stores.sqlite.admin.integrity_check import LOG_SUFFIXES
from mqlite.stores.sqlite.admin.ownership import create_file, create_private_folder
from mqlite.stores.sqlite.companion_files import companion_path
from mqlite.stores.sqlite.file.disk_usage import file_size_or_zero
from mqlite.stores.sqlite.inode import is_same_file

HEADER_BYTES: Final = 100
"""The size of SQLite's header, and of the placeholder."""
CHUNK_BYTES: Final = 1024 * 1024
_INFIX: Final = "-before-"
_NOTICE: Final = b"`mqlite restore` was interrupted while it replaced this file. Run it again.\n"


def find_all(database: Path) -> list[Path]:
    pattern = glob.escape(database.name + _INFIX) + "*"
    return sorted(path for path in database.parent.glob(pattern) if path.is_dir())


def create(database: Path, staging: Path, now: int, copy_from: BinaryIO | None = None) -> Path:
    """Keeps the old file and its logs in a new folder, which appears complete or not at all.
    Without `copy_from`, the open database, the file is linked if possible. Raises OSError."""
    staged = staging / "kept"
    create_private_folder(staged, database)
    try:
        for log in logs_of(database):
            _copy(log, staged, database)
        if copy_from:
            copy_from.seek(0)
            create_file(staged / database.name, copy_from, database, times_from=database)
        elif database.exists():
            try:
                os.link(database, staged / database.name)
            except OSError:  # Some file systems have no hard links.
                _copy(database, staged, database)
        backup.fsync_directory(staged)
        folder = staged.rename(_unused_name(database, now))
    except OSError:
        shutil.rmtree(staged, ignore_errors=True)  # The caller may need the space for another way.
        raise
    backup.fsync_directory(database.parent)
    return folder


def remove_unfinished(database: Path) -> None:
    """Removes the kept folder of a restore that ended before its rename. That folder holds only a
    second name of the database, so it would change with it."""
    for folder in find_all(database):
        link = folder / database.name
        if is_same_file(link, database) and not logs_of(link):
            link.unlink()
            with suppress(OSError):  # The operator may have put other files there.
                folder.rmdir()


def placeholder_for(folder: Path) -> bytes:
    date = folder.name.rpartition(_INFIX)[2]
    return (_NOTICE + os.fsencode(date)).ljust(HEADER_BYTES)


def find_interrupted(database: Path, file: BinaryIO) -> Path | None:
    """Returns the folder of the restore that left the open `file` unfinished. Returns None if there
    is no such folder, or if the database holds anything that the folder lacks. Raises OSError."""
    file.seek(0)
    header = file.read(HEADER_BYTES)
    for folder in reversed(find_all(database)):
        # The placeholder of version 0.9.0 names no folder, and so means the newest.
        is_named = header in (_NOTICE, placeholder_for(folder))
        if is_named or _has_only_grown(file, folder / database.name):
            # SQLite can find a header in a remaining log, so a program may have written to that.
            names = [log.name for log in logs_of(database)]
            unchanged, _, _ = filecmp.cmpfiles(database.parent, folder, names, shallow=False)
            return folder if unchanged == names else None
    return None


def logs_of(database: Path) -> list[Path]:
    """Returns the logs that must be kept, which are those that are not empty."""
    logs = (companion_path(database, suffix) for suffix in LOG_SUFFIXES)
    return [log for log in logs if file_size_or_zero(log)]


def delete_logs(database: Path) -> None:
    """Deletes the old file's logs, which SQLite would otherwise apply to the snapshot."""
    for suffix in (*LOG_SUFFIXES, "-shm"):
        companion_path(database, suffix).unlink(missing_ok=True)
    backup.fsync_directory(database.parent)


def _has_only_grown(file: BinaryIO, kept_file: Path) -> bool:
    """Whether `file` is the kept file plus zeros, as after a kill while space was being reserved."""
    if file.seek(0, os.SEEK_END) <= file_size_or_zero(kept_file):
        return False
    file.seek(0)
    with suppress(OSError), kept_file.open("rb") as kept:  # It may be missing, or another user's.
        chunks = iter(partial(file.read, CHUNK_BYTES), b"")
        return all(chunk == kept.read(len(chunk)).ljust(len(chunk), b"\0") for chunk in chunks)
    return False


def _copy(source: Path, folder: Path, database: Path) -> None:
    with source.open("rb") as content:
        create_file(folder / source.name, content, database, times_from=source)


def _unused_name(database: Path, now: int) -> Path:
    date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now // 1000))
    suffixes = (date if number == 1 else f"{date}-{number}" for number in count(1))
    folders = (companion_path(database, _INFIX + suffix) for suffix in suffixes)
    return next(folder for folder in folders if not os.path.lexists(folder))
