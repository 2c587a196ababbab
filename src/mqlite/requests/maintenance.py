"""Database maintenance requests. They are for local programs; no broker serves them."""

from __future__ import annotations

from mqlite.requests.base import Request


class Vacuum(Request[None]):
    full: bool = False


class Examine(Request[list[str]]):
    pass


class Repair(Request[None]):
    pass


class Maintain(Request[None]):
    pass


def vacuum(*, full: bool = False) -> Request[None]:
    """Give free pages back to the file system; `full` rewrites the whole file, during
    which nothing else can use it. Raises Unavailable."""
    return Vacuum(full=full)


def examine() -> Request[list[str]]:
    """The database's integrity problems, one per item; empty if there are none. Runs SQLite's
    checks first, which read the whole file. Raises Unavailable."""
    return Examine()


def repair() -> Request[None]:
    """Fix the problems that `examine` reports, where that loses no message. Any that remain cannot
    be repaired. Raises Unavailable for a damaged file."""
    return Repair()


def maintain() -> Request[None]:
    """Run every maintenance pass once, in the documented order. With an injected clock
    nothing else does."""
    return Maintain()
