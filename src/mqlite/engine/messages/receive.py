"""Claims messages for receivers, and fetches deferred messages by sequence number.

A message is *ready* if it is active, unexpired, and has `head = 1`: it is first in its FIFO group
(the column `line`), or is in no group. A *claim* leases or deletes ready messages. Two *obstacles*
can make it take nothing at first:

- A *standby* (`standby = 1`) is among the next messages. This is a job that competes with jobs in
  other queues for a *slot*, a share of their concurrency or rate limit. Whether or not it has a
  slot now, the claim must first decide which job gets it; see `state/standbys.py`.
- A *follow-up* has not run yet. This is work that an earlier transaction postponed, and that can
  make messages ready; see `state/follow_ups.py`.

A leased message has the state "locked". That is distinct from a database lock on its row.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `FinalStatement` marks the final statement, so that the store can commit with it. After the
commit, `MessagesReady` wakes receivers, `WorkDue` sets a maintenance timer and `CountMessageEvent` updates a metric.
`create_steps()` runs another operation within the current transaction.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter
from typing import Final

from mqlite.engine import columns
from mqlite.engine.catalog import Queue, require_queue
from mqlite.engine.content import ReserveMemory
from mqlite.engine.messages import receive_attempts, restoring
from mqlite.engine.messages.claimed import ClaimedMessages as ClaimedMessages
from mqlite.engine.names import index_key_of
from mqlite.engine.sizes import (
    MESSAGE_SIZE_SQL,
    count_rows_fitting_response,
    size_of,
    split_into_read_batches,
)
from mqlite.engine.state import (
    follow_up_runner,
    job_state,
    lease_expiry,
    removal,
    retries,
    standbys,
    worker_leases,
)
from mqlite.engine.state.fifo import MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.state.ttl_expiry import expire_active
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    FOLLOW_UPS_EXPECTED,
    GET_PROCESS_MARK,
    GET_TIME,
    LEASE_EXPIRY_DUE,
    MARK_SAFE_TO_RETRY,
    RUNS_WITHOUT_WRITE_LOCK,
    TTL_EXPIRY_DUE,
    CountMessageEvent,
    ExecuteMany,
    FinalStatement,
    GetEarliestDueTime,
    MessagesReady,
    OperationSteps,
    Row,
    Statement,
    WorkDue,
    operation,
)
from mqlite.errors import InvalidArgument
from mqlite.types.jobs import MAX_ARGUMENT_BYTES
from mqlite.types.limits import MAX_DEFERRED_BATCH, MAX_RESPONSE_BYTES
from mqlite.types.messages import MessageData, ReceiveMode

_READY: Final = """
    queue_id = ? AND state = 'active' AND head = 1 AND (expires_at = 0 OR expires_at > ?)
    ORDER BY priority DESC, sort_at, seq
"""
"""A queue's ready messages, in claim order. Parameters: the queue id and the current time."""
ANY_READY: Final = Sql.no_lock(f"SELECT 1 FROM mqlite_messages WHERE {_READY} LIMIT 1")
_MORE_READY: Final = """
    EXISTS (SELECT 1 FROM mqlite_messages AS other INDEXED BY mqlite_messages_ready
             WHERE other.queue_id = mqlite_messages.queue_id AND other.state = 'active'
               AND other.head = 1 AND other.seq <> mqlite_messages.seq)
"""
"""SQL for a RETURNING clause: whether other ready messages remain. For all rows but the last,
it can see messages that the same statement goes on to take. So more messages remain only if it is
true in every returned row."""
_RETURNED_COLUMNS: Final = f"{columns.CLAIM_COLUMNS}, sort_at, visible_at"
"""The columns that a claim returns for each message that it leases."""
_PG_READY: Final = """
    queue_id = $3 AND state = 'active' AND head = 1 AND (expires_at = 0 OR expires_at > $4)
    AND EXISTS (SELECT 1 FROM mqlite_queues WHERE id = $3 AND paused = 0 AND deleted_at IS NULL)
    AND NOT EXISTS (
        SELECT 1 FROM mqlite_subscriptions AS s JOIN mqlite_topics AS t ON t.name = s.topic
         WHERE s.queue_id = $3 AND t.paused = 1)
    ORDER BY priority DESC, sort_at, seq
"""
"""`_READY` for PostgreSQL. This checks for a pause in SQL, because the claiming process's cached
settings may be out of date."""
_PG_MORE_READY: Final = """
    (SELECT count(*) FROM (
        SELECT 1 FROM mqlite_messages WHERE {queue} AND state = 'active' AND head = 1
         ORDER BY priority DESC, sort_at, seq LIMIT {limit} + 1) AS ready)
    > (SELECT count(*) FROM fit)
"""
"""Whether more messages were ready than this statement takes. The ORDER BY only makes the planner
use the index."""
_PG_FIT_TABLE: Final = """
    fit AS MATERIALIZED (
        SELECT place FROM (
            SELECT seq AS place, sum(size) OVER (ORDER BY priority DESC, sort_at, seq) - size AS before
              FROM next) AS summed
         WHERE before < {budget} AND NOT EXISTS (SELECT FROM next WHERE standby = 1))
"""
"""Defines the table `fit` from the table `next`, which has the *candidates*: the next ready
messages. `fit` has those that fit into one response, or none if any is a standby. `place` is a
candidate's sequence number, and `before` is the total size of the candidates ahead of it."""
_PG_IN_FIT_TABLE: Final = "seq = ANY (ARRAY(SELECT place FROM fit))"
"""The SQL condition that a message is in `fit`. It uses an array instead of a join: the planner
cannot know how few rows `fit` has, so a join might scan the whole table."""
LEASE_ONE: Final = Sql.write(
    f"""
    UPDATE mqlite_messages
       SET state = 'locked', locked_until = ?, lock_token = ?, delivery_count = delivery_count + 1
     WHERE seq = (SELECT seq FROM mqlite_messages WHERE {_READY} LIMIT 1) AND standby = 0
    RETURNING {_RETURNED_COLUMNS}, {_MORE_READY}
    """,
    postgres=f"""
    WITH fit AS MATERIALIZED (
        SELECT seq AS place FROM mqlite_messages WHERE {_PG_READY} LIMIT 1 FOR UPDATE SKIP LOCKED)
    UPDATE mqlite_messages
       SET state = 'locked', locked_until = $1, lock_token = $2, delivery_count = delivery_count + 1
     WHERE {_PG_IN_FIT_TABLE} AND standby = 0
    RETURNING {_RETURNED_COLUMNS}, {_PG_MORE_READY.format(queue="queue_id = $3", limit="1")}
    """,
    only_changes_leases=True,
)
"""Leases the next message. Parameters: the deadline, the token, the queue id and the current
time."""
_BATCH_TEMPLATE: Final = f"""(
    SELECT seq, size FROM (
        SELECT seq, size, sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS before,
               max(standby) OVER () AS obstructed
          FROM (SELECT seq, {{size}} AS size, standby FROM mqlite_messages AS this
                 WHERE {_READY} LIMIT ?) AS ready
        ) AS summed
     WHERE before < ? AND obstructed = 0) AS fit
"""
"""Selects the ready messages that fit into one response, including the one that crosses the size
limit. It selects none if any candidate is a standby; see `_resolve_obstacles`."""
_BATCH: Final = _BATCH_TEMPLATE.format(size=MESSAGE_SIZE_SQL)
SELECT_BATCH_BYTES: Final = Sql.no_lock(f"SELECT coalesce(sum(size), 0) FROM {_BATCH}")
"""Selects the total size of the batch that a claim would get. Parameters: the queue id, the current
time, and the most messages and bytes."""
_SET_LEASE: Final = """
       SET state = 'locked', locked_until = ?, lock_token = ? || printf('%08x', seq & 0xffffffff),
           delivery_count = delivery_count + 1
"""
"""Leases the messages of a batch. Each token is the batch's random prefix, followed by the
message's sequence number as eight hex digits. So only a client that holds another token of the same
batch could guess a token."""
LEASE_BATCH: Final = Sql.write(
    f"""
    UPDATE mqlite_messages {_SET_LEASE} WHERE seq IN (SELECT seq FROM {_BATCH})
    RETURNING {_RETURNED_COLUMNS}, {_MORE_READY}
    """,
    postgres=f"""
    WITH next AS MATERIALIZED (
        SELECT seq, {MESSAGE_SIZE_SQL} AS size, priority, sort_at, standby FROM mqlite_messages
         WHERE {_PG_READY} LIMIT $5 FOR UPDATE SKIP LOCKED),
    {_PG_FIT_TABLE.format(budget="$6")}
    UPDATE mqlite_messages
       SET state = 'locked', locked_until = $1, lock_token = $2 || lpad(to_hex(seq & 4294967295), 8, '0'),
           delivery_count = delivery_count + 1
     WHERE {_PG_IN_FIT_TABLE}
    RETURNING {_RETURNED_COLUMNS}, {_PG_MORE_READY.format(queue="queue_id = $3", limit="$5")}
    """,
    only_changes_leases=True,
)
"""Leases a batch. Parameters: the deadline, the token prefix, and those of `SELECT_BATCH_BYTES`."""
LEASE_BY_SEQ: Final = Sql.write(
    f"""
    UPDATE mqlite_messages {_SET_LEASE} WHERE seq IN (SELECT value FROM json_each(?))
    RETURNING {_RETURNED_COLUMNS}
    """,
    only_changes_leases=True,
)
"""Leases the given messages. Parameters: the deadline, the token prefix and the sequence
numbers."""
SIZE_OR_BATCH_TERMINATOR: Final = f"""
    CASE WHEN line IS NOT NULL AND (
            SELECT next.seq FROM mqlite_messages AS next
             WHERE next.queue_id = this.queue_id AND next.line = this.line AND next.seq > this.seq
             ORDER BY next.seq LIMIT 1) IS NOT NULL
         THEN {2**40} ELSE {MESSAGE_SIZE_SQL} END
"""
"""SQL for a message's size, or for a huge number if another message follows it in its FIFO group.
The huge number ends the batch after this message. That is needed because deleting the message makes
its follower ready, and the follower might precede the remaining candidates in claim order."""
DELETE_BATCH: Final = Sql.write(
    f"""
    DELETE FROM mqlite_messages
     WHERE seq IN (SELECT seq FROM {_BATCH_TEMPLATE.format(size=SIZE_OR_BATCH_TERMINATOR)})
    RETURNING {restoring.DELETED_MESSAGE_COLUMNS}, {MESSAGE_REF_COLUMNS}, {_MORE_READY}
    """,
    postgres=f"""
    WITH next AS MATERIALIZED (
        SELECT seq, {SIZE_OR_BATCH_TERMINATOR} AS size, priority, sort_at, standby FROM mqlite_messages AS this
         WHERE {_PG_READY.replace("$3", "$1").replace("$4", "$2")} LIMIT $3 FOR UPDATE SKIP LOCKED),
    {_PG_FIT_TABLE.format(budget="$4")}
    DELETE FROM mqlite_messages WHERE {_PG_IN_FIT_TABLE}
    RETURNING {restoring.DELETED_MESSAGE_COLUMNS}, {MESSAGE_REF_COLUMNS}, {_PG_MORE_READY.format(queue="queue_id = $1", limit="$3")}
    """,
)
"""Deletes and returns a batch, for receive-and-delete. It has the parameters of `SELECT_BATCH_BYTES`."""
SELECT_OBSTACLES: Final = Sql.no_lock(f"""
    SELECT (SELECT max(standby) FROM (
                SELECT standby FROM mqlite_messages WHERE {_READY} LIMIT ?) AS ready),
           (SELECT id FROM mqlite_follow_ups WHERE due_at <= ? ORDER BY due_at LIMIT 1)
""")
"""Selects whether any of the next messages is a standby (NULL if there are no messages), and the id
of a due follow-up."""
LOCK_NEXT_READY_ROWS: Final = Sql.skip_locked(
    f"SELECT seq, standby FROM mqlite_messages WHERE {_READY} LIMIT ?"
)
"""Locks the rows of the next ready messages, without leasing them, and selects whether each is a
standby."""
SELECT_DEFERRED: Final = Sql.for_update(f"""
    SELECT seq, {MESSAGE_SIZE_SQL} FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'deferred'
       AND coalesce({job_state.JOB_PHASE_SQL}, 'open') = 'open'
""")
"""Locks deferred messages, except those of jobs that are blocked or wait for a slot."""
_PRIORITY_INDEX: Final = MessageData.__struct_fields__.index("priority")
UNLIMITED_DELIVERIES: Final = 1_000_000
"""`claim` ignores `max_last_deliveries` for a queue whose delivery limit is this high, such as a task queue.
The messages of such a queue practically never reach their last delivery. Checking for it would make
the claim need a transaction, which costs two extra round trips."""
_MAX_TRIES: Final = 100
"""The most tries of one claim. It bounds the transaction if the claim keeps meeting standbys that
get no slot."""
_VISIBLE_AT_INDEX: Final = columns.MESSAGE_COLUMN_COUNT + 1
"""The position of `visible_at_by_seq` in `_RETURNED_COLUMNS`."""


ClaimCallback = Callable[[ClaimedMessages], object]
"""A callback that gets the claimed messages before the commit, so that the receiver can undo the
claim if the call is interrupted. The callback runs again if the operation is retried."""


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
    """Claims up to `limit` messages, by priority, then `sort_at`, then sequence number. The batch
    ends at 32 MiB, but has at least one message if any is ready.

    - `lease_ms` overrides the queue's lock duration.
    - `reserve_memory`: a callback that reserves memory for this many bytes of messages, or raises.
    - `attempt_id`: a retry with the same id returns the first batch again.
    - `remote`: the receiver is an HTTP client, so its leases outlive this process.
    - `for_worker`: the receiver is a worker, whose leases stay live after their deadline until
      maintenance reclaims them; see `worker_leases`.
    - `max_last_deliveries`: the most messages in the batch that may be on their last allowed delivery.
    - `served_queues`: the receiver's queues, if it has several. `strict_order` means that it always
      tries them in that order. Both matter only for standbys; see `standbys.Claimant`.

    Raises NotFound, InvalidArgument, and any error from `reserve_memory`; then nothing is claimed.
    """
    queue = yield from require_queue(queue_name)
    now: int = yield GET_TIME
    claimed = ClaimedMessages(queue_id=queue.id, attempt_id=attempt_id and index_key_of(attempt_id))
    if mode == "peek_lock" or attempt_id:
        # The store may rerun this claim if the outcome of its commit is unknown. That loses no
        # message: either the first batch is replayed, or its leases expire.
        yield MARK_SAFE_TO_RETRY
    if attempt_id and (
        yield from receive_attempts.replay_attempt(queue, claimed, attempt_id, mode, now)
    ):
        if reserve_memory is not None:
            reserve_memory(sum(map(size_of, claimed)))
        # A replay takes no new message. This receiver may have been woken for one, so wake another.
        yield MessagesReady(queue.id, 1)
        return claimed
    # If every delivery is a last one, `max_last_deliveries` is simply a limit on the batch.
    if max_last_deliveries is not None and queue.config.max_delivery_count == 1:
        limit, max_last_deliveries = min(limit, max_last_deliveries), None
    elif queue.config.max_delivery_count >= UNLIMITED_DELIVERIES:
        max_last_deliveries = None
    if (
        queue.is_delivery_paused or not limit
    ):  # `is_delivery_paused`: the queue or its topic is paused
        return claimed
    # The store remembers the earliest time at which a time to live can run out.
    if (yield GetEarliestDueTime(TTL_EXPIRY_DUE)) <= now:
        yield from expire_active(queue, now)
    # While the store tries this operation without the database's write lock, check first, so that
    # polling an empty queue does not take the lock.
    if (yield RUNS_WITHOUT_WRITE_LOCK) and not (yield Statement(ANY_READY, (queue.id, now))):
        return claimed
    if (yield FOLLOW_UPS_EXPECTED):
        # An application's transaction has recently recorded follow-ups. Run them now, because a
        # program that commits and then claims must see all effects of its commit.
        yield from follow_up_runner.run_due(wait_for_lock=True).create_steps()
    lease_deadline = now + (lease_ms or queue.config.lock_duration_ms)
    # `GET_PROCESS_MARK` identifies this process, so that its leases can be reclaimed when it ends.
    token = lease_expiry.new_lease_token(None if remote else (yield GET_PROCESS_MARK))
    token = worker_leases.add_worker_mark(token) if for_worker else token
    # If no statement follows a successful claim, the store can commit with the claim's statement.
    ends_operation = not attempt_id and max_last_deliveries is None
    lease = _lease_one if limit == 1 else partial(_lease_several, limit=limit)
    for try_number in range(_MAX_TRIES):
        if mode == "receive_and_delete":
            yield from _receive_and_delete(queue, claimed, limit, now, reserve_memory)
        else:
            yield from lease(
                queue, claimed, now, lease_deadline, reserve_memory, token, ends_operation
            )
        if claimed:
            break
        claimant = standbys.Claimant(for_worker, served_queues, strict_order)
        if not (
            yield from _resolve_obstacles(queue, limit, now, claimant, try_number, ends_operation)
        ):
            break
    else:
        # The tries are used up, but ready messages might remain.
        claimed.has_more = True
    if max_last_deliveries is not None and mode == "peek_lock":
        yield from _limit_last_deliveries(queue, claimed, max_last_deliveries, now)
    if claimed and attempt_id:
        yield from receive_attempts.record_attempt(queue, claimed, mode, now)
    if claimed.has_more:
        yield MessagesReady(queue.id, 1)
    if on_claimed is not None:
        on_claimed(claimed)
    return claimed


def _resolve_obstacles(
    queue: Queue,
    limit: int,
    now: int,
    claimant: standbys.Claimant,
    try_number: int,
    ends_operation: bool,
) -> OperationSteps[bool]:
    """Deals with the obstacles after a claim took nothing, and returns whether to try it again.

    If there are standbys among the next messages, it decides which jobs get their slots. Otherwise
    it runs any due follow-ups, but only if this was the first try (`try_number` is 0).
    """
    check = Statement(SELECT_OBSTACLES, (queue.id, now, limit, now))
    [(any_standby, follow_up_id)] = (
        yield FinalStatement(check) if ends_operation and not try_number else check
    )
    if any_standby:
        rows = yield Statement(LOCK_NEXT_READY_ROWS, (queue.id, now, limit))
        if seqs := [seq for seq, is_standby in rows if is_standby]:
            yield from standbys.reassign_slots(queue, seqs, limit, claimant)
            return True
    if try_number:
        return False
    if follow_up_id:
        yield from follow_up_runner.run_due(wait_for_lock=True).create_steps()
    # Try again if follow-ups were due, or if a message is ready now (`any_standby` is not None).
    # Another transaction can have run the follow-ups since the claim found nothing.
    return follow_up_id is not None or any_standby is not None


def _limit_last_deliveries(
    queue: Queue, claimed: ClaimedMessages, max_last: int, now: int
) -> OperationSteps[None]:
    """Cuts the batch so that at most `max_last` messages are on their last delivery, and releases
    the messages that were cut off. A batch rarely needs cutting, so this is done afterwards instead
    of in the claim's SQL."""
    # Find the messages that one more failure would dead-letter.
    last_indexes = [
        index
        for index, message in enumerate(claimed)
        if retries.was_last_delivery(queue, message.delivery_count, message.failure_count, 1)
    ]
    if len(last_indexes) > max_last:
        yield from lease_expiry.release(queue, claimed.leases()[last_indexes[max_last] :], now)
        del claimed[last_indexes[max_last] :]


def _lease_one(
    queue: Queue,
    claimed: ClaimedMessages,
    now: int,
    lease_deadline: int,
    reserve: ReserveMemory | None,
    token: str,
    ends_operation: bool,
) -> OperationSteps[None]:
    """Leases one message, and adds it to `claimed`. It calls `reserve` only after reading the body,
    because one body is small enough. `ends_operation` means that no statement follows."""
    claim = Statement(LEASE_ONE, (lease_deadline, token, queue.id, now))
    # If `reserve` raises, the claim must be rolled back, so it must not commit before that call.
    rows: list[Row] = yield FinalStatement(claim) if ends_operation and reserve is None else claim
    if rows:
        claimed.has_more = bool(rows[0][-1])
        claimed.append(columns.message_from_row(rows[0]))
        claimed.visible_at_by_seq[rows[0][0]] = rows[0][_VISIBLE_AT_INDEX]
        if reserve is not None:
            reserve(size_of(claimed[0]))
        yield WorkDue(LEASE_EXPIRY_DUE, lease_deadline)
        yield CountMessageEvent("delivered", queue.id)
        if claimed[0].delivery_count > 1:
            yield CountMessageEvent("redelivered", queue.id)


def _lease_several(
    queue: Queue,
    claimed: ClaimedMessages,
    now: int,
    lease_deadline: int,
    reserve: ReserveMemory | None,
    token: str,
    ends_operation: bool,
    *,
    limit: int,
) -> OperationSteps[None]:
    """Like `_lease_one`, for up to `limit` messages. It calls `reserve` before reading them."""
    batch_parameters = (queue.id, now, limit, MAX_RESPONSE_BYTES)
    if reserve is not None:
        reserve(int((yield Statement(SELECT_BATCH_BYTES, batch_parameters))[0][0]))
    # SQL replaces the token's last eight characters with the sequence number.
    claim = Statement(LEASE_BATCH, (lease_deadline, token[:-8], *batch_parameters))
    rows: list[Row] = yield FinalStatement(claim) if ends_operation else claim
    if rows:
        _sort_in_claim_order(rows)
        claimed.has_more = all(map(itemgetter(-1), rows))
        claimed.extend(map(columns.message_from_row, rows))
        claimed.visible_at_by_seq = {row[0]: row[_VISIBLE_AT_INDEX] for row in rows}
        yield WorkDue(LEASE_EXPIRY_DUE, lease_deadline)
        yield from _count_deliveries(queue, claimed)


def _sort_in_claim_order(rows: list[Row]) -> None:
    """Sorts rows into claim order: by priority, then `sort_at`, then sequence number."""
    # Sorting is stable, so sort by the least significant column first.
    rows.sort(key=itemgetter(0))
    rows.sort(key=itemgetter(columns.MESSAGE_COLUMN_COUNT))
    rows.sort(key=itemgetter(_PRIORITY_INDEX), reverse=True)


def _lease_by_seq(
    queue: Queue, claimed: ClaimedMessages, seqs: Sequence[int], lease_deadline: int, remote: bool
) -> OperationSteps[None]:
    """Leases these messages, and adds them to `claimed` in the given order."""
    if not seqs:
        return
    # SQL replaces the token's last eight characters with the sequence number.
    token = lease_expiry.new_lease_token(None if remote else (yield GET_PROCESS_MARK))[:-8]
    rows = yield Statement(LEASE_BY_SEQ, (lease_deadline, token, json.dumps(seqs)))
    locked = {message.seq_number: message for message in map(columns.message_from_row, rows)}
    claimed.extend(locked[seq] for seq in seqs)
    claimed.visible_at_by_seq = {row[0]: row[_VISIBLE_AT_INDEX] for row in rows}
    yield WorkDue(LEASE_EXPIRY_DUE, lease_deadline)
    yield from _count_deliveries(queue, claimed)


def _count_deliveries(queue: Queue, delivered: Sequence[MessageData]) -> OperationSteps[None]:
    yield CountMessageEvent("delivered", queue.id, len(delivered))
    redelivered = sum([message.delivery_count > 1 for message in delivered])
    if redelivered:
        yield CountMessageEvent("redelivered", queue.id, redelivered)


def _receive_and_delete(
    queue: Queue, claimed: ClaimedMessages, limit: int, now: int, reserve: ReserveMemory | None
) -> OperationSteps[None]:
    """Implements receive-and-delete. Deleting a FIFO group's head promotes the next message, so
    this repeats until the batch is full. A batch can thus hold several messages of one group, in
    order."""
    bytes_left, unused_reservation, batch_size = MAX_RESPONSE_BYTES, 0, limit
    while batch_size and bytes_left > 0:
        batch_parameters = (queue.id, now, batch_size, bytes_left)
        if reserve is not None:
            # `DELETE_BATCH` can take less than was measured and reserved. The difference stays in
            # `unused_reservation`, and counts toward the next round.
            batch_bytes = int((yield Statement(SELECT_BATCH_BYTES, batch_parameters))[0][0])
            reserve(max(batch_bytes - unused_reservation, 0))
            unused_reservation = max(batch_bytes, unused_reservation)
        rows: list[Row] = yield Statement(DELETE_BATCH, batch_parameters)
        _sort_in_claim_order(rows)
        refs = [MessageRef(*row[restoring.DELETED_MESSAGE_COLUMN_COUNT : -1]) for row in rows]
        deleted = [restoring.deleted_message_from_row(row) for row in rows]
        yield from restoring.retain_idempotency_keys(queue, deleted, refs, now)
        yield from removal.clean_up_after_delete(queue.id, refs)
        if job_messages := [each.message for each in deleted if each.message.job_id]:
            # Ending a job normally reads its delivery count and arguments from its message. These
            # messages are already deleted, so copy the values to the jobs first.
            job_rows = [
                (m.delivery_count, m.body[: MAX_ARGUMENT_BYTES + 1], m.seq_number)
                for m in job_messages
            ]
            yield ExecuteMany(job_state.COPY_ATTEMPTS, job_rows)
            yield from removal.end_jobs(refs, "completed")
        claimed.deleted_messages += deleted
        claimed.extend(each.message for each in deleted)
        claimed.has_more = bool(rows) and all(row[-1] for row in rows)
        used_bytes = sum([size_of(each.message) for each in deleted])
        bytes_left, unused_reservation = bytes_left - used_bytes, unused_reservation - used_bytes
        # Ask for at most twice as many as this round got, so that rounds that end early do not keep
        # scanning many candidates. A round that got nothing ends the loop.
        batch_size = min(limit - len(claimed), 2 * len(rows))
    if claimed:
        yield from _count_deliveries(queue, claimed)
        yield CountMessageEvent("receive_deleted", queue.id, len(claimed))


@operation()
def receive_deferred(
    queue_name: str,
    seqs: Sequence[int],
    reserve: ReserveMemory | None = None,
    *,
    remote: bool = False,
) -> OperationSteps[ClaimedMessages]:
    """Leases deferred messages in the given order, and skips numbers that are not deferred messages
    of this queue.

    The batch ends at 32 MiB, and is then marked `truncated`. For `remote`, see `claim`. Raises
    NotFound, InvalidArgument for more than 10,000 numbers, and any error from `reserve`.
    """
    if len(seqs) > MAX_DEFERRED_BATCH:
        raise InvalidArgument(
            f"seq_numbers must be at most {MAX_DEFERRED_BATCH} numbers, got {len(seqs)}"
        )
    queue = yield from require_queue(queue_name)
    now: int = yield GET_TIME
    requested = list(dict.fromkeys(seqs))
    found = yield Statement(SELECT_DEFERRED, (json.dumps(requested), queue.id))
    sizes = {row[0]: row[1] for row in found}
    deferred = [(seq, sizes[seq]) for seq in requested if seq in sizes]
    fitting, total = count_rows_fitting_response(deferred)
    if reserve is not None:
        reserve(total)
    claimed = ClaimedMessages(queue_id=queue.id)
    claimed.were_deferred = True
    lease_deadline = now + queue.config.lock_duration_ms
    for portion in split_into_read_batches(deferred[:fitting]):
        yield from _lease_by_seq(queue, claimed, portion, lease_deadline, remote)
    claimed.truncated = fitting < len(deferred)
    return claimed
