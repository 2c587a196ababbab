"""Detects that the files of an open database were truncated or overwritten outside SQLite.

SQLite does not notice such damage, and keeps writing to the files. This module can notice it,
because SQLite changes the files in a predictable way:

1. A commit appends *frames* (changed pages) to the write-ahead log (WAL).
2. Later, a *checkpoint* copies the frames to the database file. Nothing else changes that file.

SQLite records both steps in the *WAL index*, which is the `-shm` file. So a change that the index
does not explain came from outside. See https://www.sqlite.org/walformat.html for the formats.
"""

from __future__ import annotations

import os
import struct
from pathlib import Path
from typing import Final, NamedTuple

from mqlite.runtime.interrupts import SuppressSystemErrors
from mqlite.stores.sqlite.inode import InodeLock, file_identity

DATABASE_SUFFIX: Final = ""
"""This module refers to each file by the suffix that follows the database's name. The database file
itself has no suffix."""
WAL_SUFFIX: Final = "-wal"

# The layout of the database file's header.
_DATABASE_HEADER_BYTES: Final = 100
_JOURNAL_MODE: Final = slice(18, 20)
_CHANGE_COUNTER: Final = slice(24, 28)

# The layout of the WAL index.
_INDEX_BYTES: Final = 132
_INDEX_HEADER_COPIES: Final = slice(0, 48), slice(48, 96)
_INDEX_HEADER_FIELDS: Final = struct.Struct("=HI12x8s")  # page size, frame count, (skipped), salts
_INDEX_HEADER_FIELDS_OFFSET: Final = 14
_COPIED_FRAMES_OFFSET: Final = 96
_ATTEMPTED_FRAMES_OFFSET: Final = 128

# The layout of the WAL.
_WAL_HEADER_BYTES: Final = 32
_WAL_HEADER_SALTS_OFFSET: Final = 16
_FRAME_HEADER_BYTES: Final = 24
_FRAME_SALTS_OFFSET: Final = 8


class _CheckpointProgress(NamedTuple):
    """How far SQLite has got with copying the WAL to the database file. The value changes whenever
    a checkpoint begins or advances, or the WAL restarts."""

    salts: bytes
    """Random values that SQLite writes into the WAL's header and into each frame. They change when
    the WAL restarts from its beginning."""
    copied_frames: int
    attempted_frames: int
    """How many frames the latest checkpoint set out to copy."""

    @property
    def is_unfinished(self) -> bool:
        return self.copied_frames != self.attempted_frames


class _WalState(NamedTuple):
    """The state of the WAL, according to the WAL index."""

    frame_count: int
    page_bytes: int
    progress: _CheckpointProgress

    def offset_of(self, frame_number: int) -> int:
        """Returns the offset of a frame in the WAL. Frames are numbered from 1."""
        return _WAL_HEADER_BYTES + (frame_number - 1) * (_FRAME_HEADER_BYTES + self.page_bytes)


class _DatabaseFingerprint(NamedTuple):
    """The parts of the database file that most writes change."""

    size_bytes: int
    header: bytes


class OverwriteDetector:
    """Compares the database file and its WAL with their state at the previous check. A check is a
    few system calls, and takes no lock."""

    def __init__(
        self, database_file: InodeLock, wal_index_file: InodeLock | None, wal_path: Path
    ) -> None:
        """Each `InodeLock` is an already open file, which the detector only reads. The detector
        must not open those files itself, because closing a file drops the process's POSIX record
        locks on it, and SQLite relies on those locks. Raises OSError."""
        self._database_file = database_file
        self._wal_index_file = wal_index_file
        self._wal_path = wal_path
        self._wal_identity = file_identity(wal_path)
        self._previous_header = database_file.read(_DATABASE_HEADER_BYTES, offset=0)
        self._previous_wal: _WalState | None = None
        """The WAL's state at the last check that could read the WAL index consistently."""
        self._previous_fingerprint: _DatabaseFingerprint | None = None
        """The database file's fingerprint at that check. None if a checkpoint was unfinished."""

    def find_overwritten_file_suffix(self) -> str | None:
        """Returns `DATABASE_SUFFIX` or `WAL_SUFFIX` if that file is damaged, and otherwise None."""
        # Read the index before and after the files, to notice a checkpoint that runs in between.
        wal = self._read_wal_index()
        fingerprint = _DatabaseFingerprint(
            self._database_file.size(), self._database_file.read(_DATABASE_HEADER_BYTES, offset=0)
        )
        wal_is_intact = wal is None or self._wal_is_intact(wal)
        wal_afterwards = self._read_wal_index()

        previous_header = self._previous_header
        self._previous_header = fingerprint.header
        if _looks_like_restored_copy(fingerprint.header, previous_header):
            return DATABASE_SUFFIX
        if wal is None or wal_afterwards is None or wal.progress != wal_afterwards.progress:
            return None  # SQLite is changing the files, so leave it to the next check

        changed_without_checkpoint = self._changed_without_checkpoint(fingerprint, wal.progress)
        self._previous_wal = wal
        # During a checkpoint, the database file is expected to change.
        self._previous_fingerprint = None if wal.progress.is_unfinished else fingerprint
        if not wal_is_intact:
            return WAL_SUFFIX
        return DATABASE_SUFFIX if changed_without_checkpoint else None

    def _changed_without_checkpoint(
        self, fingerprint: _DatabaseFingerprint, progress: _CheckpointProgress
    ) -> bool:
        if self._previous_wal is None or self._previous_fingerprint is None:
            return False
        return progress == self._previous_wal.progress and fingerprint != self._previous_fingerprint

    def _wal_is_intact(self, wal: _WalState) -> bool:
        """Whether the WAL is long enough, and has the right salts in its header and last frame."""
        if not wal.frame_count:
            return True
        salts = wal.progress.salts
        salt_offsets = {
            _WAL_HEADER_SALTS_OFFSET,
            wal.offset_of(wal.frame_count) + _FRAME_SALTS_OFFSET,
        }
        # New writes may have extended a truncated WAL again, leaving a gap in the middle. To find
        # such a gap, also test the frame that was the last frame at the previous check.
        previous = self._previous_wal
        if previous is not None and previous.progress.salts == salts and previous.frame_count:
            salt_offsets.add(wal.offset_of(previous.frame_count) + _FRAME_SALTS_OFFSET)
        # A failure to open the WAL is no evidence of damage. Closing the WAL is safe, because
        # SQLite holds no locks on that file.
        with SuppressSystemErrors(), open(self._wal_path, "rb", buffering=0) as file:
            if file_identity(file.fileno()) != self._wal_identity:
                return True  # another file has replaced the WAL, which `presence.py` reports
            if os.fstat(file.fileno()).st_size < wal.offset_of(wal.frame_count + 1):
                return False
            for offset in salt_offsets:
                file.seek(offset)
                if file.read(len(salts)) != salts:
                    return False
        return True

    def _read_wal_index(self) -> _WalState | None:
        """Returns None if the WAL index is unavailable or being updated."""
        if self._wal_index_file is None:
            return None
        index = self._wal_index_file.read(_INDEX_BYTES, offset=0)
        # The index has two copies of its header, which differ while SQLite is updating them.
        header, header_copy = (index[span] for span in _INDEX_HEADER_COPIES)
        if len(index) < _INDEX_BYTES or header != header_copy:
            return None
        page_bytes, frame_count, salts = _INDEX_HEADER_FIELDS.unpack_from(
            header, _INDEX_HEADER_FIELDS_OFFSET
        )
        if page_bytes <= 1:  # 65536 does not fit into the field, and is stored as 1
            page_bytes = 65536
        (copied_frames,) = struct.unpack_from("=I", index, _COPIED_FRAMES_OFFSET)
        (attempted_frames,) = struct.unpack_from("=I", index, _ATTEMPTED_FRAMES_OFFSET)
        progress = _CheckpointProgress(salts, copied_frames, attempted_frames)
        return _WalState(frame_count, page_bytes, progress)


def _looks_like_restored_copy(header: bytes, previous_header: bytes) -> bool:
    """Whether a backup or an older copy has been written over the database file.

    An open database is in WAL mode, and a backup is not. The change counter only grows, so an older
    copy has a smaller one.
    """
    return (
        header[_JOURNAL_MODE] != previous_header[_JOURNAL_MODE]
        or header[_CHANGE_COUNTER] < previous_header[_CHANGE_COUNTER]
    )
