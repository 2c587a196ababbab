"""Carries over what a restore must not undo: revoked access keys, and used sequence numbers.

The files may have the schema of any release. The columns that this module uses are in all of them.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from mqlite.engine import doctor
from mqlite.engine.operations import Row
from mqlite.errors import Unavailable
from mqlite.stores.sqlite.admin.integrity_check import open_interruptible
from mqlite.stores.sqlite.file.disk_usage import file_size_or_zero
from mqlite.stores.sqlite.location import SqliteLocation, wal_path_of

# A damaged file can hold any value. A number must stay well below the largest that JavaScript holds.
_SELECT_REVOKED: Final = """
    SELECT revoked_at, id FROM mqlite_keys WHERE typeof(revoked_at) = 'integer' AND revoked_at > 0
"""
_SELECT_LAST_NUMBER: Final = f"""
    SELECT seq FROM sqlite_sequence
     WHERE name = 'mqlite_messages' AND typeof(seq) = 'integer' AND seq < {2**52}
"""
_REVOKE: Final = "UPDATE mqlite_keys SET revoked_at = ? WHERE id = ? AND revoked_at = 0"


def carry_over(old_files: Sequence[Path], new_file: Path, now: int) -> set[str]:
    """Changes `new_file`, which no program uses yet, and returns the ids of the keys that the old
    files have revoked. It skips what cannot be read of those. Raises Unavailable."""
    revocations = [*_read(old_files, _SELECT_REVOKED)]
    # The old file may be lost, so only the clock is sure to be ahead of its numbers.
    last_numbers = [last for (last,) in _read(old_files, _SELECT_LAST_NUMBER)]
    highest = max([doctor.number_from_clock(now), *last_numbers])
    with open_interruptible(SqliteLocation(new_file).uri(mode="rw"), str(new_file)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        connection.executemany(_REVOKE, revocations)
        for sql in doctor.ADVANCE_SEQUENCE:
            connection.execute(sql.text, sql.bind(table="mqlite_messages", highest=highest))
        connection.execute("COMMIT")
        # A checkpoint at closing would fail without an error, and the log is not installed.
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    return {key_id for _, key_id in revocations}


def _read(files: Sequence[Path], sql: str) -> Iterator[Row]:
    """Reads each file both with and without its log, because the log may be the damaged part."""
    # SQLite must not open an empty file, because it would delete the log.
    for file in filter(file_size_or_zero, files):
        uris = [SqliteLocation(file).uri(mode="ro", immutable=1)]
        if file_size_or_zero(wal_path_of(file)):
            uris.append(SqliteLocation(file).uri(mode="ro"))
        for uri in uris:
            with (
                suppress(sqlite3.Error, Unavailable, UnicodeDecodeError),
                open_interruptible(uri, str(file)) as connection,
            ):
                # This makes SQLite read a truncated file, or one whose schema is partly damaged.
                connection.execute("PRAGMA writable_schema = ON")
                yield from connection.execute(sql)
