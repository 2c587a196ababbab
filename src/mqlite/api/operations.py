"""The base classes of handles, with a sync and an async method for each operation.

Each function in `mqlite.requests` builds a request. `make_sync_method` and `make_async_method` turn
such a function into a method that builds the request and runs it.

The methods that create receivers and workers are in the subclasses in `mqlite.queue`. Here they
would cause a circular import, because `mqlite.receiver` imports this module.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Coroutine,
    Generator,
    Iterator,
    Sequence,
)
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
from mqlite.api.queue_watcher import QueueWatcher
from mqlite.clock import Clock
from mqlite.errors import NotFound
from mqlite.requests import (
    activity,
    broadcasts,
    bulk,
    controls,
    deadletters,
    events,
    hooks,
    jobs,
    keys,
    publishing,
    queues,
    receiving,
    replays,
    reports,
    reruns,
    resumable,
    schedules,
    sending,
    settling,
    topics,
    values,
)
from mqlite.requests.base import (
    Request,
    add_similar_names,
    copy_function_metadata,
    make_async_method,
    make_sync_method,
    run_requests,
    run_requests_async,
)
from mqlite.types.broadcasts import Broadcast
from mqlite.types.job_events import JobEvent
from mqlite.types.messages import Lease, Received, SettleResult
from mqlite.types.times import Duration

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


def _receive_method(
    function: Callable[P, Request[Received]],
) -> Callable[Concatenate[BaseMQ, P], list[Message]]:
    """Like `make_sync_method`, for a request that receives messages. The method returns them as
    `Message` objects."""

    def method(mq: BaseMQ, /, *args: P.args, **kwargs: P.kwargs) -> list[Message]:
        try:
            return mq._receive(function(*args, **kwargs))
        except NotFound as error:
            run_requests(mq, add_similar_names(mq, error))
            raise

    return copy_function_metadata(method, function)


def _async_receive_method(
    function: Callable[P, Request[Received]],
) -> Callable[Concatenate[AsyncBaseMQ, P], Coroutine[Any, Any, list[AsyncMessage]]]:
    """Like `_receive_method`, for async handles."""

    async def method(mq: AsyncBaseMQ, /, *args: P.args, **kwargs: P.kwargs) -> list[AsyncMessage]:
        try:
            return await receive(mq, function(*args, **kwargs))
        except NotFound as error:
            await run_requests_async(mq, add_similar_names(mq, error))
            raise

    async def receive(mq: AsyncBaseMQ, request: Any) -> list[AsyncMessage]:
        if not hooks.installed_hooks:
            return wrap_messages(AsyncMessage, request.queue, await mq.do(request), mq)
        # The tracing hooks see the request as `call.request`, and the messages as `call.result`.
        with hooks.request_hooks(request) as call:
            received = await mq.do(call.request)
            call.result = messages = wrap_messages(AsyncMessage, request.queue, received, mq)
        return messages

    return copy_function_metadata(method, function)


class OutboxOperations:
    """The operations that an outbox offers. An outbox writes through the application's own database
    connection."""

    send = make_sync_method(sending.send)
    send_batch = make_sync_method(sending.send_batch)
    publish = make_sync_method(publishing.publish)
    publish_batch = make_sync_method(publishing.publish_batch)
    enqueue = make_sync_method(jobs.enqueue)
    enqueue_batch = make_sync_method(jobs.enqueue_batch)
    signal_job = make_sync_method(resumable.signal_job)

    set_value = make_sync_method(values.set_value)
    get_values = make_sync_method(values.get_values)
    delete_values = make_sync_method(values.delete_values)
    append_item = make_sync_method(values.append_item)
    list_items = make_sync_method(values.list_items)


class TransactionOperations(OutboxOperations):
    """The operations that are available inside a transaction: those of `OutboxOperations`, and also
    canceling and settling. To settle a received message is to end its lease, for example by
    completing it."""

    cancel_message = make_sync_method(publishing.cancel_message)
    cancel = make_sync_method(sending.cancel)
    cancel_job = make_sync_method(jobs.cancel_job)
    complete = make_sync_method(settling.complete)
    complete_batch = make_sync_method(settling.complete_batch)
    abandon = make_sync_method(settling.abandon)
    release = make_sync_method(settling.release)
    release_batch = make_sync_method(settling.release_batch)
    reject = make_sync_method(settling.reject)
    defer = make_sync_method(settling.defer)


class AsyncOutboxOperations:
    """`OutboxOperations` for async callers."""

    send = make_async_method(sending.send)
    send_batch = make_async_method(sending.send_batch)
    publish = make_async_method(publishing.publish)
    publish_batch = make_async_method(publishing.publish_batch)
    enqueue = make_async_method(jobs.enqueue)
    enqueue_batch = make_async_method(jobs.enqueue_batch)
    signal_job = make_async_method(resumable.signal_job)

    set_value = make_async_method(values.set_value)
    get_values = make_async_method(values.get_values)
    delete_values = make_async_method(values.delete_values)
    append_item = make_async_method(values.append_item)
    list_items = make_async_method(values.list_items)


class AsyncTransactionOperations(AsyncOutboxOperations):
    """`TransactionOperations` for async callers."""

    cancel_message = make_async_method(publishing.cancel_message)
    cancel = make_async_method(sending.cancel)
    cancel_job = make_async_method(jobs.cancel_job)
    complete = make_async_method(settling.complete)
    complete_batch = make_async_method(settling.complete_batch)
    abandon = make_async_method(settling.abandon)
    release = make_async_method(settling.release)
    release_batch = make_async_method(settling.release_batch)
    reject = make_async_method(settling.reject)
    defer = make_async_method(settling.defer)


class _RunningReceiver(Protocol):
    """A loop that receives messages through a handle, and must end when the handle closes."""

    def on_handle_closed(self) -> None: ...


class BaseHandle(ABC):
    """The base class of sync and async handles."""

    @property
    def remote(self) -> bool:
        """Whether this is a client of a broker, whose responses can be lost."""
        return True

    def _last_response_at(self) -> float | None:
        """Returns the monotonic time of the server's last sign of life, or None if this handle cannot
        distinguish a slow server from a silent one."""
        return None

    @property
    def _is_open(self) -> bool:
        """False if the handle opens its database at its first request, and has not done so yet."""
        return True

    def _serve_worker(self, *, has_reached_broker: bool = False) -> None:  # noqa: B027
        """Marks a broker's client, and its copies, as used by a worker. Once the client has
        reached the broker, it treats a proxy's own page as an outage. `has_reached_broker` says
        that the worker has already done so through another client."""

    @property
    @abstractmethod
    def clock(self) -> Clock:
        """The clock that `lease_deadline` refers to."""

    @abstractmethod
    def blocking(self) -> BaseMQ:
        """Return a sync handle on the same database, for use in threads. Close it separately."""

    @cached_property
    def _running_receivers(self) -> WeakSet[_RunningReceiver]:
        return WeakSet()

    def _notify_receivers_of_close(self) -> None:
        """Notifies the running receivers that this handle is closing."""
        for receiver in list(self._running_receivers):
            receiver.on_handle_closed()


class BaseMQ(TransactionOperations, BaseHandle):
    """All operations, for sync callers."""

    create_queue = make_sync_method(queues.create_queue)
    update_queue = make_sync_method(queues.update_queue)
    delete_queue = make_sync_method(queues.delete_queue)
    pause_queue = make_sync_method(queues.pause_queue)
    resume_queue = make_sync_method(queues.resume_queue)
    list_queues = make_sync_method(queues.list_queues)

    create_topic = make_sync_method(topics.create_topic)
    delete_topic = make_sync_method(topics.delete_topic)
    pause_topic = make_sync_method(topics.pause_topic)
    resume_topic = make_sync_method(topics.resume_topic)
    list_topics = make_sync_method(topics.list_topics)
    subscribe = make_sync_method(topics.subscribe)
    unsubscribe = make_sync_method(topics.unsubscribe)
    list_subscriptions = make_sync_method(topics.list_subscriptions)
    replay = make_sync_method(replays.replay)
    cancel_replay = make_sync_method(replays.cancel_replay)
    test_filter = make_sync_method(topics.test_filter)

    create_schedule = make_sync_method(schedules.create_schedule)
    update_schedule = make_sync_method(schedules.update_schedule)
    delete_schedule = make_sync_method(schedules.delete_schedule)
    pause_schedule = make_sync_method(schedules.pause_schedule)
    resume_schedule = make_sync_method(schedules.resume_schedule)
    run_schedule = make_sync_method(schedules.run_schedule)
    schedule_runs = make_sync_method(schedules.schedule_runs)
    next_runs = make_sync_method(schedules.next_runs)
    list_schedules = make_sync_method(schedules.list_schedules)

    get_message = make_sync_method(publishing.get_message)

    get_job = make_sync_method(jobs.get_job)
    wait_job = make_sync_method(jobs.wait_job)
    list_jobs = make_sync_method(jobs.list_jobs)
    find_jobs = make_sync_method(jobs.find_jobs)
    list_steps = make_sync_method(resumable.list_steps)
    list_children = make_sync_method(resumable.list_children)
    retry_job = make_sync_method(jobs.retry_job)
    rerun_job = make_sync_method(reruns.rerun_job)
    preview_rerun = make_sync_method(reruns.preview_rerun)
    report_progress = make_sync_method(jobs.report_progress)

    receive = _receive_method(receiving.receive)
    receive_deferred = _receive_method(receiving.receive_deferred)
    wait_for_messages = make_sync_method(receiving.wait_for_messages)
    peek = make_sync_method(receiving.peek)
    stats = make_sync_method(receiving.stats)
    failures = make_sync_method(receiving.failures)

    renew = make_sync_method(settling.renew)
    renew_batch = make_sync_method(settling.renew_batch)

    deliver_now = make_sync_method(sending.deliver_now)
    redrive = make_sync_method(deadletters.redrive)
    purge = make_sync_method(deadletters.purge)
    update_message = make_sync_method(deadletters.update_message)

    list_workers = make_sync_method(activity.list_workers)
    drain_worker = make_sync_method(activity.drain_worker)
    attempts = make_sync_method(activity.attempts)
    job_stack = make_sync_method(activity.job_stack)
    failure_groups = make_sync_method(activity.failure_groups)
    task_stats = make_sync_method(activity.task_stats)
    pause_task = make_sync_method(controls.pause_task)
    resume_task = make_sync_method(controls.resume_task)
    list_paused_tasks = make_sync_method(controls.list_paused_tasks)
    pause_property = make_sync_method(controls.pause_property)
    resume_property = make_sync_method(controls.resume_property)
    list_paused_properties = make_sync_method(controls.list_paused_properties)
    set_limit = make_sync_method(controls.set_limit)
    reset_limit = make_sync_method(controls.reset_limit)
    list_limits = make_sync_method(controls.list_limits)
    update_job = make_sync_method(controls.update_job)
    update_matching = make_sync_method(bulk.update_matching)
    retry_matching = make_sync_method(bulk.retry_matching)
    cancel_matching = make_sync_method(bulk.cancel_matching)
    delete_matching = make_sync_method(bulk.delete_matching)
    erase = make_sync_method(bulk.erase)

    create_key = make_sync_method(keys.create_key)
    list_keys = make_sync_method(keys.list_keys)
    revoke_key = make_sync_method(keys.revoke_key)

    status = make_sync_method(reports.status)
    observe = make_sync_method(reports.observe)
    history = make_sync_method(reports.history)
    list_stats = make_sync_method(reports.list_stats)

    broadcast = make_sync_method(broadcasts.broadcast)

    def follow(
        self, *channels: str, after: str | None = None, heartbeat: Duration | None = None
    ) -> Generator[Broadcast, None, None]:
        """Iterate over the broadcasts of up to 100 channels, once each and in order.

        The first item is a "reset", unless the loop can continue from the position `after`. A
        "reset" also comes whenever values may be missing. With `heartbeat`, an item of that kind
        follows each such period of silence, once a read has shown that nothing is waiting.

        The loop waits through outages. Raises InvalidArgument. The iterator raises Closed, and a
        broker's refusal, such as PermissionDenied or Unsupported.
        """
        from mqlite.api.following import BroadcastIterator  # Most programs never follow.

        return BroadcastIterator(self, channels, after, heartbeat)

    def job_events(
        self, job: jobs.JobRef, *, after: int | str | None = None, timeout: Duration | None = None
    ) -> Iterator[JobEvent]:
        """Iterate over the events of a job and of its descendants by `gather`, as they arrive, until
        the job has finished. `after` is the `number` of the last event that the caller has seen.

        The iterator raises NotFound, and TimeoutError if the job is unfinished after `timeout`.
        """
        return events.EventReader(job, after, timeout).iterate(self)

    @abstractmethod
    def do(self, request: Request[T], /) -> T:
        """Run a request and return its result. Every operation calls this."""

    def _receive(self, request: Any) -> list[Message]:
        """Runs a receive request, notifies any tracing hooks, and wraps the messages."""
        wrap = partial(wrap_messages, Message, request.queue, mq=self)
        if not hooks.installed_hooks:
            return self._claim(request, wrap)
        with hooks.request_hooks(request) as call:
            call.result = messages = self._claim(call.request, wrap)
        return messages

    def _claim(self, request: Request[T], deliver: Callable[[T], R]) -> R:
        """Runs a request that claims (leases) messages, and passes its result through `deliver`.
        Subclasses override this to give the messages back if either call is interrupted."""
        return deliver(self.do(request))

    @property
    def _needs_round_trips(self) -> bool:
        """Whether each request crosses the network, to a broker or to a database server."""
        return True

    @property
    def _leases_successors(self) -> bool:
        """Whether `_complete_and_lease` is available."""
        return False

    def _complete_and_lease(
        self, queue: str, leases: Sequence[Lease], *, is_worker: bool
    ) -> tuple[list[SettleResult], list[Message]]:
        """Completes grouped messages, and may lease the next message of each group."""
        raise NotImplementedError

    def _finish_cleanups(self) -> bool:
        """Starts the database's overdue cleanups, and returns whether they have finished. Raises
        the error of a failed one. A broker runs its own cleanups."""
        return True

    def _watch_queues(self, wake: Callable[[], object]) -> tuple[BaseMQ, QueueWatcher]:
        """Returns a handle to claim messages with, and a watcher that calls `wake` when new
        messages may have arrived. A broker's client does not support this."""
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


class AsyncBaseMQ(AsyncTransactionOperations, BaseHandle):
    """All operations, for async callers."""

    create_queue = make_async_method(queues.create_queue)
    update_queue = make_async_method(queues.update_queue)
    delete_queue = make_async_method(queues.delete_queue)
    pause_queue = make_async_method(queues.pause_queue)
    resume_queue = make_async_method(queues.resume_queue)
    list_queues = make_async_method(queues.list_queues)

    create_topic = make_async_method(topics.create_topic)
    delete_topic = make_async_method(topics.delete_topic)
    pause_topic = make_async_method(topics.pause_topic)
    resume_topic = make_async_method(topics.resume_topic)
    list_topics = make_async_method(topics.list_topics)
    subscribe = make_async_method(topics.subscribe)
    unsubscribe = make_async_method(topics.unsubscribe)
    list_subscriptions = make_async_method(topics.list_subscriptions)
    replay = make_async_method(replays.replay)
    cancel_replay = make_async_method(replays.cancel_replay)
    test_filter = make_async_method(topics.test_filter)

    create_schedule = make_async_method(schedules.create_schedule)
    update_schedule = make_async_method(schedules.update_schedule)
    delete_schedule = make_async_method(schedules.delete_schedule)
    pause_schedule = make_async_method(schedules.pause_schedule)
    resume_schedule = make_async_method(schedules.resume_schedule)
    run_schedule = make_async_method(schedules.run_schedule)
    schedule_runs = make_async_method(schedules.schedule_runs)
    next_runs = make_async_method(schedules.next_runs)
    list_schedules = make_async_method(schedules.list_schedules)

    get_message = make_async_method(publishing.get_message)

    get_job = make_async_method(jobs.get_job)
    wait_job = make_async_method(jobs.wait_job)
    list_jobs = make_async_method(jobs.list_jobs)
    find_jobs = make_async_method(jobs.find_jobs)
    list_steps = make_async_method(resumable.list_steps)
    list_children = make_async_method(resumable.list_children)
    retry_job = make_async_method(jobs.retry_job)
    rerun_job = make_async_method(reruns.rerun_job)
    preview_rerun = make_async_method(reruns.preview_rerun)
    report_progress = make_async_method(jobs.report_progress)

    receive = _async_receive_method(receiving.receive)
    receive_deferred = _async_receive_method(receiving.receive_deferred)
    wait_for_messages = make_async_method(receiving.wait_for_messages)
    peek = make_async_method(receiving.peek)
    stats = make_async_method(receiving.stats)
    failures = make_async_method(receiving.failures)

    renew = make_async_method(settling.renew)
    renew_batch = make_async_method(settling.renew_batch)

    deliver_now = make_async_method(sending.deliver_now)
    redrive = make_async_method(deadletters.redrive)
    purge = make_async_method(deadletters.purge)
    update_message = make_async_method(deadletters.update_message)

    list_workers = make_async_method(activity.list_workers)
    drain_worker = make_async_method(activity.drain_worker)
    attempts = make_async_method(activity.attempts)
    job_stack = make_async_method(activity.job_stack)
    failure_groups = make_async_method(activity.failure_groups)
    task_stats = make_async_method(activity.task_stats)
    pause_task = make_async_method(controls.pause_task)
    resume_task = make_async_method(controls.resume_task)
    list_paused_tasks = make_async_method(controls.list_paused_tasks)
    pause_property = make_async_method(controls.pause_property)
    resume_property = make_async_method(controls.resume_property)
    list_paused_properties = make_async_method(controls.list_paused_properties)
    set_limit = make_async_method(controls.set_limit)
    reset_limit = make_async_method(controls.reset_limit)
    list_limits = make_async_method(controls.list_limits)
    update_job = make_async_method(controls.update_job)
    update_matching = make_async_method(bulk.update_matching)
    retry_matching = make_async_method(bulk.retry_matching)
    cancel_matching = make_async_method(bulk.cancel_matching)
    delete_matching = make_async_method(bulk.delete_matching)
    erase = make_async_method(bulk.erase)

    create_key = make_async_method(keys.create_key)
    list_keys = make_async_method(keys.list_keys)
    revoke_key = make_async_method(keys.revoke_key)

    status = make_async_method(reports.status)
    observe = make_async_method(reports.observe)
    history = make_async_method(reports.history)
    list_stats = make_async_method(reports.list_stats)

    broadcast = make_async_method(broadcasts.broadcast)

    def follow(
        self, *channels: str, after: str | None = None, heartbeat: Duration | None = None
    ) -> AsyncGenerator[Broadcast, None]:
        """Iterate over the broadcasts of up to 100 channels, once each and in order.

        The first item is a "reset", unless the loop can continue from the position `after`. A
        "reset" also comes whenever values may be missing. With `heartbeat`, an item of that kind
        follows each such period of silence, once a read has shown that nothing is waiting.

        The loop waits through outages. Raises InvalidArgument. The iterator raises Closed, and a
        broker's refusal, such as PermissionDenied or Unsupported.
        """
        from mqlite.api.following import AsyncBroadcastIterator  # Most programs never follow.

        return AsyncBroadcastIterator(self, channels, after, heartbeat)

    def job_events(
        self, job: jobs.JobRef, *, after: int | str | None = None, timeout: Duration | None = None
    ) -> AsyncIterator[JobEvent]:
        """Iterate over the events of a job and of its descendants by `gather`, as they arrive, until
        the job has finished. `after` is the `number` of the last event that the caller has seen.

        The iterator raises NotFound, and TimeoutError if the job is unfinished after `timeout`.
        """
        return events.EventReader(job, after, timeout).iterate_async(self)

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
