"""Detects that the files of an open database were truncated or overwritten outside SQLite.

SQLite notices neither, and goes on writing to what is left. But all that it does itself shows in
the index of the log, whose format it documents (https://www.sqlite.org/walformat.html): how much
is in the log, and how much of that was copied into the file, which nothing else ever changes.
"""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from mqlite.stores.sqlite.inode import InodeLock, identity

_HEADER_BYTES: Final = 100
"""Of the database: its size, and counters that change with most of what is written."""
_COUNTER: Final = slice(24, 28)
"""Of changes. It only grows: an earlier copy has a smaller one."""
_FORMAT: Final = slice(18, 20)
"""Tells whether a database has a log. The open one has; a snapshot has not."""

_INDEX: Final = struct.Struct("=HI12x8s")
"""From byte 14 of the index: the size of pages, the number of frames in the log, its salts."""
_INDEX_BYTES: Final = 132
_COPY: Final = slice(0, 48), slice(48, 96)
"""Where they differ the index is being written."""
_COPIED: Final = 96
_ATTEMPTED: Final = 128

_LOG_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24
_LOG_SALTS: Final = 16
_FRAME_SALTS: Final = 8


_Stage: TypeAlias = tuple[bytes, int, int]


class _Log(NamedTuple):
    """What the index says of the log."""

    salts: bytes
    """Other ones each time that it is used from its beginning again."""
    frames: int
    copied: int
    attempted: int
    """How many frames are in the file, and how many will be when a checkpoint ends."""
    page_bytes: int

    @property
    def stage(self) -> _Stage:
        """While it is the same, no checkpoint has begun."""
        return self.salts, self.copied, self.attempted

    def place_of(self, frame: int) -> int:
        """Where a frame begins; the first is 1."""
        return _LOG_HEADER_BYTES + (frame - 1) * (_FRAME_HEADER_BYTES + self.page_bytes)


class Contents:
    """Of the database and its log. Costs some system calls a look, and takes no lock."""

    def __init__(self, file: InodeLock, index: InodeLock | None, log: Path) -> None:
        """`file` and `index` are on the database and the log's index. Raises OSError."""
        self._file = file
        self._index = index
        self._log_path = log
        self._log_identity = identity(log)
        self._header = file.read(_HEADER_BYTES, 0)
        self._log: _Log | None = None
        self._copied: tuple[_Stage, int, bytes] | None = None
        """The file's size and header at a stage of the log."""

    def harmed(self) -> str | None:
        """The suffix of the file that somebody else has written to, or None."""
        before = self._read_index()
        size, header = self._file.size(), self._file.read(_HEADER_BYTES, 0)
        log_is_whole = before is None or self._log_is_whole(before)
        after = self._read_index()
        last, self._header = self._header, header
        if header[_FORMAT] != last[_FORMAT] or header[_COUNTER] < last[_COUNTER]:
            return ""
        if before is None or after is None or before.stage != after.stage:
            return None  # SQLite is at it: the next look tells
        self._log = before
        if not log_is_whole:
            return "-wal"
        if before.copied != before.attempted:
            self._copied = None
            return None
        known, self._copied = self._copied, (before.stage, size, header)
        return "" if known and known[0] == before.stage and known != self._copied else None

    def _log_is_whole(self, log: _Log) -> bool:
        """Whether the log is as long as it must be, from its beginning to the last frame, and to the
        one that was the last before: what was written since may have made it long again."""
        if not log.frames:
            return True
        places = {_LOG_SALTS, log.place_of(log.frames) + _FRAME_SALTS}
        if self._log is not None and self._log.salts == log.salts and self._log.frames:
            places.add(log.place_of(self._log.frames) + _FRAME_SALTS)
        # Where it cannot be opened, that says nothing of what is in it. To close it is safe: SQLite
        # has no locks on it.
        with suppress(OSError), open(self._log_path, "rb", buffering=0) as file:
            if identity(file.fileno()) != self._log_identity:
                return True  # it was replaced, which is another fault, as is that it is gone
            if os.fstat(file.fileno()).st_size < log.place_of(log.frames + 1):
                return False
            for place in places:
                file.seek(place)
                if file.read(len(log.salts)) != log.salts:
                    return False
        return True

    def _read_index(self) -> _Log | None:
        """None where it cannot be told, as while it is written."""
        if self._index is None:
            return None
        found = self._index.read(_INDEX_BYTES, 0)
        one, other = (found[copy] for copy in _COPY)
        if len(found) < _INDEX_BYTES or one != other:
            return None
        page_bytes, frames, salts = _INDEX.unpack_from(one, 14)
        (copied,) = struct.unpack_from("=I", found, _COPIED)
        (attempted,) = struct.unpack_from("=I", found, _ATTEMPTED)
        # 65536 does not fit, and is written as 1.
        return _Log(salts, frames, copied, attempted, page_bytes if page_bytes > 1 else 65536)
