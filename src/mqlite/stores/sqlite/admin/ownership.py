"""Creates the files and folders of a restore for the database's owner, also if root runs it."""

from __future__ import annotations

import os
import shutil
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from mqlite.errors import InvalidArgument
from mqlite.stores.sqlite.companion_files import copy_permissions


def create_file(
    path: Path, content: BinaryIO, database: Path, *, times_from: Path | None = None
) -> None:
    """Writes a new file durably. It gets the database's owner, group and mode. If there is no
    database, it is private to the owner of the database's folder. It gets the modification time
    of `times_from`, if the file system allows that.

    Raises InvalidArgument if this user cannot give it that owner and group, and OSError.
    """
    with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        if database.exists():
            _inherit_from_database(file.fileno(), database)
        else:
            _give_to_folder_owner(file.fileno(), database.parent)
        shutil.copyfileobj(content, file)
        file.flush()
        if times_from and os.utime in os.supports_fd:
            with suppress(OSError):
                times = times_from.stat()
                os.utime(file.fileno(), ns=(times.st_atime_ns, times.st_mtime_ns))
        os.fsync(file.fileno())


def create_private_folder(folder: Path, database: Path) -> None:
    """Creates a folder that only the database's owner can enter."""
    folder.mkdir(mode=0o700)
    if sys.platform != "win32" and os.geteuid() == 0:
        wanted = (database if database.exists() else database.parent).stat()
        with suppress(PermissionError):  # `create_file` reports that root lacks this permission.
            os.chown(folder, wanted.st_uid, wanted.st_gid, follow_symlinks=False)


def _inherit_from_database(descriptor: int, database: Path) -> None:
    if sys.platform == "win32":  # A new file inherits its folder's permissions there.
        return
    copy_permissions(database, descriptor)
    wanted, actual = database.stat(), os.fstat(descriptor)
    if (actual.st_uid, actual.st_gid) != (wanted.st_uid, wanted.st_gid):
        raise _wrong_user_error(database)
    if actual.st_mode != wanted.st_mode:
        os.fchmod(descriptor, stat.S_IMODE(wanted.st_mode))


def _give_to_folder_owner(descriptor: int, folder: Path) -> None:
    if sys.platform == "win32":
        return
    wanted = folder.stat()
    # Root owns shared folders, such as a Kubernetes volume, and can read any user's file.
    if wanted.st_uid not in (0, os.fstat(descriptor).st_uid):
        try:
            os.fchown(descriptor, wanted.st_uid, wanted.st_gid)
        except PermissionError:
            raise _wrong_user_error(folder) from None


def _wrong_user_error(model: Path) -> InvalidArgument:
    wanted = model.stat()
    return InvalidArgument(
        f"this user cannot give the restored file the owner and group of {model}"
        f" ({wanted.st_uid}:{wanted.st_gid}): run the command as that user, or as root"
    )
