"""Detects that the files of an open database were truncated or overwritten outside SQLite.

SQLite does not notice this, and keeps writing to the damaged files. But its own writes all show in
the WAL index (the `-shm` file, https://www.sqlite.org/walformat.html). The index counts the
*frames* (changed pages) in the write-ahead log, and how many of them a *checkpoint* has copied into
the database. SQLite changes the database file only in a checkpoint, so any other change came from
outside.
"""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from mqlite.stores.sqlite.inode import InodeLock, file_identity

_HEADER_BYTES: Final = 100
"""The length of the database header, whose size field and counters change with most writes."""
_CHANGE_COUNTER: Final = slice(24, 28)
"""The header's change counter. It only grows, so an older copy of the file has a smaller one."""
_JOURNAL_MODE: Final = slice(18, 20)
"""The header's journal mode. An open database is in WAL mode and a backup is not, so this changes
if a backup is copied over the database."""

_INDEX: Final = struct.Struct("=HI12x8s")
"""The WAL index from byte 14: the page size, the number of frames in the log, and the salts."""
_INDEX_BYTES: Final = 132
_INDEX_HEADER_COPIES: Final = slice(0, 48), slice(48, 96)
"""The two copies of the WAL index's header. They differ while SQLite is updating it."""
_COPIED_OFFSET: Final = 96
"""The offset of `_WalState.copied` in the WAL index."""
_ATTEMPTED_OFFSET: Final = 128
"""The offset of `_WalState.attempted` in the WAL index."""

_LOG_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24
_LOG_SALTS_OFFSET: Final = 16
"""The offset of the salts in the log's header."""
_FRAME_SALTS_OFFSET: Final = 8
"""The offset of the salts in a frame's header."""


_Stage: TypeAlias = tuple[bytes, int, int]
"""How far the checkpoints have come: see `_WalState.stage`."""


class _WalState(NamedTuple):
    """The state of the write-ahead log, according to the WAL index."""

    salts: bytes
    """Random values that change whenever the log restarts."""
    frames: int
    copied: int
    """The number of frames that were copied into the database so far."""
    attempted: int
    """The number of frames that the latest checkpoint set out to copy. It differs from `copied`
    while a checkpoint is unfinished."""
    page_bytes: int

    @property
    def stage(self) -> _Stage:
        """A value that changes whenever a checkpoint begins or advances."""
        return self.salts, self.copied, self.attempted

    def offset_of(self, frame: int) -> int:
        """Returns the offset of a frame in the log. Frames are numbered from 1."""
        return _LOG_HEADER_BYTES + (frame - 1) * (_FRAME_HEADER_BYTES + self.page_bytes)


class OverwriteDetector:
    """Checks the contents of the database and its log. A check is a few system calls, with no
    lock."""

    def __init__(self, file: InodeLock, index: InodeLock | None, log: Path) -> None:
        """`file` and `index` give access to the database and the WAL index. Raises OSError."""
        self._file = file
        self._index = index
        self._log_path = log
        self._log_identity = file_identity(log)
        self._header = file.read(_HEADER_BYTES, 0)
        self._previous_wal: _WalState | None = None
        """The state of the log at the last check that could read it consistently."""
        self._last_seen: tuple[_Stage, int, bytes] | None = None
        """The checkpoint stage, the database's size and its header at the last check, or None if
        there is nothing to compare with."""

    def find_overwritten_file_suffix(self) -> str | None:
        """Returns the suffix of the overwritten file: "-wal" for the log, or the empty string for
        the database itself. Returns None if no damage was found."""
        # Read the index before and after the files, to notice a checkpoint that runs in between.
        before = self._read_index()
        size, header = self._file.size(), self._file.read(_HEADER_BYTES, 0)
        log_is_whole = before is None or self._log_is_whole(before)
        after = self._read_index()
        previous_header, self._header = self._header, header
        if (
            header[_JOURNAL_MODE] != previous_header[_JOURNAL_MODE]
            or header[_CHANGE_COUNTER] < previous_header[_CHANGE_COUNTER]
        ):
            return ""
        if before is None or after is None or before.stage != after.stage:
            return None  # SQLite is changing the files, so leave it to the next check
        self._previous_wal = before
        if not log_is_whole:
            return "-wal"
        # During a checkpoint, the database file is expected to change.
        if before.copied != before.attempted:
            self._last_seen = None
            return None
        # If no checkpoint has run since the last check, the size and header must be the same.
        # `previous[0]` is the stage at the last check.
        previous, self._last_seen = self._last_seen, (before.stage, size, header)
        return (
            "" if previous and previous[0] == before.stage and previous != self._last_seen else None
        )

    def _log_is_whole(self, log: _WalState) -> bool:
        """Whether the log is long enough, and has the right salts in its header and last frame.

        The last frame of the previous check is tested too, because new writes may have extended a
        truncated log again.
        """
        if not log.frames:
            return True
        salt_offsets = {_LOG_SALTS_OFFSET, log.offset_of(log.frames) + _FRAME_SALTS_OFFSET}
        if (
            self._previous_wal is not None
            and self._previous_wal.salts == log.salts
            and self._previous_wal.frames
        ):
            salt_offsets.add(log.offset_of(self._previous_wal.frames) + _FRAME_SALTS_OFFSET)
        # A failure to open the log is no evidence of damage. Closing it is safe, because SQLite
        # holds no locks on it.
        with suppress(OSError), open(self._log_path, "rb", buffering=0) as file:
            if file_identity(file.fileno()) != self._log_identity:
                return True  # `FilePresenceMonitor` reports a replaced or deleted log
            if os.fstat(file.fileno()).st_size < log.offset_of(log.frames + 1):
                return False
            for offset in salt_offsets:
                file.seek(offset)
                if file.read(len(log.salts)) != log.salts:
                    return False
        return True

    def _read_index(self) -> _WalState | None:
        """Reads the WAL index. Returns None if it is unavailable or being updated."""
        if self._index is None:
            return None
        data = self._index.read(_INDEX_BYTES, 0)
        one, other = (data[copy] for copy in _INDEX_HEADER_COPIES)
        if len(data) < _INDEX_BYTES or one != other:
            return None
        page_bytes, frames, salts = _INDEX.unpack_from(one, 14)
        (copied,) = struct.unpack_from("=I", data, _COPIED_OFFSET)
        (attempted,) = struct.unpack_from("=I", data, _ATTEMPTED_OFFSET)
        # A page size of 65536 does not fit into the field, and is stored as 1.
        return _WalState(salts, frames, copied, attempted, page_bytes if page_bytes > 1 else 65536)
