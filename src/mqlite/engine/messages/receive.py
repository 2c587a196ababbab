"""Claims the next ready messages of a queue for a receiver.

In peek-lock mode, a claim leases the messages: the receiver gets a lock token for each, and must
settle (for example, complete) the message before a deadline. In receive-and-delete mode, the claim
deletes the messages immediately.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from mqlite.engine.catalog import Queue, require_queue
from mqlite.engine.effects import TTL_EXPIRY_DUE, MessagesReady
from mqlite.engine.messages import receive_attempts, undo_claims
from mqlite.engine.messages.claim_sql import ANY_READY
from mqlite.engine.messages.claimed import ClaimedMessages as ClaimedMessages
from mqlite.engine.messages.claiming.claim_obstacles import remove_obstacles
from mqlite.engine.messages.claiming.followers import lease_followers
from mqlite.engine.messages.claiming.last_deliveries import (
    find_last_deliveries,
    release_excess_last_deliveries,
    separate_last_deliveries,
)
from mqlite.engine.messages.claiming.leasing import lease_batch, lease_one
from mqlite.engine.messages.receive_and_delete import delete_ready_messages
from mqlite.engine.names import index_key_of
from mqlite.engine.sizes import size_of
from mqlite.engine.state import follow_up_runner, lease_tokens, worker_leases
from mqlite.engine.state.limits import standbys, starts
from mqlite.engine.state.ttl_expiry import expire_active
from mqlite.engine.steps import (
    FOLLOW_UPS_EXPECTED,
    GET_PROCESS_MARK,
    GET_TIME,
    MARK_SAFE_TO_RETRY,
    RUNS_WITHOUT_WRITE_LOCK,
    SUPPORTS_COMBINED_WRITES,
    GetEarliestDueTime,
    OperationSteps,
    UndoIfLost,
    bind,
    operation,
)
from mqlite.types.limits import MAX_RESPONSE_BYTES, ReserveMemory
from mqlite.types.messages import ReceiveMode
from mqlite.types.queues import UNLIMITED_DELIVERIES

_MAX_TRIES: Final = 100
"""The most times that one claim tries to take messages, so that it cannot hold its transaction open
for long."""

ClaimCallback = Callable[[ClaimedMessages], object]
"""A callback that gets the claimed messages before the commit. If an interrupt such as Ctrl-C then
prevents `claim` from returning, the receiver still knows which messages to give back. The callback
runs again if the store retries the claim."""


@operation(try_without_write_lock=True, is_lease_request=True)
def claim(
    queue_name: str,
    limit: int,
    *,
    mode: ReceiveMode = "peek_lock",
    attempt_id: str = "",
    lease_ms: int = 0,
    reserve_memory: ReserveMemory | None = None,
    remote: bool = False,
    on_claimed: ClaimCallback | None = None,
    for_worker: bool = False,
    max_last_deliveries: int | None = None,
    last_alone: bool = False,
    prefetch_tasks: Sequence[str] | None = None,
    max_starts: int = 0,
    served_queues: Sequence[str] = (),
    strict_order: bool = False,
    per_group: int = 1,
) -> OperationSteps[ClaimedMessages]:
    """Claims up to `limit` messages. The batch ends at 32 MiB, but has at least one message if any
    is ready.

    - `attempt_id`: identifies the request. A retry with the same id gets the same messages again.
    - `lease_ms`: overrides the queue's lock duration.
    - `reserve_memory`: is called with the batch's size in bytes, and raises if memory is short.
    - `remote`: the receiver is an HTTP client, so its leases outlive this process.
    - `for_worker`: the receiver is a job worker. Its leases stay valid after their deadline, until
      maintenance reclaims them.
    - `max_last_deliveries`: how many messages of the batch may be on their *last delivery*: the
      final one that the queue's `max_delivery_count` allows. If the receiver crashes, these
      messages get no further chance. None means any number. Workers pass the number of handlers
      that can start immediately.
    - `last_alone`: such a message comes without any other. Both options then ignore a queue with
      one attempt, whose batches would otherwise never have two messages.
    - `prefetch_tasks`: if given, only first attempts of these tasks are claimed beyond that number.
    - `max_starts`: the number of idle handlers, if it exceeds `max_last_deliveries`. It limits a
      batch with jobs whose rate limit counts starts.
    - `served_queues`: all the queues that the receiver reads, if it reads several. When jobs in
      different queues share a concurrency or rate limit, the claim uses this list to choose a job.
    - `strict_order`: the receiver always tries `served_queues` in the given order.
    - `per_group`: the most messages of one FIFO group; see `claiming/followers.py`.

    Raises NotFound, InvalidArgument, and any error from `reserve_memory`; then nothing is claimed.
    """
    queue = yield from require_queue(queue_name)
    now: int = yield GET_TIME
    attempt_key = index_key_of(attempt_id) if attempt_id else ""
    claimed = ClaimedMessages(queue_id=queue.id, attempt_id=attempt_key)
    if mode == "peek_lock" or attempt_id:
        # If the store cannot tell whether the commit succeeded, it may rerun this claim. No message
        # is lost: with an `attempt_id`, the rerun returns the same batch. Otherwise the first
        # batch's leases are released or expire, and its messages are delivered again.
        yield MARK_SAFE_TO_RETRY

    if last_alone and queue.config.max_delivery_count == 1:
        last_alone, max_last_deliveries = False, None

    # If this is a retry, return the earlier batch.
    if attempt_id:
        is_retry = yield from receive_attempts.replay_attempt(queue, claimed, attempt_id, mode, now)
        if is_retry:
            claimed.ends_batch = last_alone and bool(find_last_deliveries(queue, claimed))
            if reserve_memory is not None:
                reserve_memory(sum(map(size_of, claimed)))
            # A new message may have woken this receiver, but the receiver gets only its earlier
            # batch. Wake another receiver for the new message.
            yield MessagesReady(queue.id, count=1)
            return claimed

    idle_handlers = limit if last_alone or max_last_deliveries is None else max_last_deliveries
    prefetch_rule = (
        ()
        if prefetch_tasks is None
        else (idle_handlers, json.dumps(prefetch_tasks, ensure_ascii=False))
    )
    # `max_last_deliveries` is normally enforced after leasing, by giving messages back. That needs
    # a transaction, which costs two extra round trips. Two kinds of queue can do without it.
    if max_last_deliveries is not None and queue.config.max_delivery_count == 1:
        # Every delivery is a last one, so just take fewer messages.
        limit = min(limit, max_last_deliveries)
        max_last_deliveries = None
    elif queue.config.max_delivery_count >= UNLIMITED_DELIVERIES:
        max_last_deliveries = None  # in practice, no delivery is a last one

    if queue.is_delivery_paused or not limit:
        return claimed
    may_have_messages = yield from _prepare_queue(queue, now)
    if not may_have_messages:
        return claimed

    # If the receiver is in this process, the lock token identifies the process. Maintenance can
    # then reclaim the receiver's leases when the process ends.
    process_mark = None if remote else (yield GET_PROCESS_MARK)
    token = lease_tokens.new_lease_token(process_mark)
    if for_worker:
        token = worker_leases.add_worker_mark(token)
    deadline = now + (lease_ms or queue.config.lock_duration_ms)
    if mode == "peek_lock" and not attempt_id:
        yield UndoIfLost(partial(undo_claims.undo_lost_leasing, queue.id, token, deadline))
    # The helpers in the loop can save a round trip by committing together with their SQL. They must
    # not do so with `attempt_id` or `max_last_deliveries`, which may need more SQL after the loop.
    takes_followers = per_group > 1 and mode == "peek_lock"
    may_commit = not (attempt_id or takes_followers) and max_last_deliveries is None
    # Last deliveries are rare, so on PostgreSQL the first try assumes that there are none.
    unless_last = (
        not (may_commit or attempt_id or takes_followers or prefetch_rule)
        and mode == "peek_lock"
        and (yield SUPPORTS_COMBINED_WRITES)
    )

    # Take the messages. A try can find nothing although the queue is not empty, for example if it
    # is still undecided whether a job's concurrency limit lets it run. `remove_obstacles` deals
    # with such a cause, and the loop tries again.
    counting_starts: set[int] = set()
    for try_number in range(_MAX_TRIES):
        if mode == "receive_and_delete":
            yield from delete_ready_messages(
                queue, claimed, limit, MAX_RESPONSE_BYTES, now, reserve_memory
            )
        elif limit == 1 and not (prefetch_rule or unless_last):
            yield from lease_one(queue, claimed, now, deadline, token, reserve_memory, may_commit)
        else:
            yield from lease_batch(
                queue,
                claimed,
                limit,
                MAX_RESPONSE_BYTES,
                now,
                deadline,
                token,
                reserve_memory,
                may_commit or unless_last,
                prefetch_rule,
                unless_last=unless_last,
            )
        if claimed:
            break
        claimant = standbys.Claimant(for_worker, served_queues, strict_order)
        should_retry = yield from remove_obstacles(
            queue,
            limit,
            now,
            claimant,
            counting_starts,
            is_first_try=try_number == 0,
            may_commit=may_commit or unless_last,
        )
        unless_last = False
        if counting_starts:
            # The claim counts as the start, so the job must not wait in the worker.
            limit, may_commit = min(limit, max(max_starts, idle_handlers)), False
        if not (should_retry and limit):
            # A job that this busy worker may not prefetch is for another worker.
            claimed.has_more = bool(prefetch_rule and not idle_handlers and try_number)
            break
    else:
        # The tries are used up, but ready messages might remain.
        claimed.has_more = True

    if max_last_deliveries is not None and mode == "peek_lock" and last_alone:
        yield from separate_last_deliveries(queue, claimed, max_last_deliveries, now)
    if takes_followers and not claimed.ends_batch:
        yield from lease_followers(queue, claimed, limit, per_group, now, reserve_memory)
    if max_last_deliveries is not None and mode == "peek_lock" and not last_alone:
        yield from release_excess_last_deliveries(queue, claimed, max_last_deliveries, now)
    if counting_starts:
        yield from starts.record(counting_starts, [message.seq_number for message in claimed])
    if claimed and attempt_id:
        yield from receive_attempts.record_attempt(queue, claimed, mode, now)
        if mode == "peek_lock":
            # A retry gets this batch, but only while its leases last. So a batch that no retry has
            # fetched after half of that time is released.
            undo = partial(undo_claims.undo_attempt, queue.id, attempt_key, claimed.batch_id)
            yield UndoIfLost(undo, delay_ms=(deadline - now) // 2)
    if claimed.has_more:
        yield MessagesReady(queue.id, count=1)  # wakes the next waiting receiver
    if on_claimed is not None:
        on_claimed(claimed)
    return claimed


def _prepare_queue(queue: Queue, now: int) -> OperationSteps[bool]:
    """Brings the queue up to date, for example by expiring old messages. Returns False if it is
    already certain that no message is ready."""
    next_expiry_at = yield GetEarliestDueTime(TTL_EXPIRY_DUE)
    if next_expiry_at <= now:
        yield from expire_active(queue, now)
    if (yield RUNS_WITHOUT_WRITE_LOCK):
        # The store has not taken the write lock yet. Avoid taking it just to poll an empty queue.
        ready_rows = yield bind(ANY_READY, queue_id=queue.id, now=now)
        if not ready_rows:
            return False
    if (yield FOLLOW_UPS_EXPECTED):
        # An application's transaction has left follow-ups, which can make messages ready. Run them
        # now, so that a program that commits and then claims sees all effects of its commit.
        yield from follow_up_runner.run_due(wait_for_lock=True).create_steps()
    return True
