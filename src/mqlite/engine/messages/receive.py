"""Claims the next ready messages of a queue for a receiver.

In peek-lock mode, a claim leases the messages: the receiver gets a lock token for each, and must
settle (for example, complete) the message before a deadline. In receive-and-delete mode, the claim
deletes the messages immediately.

A *follow-up* is work that an earlier transaction has postponed until after its commit. A follow-up
can make messages ready, so a claim may run the follow-ups that are due.

The generators yield steps for the store (the database backend) to run, and get each result back. A
step can be a SQL statement, a question such as `GET_TIME`, or a notice such as `MessagesReady`.
Wrapping a statement in `FinalStatement` lets the store commit in the same round trip.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Final

from mqlite.engine import columns
from mqlite.engine.catalog import Queue, require_queue
from mqlite.engine.effects import (
    LEASE_EXPIRY_DUE,
    TTL_EXPIRY_DUE,
    CountMessageEvent,
    MessagesReady,
    WorkDue,
)
from mqlite.engine.messages import receive_attempts
from mqlite.engine.messages.claim_sql import (
    ANY_READY,
    LEASE_BATCH,
    LEASE_ONE,
    LOCK_NEXT_READY_ROWS,
    MORE_READY_INDEX,
    SELECT_BATCH_BYTES,
    SELECT_OBSTACLES,
    SEQ_INDEX,
    TOKEN_SUFFIX_CHARS,
    VISIBLE_AT_INDEX,
    sort_in_claim_order,
)
from mqlite.engine.messages.claimed import ClaimedMessages as ClaimedMessages, count_deliveries
from mqlite.engine.messages.receive_and_delete import delete_ready_messages
from mqlite.engine.names import index_key_of
from mqlite.engine.sizes import (
    size_of,
)
from mqlite.engine.state import (
    follow_up_runner,
    lease_release,
    lease_tokens,
    retries,
    worker_leases,
)
from mqlite.engine.state.limits import standbys
from mqlite.engine.state.ttl_expiry import expire_active
from mqlite.engine.steps import (
    FOLLOW_UPS_EXPECTED,
    GET_PROCESS_MARK,
    GET_TIME,
    MARK_SAFE_TO_RETRY,
    RUNS_WITHOUT_WRITE_LOCK,
    FinalStatement,
    GetEarliestDueTime,
    OperationSteps,
    Row,
    Statement,
    operation,
)
from mqlite.types.limits import MAX_RESPONSE_BYTES, ReserveMemory
from mqlite.types.messages import ReceiveMode

UNLIMITED_DELIVERIES: Final = 1_000_000
"""A `max_delivery_count` so high that, in practice, no message reaches it."""
_MAX_TRIES: Final = 100
"""The most times that one claim tries to take messages, so that it cannot hold its transaction open
for long. `_remove_obstacles` explains why a try can fail."""

ClaimCallback = Callable[[ClaimedMessages], object]
"""A callback that gets the claimed messages before the commit. If an interrupt such as Ctrl-C then
prevents `claim` from returning, the receiver still knows which messages to give back. The callback
runs again if the store retries the claim."""


@operation(try_without_write_lock=True)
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
    served_queues: Sequence[str] = (),
    strict_order: bool = False,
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
      messages get no further chance. None means any number.
    - `served_queues`: all the queues that the receiver reads, if it reads several. When jobs in
      different queues share a concurrency or rate limit, the claim uses this list to choose a job.
    - `strict_order`: the receiver always tries `served_queues` in the given order.

    Raises NotFound, InvalidArgument, and any error from `reserve_memory`; then nothing is claimed.
    """
    queue = yield from require_queue(queue_name)
    now: int = yield GET_TIME
    attempt_key = index_key_of(attempt_id) if attempt_id else ""
    claimed = ClaimedMessages(queue_id=queue.id, attempt_id=attempt_key)
    if mode == "peek_lock" or attempt_id:
        # If the store cannot tell whether the commit succeeded, it may rerun this claim. No message
        # is lost: with an `attempt_id`, the rerun returns the same batch. Otherwise the first
        # batch's leases expire, and its messages are delivered again.
        yield MARK_SAFE_TO_RETRY

    # If this is a retry, return the earlier batch.
    if attempt_id:
        is_retry = yield from receive_attempts.replay_attempt(queue, claimed, attempt_id, mode, now)
        if is_retry:
            if reserve_memory is not None:
                reserve_memory(sum(map(size_of, claimed)))
            # A new message may have woken this receiver, but the receiver gets only its earlier
            # batch. Wake another receiver for the new message.
            yield MessagesReady(queue.id, count=1)
            return claimed

    limit, max_last_deliveries = _simplify_limits(queue, limit, max_last_deliveries)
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
    # With `attempt_id` or `max_last_deliveries`, more SQL may run after the loop below.
    lease_is_last_statement = not attempt_id and max_last_deliveries is None

    # Take the messages. A try can find nothing although the queue is not empty. In that case,
    # `_remove_obstacles` deals with the cause, and the loop tries again.
    for try_number in range(_MAX_TRIES):
        if mode == "receive_and_delete":
            yield from delete_ready_messages(
                queue, claimed, limit, MAX_RESPONSE_BYTES, now, reserve_memory
            )
        elif limit == 1:
            yield from _lease_one(
                queue, claimed, now, deadline, token, reserve_memory, lease_is_last_statement
            )
        else:
            yield from _lease_several(
                queue, claimed, limit, now, deadline, token, reserve_memory, lease_is_last_statement
            )
        if claimed:
            break
        claimant = standbys.Claimant(for_worker, served_queues, strict_order)
        should_retry = yield from _remove_obstacles(
            queue,
            limit,
            now,
            claimant,
            is_first_try=try_number == 0,
            lease_is_last_statement=lease_is_last_statement,
        )
        if not should_retry:
            break
    else:
        # The tries are used up, but ready messages might remain.
        claimed.has_more = True

    if max_last_deliveries is not None and mode == "peek_lock":
        yield from _limit_last_deliveries(queue, claimed, max_last_deliveries, now)
    if claimed and attempt_id:
        yield from receive_attempts.record_attempt(queue, claimed, mode, now)
    if claimed.has_more:
        yield MessagesReady(queue.id, count=1)  # wakes the next waiting receiver
    if on_claimed is not None:
        on_claimed(claimed)
    return claimed


def _simplify_limits(
    queue: Queue, limit: int, max_last_deliveries: int | None
) -> tuple[int, int | None]:
    """Returns an equivalent `(limit, max_last_deliveries)`, with None as the second value if the
    queue's settings allow that. To enforce `max_last_deliveries`, a claim may have to release some
    leased messages. It then needs a transaction, which costs two extra round trips."""
    if max_last_deliveries is not None and queue.config.max_delivery_count == 1:
        return min(limit, max_last_deliveries), None  # every delivery is a last one
    if queue.config.max_delivery_count >= UNLIMITED_DELIVERIES:
        return limit, None  # in practice, no delivery is a last one
    return limit, max_last_deliveries


def _prepare_queue(queue: Queue, now: int) -> OperationSteps[bool]:
    """Expires old messages and runs follow-ups, where necessary. Returns False if it is already
    certain that no message is ready."""
    next_expiry_at = yield GetEarliestDueTime(TTL_EXPIRY_DUE)
    if next_expiry_at <= now:
        yield from expire_active(queue, now)
    if (yield RUNS_WITHOUT_WRITE_LOCK):
        # The store has not taken the write lock yet. Avoid taking it just to poll an empty queue.
        ready_rows = yield Statement(ANY_READY, (queue.id, now))
        if not ready_rows:
            return False
    if (yield FOLLOW_UPS_EXPECTED):
        # An application's transaction has recently recorded follow-ups. Run them now, because a
        # program that commits and then claims must see all effects of its commit.
        yield from follow_up_runner.run_due(wait_for_lock=True).create_steps()
    return True


def _lease_one(
    queue: Queue,
    claimed: ClaimedMessages,
    now: int,
    deadline: int,
    token: str,
    reserve_memory: ReserveMemory | None,
    lease_is_last_statement: bool,
) -> OperationSteps[None]:
    """Leases the next message until `deadline`, and adds the message to `claimed`. Reading a single
    message needs little memory, so `reserve_memory` is called after the read."""
    statement = Statement(LEASE_ONE, (deadline, token, queue.id, now))
    # If `reserve_memory` raises, the lease must be rolled back, so it must not be committed yet.
    can_commit = lease_is_last_statement and reserve_memory is None
    rows: list[Row] = yield (FinalStatement(statement) if can_commit else statement)
    if not rows:
        return
    row = rows[0]
    message = columns.message_from_row(row)
    claimed.append(message)
    claimed.has_more = bool(row[MORE_READY_INDEX])
    claimed.visible_at_by_seq[row[SEQ_INDEX]] = row[VISIBLE_AT_INDEX]
    if reserve_memory is not None:
        reserve_memory(size_of(message))
    yield WorkDue(LEASE_EXPIRY_DUE, deadline)
    yield CountMessageEvent("delivered", queue.id)
    if message.delivery_count > 1:
        yield CountMessageEvent("redelivered", queue.id)


def _lease_several(
    queue: Queue,
    claimed: ClaimedMessages,
    limit: int,
    now: int,
    deadline: int,
    token: str,
    reserve_memory: ReserveMemory | None,
    lease_is_last_statement: bool,
) -> OperationSteps[None]:
    """Like `_lease_one`, for up to `limit` messages. It reserves memory before reading them."""
    batch_parameters = (queue.id, now, limit, MAX_RESPONSE_BYTES)
    if reserve_memory is not None:
        [(batch_bytes,)] = yield Statement(SELECT_BATCH_BYTES, batch_parameters)
        reserve_memory(int(batch_bytes))
    # Each message needs its own token, so the SQL appends a suffix made from the sequence number.
    token_prefix = token[:-TOKEN_SUFFIX_CHARS]
    statement = Statement(LEASE_BATCH, (deadline, token_prefix, *batch_parameters))
    rows: list[Row] = yield (FinalStatement(statement) if lease_is_last_statement else statement)
    if not rows:
        return
    sort_in_claim_order(rows)
    claimed.extend(map(columns.message_from_row, rows))
    # Each row says whether another message is ready. On SQLite, the early rows count the rest of
    # this batch as ready. So messages remain only if every row says so.
    claimed.has_more = all(map(itemgetter(MORE_READY_INDEX), rows))
    claimed.visible_at_by_seq = {row[SEQ_INDEX]: row[VISIBLE_AT_INDEX] for row in rows}
    yield WorkDue(LEASE_EXPIRY_DUE, deadline)
    yield from count_deliveries(claimed)


def _remove_obstacles(
    queue: Queue,
    limit: int,
    now: int,
    claimant: standbys.Claimant,
    *,
    is_first_try: bool,
    lease_is_last_statement: bool,
) -> OperationSteps[bool]:
    """Finds out why a claim took no message, and removes the cause if possible. Returns whether the
    claim should try again.

    Two obstacles can keep a claim from taking messages:

    - One of the next messages is a *standby*: a job that competes with a job of another queue
      under a shared concurrency or rate limit. The claim's SQL takes nothing until
      `reassign_slots` has chosen which of the jobs may run.
    - A follow-up is due, and the messages become ready only after the follow-up has run.
    """
    check = Statement(SELECT_OBSTACLES, (queue.id, now, limit, now))
    # Usually the queue is simply empty, and this check is the claim's last statement. So let the
    # store commit with it. If more statements follow after all, they may get a new transaction.
    can_commit = lease_is_last_statement and is_first_try
    [(any_standby, follow_up_id)] = yield (FinalStatement(check) if can_commit else check)
    # `any_standby` is None if no message is ready, and otherwise 1 or 0.
    has_ready_messages = any_standby is not None
    if any_standby:
        rows = yield Statement(LOCK_NEXT_READY_ROWS, (queue.id, now, limit))
        standby_seqs = [seq for seq, is_standby in rows if is_standby]
        if standby_seqs:
            yield from standbys.reassign_slots(queue, standby_seqs, limit, claimant)
            return True
    # No standby was in the way. Any other cause gets at most one retry.
    if not is_first_try:
        return False
    if follow_up_id:
        yield from follow_up_runner.run_due(wait_for_lock=True).create_steps()
    # Retry if this claim has just run follow-ups. Also retry if a message is ready by now, because
    # another transaction may have run the follow-ups since the first try.
    return follow_up_id is not None or has_ready_messages


def _limit_last_deliveries(
    queue: Queue, claimed: ClaimedMessages, max_last_deliveries: int, now: int
) -> OperationSteps[None]:
    """Shortens the batch until at most `max_last_deliveries` of its messages are on their last
    delivery. The removed messages go back into the queue.

    A batch rarely needs shortening, so this is done afterwards instead of in the claim's SQL.
    """
    last_delivery_indexes = [
        index
        for index, message in enumerate(claimed)
        if retries.was_last_delivery(
            queue, message.delivery_count, message.failure_count, added_failures=1
        )
    ]
    if len(last_delivery_indexes) > max_last_deliveries:
        first_excess = last_delivery_indexes[max_last_deliveries]
        yield from lease_release.release(queue, claimed.leases()[first_excess:], now)
        del claimed[first_excess:]
