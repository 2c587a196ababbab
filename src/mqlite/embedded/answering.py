"""How a queue in this process answers each request: by which operation of the engine, or by
which plan of several.

What is out of range in a request is clamped here: callers of the Python API are told by the checks
of `mqlite.requests`, existing clients of brokers rely on it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from mqlite.embedded.sending import Outgoing, Sender, target_of
from mqlite.engine import (
    activation,
    browse,
    deadletters as dead,
    deliveries,
    filters,
    history,
    inventory,
    job_enqueueing,
    job_tracking,
    keys as access,
    queues as engine_queues,
    receive,
    runs,
    schedules as engine_schedules,
    send,
    settle,
    settle_batch,
    together,
    topics as engine_topics,
    tracking,
)
from mqlite.engine.content import Room
from mqlite.engine.schedules import Which
from mqlite.engine.steps import Operation, Plan, Work
from mqlite.errors import InvalidArgument
from mqlite.model import DEFAULT_PEEK, MAX_PEEK, STATES, FilterTest, Lease, PeekedMessages
from mqlite.requests import (
    checks,
    deadletters,
    jobs,
    keys,
    publishing,
    queues,
    receiving,
    reports,
    schedules,
    sending,
    settings,
    settling,
    topics,
    upkeep,
)
from mqlite.requests.asking import Request
from mqlite.schedules import DEFAULT_NEXT_RUNS, DEFAULT_RUNS, MAX_NEXT_RUNS, MAX_RUNS
from mqlite.stores.names import Names

if TYPE_CHECKING:
    from mqlite.embedded.core import Core

T = TypeVar("T")


def _held(request: settling.Settlement[Any]) -> tuple[str, int, str]:
    return request.queue, request.seq_number, request.lock_token


def _leases(
    request: settling.CompleteBatch | settling.ReleaseBatch | settling.RenewBatch,
) -> list[Lease]:
    return [(item.seq_number, item.lock_token) for item in request.messages]


def _stored(result: Any) -> bytes:
    return bytes(checks.result(result) or b"")


def _complete(request: settling.Complete) -> Operation[None]:
    result = b"" if request.result is None else _stored(request.result)
    return settle.complete(request.queue, request.seq_number, request.lock_token, result)


def _complete_batch(request: settling.CompleteBatch) -> Operation[Any]:
    leases, results = _leases(request), request.results
    if results and len(results) != len(leases):
        raise InvalidArgument(f"results must be none or {len(leases)}, one for each message")
    by_lease = dict(zip(leases, map(_stored, results), strict=False))
    return settle_batch.complete_batch(request.queue, leases, by_lease)


def _create_queue(request: queues.CreateQueue) -> Operation[Any]:
    kind = (request.config and request.config.kind) or "queue"
    return engine_queues.create_queue(request.name, kind, settings.named(request.config))


def _which(request: schedules.OfSchedule[Any]) -> Which:
    return Which(request.queue, request.name)


def _page_schedules(request: schedules.PageSchedules) -> Operation[Any]:
    limit = min(request.limit, schedules.PAGE) if request.limit > 0 else schedules.PAGE
    return engine_schedules.list_after(request.after_queue, request.after_name, limit)


def _schedule_runs(request: schedules.ScheduleRuns) -> Operation[Any]:
    limit = min(request.limit, MAX_RUNS) if request.limit > 0 else DEFAULT_RUNS
    return runs.list_runs(_which(request), request.before_ms, limit)


OPERATIONS: Final[dict[type[Request[Any]], Callable[[Any], Operation[Any]]]] = {
    sending.Cancel: lambda r: send.cancel(r.queue, r.seq_number),
    sending.DeliverNow: lambda r: activation.deliver_now(r.queue, r.seq_numbers),
    sending.ForceCancel: lambda r: deliveries.cancel_by_number(r.queue, r.seq_number, r.reason),
    receiving.CancelReceive: lambda r: receive.cancel_receive(
        r.queue, r.receive_attempt_id, repeated=r.repeated
    ),
    receiving.ReceiveDeferred: lambda r: receive.receive_deferred(r.queue, r.seq_numbers),
    receiving.Stats: lambda r: browse.stats(r.queue),
    receiving.Failures: lambda r: history.failures(r.queue, r.seq_number),
    settling.Complete: _complete,
    settling.Abandon: lambda r: settle.abandon(*_held(r), r.delay_ms, r.snooze, r.error),
    settling.Release: lambda r: settle.release(*_held(r)),
    settling.Reject: lambda r: settle.reject(
        *_held(r), r.dead_letter_reason, r.dead_letter_description
    ),
    settling.Defer: lambda r: settle.defer(*_held(r)),
    settling.Renew: lambda r: settle.renew(*_held(r)),
    settling.CompleteBatch: _complete_batch,
    settling.ReleaseBatch: lambda r: settle_batch.release_batch(r.queue, _leases(r)),
    settling.RenewBatch: lambda r: settle_batch.renew_batch(r.queue, _leases(r)),
    jobs.ListJobs: lambda r: job_tracking.list_jobs(
        r.queue, r.state, r.workflow, r.before_seq, r.limit
    ),
    jobs.CancelJob: lambda r: job_tracking.cancel_job(r.id, r.reason),
    jobs.ReportProgress: lambda r: job_tracking.report_progress(*_held(r), r.progress, r.note),
    queues.CreateQueue: _create_queue,
    queues.DeleteQueue: lambda r: engine_queues.delete_queue(
        r.name, r.generation, r.discard_messages
    ),
    queues.PauseQueue: lambda r: engine_queues.set_paused(r.name, True),
    queues.ResumeQueue: lambda r: engine_queues.set_paused(r.name, False),
    reports.ListStats: lambda r: inventory.list_stats(),
    queues.ListQueues: lambda r: engine_queues.list_queues(),
    publishing.GetMessage: lambda r: tracking.get_message(r.topic, r.message_id),
    publishing.CancelMessage: lambda r: tracking.cancel_message(r.topic, r.message_id, r.reason),
    topics.CreateTopic: lambda r: engine_topics.create_topic(r.name),
    topics.DeleteTopic: lambda r: engine_topics.delete_topic(r.name),
    topics.PauseTopic: lambda r: engine_topics.set_topic_paused(r.name, True),
    topics.ResumeTopic: lambda r: engine_topics.set_topic_paused(r.name, False),
    topics.ListTopics: lambda r: engine_topics.list_topics(),
    topics.Unsubscribe: lambda r: engine_topics.unsubscribe(
        r.topic, r.name, r.generation, r.discard_messages
    ),
    topics.ListSubscriptions: lambda r: engine_topics.list_subscriptions(),
    schedules.PauseSchedule: lambda r: engine_schedules.set_paused(_which(r), True),
    schedules.ResumeSchedule: lambda r: engine_schedules.set_paused(_which(r), False),
    schedules.DeleteSchedule: lambda r: engine_schedules.delete(_which(r)),
    schedules.ListSchedules: lambda r: engine_schedules.list_all(),
    schedules.PageSchedules: _page_schedules,
    schedules.ScheduleRuns: _schedule_runs,
    keys.CreateKey: lambda r: access.create(r.id, r.name, r.permissions, r.expires_at_ms),
    keys.ListKeys: lambda r: access.list_page(r.after_id, r.limit, r.sort),
    keys.RevokeKey: lambda r: access.revoke(r.id),
}

MERGEABLE: Final[dict[type[Request[Any]], Callable[[Any], Operation[Any]]]] = {
    **OPERATIONS,
    settling.Complete: lambda r: together.complete(*_held(r)) if r.result is None else _complete(r),
}
"""The same, for stores that make one operation of several."""


def _subscribe(core: Core, request: topics.Subscribe) -> Plan[None]:
    expr = request.filter.expr if request.filter else ""
    if expr:
        yield Work(partial(filters.compiled, expr))  # before the writer's turn
    yield engine_topics.subscribe(request.topic, request.name, expr)


def peek(request: receiving.Peek, room: Room | None = None) -> Plan[PeekedMessages]:
    asked = request.states or ([request.state] if request.state else STATES)
    wanted = browse.Wanted(
        states=asked,
        newest_first=request.newest_first,
        explained=request.explain,
        message_id=request.message_id,
        group_id=request.group_id,
        subject=request.subject,
        properties=request.properties,
        expr=request.expr,
    )
    limit = min(request.max, MAX_PEEK) if request.max > 0 else DEFAULT_PEEK
    found = yield from browse.peek(request.queue, wanted, max(request.from_seq, 0), limit, room)
    if request.body_bytes > 0:
        for message in found:
            message.body_size = len(message.body)
            message.body = message.body[: request.body_bytes]
    return found


def _test_filter(core: Core, request: topics.TestFilter) -> Plan[FilterTest]:
    core.check_open()
    sample, now = request.message, core.clock.now()
    enqueued_at = visible_at = now
    if sample is not None:
        send.check_messages([sample], core.max_message_bytes)
        enqueued_at = sample.enqueued_at_ms or now
        visible_at = sample.visible_at_ms or enqueued_at
    tried: FilterTest = yield Work(
        partial(filters.dry_run, request.expr, sample, enqueued_at, visible_at)
    )
    return tried


def _enqueue(core: Core, request: jobs.Enqueue) -> Plan[Any]:
    return (yield job_enqueueing.enqueue(request.jobs, core.max_message_bytes))


def _create_schedule(core: Core, request: schedules.CreateSchedule) -> Plan[Any]:
    limit = core.max_message_bytes
    return (yield engine_schedules.create(request.queue, request.schedule, limit))


def _update_schedule(core: Core, request: schedules.UpdateSchedule) -> Plan[Any]:
    which, limit = _which(request), core.max_message_bytes
    return (yield engine_schedules.update(which, request.schedule, request.version, limit))


def _next_runs(core: Core, request: schedules.NextRuns) -> Plan[list[int]]:
    limit = min(request.limit, MAX_NEXT_RUNS) if request.limit > 0 else DEFAULT_NEXT_RUNS
    now = core.clock.now()
    found: list[int] = yield Work(
        partial(engine_schedules.next_runs, request.cron, request.timezone, now, limit)
    )
    return found


def _run_schedule(core: Core, request: schedules.RunSchedule) -> Plan[Any]:
    return runs.run_now(_which(request), force=request.force)


def _redrive(core: Core, request: deadletters.Redrive) -> Plan[Any]:
    if request.dry_run:
        return _preview(request, request.target)
    return dead.redrive(
        request.queue,
        target=request.target,
        limit=request.max,
        older_than_ms=request.older_than_ms,
        rate=request.rate_per_sec,
        chosen=request.seq_numbers,
    )


def _purge(core: Core, request: deadletters.Purge) -> Plan[Any]:
    if request.dry_run:
        return _preview(request)
    return dead.purge(
        request.queue,
        limit=request.max,
        older_than_ms=request.older_than_ms,
        chosen=request.seq_numbers,
    )


def _preview(request: deadletters.Redrive | deadletters.Purge, target: str = "") -> Plan[Any]:
    return dead.preview(
        request.queue,
        target=target,
        limit=request.max,
        older_than_ms=request.older_than_ms,
        chosen=request.seq_numbers,
    )


def _status(core: Core, request: reports.Status) -> Plan[Any]:
    return (yield Work(core.observer.status))


def _observe(core: Core, request: reports.Observe) -> Plan[Any]:
    return (yield Work(core.observer.observe))


def _history(core: Core, request: reports.History) -> Plan[Any]:
    return (yield Work(partial(core.observer.past, request.queue, request.since_ms)))


def _vacuum(core: Core, request: upkeep.Vacuum) -> Plan[Any]:
    return (yield Work(partial(core.store.vacuum, full=request.full)))


def _examine(core: Core, request: upkeep.Examine) -> Plan[Any]:
    return (yield Work(core.store.examine))


def _repair(core: Core, request: upkeep.Repair) -> Plan[Any]:
    return (yield Work(core.store.repair))


def _maintain(core: Core, request: upkeep.Maintain) -> Plan[Any]:
    return (yield Work(core.store.maintain))


PLANS: Final[dict[type[Request[Any]], Callable[[Core, Any], Plan[Any]]]] = {
    receiving.Peek: lambda core, request: peek(request),
    jobs.Enqueue: _enqueue,
    topics.Subscribe: _subscribe,
    topics.TestFilter: _test_filter,
    schedules.CreateSchedule: _create_schedule,
    schedules.UpdateSchedule: _update_schedule,
    schedules.RunSchedule: _run_schedule,
    schedules.NextRuns: _next_runs,
    deadletters.Redrive: _redrive,
    deadletters.Purge: _purge,
    reports.Status: _status,
    reports.Observe: _observe,
    reports.History: _history,
    upkeep.Vacuum: _vacuum,
    upkeep.Examine: _examine,
    upkeep.Repair: _repair,
    upkeep.Maintain: _maintain,
}


def in_transaction(request: Request[T], sender: Sender, names: Names | None = None) -> Operation[T]:
    """The answer inside a transaction, in which nothing is looked up beforehand."""
    if isinstance(request, Outgoing):
        target = names.known(target_of(request)) if names else None
        routes = sender.routes(request, target)
        return sender.operation(request, request.messages, routes)
    if isinstance(request, jobs.Enqueue):
        enqueue: Operation[Any] = job_enqueueing.enqueue(request.jobs, sender.max_message_bytes)
        return enqueue
    return OPERATIONS[type(request)](request)
