"""What a queue tells of itself."""

from __future__ import annotations

from msgspec.structs import asdict

from mqlite.errors import Unsupported
from mqlite.observation.schema import Observation, Samples
from mqlite.requests import checks
from mqlite.requests.base import Asking, Request
from mqlite.requests.queues import ListQueues
from mqlite.requests.receiving import Stats
from mqlite.types.integers import Int64
from mqlite.types.queues import QueueOverview, StoreStatus


class Status(Request[StoreStatus]):
    pass


class GetResultLimit(Request[int]):
    """For workers: the queue's `max_result_bytes`."""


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
    """A metrics snapshot: queue contents, and counters since the queue was opened. If the database
    cannot be read, `queues` is None and the counters are still present."""
    return Observe()


def history(queue: str = "", *, since_ms: int = 0) -> Request[Samples]:
    """Samples per minute after `since_ms`: a day for all queues
    together, or six hours for one of the first hundred queues.

    A broker samples from its start; a program samples only when this is called. Earlier minutes
    have the traffic that the database still shows, and no backlog.
    """
    return History(queue=checks.text(queue, "queue"), since_ms=checks.bound(since_ms, "since_ms"))


def list_stats() -> Asking[list[QueueOverview]]:
    """Counts of all queues and backing queues, sorted by name, from one read."""
    try:
        found: list[QueueOverview] = yield ListStats()
    except Unsupported:  # an older broker, which is asked for one after the other
        found = []
        for queue in (yield ListQueues()):
            stats = asdict((yield Stats(queue=queue.name)))
            found.append(QueueOverview(**stats, kind=queue.kind, paused=queue.paused))
    return found
