"""Runs each request on a database that this process has opened, for the handles and the broker.

Most requests are looked up in a table:

- `_OPERATIONS` maps a request to an operation, which is one transaction.
- `_SINGLE_STEP_PLANS` and `_PLANS` map a request to a plan, which is a generator of operations and
  of `BlockingCall` items (blocking functions that run outside any transaction).

Sends, enqueues, receives and watches have code paths of their own. A receive claims messages, that
is, leases them to a receiver, and a settlement (such as a completion) ends the lease. A watch is a
long poll for something other than messages, such as a job's result.

Out-of-range values are clamped here because existing broker clients rely on it. Callers of the
Python API get an error earlier, from the checks in `mqlite.requests`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final, Protocol, TypeVar, cast

from mqlite.embedded import activity_plans, plans, settlements
from mqlite.embedded.core import OpenDatabase
from mqlite.embedded.receiving import LongPollStopper
from mqlite.embedded.renewals import can_postpone, renew_or_postpone, renew_or_postpone_async
from mqlite.embedded.sending import SendOperationBuilder, SendOrPublish, target_name
from mqlite.embedded.watches import watch, watch_async
from mqlite.engine.activity import timeline, workers
from mqlite.engine.admin import (
    inventory,
    keys as engine_keys,
    queues as engine_queues,
    topics as engine_topics,
)
from mqlite.engine.content import ReserveMemory
from mqlite.engine.jobs import (
    checkpoint_listing,
    job_enqueueing,
    job_retry,
    job_search,
    job_signals,
    job_tracking,
)
from mqlite.engine.messages import (
    batching,
    browse,
    deliveries,
    delivery_status,
    receive,
    send,
    undo_claims,
)
from mqlite.engine.schedules import run_history, runs, schedules as engine_schedules
from mqlite.engine.state import delayed, failure_history, stored_values
from mqlite.engine.steps import BlockingCall, Operation, TransactionPlan
from mqlite.errors import InvalidArgument
from mqlite.requests import (
    activity,
    bulk,
    deadletters,
    jobs,
    keys,
    maintenance,
    publishing,
    queues,
    receiving,
    reports,
    resumable,
    schedules,
    sending,
    settings,
    settling,
    topics,
    values,
)
from mqlite.requests.base import Request, WatchRequest
from mqlite.stores.name_cache import Names
from mqlite.stores.tickets import ResultSink
from mqlite.types.schedules import DEFAULT_LISTED_RUNS, MAX_LISTED_RUNS

T = TypeVar("T")

_SKIP_MAINTENANCE: Final = frozenset(
    (
        sending.Send,
        publishing.Publish,
        queues.CreateQueue,
        values.SetValue,
        values.AppendItem,
        reports.GetResultLimit,
    )
)
"""Requests for which `dispatch` does not first run overdue maintenance."""
_NEEDS_BACKGROUND_THREADS: Final = frozenset(
    (
        receiving.ReceiveDeferred,
        schedules.CreateSchedule,
        schedules.UpdateSchedule,
        schedules.ResumeSchedule,
    )
)
"""Requests that create a lease or give a schedule a due time. The store's maintenance thread must
later expire the lease or run the schedule. A sync handle starts the store's threads lazily, so
`dispatch` starts them for these requests."""


class CallContext(Protocol):
    """What differs between a call in this process and one that came over the network."""

    @property
    def long_polls(self) -> LongPollStopper:
        """The registry through which the call's long poll can be ended early."""

    @property
    def reserve_memory(self) -> ReserveMemory | None:
        """The function that charges the response's messages to the broker's memory budget, or None
        if there is no budget."""

    @property
    def is_remote(self) -> bool:
        """Whether the call came over the network, so that its leases must outlive this process."""

    def record_claim(self, messages: receive.ClaimedMessages) -> None:
        """Records a committed claim, so that it can be undone if the response is not delivered."""


class LocalContext:
    """The `CallContext` of a handle in this process."""

    reserve_memory: Final = None
    is_remote: Final = False

    def __init__(self) -> None:
        self.long_polls = LongPollStopper()

    def record_claim(self, messages: receive.ClaimedMessages) -> None:
        """Does nothing, because a return value cannot be lost as a response can."""


_LOCAL_CONTEXT: Final = LocalContext()


def dispatch(
    core: OpenDatabase, request: Request[Any], context: LocalContext, deliver: Callable[[Any], T]
) -> T:
    """Runs a request, and returns what `deliver` returns for the request's result.

    `deliver` is a callback so that a receive can undo its claim if an exception such as
    KeyboardInterrupt arrives before the caller has the messages. Raises the operation's errors,
    Unavailable, Closed, InTransaction and WrongProcess.
    """
    kind, store = type(request), core.store
    if type(request) is sending.Send:
        return deliver(core.send(request))
    if type(request) is jobs.Enqueue:
        return deliver(
            store.run(job_enqueueing.enqueue(request.jobs, core.max_message_bytes, request.call_id))
        )
    if isinstance(request, receiving.Receive):
        return core.receiving.receive(request, context.long_polls, deliver)
    if isinstance(request, WatchRequest):
        return deliver(watch(store, request, context.long_polls))
    # A renewal cannot be written while another transaction holds SQLite's write lock. A worker must
    # not lose its leases then, so `renew_or_postpone` postpones their expiry in shared memory.
    if kind is settling.RenewBatch and can_postpone(store, renewal := cast(Any, request)):
        return deliver(renew_or_postpone(store, renewal.queue, settlements.leases_of(renewal)))
    if kind in _NEEDS_BACKGROUND_THREADS:
        store.start()
    elif kind not in _SKIP_MAINTENANCE:
        # Run overdue maintenance, such as expiring leases, so that the result is up to date.
        store.run_overdue_maintenance()
    if (
        operation := _all_operations(store.merges_operations, core.sender.max_result_bytes).get(
            kind
        )
    ) is not None:
        # `ReceiveDeferred` claims messages. If this thread is interrupted before it gets them, the
        # store passes them to the `on_abandoned` callback, which undoes the claim.
        undo = core.receiving.undo_claim if kind is receiving.ReceiveDeferred else None
        return deliver(store.run(operation(request), on_abandoned=undo))
    if isinstance(request, SendOrPublish):
        return deliver(core.send(request))
    return deliver(core.run_plan(_plan(core, request, context)))


async def dispatch_async(
    core: OpenDatabase,
    request: Request[Any],
    context: CallContext = _LOCAL_CONTEXT,
    budget_ms: int | None = None,
) -> Any:
    """Runs a request from an asyncio task and returns its result. A plan stops after `budget_ms` of
    real time, and returns a partial result."""
    store, receiver = core.store, core.receiving
    if isinstance(request, receiving.Receive):
        claimed = await receiver.receive_async(
            request, context.long_polls, context.reserve_memory, remote=context.is_remote
        )
    elif isinstance(request, receiving.ReceiveDeferred):
        claim = receive.receive_deferred(
            request.queue, request.seq_numbers, context.reserve_memory, remote=context.is_remote
        )
        claimed = await store.run_async(claim, on_abandoned=receiver.undo_claim)
    elif isinstance(request, settling.RenewBatch) and can_postpone(store, request):
        return await renew_or_postpone_async(store, request.queue, settlements.leases_of(request))
    elif (
        operation := _all_operations(store.merges_operations, core.sender.max_result_bytes).get(
            type(request)
        )
    ) is not None:
        return await store.run_async(operation(request))
    elif isinstance(request, SendOrPublish):
        return await core.send_async(request)
    elif type(request) is jobs.Enqueue:
        return await store.run_async(
            job_enqueueing.enqueue(request.jobs, core.max_message_bytes, request.call_id)
        )
    elif isinstance(request, WatchRequest):
        return await watch_async(store, request, context.long_polls)
    else:
        return await core.run_plan_async(_plan(core, request, context), budget_ms)
    # Only the two kinds of receive get here.
    context.record_claim(claimed)
    return claimed


def try_submit(
    core: OpenDatabase, request: Request[Any], context: CallContext, waiter: ResultSink, alone: bool
) -> bool:
    """Starts a send, a settlement or a receive without an asyncio task, and passes the result to
    `waiter`, which resembles a future. A receive does not wait for messages. `alone` means that the
    caller expects no other request in this iteration of the event loop, so batching is pointless.

    Returns False, without side effects, if the request needs `dispatch_async`.
    """
    store = core.store
    if isinstance(request, sending.Send):
        return core.try_submit_send(request, waiter, alone)
    if isinstance(request, settling.RenewBatch) and can_postpone(store, request):
        return False
    if not isinstance(request, receiving.Receive):
        store.submit(
            _all_operations(store.merges_operations, core.sender.max_result_bytes)[type(request)](
                request
            ),
            waiter,
            is_only_request=alone,
        )
    elif store.merges_operations:
        # This store batches concurrent claims, and a batch cannot reserve memory for each caller.
        return False
    else:
        core.receiving.submit_claim(request, context.reserve_memory, waiter, alone)
    return True


def _plan(core: OpenDatabase, request: Request[Any], context: CallContext) -> TransactionPlan[Any]:
    """Returns the plan for a peek, or for a request in one of the two tables of plans."""
    if isinstance(request, receiving.Peek):
        return plans.peek(request, context.reserve_memory)
    if (step := _SINGLE_STEP_PLANS.get(type(request))) is not None:
        return _single_step_plan(step(core, request))
    return _PLANS[type(request)](core, request)


def _single_step_plan(step: Operation[Any] | BlockingCall) -> TransactionPlan[Any]:
    return (yield step)


def _create_queue(request: queues.CreateQueue) -> Operation[Any]:
    kind = (request.config and request.config.kind) or "queue"
    return engine_queues.create_queue(
        request.name, kind, settings.explicit_settings(request.config)
    )


def _schedule_ref(request: schedules.OfSchedule[Any]) -> engine_schedules.ScheduleRef:
    return engine_schedules.ScheduleRef(request.queue, request.name)


def _page_schedules(request: schedules.PageSchedules) -> Operation[Any]:
    limit = (
        min(request.limit, schedules.MAX_SCHEDULES_PER_PAGE)
        if request.limit > 0
        else schedules.MAX_SCHEDULES_PER_PAGE
    )
    return engine_schedules.list_after(request.after_queue, request.after_name, limit)


def _schedule_runs(request: schedules.ScheduleRuns) -> Operation[Any]:
    limit = min(request.limit, MAX_LISTED_RUNS) if request.limit > 0 else DEFAULT_LISTED_RUNS
    return run_history.list_runs(_schedule_ref(request), request.before_ms, limit)


# For each request that is one transaction, the function that builds its operation.
# `settlements.lease_of` returns a request's queue, sequence number and lock token.
_OPERATIONS: Final[dict[type[Request[Any]], Callable[[Any], Operation[Any]]]] = {
    sending.Cancel: lambda r: send.cancel(r.queue, r.seq_number),
    sending.DeliverNow: lambda r: delayed.deliver_now(r.queue, r.seq_numbers),
    sending.ForceCancel: lambda r: deliveries.cancel_by_number(r.queue, r.seq_number, r.reason),
    receiving.CancelReceive: lambda r: undo_claims.cancel_receive(
        r.queue, r.receive_attempt_id, repeated=r.repeated
    ),
    receiving.ReceiveDeferred: lambda r: receive.receive_deferred(r.queue, r.seq_numbers),
    receiving.Stats: lambda r: browse.stats(r.queue),
    receiving.Failures: lambda r: failure_history.failures(r.queue, r.seq_number),
    **settlements.OPERATION_BUILDERS,
    jobs.ListJobs: lambda r: job_search.list_jobs(
        job_search.JobFilter(queue=r.queue, state=r.state, workflow=r.workflow),
        r.before_seq,
        r.limit,
    ),
    jobs.FindJobs: lambda r: job_search.find_jobs(
        job_search.JobFilter(
            queue=r.queue,
            state=r.state,
            workflow=r.workflow,
            task=r.task,
            error=r.error,
            arguments=r.arguments,
        ),
        r.before_seq,
        r.limit,
    ),
    activity.Heartbeat: lambda r: workers.heartbeat(
        r.worker, r.sent_at_ms, r.batch, r.samples, draining=r.draining, stopped=r.stopped
    ),
    activity.ListWorkers: lambda r: workers.list_workers(),
    activity.DrainWorker: lambda r: workers.drain_worker(r.id),
    activity.ListAttempts: lambda r: timeline.attempts(r.id, r.queue, r.seq_number, r.uncounted),
    jobs.CancelJob: lambda r: job_tracking.cancel_job(r.id, r.reason),
    resumable.SignalJob: lambda r: job_signals.signal(
        r.id, r.name, settlements.encode_result_or_empty(r.value) or None, r.call_id
    ),
    resumable.ListSteps: lambda r: checkpoint_listing.list_steps(r.id, r.name, r.after, r.limit),
    resumable.ListChildren: lambda r: checkpoint_listing.list_children(
        r.id, r.name, r.offset, r.limit
    ),
    jobs.ReportProgress: lambda r: job_tracking.report_progress(
        *settlements.lease_of(r), r.progress, r.note
    ),
    queues.CreateQueue: _create_queue,
    queues.DeleteQueue: lambda r: engine_queues.delete_queue(
        r.name, r.generation, r.discard_messages
    ),
    queues.PauseQueue: lambda r: engine_queues.set_paused(r.name, True),
    queues.ResumeQueue: lambda r: engine_queues.set_paused(r.name, False),
    reports.ListStats: lambda r: inventory.list_stats(),
    queues.ListQueues: lambda r: engine_queues.list_queues(),
    publishing.GetMessage: lambda r: delivery_status.get_message(r.topic, r.message_id),
    publishing.CancelMessage: lambda r: delivery_status.cancel_message(
        r.topic, r.message_id, r.reason
    ),
    topics.CreateTopic: lambda r: engine_topics.create_topic(r.name),
    topics.DeleteTopic: lambda r: engine_topics.delete_topic(r.name),
    topics.PauseTopic: lambda r: engine_topics.set_topic_paused(r.name, True),
    topics.ResumeTopic: lambda r: engine_topics.set_topic_paused(r.name, False),
    topics.ListTopics: lambda r: engine_topics.list_topics(),
    topics.Unsubscribe: lambda r: engine_topics.unsubscribe(
        r.topic, r.name, r.generation, r.discard_messages
    ),
    topics.ListSubscriptions: lambda r: engine_topics.list_subscriptions(),
    schedules.PauseSchedule: lambda r: engine_schedules.set_paused(_schedule_ref(r), True),
    schedules.ResumeSchedule: lambda r: engine_schedules.set_paused(_schedule_ref(r), False),
    schedules.DeleteSchedule: lambda r: engine_schedules.delete(_schedule_ref(r)),
    schedules.ListSchedules: lambda r: engine_schedules.list_all(),
    schedules.PageSchedules: _page_schedules,
    schedules.ScheduleRuns: _schedule_runs,
    values.DeleteValues: lambda r: stored_values.delete_values(r.keys),
    values.ListItems: lambda r: stored_values.list_items(r.key, r.offset),
    keys.CreateKey: lambda r: engine_keys.create(r.id, r.name, r.permissions, r.expires_at_ms),
    keys.ListKeys: lambda r: engine_keys.list_page(r.after_id, r.limit, r.sort),
    keys.RevokeKey: lambda r: engine_keys.revoke(r.id),
}


@cache
def _all_operations(
    merges: bool, max_result_bytes: int
) -> dict[type[Request[Any]], Callable[[Any], Operation[Any]]]:
    """Returns `_OPERATIONS` plus the two requests that complete messages, whose operations depend
    on this function's arguments. `merges` is whether the store can combine concurrent operations
    into one transaction."""

    def complete(request: settling.Complete) -> Operation[Any]:
        if merges and request.result is None and request.attempt is None:
            return batching.mergeable_complete(*settlements.lease_of(request))
        return settlements.complete(request, max_result_bytes)

    return _OPERATIONS | {
        settling.Complete: complete,
        settling.CompleteBatch: lambda r: settlements.complete_batch(r, max_result_bytes),
    }


def _write_value(request: values.SetValue | values.AppendItem, max_bytes: int) -> Operation[Any]:
    key, data, ttl_ms = request.key, request.data, request.ttl_ms
    if isinstance(request, values.SetValue):
        return stored_values.set_value(key, data, ttl_ms, request.if_version, max_bytes)
    return stored_values.append_item(key, data, request.id, ttl_ms, max_bytes)


_SINGLE_STEP_PLANS: Final[
    dict[type[Request[Any]], Callable[[OpenDatabase, Any], Operation[Any] | BlockingCall]]
] = {
    values.SetValue: lambda core, r: _write_value(r, core.max_message_bytes),
    values.AppendItem: lambda core, r: _write_value(r, core.max_message_bytes),
    resumable.Gather: lambda core, r: settlements.gather(r, core.max_message_bytes),
    schedules.CreateSchedule: lambda core, r: engine_schedules.create(
        r.queue, r.schedule, core.max_message_bytes
    ),
    schedules.UpdateSchedule: lambda core, r: engine_schedules.update(
        _schedule_ref(r), r.schedule, r.version, core.max_message_bytes
    ),
    reports.GetResultLimit: lambda core, r: BlockingCall(lambda: core.sender.max_result_bytes),
    reports.Status: lambda core, r: BlockingCall(core.observer.status),
    reports.Observe: lambda core, r: BlockingCall(core.observer.observe),
    reports.History: lambda core, r: BlockingCall(
        partial(core.observer.history, r.queue, r.since_ms)
    ),
    maintenance.Vacuum: lambda core, r: BlockingCall(partial(core.store.vacuum, full=r.full)),
    maintenance.Examine: lambda core, r: BlockingCall(core.store.find_problems),
    maintenance.Repair: lambda core, r: BlockingCall(core.store.repair),
    maintenance.Maintain: lambda core, r: BlockingCall(core.store.maintain),
}
"""Requests whose plan is a single operation or `BlockingCall` item. The operations are here rather than in
`_OPERATIONS` because they need a size limit from the `OpenDatabase`."""

_PLANS: Final[dict[type[Request[Any]], Callable[[OpenDatabase, Any], TransactionPlan[Any]]]] = {
    topics.Subscribe: plans.subscribe,
    topics.TestFilter: plans.test_filter,
    schedules.RunSchedule: lambda core, r: runs.run_now(_schedule_ref(r), force=r.force),
    schedules.NextRuns: plans.next_runs,
    jobs.RetryJob: lambda core, r: job_retry.retry_job(r.id),
    deadletters.Redrive: plans.redrive,
    deadletters.Purge: plans.purge,
    activity.ListFailureGroups: activity_plans.list_failure_groups,
    activity.ListTaskStats: activity_plans.list_task_stats,
    bulk.BulkStep: activity_plans.bulk_step,
    reports.ObserveRecent: activity_plans.observe_recent,
    reports.ListRecentStats: activity_plans.list_recent_stats,
}


def operation_for_transaction(
    request: Request[T], sender: SendOperationBuilder, names: Names | None = None
) -> Operation[T]:
    """Returns the operation that runs a request inside an open transaction.

    A send normally looks up its topic in a separate transaction, and runs the topic's filters
    before it writes. That lookup is impossible here. So the filters run in advance only if the
    topic is in `names`, the store's cache of queues and topics. Otherwise the operation runs them.
    """
    if isinstance(request, SendOrPublish):
        target = names.get_by_name(target_name(request)) if names else None
        routes = sender.compute_routes(request, target)
        return sender.build_operation(request, request.messages, routes)
    if isinstance(request, jobs.Enqueue):
        enqueue: Operation[Any] = job_enqueueing.enqueue(
            request.jobs, sender.max_message_bytes, request.call_id
        )
        return enqueue
    if isinstance(request, values.SetValue | values.AppendItem):
        return _write_value(request, sender.max_message_bytes)
    if isinstance(request, values.GetValues):
        if request.wait_time_ms > 0:
            raise InvalidArgument("wait must be 0 inside a transaction")
        read: Operation[Any] = stored_values.get_values(request.keys, request.known)
        return read
    return _all_operations(False, sender.max_result_bytes)[type(request)](request)
