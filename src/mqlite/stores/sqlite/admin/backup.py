"""Online backups of a database file. A backup, or *snapshot*, is verified and has a checksum."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from mqlite.errors import InvalidArgument, Unavailable
from mqlite.runtime.text_input import to_utf8_without_bom
from mqlite.stores.sqlite.admin.integrity_check import (
    open_interruptible,
    require_existing_path,
    require_integrity,
    require_mqlite_database,
)
from mqlite.stores.sqlite.file.preflight import check_file
from mqlite.stores.sqlite.location import SqliteLocation
from mqlite.stores.sqlite.processes.access import check_no_wal_under_other_name

_SIDE_FILES: Final = ("-wal", "-journal")


class Snapshot(NamedTuple):
    """A verified snapshot. `orphaned` lists the application's tables that violate foreign keys. A
    violation in mqlite's own tables makes the verification fail instead."""

    path: Path
    size: int
    sha256: str
    orphaned: list[str]


def take_snapshot(source: SqliteLocation, target: SqliteLocation) -> Snapshot:
    """Writes the committed contents of `source` to the new file `target`, and its SHA-256 to a file
    next to it, in the format of `sha256sum`. Both files are readable only by their owner.

    This neither locks nor writes `source`, so other processes can keep using it. Its write-ahead
    log grows while the copy is made. `target` appears complete and verified, or not at all.
    Raises InvalidArgument, DatabaseLocked, SchemaMismatch, Unavailable, and OSError.
    """
    source_path, target_path = require_existing_path(source), _target(target)
    check_no_wal_under_other_name(source_path)
    check_file(source)
    with _temporary_file(target_path) as temporary:
        with open_interruptible(source.uri(mode="ro"), str(source_path)) as connection:
            require_mqlite_database(connection, source_path)
            connection.execute("VACUUM INTO ?", (str(temporary),))
        orphaned = _examine(temporary, f"the snapshot of {source_path}")
        _flush(temporary)
        digest = _digest(temporary)
        _publish(temporary, target_path, digest)
    return Snapshot(target_path, target_path.stat().st_size, digest, orphaned)


def verify_snapshot(location: SqliteLocation) -> Snapshot:
    """Verifies a snapshot that `take_snapshot` wrote, without changing it. Raises InvalidArgument,
    SchemaMismatch, Unavailable, and OSError."""
    path = require_existing_path(location)
    _refuse_side_files(path)
    digest = _digest(path)
    if _recorded_digest(path) != digest:
        raise Unavailable(f"{path} does not match {_checksum_file(path)}", reason="storage")
    check_file(location)
    return Snapshot(path, path.stat().st_size, digest, _examine(path, str(path)))


def _target(location: SqliteLocation) -> Path:
    """Returns the path for the snapshot. Refuses a path that exists, or that SQLite would treat as
    part of another database."""
    path = location.path
    if path is None:
        raise InvalidArgument("a snapshot is a file: give a path")
    if "\\" in path.name or not path.name.isprintable():
        raise InvalidArgument(f"{path.name!r} has characters that a checksum file cannot name")
    if path.name.endswith(("-wal", "-shm", "-journal", "-reserve")):
        raise InvalidArgument(f"{path} is named like a part of another database")
    for new_file in (path, _checksum_file(path)):
        if os.path.lexists(new_file):  # this also finds a dangling symlink
            raise InvalidArgument(f"{new_file} exists: give a new name")
    _refuse_side_files(path)
    return path


def _refuse_side_files(path: Path) -> None:
    """Refuses a path with a log or journal next to it, which SQLite would apply to the snapshot."""
    for suffix in _SIDE_FILES:
        side = path.with_name(path.name + suffix)
        if side.exists():
            raise InvalidArgument(f"{side} exists, and would change the contents of {path.name}")


@contextmanager
def _temporary_file(target: Path) -> Iterator[Path]:
    """Yields an empty temporary file next to the target, and deletes it unless it was renamed."""
    descriptor, name = tempfile.mkstemp(".partial", f".{target.name}.", target.parent)
    os.close(descriptor)
    temporary = Path(name)
    try:
        yield temporary
    finally:
        # On a full disk SQLite leaves its journal, too.
        for leftover in (temporary, temporary.with_name(temporary.name + "-journal")):
            leftover.unlink(missing_ok=True)


def _examine(path: Path, display_name: str) -> list[str]:
    """Checks a snapshot without creating files next to it, and returns the application's tables
    that have rows which violate a foreign key. Raises if the file or mqlite's tables are
    damaged."""
    with open_interruptible(
        SqliteLocation(path).uri(mode="ro", immutable=1), display_name
    ) as connection:
        require_mqlite_database(connection, path)
        require_integrity(connection, display_name)
        orphaned = {row[0] for row in connection.execute("PRAGMA foreign_key_check")}
    own_tables = sorted(table for table in orphaned if table.startswith("mqlite_"))
    if own_tables:
        raise Unavailable(
            f"{display_name} has rows in {', '.join(own_tables)} that refer to missing rows",
            reason="storage",
        )
    return sorted(orphaned)


def _flush(path: Path) -> None:
    with path.open("rb+") as file:
        os.fsync(file.fileno())


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _checksum_file(path: Path) -> Path:
    return path.with_name(path.name + ".sha256")


def _recorded_digest(path: Path) -> str:
    """Returns the digest in the snapshot's checksum file."""
    words = to_utf8_without_bom(_checksum_file(path).read_bytes()).decode(errors="replace").split()
    return words[0].lower() if words else ""


def _publish(temporary: Path, target: Path, digest: str) -> None:
    """Renames a finished snapshot to `target`. The checksum file is created first, so a snapshot
    never lacks its checksum. Creating it fails if it exists, so two backups cannot take the same
    name."""
    checksum = _checksum_file(target)
    descriptor = os.open(checksum, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            file.write(f"{digest}  {target.name}\n")
            file.flush()
            os.fsync(file.fileno())
        if os.path.lexists(target):
            raise InvalidArgument(f"{target} exists: give a new name")
        temporary.rename(target)
    except BaseException:
        checksum.unlink()
        raise
    if os.name == "posix":
        _flush_directory(target.parent)


def _flush_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
