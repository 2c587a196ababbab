"""Chooses the directory against which a relative SQLite path is resolved.

An application can be configured first and open its database later, after the process has changed
its directory. It saves `current_directory()`, and opens the database in `using_base_directory`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

base_directory: Final = ContextVar("mqlite_directory", default="")
"""The directory for relative database paths. Empty means the current directory."""


def current_directory() -> str:
    """Returns the current directory, or "" if it has been deleted."""
    try:
        return os.getcwd()
    except OSError:
        return ""


@contextmanager
def using_base_directory(directory: str) -> Iterator[None]:
    """Resolves relative database paths against `directory` inside the `with` block."""
    token = base_directory.set(directory)
    try:
        yield
    finally:
        base_directory.reset(token)
