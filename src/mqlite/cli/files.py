"""Files that a command line names, read up to a limit."""

from __future__ import annotations

import os
import stat
from typing import Final

from mqlite.cli.streams import CommandError

PIPE_BYTES: Final = 64 * 1024 * 1024
"""The most that is read from a pipe or device, whose size is not known beforehand."""
_CHUNK: Final = 1024 * 1024


def read_file(path: str, limit: int) -> bytes:
    """The content of a file. Raises CommandError for more than `limit` bytes, and OSError."""
    with open(os.path.expanduser(path), "rb") as file:
        status = os.fstat(file.fileno())
        if not stat.S_ISREG(status.st_mode):
            limit = min(limit, PIPE_BYTES)
        chunks: list[bytes] = []
        size = 0
        while max(size, status.st_size) <= limit:
            if not (chunk := file.read(max(status.st_size - size, _CHUNK))):
                return b"".join(chunks)
            chunks.append(chunk)
            size += len(chunk)
    raise CommandError(f"{path} is over the limit of {limit} bytes")
