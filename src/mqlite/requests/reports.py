"""Requests for a queue's status, metrics and statistics.

The functions validate their arguments and build the requests. `requests/base.py` makes them methods
of `MQ` and `AsyncMQ`. A generator function yields each request, and is sent that request's result.
"""

from __future__ import annotations

from msgspec.structs import asdict

from mqlite.errors import Unsupported
from mqlite.observation.schema import Observation, Samples
from mqlite.requests import checks
from mqlite.requests.base import Request, RequestGenerator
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
    """Like `Observe`, but cheaper, for a page that refreshes: counts above 20,000 may be up to a
    minute old."""


class History(Request[Samples]):
    queue: str = ""
    since_ms: Int64 = 0


class ListStats(Request[list[QueueOverview]]):
    pass


class ListRecentStats(Request[list[QueueOverview]]):
    """Like `ListStats`, but cheaper, for a page that refreshes: counts above 20,000 may be up to a
    minute old."""


def status() -> Request[StoreStatus]:
    """Return a snapshot of the store's status, without secrets."""
    return Status()


def observe() -> Request[Observation]:
    """Return a metrics snapshot: the contents of the queues, and counters since the database was
    opened. If the database cannot be read, `queues` is None and the counters are still present."""
    return Observe()


def history(queue: str = "", *, since_ms: int = 0) -> Request[Samples]:
    """Return one sample per minute after `since_ms`. The history covers a day for the total of all
    queues, and six hours for each of the first hundred queues.

    A broker takes samples from its start, but an embedded queue only when this is called. For
    earlier minutes, the traffic is reconstructed from the rows that are still in the database, and
    there is no backlog.
    """
    return History(
        queue=checks.validate_text(queue, "queue"),
        since_ms=checks.validate_non_negative(since_ms, "since_ms"),
    )


def list_stats() -> RequestGenerator[list[QueueOverview]]:
    """Return the counts of all queues and backing queues, sorted by name, from one read."""
    try:
        overviews: list[QueueOverview] = yield ListStats()
    except Unsupported:  # an older broker needs a request for each queue
        overviews = []
        for queue in (yield ListQueues()):
            stats = asdict((yield Stats(queue=queue.name)))
            overviews.append(QueueOverview(**stats, kind=queue.kind, paused=queue.paused))
    return overviews
