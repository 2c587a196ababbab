"""Sends as engine operations: a topic's filters have run before the writer gets them."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, TypeAlias

from mqlite.clock import Clock
from mqlite.engine.catalog import Queue, Topic
from mqlite.engine.messages import publishing, send
from mqlite.engine.messages.routing import Routes, route, route_quickly
from mqlite.engine.steps import Operation
from mqlite.errors import OutcomeUnknown, Unavailable
from mqlite.requests.publishing import Publish
from mqlite.requests.sending import Send
from mqlite.runtime.executors import LastingExecutor
from mqlite.runtime.lazy_imports import asyncio
from mqlite.stores.store import WAIT_S
from mqlite.types.jobs import MAX_RESULT_BYTES
from mqlite.types.messages import OutMessage, Publication

Outgoing = Send | Publish

# Filters are Python, mostly: with more of these, event loops would wait longer for their turn.
_THREADS: Final = 2

_Job: TypeAlias = tuple["Future[Routes]", Callable[[], Routes]]


def target_of(request: Outgoing) -> str:
    """The queue or topic that a request is for."""
    return request.topic if isinstance(request, Publish) else request.queue


def as_told(error: BaseException, messages: Sequence[OutMessage]) -> BaseException:
    """What who sent these messages gets of an error that others may get, too: where nobody knows
    whether they are published, the ids by which to find out."""
    ids = [each.message_id for each in messages if isinstance(each, Publication)]
    if not isinstance(error, OutcomeUnknown) or not ids:
        return error
    told = OutcomeUnknown(f"{error}; message_id: {', '.join(ids)}")
    told.__cause__ = error.__cause__
    return told


class Sender:
    """Routes messages, and makes the operations. `target` is what the name was last known to
    stand for."""

    def __init__(
        self, clock: Clock, max_message_bytes: int, max_result_bytes: int = MAX_RESULT_BYTES
    ) -> None:
        self._clock = clock
        self.max_message_bytes = max_message_bytes
        self.max_result_bytes = max_result_bytes
        self._threads = FilterThreads()

    def routes(self, request: Outgoing, target: Queue | Topic | None) -> Routes | None:
        """Where the messages go, if to a topic."""
        if not isinstance(target, Topic):
            return None
        return route(*self._to(target, request))

    async def routes_async(self, request: Outgoing, target: Queue | Topic | None) -> Routes | None:
        """`routes` for a task; neither the event loop nor who publishes to another topic waits for
        filters that take long."""
        if not isinstance(target, Topic):
            return None
        sent = self._to(target, request)
        return route_quickly(*sent) or await self._threads.run(target.name, partial(route, *sent))

    def _to(
        self, topic: Topic, request: Outgoing
    ) -> tuple[Topic, Sequence[OutMessage], int, list[int]]:
        now = self._clock.now()
        if isinstance(request, Publish):
            return (
                topic,
                request.messages,
                now,
                [publishing.due_at(each, now) for each in request.messages],
            )
        due = request.scheduled_enqueue_time_ms or now
        return topic, request.messages, now, [due] * len(request.messages)

    def operation(
        self,
        request: Outgoing,
        messages: Sequence[Any],
        routes: Routes | None,
        *,
        together: bool = True,
    ) -> Operation[Any]:
        """Send or publish these messages, as the request says; what the routes do not know any
        more is worked out anew. For `together` see `publish`."""
        if isinstance(request, Publish):
            return publishing.publish(
                request.topic,
                messages,
                max_bytes=self.max_message_bytes,
                routes=routes,
                together=together,
                heard=request.wait,
            )
        return send.send(
            request.queue,
            messages,
            at=request.scheduled_enqueue_time_ms,
            ttl_ms=max(request.ttl_ms, 0),
            max_bytes=self.max_message_bytes,
            routes=routes,
        )


class FilterThreads:
    """Works out routes one after the other for each topic, and topics take turns: however much is
    published to one, a message to another waits for a single evaluation of it."""

    def __init__(self) -> None:
        self._executor = LastingExecutor(_THREADS, thread_name_prefix="mqlite-filters")
        self._lock = threading.Lock()
        self._jobs: dict[str, deque[_Job]] = {}
        """Of each topic that has any; the first one runs, or is the next to."""

    async def run(self, topic: str, route: Callable[[], Routes]) -> Routes:
        """What `route` answers. Cancelled before its turn, it does not run. Raises Unavailable
        where its turn does not come in time."""
        job: Future[Routes] = Future()
        with self._lock:
            if topic in self._jobs:
                self._jobs[topic].append((job, route))
            else:
                self._jobs[topic] = deque([(job, route)])
                self._executor.submit(self._take_turn, topic)
        routes = asyncio.wrap_future(job)
        try:
            done, _ = await asyncio.wait([routes], timeout=WAIT_S)
            if not done and job.cancel():
                raise Unavailable(
                    f"too many messages are waiting for the filters of topic {topic!r}",
                    reason="overloaded",
                    retry_after=1,
                )
            return await routes
        finally:
            routes.cancel()

    def _take_turn(self, topic: str) -> None:
        job, route = self._jobs[topic][0]
        if job.set_running_or_notify_cancel():
            try:
                job.set_result(route())
            except BaseException as error:
                job.set_exception(error)
        with self._lock:
            self._jobs[topic].popleft()
            if self._jobs[topic]:
                self._executor.submit(self._take_turn, topic)
            else:
                del self._jobs[topic]
