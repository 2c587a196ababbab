"""Supports the reading commands that Celery programs send to a Redis broker.

On Redis, a queue is a list of kombu's JSON envelopes. A send adds to its left end, so index 0 is
the newest task, and -1 the oldest. Redis has a further list for each priority. Here those are
empty, and the queue's own list has all ready tasks, so a sum over the lists is right too.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from mqlite.errors import NotFound
from mqlite.integrations.celery import envelope
from mqlite.integrations.celery.database import SharedDatabase
from mqlite.requests.base import run_requests
from mqlite.requests.receiving import Peek, stats
from mqlite.types.integers import MAX_INT64
from mqlite.types.limits import MAX_PEEK_MESSAGES
from mqlite.wire.celery import ROUTES_KEY


class RedisStandIn:
    """What programs that were written for Redis find as a channel's `client`. As in Redis, a
    missing queue is an empty list."""

    def __init__(
        self, get_database: Callable[[], SharedDatabase], name_in_database: Callable[[str], str]
    ) -> None:
        self._get_database = get_database  # A forked child gets another one.
        self._name_in_database = name_in_database

    def ping(self, **_: Any) -> bool:
        """Returns True if the database responds. Raises Unavailable."""
        # Every access key that Celery can connect with may read the routes.
        self._get_database().reader().get_values([ROUTES_KEY])
        return True

    def llen(self, name: str | bytes) -> int:
        """Returns how many tasks are ready."""
        if not name:
            return 0
        try:
            return run_requests(self._get_database().reader(), stats(self._queue(name))).active
        except NotFound:
            return 0

    def lindex(self, name: str | bytes, index: int | str) -> bytes | None:
        """Returns the ready task at this index, or None."""
        return next(iter(self.lrange(name, index, index)), None)

    def lrange(self, name: str | bytes, start: int | str, end: int | str) -> list[bytes]:
        """Returns the ready tasks from `start` up to and including `end`."""
        start, end = int(start), int(end)
        if not name:
            return []
        if start >= 0 and end >= 0:
            return self._read(name, start, end + 1, newest_first=True)
        if start >= 0:
            return self._read(name, start, MAX_INT64, newest_first=True)[: end + 1 or None]
        if end >= 0:
            end = min(end - self.llen(name), -1)
        # Starting at the oldest task makes index -1 cheap behind any backlog.
        return self._read(name, -end - 1, -start, newest_first=False)[::-1]

    def _read(self, name: str | bytes, start: int, stop: int, *, newest_first: bool) -> list[bytes]:
        """Returns the slice `start:stop` of the ready tasks in the given order."""
        found: list[bytes] = []
        position = from_seq = 0
        while max(position, start) < stop:
            request = Peek(
                queue=self._queue(name),
                state="active",
                newest_first=newest_first,
                from_seq=from_seq,
                max=min(stop - position, MAX_PEEK_MESSAGES),
            )
            page = run_requests(self._get_database().reader(), request)
            found += map(envelope.to_redis_json, page[max(start - position, 0) :])
            position, from_seq = position + len(page), page.next_from_seq
            if not from_seq:
                break
        return found

    def _queue(self, name: str | bytes) -> str:
        text = name.decode(errors="replace") if isinstance(name, bytes) else name
        return self._name_in_database(text)

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            "the broker is mqlite, not Redis, and its client has only ping, llen, lindex and lrange,"
            f" not {name!r}; use channel.queue_purge(queue) to empty a queue, mqlite's peek or"
            " console to see its tasks, and a Redis connection of your own for other data"
        )
