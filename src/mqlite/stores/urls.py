"""Tells the URL of a database server from the name of a file, and normalizes it."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, TypeGuard

from mqlite.errors import InvalidArgument
from mqlite.runtime.text_input import unwrapped

_SERVER_URL: Final = re.compile(r"(postgres(?:ql)?)(\+\w+)?://|(libsql|https?)://", re.IGNORECASE)
_UNEXPANDED: Final = r"\$\{[^}]*\}|[:/=]\$[A-Z_][A-Z0-9_]*(?:[:@&]|$)"

base_directory: Final = ContextVar("mqlite_directory", default="")
"""What a relative database name refers to; empty for the current directory."""


def on_server(database: str | os.PathLike[str]) -> TypeGuard[str]:
    """Whether `database` is a PostgreSQL or libSQL URL."""
    return _scheme(database) is not None


def on_libsql(database: str | os.PathLike[str]) -> TypeGuard[str]:
    """Whether `database` is a libSQL URL."""
    scheme = _scheme(database)
    return scheme is not None and bool(scheme[3])


def _scheme(database: str | os.PathLike[str]) -> re.Match[str] | None:
    return _SERVER_URL.match(unwrapped(database)) if isinstance(database, str) else None


def normalized(database: str) -> str:
    """A server's URL as its store reads it: without whitespace, quotes or SQLAlchemy's driver name.
    The name of a file is unchanged. Raises InvalidArgument, which repeats nothing of the URL."""
    scheme = _scheme(database)
    if scheme is None:
        return database
    rest = scheme.string[scheme.end() :]
    if re.search(_UNEXPANDED, f"/{rest}"):
        raise InvalidArgument(
            "the database URL has a variable that was not expanded; a literal $ is written %24"
        )
    if scheme[2] == "+asyncpg":
        rest = re.sub(r"(?<=[?&])ssl=(?!true)", "sslmode=", rest)
    return f"{(scheme[1] or scheme[3]).lower()}://{rest}"


def current_directory() -> str:
    """For `relative_to`. Empty if the directory has been deleted."""
    try:
        return os.getcwd()
    except OSError:
        return ""


@contextmanager
def relative_to(directory: str) -> Iterator[None]:
    """In the block, a relative database name refers to this directory, and not to the current one."""
    token = base_directory.set(directory)
    try:
        yield
    finally:
        base_directory.reset(token)
