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
    """Return free pages to the file system. `full` rewrites the whole file, and nothing else can
    use the database meanwhile. It also clears deleted content from the write-ahead log, or from
    PostgreSQL's statistics, and warns if it cannot. Raises Unavailable."""
    return Vacuum(full=full)


def examine() -> Request[list[str]]:
    """List the database's integrity problems; the list is empty if there are none. It runs SQLite's
    own checks first, which read the whole file. Raises Unavailable."""
    return Examine()


def repair() -> Request[None]:
    """Fix the problems that `examine` reports, if that is possible without losing a message. Any
    that remain cannot be repaired. Raises Unavailable for a damaged file."""
    return Repair()


def maintain() -> Request[None]:
    """Run each kind of background maintenance once. With an injected clock, maintenance runs only
    when this is called."""
    return Maintain()
