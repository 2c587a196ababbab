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
    """What is wrong with the database, a line each; empty when it is sound. SQLite's own
    checks come first, so all of the file is read. Raises Unavailable."""
    return Examine()


def repair() -> Request[None]:
    """Mend what `examine` tells, as far as no message is lost by that; what it tells
    afterwards is beyond repair. Raises Unavailable for a damaged file."""
    return Repair()


def maintain() -> Request[None]:
    """Run every maintenance pass once, in the documented order. With an injected clock
    nothing else does."""
    return Maintain()
