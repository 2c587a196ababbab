"""Runs a request on a database that this process has opened.

`dispatch` serves sync callers, and `dispatch_async` serves async callers and the broker (mqlite's
HTTP server). Both have special cases for sends, enqueues and *long polls*, which are requests that
wait, such as a receive. `request_tables.py` turns any other request into an *operation* (one
transaction) or a *plan* (a generator of several operations).

A receive *claims* messages: it locks them for the caller for a limited time. That lock is a
*lease*.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol, TypeVar

from mqlite.embedded import settlements
from mqlite.embedded.core import OpenDatabase
from mqlite.embedded.long_poll_stopper import LongPollStopper
from mqlite.embedded.renewals import can_postpone, renew_or_postpone, renew_or_postpone_async
from mqlite.embedded.request_tables import build_plan, operation_builders, write_value
from mqlite.embedded.sending import SendOperationBuilder, SendOrPublish, target_name
from mqlite.embedded.watches import watch, watch_async
from mqlite.engine.jobs import (
    job_enqueueing,
)
from mqlite.engine.messages import deferred_receives, receive
from mqlite.engine.state import stored_values
from mqlite.engine.steps import Operation
from mqlite.errors import InvalidArgument
from mqlite.requests import (
    jobs,
    publishing,
    queues,
    receiving,
    reports,
    schedules,
    sending,
    settling,
    values,
)
from mqlite.requests.base import Request, WatchRequest
from mqlite.stores.name_cache import NameCache
from mqlite.stores.tickets import ResultSink
from mqlite.types.limits import ReserveMemory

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
"""`dispatch` normally runs overdue maintenance, such as expiring leases, before a request, so that
the result shows the current state. These requests skip that step, because they only add data or
read a setting."""
_NEEDS_BACKGROUND_THREADS: Final = frozenset(
    (
        receiving.ReceiveDeferred,
        schedules.CreateSchedule,
        schedules.UpdateSchedule,
        schedules.ResumeSchedule,
    )
)
"""Requests that create a lease or give a schedule a due time. The store's maintenance thread must
later expire the lease or run the schedule. `mqlite.open` does not start that thread, so `dispatch`
starts it for these requests."""


class CallContext(Protocol):
    """The parts of a call that depend on whether it was made in this process or over the
    network."""

    @property
    def long_polls(self) -> LongPollStopper:
        """Lets the queue object or the broker end the call's long poll early."""

    @property
    def reserve_memory(self) -> ReserveMemory | None:
        """The function that charges the response's messages to the broker's memory budget, or None
        if there is no budget."""

    @property
    def is_remote(self) -> bool:
        """Whether the call came over the network, so that its leases must outlive this process."""

    def record_claim(self, messages: receive.ClaimedMessages) -> None:
        """Records the messages that a receive has leased, so that they can be returned to their
        queue if the response is not delivered."""


class LocalContext:
    """The `CallContext` of a queue object from `mqlite.open` or `mqlite.open_async`."""

    reserve_memory: Final = None
    is_remote: Final = False

    def __init__(self) -> None:
        self.long_polls = LongPollStopper()

    def record_claim(self, messages: receive.ClaimedMessages) -> None:
        """Does nothing. Only a response that is sent over the network can get lost."""


_LOCAL_CONTEXT: Final = LocalContext()


def dispatch(
    database: OpenDatabase,
    request: Request[Any],
    context: LocalContext,
    deliver: Callable[[Any], T],
) -> T:
    """Runs a request, passes its result to `deliver`, and returns what `deliver` returns.

    `deliver` does the caller's remaining work on the result. It is a callback for the sake of
    receives. If KeyboardInterrupt arrives during that work, the application never gets the claimed
    messages. The receive can catch that interrupt, and return the messages to their queue.

    Raises the operation's errors, Unavailable, Closed, InTransaction and WrongProcess.
    """
    store = database.store
    request_type = type(request)
    if type(request) is sending.Send:  # Checked first, for speed.
        return deliver(database.send(request))
    if type(request) is jobs.Enqueue:
        enqueue = job_enqueueing.enqueue(request.jobs, database.max_message_bytes, request.call_id)
        return deliver(store.run(enqueue))
    if isinstance(request, receiving.Receive):
        return database.claimer.receive(request, context.long_polls, deliver)
    if isinstance(request, WatchRequest):  # A long poll for something else, such as a job's result.
        return deliver(watch(store, request, context.long_polls))
    # A worker renews its leases to keep its messages. While another transaction holds SQLite's
    # write lock, the renewal cannot be written, and the leases could run out. In that case,
    # `renew_or_postpone` postpones their expiry without writing to the database.
    if type(request) is settling.RenewBatch and can_postpone(store, request):
        return deliver(renew_or_postpone(store, request.queue, settlements.leases_of(request)))

    if request_type in _NEEDS_BACKGROUND_THREADS:
        store.start()
    elif request_type not in _SKIP_MAINTENANCE:
        store.run_overdue_maintenance()

    builders = operation_builders(store.merges_operations, database.send_builder.max_result_bytes)
    build_operation = builders.get(request_type)
    if build_operation is not None:
        # `ReceiveDeferred` leases messages. If this thread is interrupted before it gets them, the
        # store passes them to `on_abandoned`, which returns them to their queue.
        undo = database.claimer.undo_claim if request_type is receiving.ReceiveDeferred else None
        return deliver(store.run(build_operation(request), on_abandoned=undo))
    if isinstance(request, SendOrPublish):
        return deliver(database.send(request))
    return deliver(database.run_plan(build_plan(database, request, context.reserve_memory)))


async def dispatch_async(
    database: OpenDatabase,
    request: Request[Any],
    context: CallContext = _LOCAL_CONTEXT,
    budget_ms: int | None = None,
) -> Any:
    """Runs a request from an asyncio task and returns its result. A plan stops after `budget_ms` of
    real time, and returns a partial result."""
    store = database.store
    if isinstance(request, receiving.Receive):
        claimed = await database.claimer.receive_async(
            request, context.long_polls, context.reserve_memory, remote=context.is_remote
        )
        context.record_claim(claimed)
        return claimed
    if isinstance(request, receiving.ReceiveDeferred):
        claim = deferred_receives.receive_deferred(
            request.queue, request.seq_numbers, context.reserve_memory, remote=context.is_remote
        )
        claimed = await store.run_async(claim, on_abandoned=database.claimer.undo_claim)
        context.record_claim(claimed)
        return claimed
    if isinstance(request, settling.RenewBatch) and can_postpone(store, request):
        return await renew_or_postpone_async(store, request.queue, settlements.leases_of(request))
    builders = operation_builders(store.merges_operations, database.send_builder.max_result_bytes)
    build_operation = builders.get(type(request))
    if build_operation is not None:
        return await store.run_async(build_operation(request))
    if isinstance(request, SendOrPublish):
        return await database.send_async(request)
    if type(request) is jobs.Enqueue:
        enqueue = job_enqueueing.enqueue(request.jobs, database.max_message_bytes, request.call_id)
        return await store.run_async(enqueue)
    if isinstance(request, WatchRequest):
        return await watch_async(store, request, context.long_polls)
    plan = build_plan(database, request, context.reserve_memory)
    return await database.run_plan_async(plan, budget_ms)


def try_submit(
    database: OpenDatabase,
    request: Request[Any],
    context: CallContext,
    result_sink: ResultSink,
    is_only_request: bool,
) -> bool:
    """The broker's fast path: starts a send, a settlement (such as a completion) or a receive
    without an asyncio task. `result_sink` gets the outcome, as a future would. A receive does not
    wait for messages.

    `is_only_request` means that the caller expects no other request in this iteration of the event
    loop, so there is nothing to batch with. Returns False, without side effects, if the request
    needs `dispatch_async`.
    """
    store = database.store
    if isinstance(request, sending.Send):
        return database.try_submit_send(request, result_sink, is_only_request)
    if isinstance(request, settling.RenewBatch) and can_postpone(store, request):
        return False
    if isinstance(request, receiving.Receive):
        if store.merges_operations:
            # This store batches concurrent receives, and a batch cannot reserve memory per caller.
            return False
        database.claimer.submit_claim(request, context.reserve_memory, result_sink, is_only_request)
        return True
    builders = operation_builders(store.merges_operations, database.send_builder.max_result_bytes)
    operation = builders[type(request)](request)
    store.submit(operation, result_sink, is_only_request=is_only_request)
    return True


def operation_for_transaction(
    request: Request[T], sender: SendOperationBuilder, name_cache: NameCache | None = None
) -> Operation[T]:
    """Returns the operation that runs a request inside an open transaction.

    A topic's filters decide which subscriptions get a message. A send normally loads the filters in
    a separate transaction, and runs them before it starts to write. A separate transaction is
    impossible here. So this function runs the filters only if the topic is in `name_cache`.
    Otherwise the returned operation loads and runs them.
    """
    if isinstance(request, SendOrPublish):
        target = name_cache.get_by_name(target_name(request)) if name_cache else None
        routes = sender.compute_routes(request, target)
        return sender.build_operation(request, request.messages, routes)
    if isinstance(request, jobs.Enqueue):
        enqueue: Operation[Any] = job_enqueueing.enqueue(
            request.jobs, sender.max_message_bytes, request.call_id
        )
        return enqueue
    if isinstance(request, values.SetValue | values.AppendItem):
        return write_value(request, sender.max_message_bytes)
    if isinstance(request, values.GetValues):
        if request.wait_time_ms > 0:
            raise InvalidArgument("wait must be 0 inside a transaction")
        read: Operation[Any] = stored_values.get_values(request.keys, request.known)
        return read
    merges_operations = False  # Work in this transaction cannot be batched with that of others.
    builders = operation_builders(merges_operations, sender.max_result_bytes)
    return builders[type(request)](request)
