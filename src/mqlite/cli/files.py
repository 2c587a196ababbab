"""Reads a command's input from a file or from standard input, with a size limit."""

from __future__ import annotations

import os
import stat
import sys
from typing import Final

from mqlite.cli.streams import CommandError

MAX_PIPE_BYTES: Final = 64 * 1024 * 1024
"""The size limit for a pipe or device, whose size is not known in advance."""
MAX_STDIN_BYTES: Final = 16 * 1024 * 1024
_CHUNK_BYTES: Final = 1024 * 1024


def read_file(path: str, limit: int) -> bytes:
    """Returns the content of a file. Raises CommandError if it exceeds `limit` bytes, and
    OSError."""
    with open(os.path.expanduser(path), "rb") as file:
        status = os.fstat(file.fileno())
        if not stat.S_ISREG(status.st_mode):
            limit = min(limit, MAX_PIPE_BYTES)
        chunks: list[bytes] = []
        size = 0
        # A regular file that is too large is refused by its size, without being read.
        while max(size, status.st_size) <= limit:
            if not (chunk := file.read(max(status.st_size - size, _CHUNK_BYTES))):
                return b"".join(chunks)
            chunks.append(chunk)
            size += len(chunk)
    raise CommandError(f"{path} is over the limit of {limit} bytes")


def read_stdin(limit: int = MAX_STDIN_BYTES) -> bytes:
    """Reads standard input. Raises CommandError if it exceeds `limit` bytes, rather than truncating
    it."""
    data = sys.stdin.buffer.read(limit + 1)
    if len(data) > limit:
        raise CommandError(f"standard input is over the limit of {limit} bytes; give a file")
    return data
