"""Builds the engine operations for sends and publishes.

A topic's filters run before the write transaction begins, so that they do not hold up other writes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, TypeAlias

from mqlite.clock import Clock
from mqlite.engine.catalog import Queue, Topic
from mqlite.engine.messages import publishing, send
from mqlite.engine.messages.routing import Routes, compute_routes, route_if_cheap
from mqlite.engine.steps import Operation
from mqlite.errors import OutcomeUnknown, Unavailable
from mqlite.requests.publishing import Publish
from mqlite.requests.sending import Send
from mqlite.runtime.executors import ExitSafeExecutor
from mqlite.runtime.lazy_imports import asyncio
from mqlite.runtime.locks import new_lock
from mqlite.stores.store import DEFAULT_LOCK_TIMEOUT_S
from mqlite.types.jobs import DEFAULT_MAX_RESULT_BYTES
from mqlite.types.messages import OutMessage, Publication

SendOrPublish = Send | Publish

# Filters are mostly Python code, so more threads would only make event loops wait longer for the
# GIL.
_FILTER_THREADS: Final = 2

_Evaluation: TypeAlias = tuple["Future[Routes]", Callable[[], Routes]]
"""A pair: the future for the routes, and the function that computes them by running the filters."""


def target_name(request: SendOrPublish) -> str:
    return request.topic if isinstance(request, Publish) else request.queue


def error_with_message_ids(error: BaseException, messages: Sequence[OutMessage]) -> BaseException:
    """Returns the error to raise for these messages. `error` may be shared by a whole batch, so it
    is not modified.

    If the outcome of a publish is unknown, the result is a new error that lists the message ids, so
    that the application can check whether the messages were written.
    """
    ids = [each.message_id for each in messages if isinstance(each, Publication)]
    if not isinstance(error, OutcomeUnknown) or not ids:
        return error
    detailed = OutcomeUnknown(f"{error}; message_id: {', '.join(ids)}")
    detailed.__cause__ = error.__cause__
    return detailed


def _visible_times(request: SendOrPublish, now: int) -> list[int]:
    """Returns the time at which each of the request's messages can first be received."""
    if isinstance(request, Publish):
        return [publishing.compute_visible_at(message, now) for message in request.messages]
    return [request.scheduled_enqueue_time_ms or now] * len(request.messages)


class SendOperationBuilder:
    """Computes the routes of messages, and builds the operations that write them."""

    def __init__(
        self, clock: Clock, max_message_bytes: int, max_result_bytes: int = DEFAULT_MAX_RESULT_BYTES
    ) -> None:
        self._clock = clock
        self.max_message_bytes = max_message_bytes
        self.max_result_bytes = max_result_bytes
        self._filter_threads = FilterThreads()

    def compute_routes(self, request: SendOrPublish, target: Queue | Topic | None) -> Routes | None:
        """Runs the filters of the request's `target`, and returns the routes. Returns None if the
        target is a queue, or is not known."""
        if not isinstance(target, Topic):
            return None
        now = self._clock.now()
        return compute_routes(target, request.messages, now, _visible_times(request, now))

    async def compute_routes_async(
        self, request: SendOrPublish, target: Queue | Topic | None
    ) -> Routes | None:
        """The async version of `compute_routes`. Slow filters run in a thread, so that they block
        neither the event loop nor publishers to other topics."""
        if not isinstance(target, Topic):
            return None
        now = self._clock.now()
        visible_times = _visible_times(request, now)
        routes = route_if_cheap(target, request.messages, now, visible_times)
        if routes is not None:
            return routes
        # The filters would take more than a few milliseconds.
        run_filters = partial(compute_routes, target, request.messages, now, visible_times)
        return await self._filter_threads.run(target.name, run_filters)

    def build_operation(
        self,
        request: SendOrPublish,
        messages: Sequence[Any],
        routes: Routes | None,
        *,
        all_or_none: bool = True,
    ) -> Operation[Any]:
        """Returns the operation that sends or publishes these messages with the request's options.

        The operation recomputes `routes` if they are out of date. Without `all_or_none`, a
        published message whose idempotency key conflicts fails alone, and the others are written.
        """
        if isinstance(request, Publish):
            return publishing.publish(
                request.topic,
                messages,
                max_bytes=self.max_message_bytes,
                routes=routes,
                all_or_none=all_or_none,
                caller_waits=request.wait,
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
    """Runs filters in threads, one evaluation at a time for each topic.

    Topics are served round-robin, so a busy topic delays a message to another topic by at most one
    evaluation.
    """

    def __init__(self) -> None:
        self._executor = ExitSafeExecutor(_FILTER_THREADS, thread_name_prefix="mqlite-filters")
        self._lock = new_lock()
        self._evaluations: dict[str, deque[_Evaluation]] = {}
        """The pending evaluations by topic. The first in each deque is running or runs next."""

    async def run(self, topic: str, run_filters: Callable[[], Routes]) -> Routes:
        """Calls `run_filters` in a thread and returns its result. If this call is canceled first,
        `run_filters` never starts. Raises Unavailable if it does not start in time."""
        future: Future[Routes] = Future()
        with self._lock:
            if topic in self._evaluations:
                self._evaluations[topic].append((future, run_filters))
            else:
                self._evaluations[topic] = deque([(future, run_filters)])
                self._executor.submit(self._run_next, topic)
        async_future = asyncio.wrap_future(future)
        try:
            done, _ = await asyncio.wait([async_future], timeout=DEFAULT_LOCK_TIMEOUT_S)
            if not done and future.cancel():
                raise Unavailable(
                    f"too many messages are waiting for the filters of topic {topic!r}",
                    reason="overloaded",
                    retry_after=1,
                )
            return await async_future
        finally:
            async_future.cancel()  # This also cancels `future`, unless it has started.

    def _run_next(self, topic: str) -> None:
        """Runs a topic's first evaluation. If more are pending, queues the topic again behind the
        other topics."""
        future, run_filters = self._evaluations[topic][0]
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(run_filters())
            except BaseException as error:
                future.set_exception(error)
        with self._lock:
            self._evaluations[topic].popleft()
            if self._evaluations[topic]:
                self._executor.submit(self._run_next, topic)
            else:
                del self._evaluations[topic]
