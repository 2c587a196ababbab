"""Writes a snapshot into an existing database file, for a restore.

A connection can have the file open without a lock. After a rename, that connection would use the
old file with the new file's log, and corrupt both. So the file stays, and only its bytes change.
SQLite's backup API cannot do that if the header is damaged or, in WAL mode, the page sizes differ.

The process may be killed at any point, so the steps have this order, and each is synced:

1. Copy the old file, and any log that remains, into the kept folder.
2. Grow the file to the snapshot's size, and write the placeholder over its header.
3. Delete the logs.
4. Write the snapshot's body.
5. Write its header.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from mqlite.errors import Unavailable
from mqlite.stores.sqlite.admin import kept_folders
from mqlite.stores.sqlite.admin.kept_folders import CHUNK_BYTES, HEADER_BYTES

_CHANGE_COUNTER: Final = slice(24, 28)
_SCHEMA_COOKIE: Final = slice(40, 44)
_VERSION_VALID_FOR: Final = slice(92, 96)
"""SQLite trusts the header's page count only if this field equals the change counter."""


class CannotOverwriteError(Exception):
    """The file is unchanged, and must be replaced by a rename. Any text is the reason to report."""


def overwrite(database: Path, snapshot: Path, staging: Path, now: int) -> Path:
    """Returns the kept folder. The caller must keep SQLite's connections out. Raises
    CannotOverwriteError, InvalidArgument, Unavailable, OSError."""
    # Open the file only once: without OFD locks, closing any descriptor of it releases the lock.
    with database.open("rb+", buffering=0) as file, snapshot.open("rb") as source:
        folder = _keep_and_reserve(file, database, snapshot.stat().st_size, staging, now)
        try:
            _write_header(file, kept_folders.placeholder_for(folder))
            kept_folders.delete_logs(database)
            header = _write_body(file, source)
            _write_header(file, _with_new_version(header))
        except OSError as error:
            raise Unavailable(
                f"the restore of {database} is unfinished ({error}): run the command again; the old"
                f" file is kept in {folder}",
                reason="storage",
            ) from error
        except KeyboardInterrupt as interrupt:
            interrupt.add_note(f"the old file is kept in {folder}")
            raise
    return folder


def _keep_and_reserve(file: BinaryIO, database: Path, size: int, staging: Path, now: int) -> Path:
    """Returns the kept folder, once the file has at least `size` bytes. Changes nothing if it
    fails."""
    try:
        interrupted = kept_folders.find_interrupted(database, file)
        folder = interrupted or kept_folders.create(database, staging, now, copy_from=file)
    except OSError as error:  # A bad sector or a quota, for example.
        raise CannotOverwriteError(f"it cannot be copied ({error.strerror or error})") from error
    old_size = file.seek(0, os.SEEK_END)
    try:
        # A quota does not show in the free space, and only written bytes count against it.
        for start in range(old_size, size, CHUNK_BYTES):
            _write(file, bytes(min(CHUNK_BYTES, size - start)))
        os.fsync(file.fileno())
    except (OSError, KeyboardInterrupt) as error:
        with suppress(OSError):
            file.truncate(old_size)
            if not interrupted:
                shutil.rmtree(folder)
        if isinstance(error, KeyboardInterrupt):
            raise
        raise Unavailable(
            f"{database} cannot grow to the snapshot's {size} bytes ({error.strerror or error}), so it was"
            " not restored: free some space, or raise the quota",
            reason="disk_full",
        ) from error
    return folder


def _write_body(file: BinaryIO, source: BinaryIO) -> bytes:
    """Writes all of the snapshot but its header, and returns that header."""
    header = source.read(HEADER_BYTES)
    file.seek(HEADER_BYTES)
    while chunk := source.read(CHUNK_BYTES):
        _write(file, chunk)
    file.truncate()
    os.fsync(file.fileno())
    return header


def _with_new_version(header: bytes) -> bytes:
    """An idle connection trusts its cached pages and schema while the header's version numbers stay
    the same, and two snapshots often have the same ones."""
    version = (int.from_bytes(os.urandom(4)) >> 2).to_bytes(4)  # This leaves room to count up.
    renewed = bytearray(header)
    renewed[_CHANGE_COUNTER] = renewed[_SCHEMA_COOKIE] = version
    if header[_VERSION_VALID_FOR] == header[_CHANGE_COUNTER]:
        renewed[_VERSION_VALID_FOR] = version
    return bytes(renewed)


def _write_header(file: BinaryIO, header: bytes) -> None:
    file.seek(0)
    _write(file, header)
    os.fsync(file.fileno())


def _write(file: BinaryIO, data: bytes) -> None:
    while data:  # An unbuffered file may take only a part.
        data = data[file.write(data) :]
