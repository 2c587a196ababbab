"""The base classes of handles, with a sync and an async method for each operation. A handle is the
`mq` object that `mqlite.open` or `mqlite.connect` returns.

Each function in `mqlite.requests` builds a request. `blocking(function)` makes a sync method that
runs that request, and `awaited(function)` makes an async one. The methods that create receivers and
workers are in the subclasses in `mqlite.queue`, because `mqlite.receiver` imports this module.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection
from functools import cached_property, partial
from types import TracebackType
from typing import (
    Any,
    Concatenate,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
)
from weakref import WeakSet

from mqlite.api.messages import AsyncMessage, Message, wrap_messages
from mqlite.clock import Clock
from mqlite.requests import (
    activity,
    bulk,
    deadletters,
    hooks,
    jobs,
    keys,
    publishing,
    queues,
    receiving,
    reports,
    resumable,
    schedules,
    sending,
    settling,
    topics,
    values,
)
from mqlite.requests.base import Request, awaited, blocking, described
from mqlite.types.messages import Received

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


def _receive_method(
    function: Callable[P, Request[Received]],
) -> Callable[Concatenate[BaseMQ, P], list[Message]]:
    """Like `blocking`, for a request that receives messages. The method returns them as `Message`
    objects."""

    def method(mq: BaseMQ, /, *args: P.args, **kwargs: P.kwargs) -> list[Message]:
        return mq._receive(function(*args, **kwargs))

    return described(method, function)


def _async_receive_method(
    function: Callable[P, Request[Received]],
) -> Callable[Concatenate[AsyncBaseMQ, P], Awaitable[list[AsyncMessage]]]:
    """Like `_receive_method`, for async handles."""

    async def method(mq: AsyncBaseMQ, /, *args: P.args, **kwargs: P.kwargs) -> list[AsyncMessage]:
        request: Any = function(*args, **kwargs)
        if not hooks.installed:
            return wrap_messages(AsyncMessage, request.queue, await mq.do(request), mq)
        # The tracing hooks see the request as `call.request`, and the messages as `call.result`.
        with hooks.requesting(request) as call:
            received = await mq.do(call.request)
            call.result = messages = wrap_messages(AsyncMessage, request.queue, received, mq)
        return messages

    return described(method, function)


class Sending:
    """The operations that an outbox offers. An outbox writes through the application's own database
    connection."""

    send = blocking(sending.send)
    send_batch = blocking(sending.send_batch)
    enqueue = blocking(jobs.enqueue)
    enqueue_batch = blocking(jobs.enqueue_batch)
    signal_job = blocking(resumable.signal_job)

    set_value = blocking(values.set_value)
    get_values = blocking(values.get_values)
    delete_values = blocking(values.delete_values)
    append_item = blocking(values.append_item)
    list_items = blocking(values.list_items)


class Settling(Sending):
    """The operations that are available inside a transaction: those of `Sending`, and also
    publishing, canceling and settling. To settle a received message is to end its lease, for
    example by completing it."""

    publish = blocking(publishing.publish)
    publish_batch = blocking(publishing.publish_batch)
    cancel_message = blocking(publishing.cancel_message)
    cancel = blocking(sending.cancel)
    cancel_job = blocking(jobs.cancel_job)
    complete = blocking(settling.complete)
    complete_batch = blocking(settling.complete_batch)
    abandon = blocking(settling.abandon)
    release = blocking(settling.release)
    release_batch = blocking(settling.release_batch)
    reject = blocking(settling.reject)
    defer = blocking(settling.defer)


class AsyncSending:
    """`Sending` for async callers."""

    send = awaited(sending.send)
    send_batch = awaited(sending.send_batch)
    enqueue = awaited(jobs.enqueue)
    enqueue_batch = awaited(jobs.enqueue_batch)
    signal_job = awaited(resumable.signal_job)

    set_value = awaited(values.set_value)
    get_values = awaited(values.get_values)
    delete_values = awaited(values.delete_values)
    append_item = awaited(values.append_item)
    list_items = awaited(values.list_items)


class AsyncSettling(AsyncSending):
    """`Settling` for async callers."""

    publish = awaited(publishing.publish)
    publish_batch = awaited(publishing.publish_batch)
    cancel_message = awaited(publishing.cancel_message)
    cancel = awaited(sending.cancel)
    cancel_job = awaited(jobs.cancel_job)
    complete = awaited(settling.complete)
    complete_batch = awaited(settling.complete_batch)
    abandon = awaited(settling.abandon)
    release = awaited(settling.release)
    release_batch = awaited(settling.release_batch)
    reject = awaited(settling.reject)
    defer = awaited(settling.defer)


class _RunningReceiver(Protocol):
    """A loop that receives messages through a handle. The handle calls `closed` when it closes."""

    def closed(self) -> None: ...


class QueueSubscription(Protocol):
    """Notifies a worker's loop of new messages, so that the worker needs no long polls. It is
    unrelated to a topic's subscriptions. `embedded/subscriptions.py` implements it.

    The store wakes only one waiting receiver for each new message. So a worker that is woken must
    either claim (take) messages from that queue, or call `pass_on`.
    """

    def is_notified(self) -> bool:
        """Whether the store is notified of other processes' commits, instead of polling."""
        ...

    def take_woken(self) -> list[str]:
        """Returns the queues for which the worker was woken since the last call."""
        ...

    def pass_on(self) -> None:
        """Wakes other receivers for the queues that this worker has not claimed from."""
        ...

    def states(self, queues: Collection[str]) -> dict[str, bool]:
        """Returns whether each queue has a claimable message."""
        ...

    def take_cancellations(self, queues: Collection[str]) -> bool:
        """Whether a running job of these queues may have been canceled since the last call."""
        ...

    def leave_queues(self) -> None:
        """Stops waiting for new messages."""
        ...

    def close(self) -> None:
        """Stops waiting for new messages and for cancellations."""
        ...


class BaseHandle(ABC):
    """The base class of sync and async handles."""

    @property
    def remote(self) -> bool:
        """Whether this is a client of a broker, whose responses can be lost."""
        return True

    @property
    @abstractmethod
    def clock(self) -> Clock:
        """The clock that `lease_deadline` refers to."""

    @abstractmethod
    def blocking(self) -> BaseMQ:
        """Return a sync handle on the same database, for use in threads. Close it separately."""

    @cached_property
    def _runs(self) -> WeakSet[_RunningReceiver]:
        """The receivers that are running on this handle."""
        return WeakSet()

    def _end_runs(self) -> None:
        """Notifies the running receivers that this handle is closing."""
        for receiver in list(self._runs):
            receiver.closed()


class BaseMQ(Settling, BaseHandle):
    """All operations, for sync callers."""

    create_queue = blocking(queues.create_queue)
    delete_queue = blocking(queues.delete_queue)
    pause_queue = blocking(queues.pause_queue)
    resume_queue = blocking(queues.resume_queue)
    list_queues = blocking(queues.list_queues)

    create_topic = blocking(topics.create_topic)
    delete_topic = blocking(topics.delete_topic)
    pause_topic = blocking(topics.pause_topic)
    resume_topic = blocking(topics.resume_topic)
    list_topics = blocking(topics.list_topics)
    subscribe = blocking(topics.subscribe)
    unsubscribe = blocking(topics.unsubscribe)
    list_subscriptions = blocking(topics.list_subscriptions)
    test_filter = blocking(topics.test_filter)

    create_schedule = blocking(schedules.create_schedule)
    update_schedule = blocking(schedules.update_schedule)
    delete_schedule = blocking(schedules.delete_schedule)
    pause_schedule = blocking(schedules.pause_schedule)
    resume_schedule = blocking(schedules.resume_schedule)
    run_schedule = blocking(schedules.run_schedule)
    schedule_runs = blocking(schedules.schedule_runs)
    next_runs = blocking(schedules.next_runs)
    list_schedules = blocking(schedules.list_schedules)

    get_message = blocking(publishing.get_message)

    get_job = blocking(jobs.get_job)
    wait_job = blocking(jobs.wait_job)
    list_jobs = blocking(jobs.list_jobs)
    find_jobs = blocking(jobs.find_jobs)
    list_steps = blocking(resumable.list_steps)
    list_children = blocking(resumable.list_children)
    retry_job = blocking(jobs.retry_job)
    report_progress = blocking(jobs.report_progress)

    receive = _receive_method(receiving.receive)
    receive_deferred = _receive_method(receiving.receive_deferred)
    wait_for_messages = blocking(receiving.wait_for_messages)
    peek = blocking(receiving.peek)
    stats = blocking(receiving.stats)
    failures = blocking(receiving.failures)

    renew = blocking(settling.renew)
    renew_batch = blocking(settling.renew_batch)

    deliver_now = blocking(sending.deliver_now)
    redrive = blocking(deadletters.redrive)
    purge = blocking(deadletters.purge)

    list_workers = blocking(activity.list_workers)
    drain_worker = blocking(activity.drain_worker)
    attempts = blocking(activity.attempts)
    failure_groups = blocking(activity.failure_groups)
    task_stats = blocking(activity.task_stats)
    retry_matching = blocking(bulk.retry_matching)
    cancel_matching = blocking(bulk.cancel_matching)
    delete_matching = blocking(bulk.delete_matching)

    create_key = blocking(keys.create_key)
    list_keys = blocking(keys.list_keys)
    revoke_key = blocking(keys.revoke_key)

    status = blocking(reports.status)
    observe = blocking(reports.observe)
    history = blocking(reports.history)
    list_stats = blocking(reports.list_stats)

    @abstractmethod
    def do(self, request: Request[T], /) -> T:
        """Run a request and return its result. Every operation calls this."""

    def _receive(self, request: Any) -> list[Message]:
        """Runs a receive request, notifies any tracing hooks, and wraps the messages."""
        wrap = partial(wrap_messages, Message, request.queue, mq=self)
        if not hooks.installed:
            return self._claim(request, wrap)
        with hooks.requesting(request) as call:
            call.result = messages = self._claim(call.request, wrap)
        return messages

    def _claim(self, request: Request[T], deliver: Callable[[T], R]) -> R:
        """Runs a request that claims messages, and converts its result with `deliver`. Subclasses
        override this to undo the claim if the request or the conversion is interrupted."""
        return deliver(self.do(request))

    @property
    def _on_server(self) -> bool:
        """Whether each request needs a network round trip."""
        return True

    def _subscribe(self, wake: Callable[[], object]) -> tuple[BaseMQ, QueueSubscription]:
        """Returns a handle to claim messages with, and a subscription that calls `wake` when new
        messages may have arrived. Only handles that are not `remote` support this."""
        raise NotImplementedError

    @abstractmethod
    def close(self) -> None:
        """Refuse new calls, wake long polls, and finish calls in progress."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()


class AsyncBaseMQ(AsyncSettling, BaseHandle):
    """All operations, for async callers."""

    create_queue = awaited(queues.create_queue)
    delete_queue = awaited(queues.delete_queue)
    pause_queue = awaited(queues.pause_queue)
    resume_queue = awaited(queues.resume_queue)
    list_queues = awaited(queues.list_queues)

    create_topic = awaited(topics.create_topic)
    delete_topic = awaited(topics.delete_topic)
    pause_topic = awaited(topics.pause_topic)
    resume_topic = awaited(topics.resume_topic)
    list_topics = awaited(topics.list_topics)
    subscribe = awaited(topics.subscribe)
    unsubscribe = awaited(topics.unsubscribe)
    list_subscriptions = awaited(topics.list_subscriptions)
    test_filter = awaited(topics.test_filter)

    create_schedule = awaited(schedules.create_schedule)
    update_schedule = awaited(schedules.update_schedule)
    delete_schedule = awaited(schedules.delete_schedule)
    pause_schedule = awaited(schedules.pause_schedule)
    resume_schedule = awaited(schedules.resume_schedule)
    run_schedule = awaited(schedules.run_schedule)
    schedule_runs = awaited(schedules.schedule_runs)
    next_runs = awaited(schedules.next_runs)
    list_schedules = awaited(schedules.list_schedules)

    get_message = awaited(publishing.get_message)

    get_job = awaited(jobs.get_job)
    wait_job = awaited(jobs.wait_job)
    list_jobs = awaited(jobs.list_jobs)
    find_jobs = awaited(jobs.find_jobs)
    list_steps = awaited(resumable.list_steps)
    list_children = awaited(resumable.list_children)
    retry_job = awaited(jobs.retry_job)
    report_progress = awaited(jobs.report_progress)

    receive = _async_receive_method(receiving.receive)
    receive_deferred = _async_receive_method(receiving.receive_deferred)
    wait_for_messages = awaited(receiving.wait_for_messages)
    peek = awaited(receiving.peek)
    stats = awaited(receiving.stats)
    failures = awaited(receiving.failures)

    renew = awaited(settling.renew)
    renew_batch = awaited(settling.renew_batch)

    deliver_now = awaited(sending.deliver_now)
    redrive = awaited(deadletters.redrive)
    purge = awaited(deadletters.purge)

    list_workers = awaited(activity.list_workers)
    drain_worker = awaited(activity.drain_worker)
    attempts = awaited(activity.attempts)
    failure_groups = awaited(activity.failure_groups)
    task_stats = awaited(activity.task_stats)
    retry_matching = awaited(bulk.retry_matching)
    cancel_matching = awaited(bulk.cancel_matching)
    delete_matching = awaited(bulk.delete_matching)

    create_key = awaited(keys.create_key)
    list_keys = awaited(keys.list_keys)
    revoke_key = awaited(keys.revoke_key)

    status = awaited(reports.status)
    observe = awaited(reports.observe)
    history = awaited(reports.history)
    list_stats = awaited(reports.list_stats)

    @abstractmethod
    async def do(self, request: Request[T], /) -> T:
        """Run a request and return its result. Every operation calls this."""

    @abstractmethod
    async def close(self) -> None:
        """Refuse new calls, wake long polls, and finish calls in progress."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()
