"""Requests for a queue's status, metrics and statistics."""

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
    space: bool = False


class GetResultLimit(Request[int]):
    """Asks for `max_result_bytes`, the size limit for a job's result. Workers send this request."""


class Observe(Request[Observation]):
    pass


class ObserveRecent(Observe):
    """A cheaper `Observe`, for web console pages that refresh regularly. Counts above 20,000 may be
    up to a minute old."""


class History(Request[Samples]):
    queue: str = ""
    since_ms: Int64 = 0


class ListStats(Request[list[QueueOverview]]):
    pass


class ListRecentStats(Request[list[QueueOverview]]):
    """A cheaper `ListStats`, for web console pages that refresh regularly. Counts above 20,000 may
    be up to a minute old."""


def status(*, space: bool = False) -> Request[StoreStatus]:
    """Return a snapshot of the store's status, without secrets. With `space`, also estimate the
    space that each queue takes, which counts all messages and jobs."""
    return Status(space=checks.validate_bool(space, "space"))


def observe() -> Request[Observation]:
    """Return a metrics snapshot: how many messages the queues hold, and counters of the events
    since the database was opened. If the database cannot be read, the snapshot has only the
    counters, and its `queues` is None."""
    return Observe()


def history(queue: str = "", *, since_ms: int = 0) -> Request[Samples]:
    """Return the statistics of `queue` after the time `since_ms`, as one sample per minute.

    Without `queue`, the samples are totals of all queues, and go back up to a day. Samples of a
    single queue go back up to six hours, and are kept only for the first hundred queues that
    have traffic.

    A broker takes a sample every minute while it runs. An embedded database takes a sample only
    when you call this method. For the minutes before the first sample, the traffic (such as the
    number of messages enqueued) is reconstructed from the rows that are still in the database. The
    number of messages that were waiting in those minutes is unknown, and is reported as None.
    """
    return History(
        queue=checks.validate_text(queue, "queue"),
        since_ms=checks.validate_non_negative(since_ms, "since_ms"),
    )


def list_stats() -> RequestGenerator[list[QueueOverview]]:
    """Return the message counts of all queues, sorted by name, from a single database read. The
    list includes the queues that hold the messages of topic subscriptions."""
    try:
        overviews: list[QueueOverview] = yield ListStats()
    except Unsupported:  # the Go broker lacks `ListStats`, so request each queue separately
        overviews = []
        for queue in (yield ListQueues()):
            stats = asdict((yield Stats(queue=queue.name)))
            overviews.append(QueueOverview(**stats, kind=queue.kind, paused=queue.paused))
    return overviews
