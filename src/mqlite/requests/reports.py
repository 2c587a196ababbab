"""What a queue tells of itself."""

from __future__ import annotations

from msgspec.structs import asdict

from mqlite.errors import Unsupported
from mqlite.model import Int64, QueueOverview, StoreStatus
from mqlite.observation.schema import Observation, Samples
from mqlite.requests import checks
from mqlite.requests.base import Asking, Request
from mqlite.requests.queues import ListQueues
from mqlite.requests.receiving import Stats


class Status(Request[StoreStatus]):
    pass


class Observe(Request[Observation]):
    pass


class ObserveRecent(Observe):
    """For a page that refreshes: counts above 20,000 may be up to a minute old."""


class History(Request[Samples]):
    queue: str = ""
    since_ms: Int64 = 0


class ListStats(Request[list[QueueOverview]]):
    pass


class ListRecentStats(Request[list[QueueOverview]]):
    """`ListStats` for a page that refreshes: counts above 20,000 may be up to a minute old."""


def status() -> Request[StoreStatus]:
    """A snapshot of the store, without secrets."""
    return Status()


def observe() -> Request[Observation]:
    """What the queue holds and what was done in it since it was opened. Where the
    database cannot be read `queues` is None, and the counters are there all the same."""
    return Observe()


def history(queue: str = "", *, since_ms: int = 0) -> Request[Samples]:
    """What happened minute by minute, in all queues or in one, as far as this process remembers: a
    day, or six hours of a single queue, of which a hundred are remembered. After `since_ms` only.

    A broker remembers from its start. A program remembers the minutes in which it has asked."""
    return History(queue=checks.text(queue, "queue"), since_ms=checks.bound(since_ms, "since_ms"))


def list_stats() -> Asking[list[QueueOverview]]:
    """Counts of all queues and backing queues, ascending by name, in one look."""
    try:
        found: list[QueueOverview] = yield ListStats()
    except Unsupported:  # an older broker, which is asked for one after the other
        found = []
        for queue in (yield ListQueues()):
            stats = asdict((yield Stats(queue=queue.name)))
            found.append(QueueOverview(**stats, kind=queue.kind, paused=queue.paused))
    return found
