"""Undoes claims whose messages never reached their receiver, because the receiver disconnected or
was interrupted.

Leased messages are released, and the messages of a receive-and-delete are inserted again. A receive
may have an *attempt id*, which the client chooses. A retry with the same id *replays* the first
batch, and the receiver may then have got the messages after all.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from mqlite.engine.catalog import Queue, resolve_queue
from mqlite.engine.messages import receive_attempts, restoring
from mqlite.engine.messages.claimed import ClaimedMessages
from mqlite.engine.messages.receive_attempts import ReceiveAttempt
from mqlite.engine.messages.restoring import DeletedMessage
from mqlite.engine.names import check_nonempty_text, possible_index_keys
from mqlite.engine.sizes import size_of
from mqlite.engine.state import lease_expiry, receipts
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    GetQueueById,
    Operation,
    OperationSteps,
    Statement,
    operation,
)
from mqlite.errors import InvalidArgument
from mqlite.types.messages import Lease

SELECT_EXISTING: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages WHERE seq IN (SELECT value FROM json_each(?))
""")


def make_undo_operation(claimed: ClaimedMessages) -> Operation[int] | None:
    """Returns an operation that undoes the claim and returns the number of messages affected.

    Returns None if there is nothing to undo. A replayed batch is never undone, because the receiver
    may have got it in the first response.
    """
    if not claimed or claimed.replayed:
        return None
    if claimed.attempt_id:
        return undo_attempt(claimed.queue_id, claimed.attempt_id, claimed.batch_id)
    if claimed.deleted_messages:
        # The random token only identifies this undo, for its receipt.
        restore = put_back(
            claimed.queue_id, claimed.deleted_messages, lease_expiry.new_lease_token("")
        )
        restore.estimated_bytes = sum(map(size_of, claimed))
        return restore
    return give_back(claimed.queue_id, claimed.leases(), deferred=claimed.were_deferred)


@operation(is_settlement=True)
def give_back(
    queue_id: int, held: Sequence[Lease], *, deferred: bool = False
) -> OperationSteps[int]:
    """Releases the leases of an undelivered claim."""
    queue: Queue | None = yield GetQueueById(queue_id)
    if queue is None:
        return 0
    now: int = yield GET_TIME
    return (yield from lease_expiry.release(queue, held, now, "deferred" if deferred else "active"))


@operation(is_settlement=True)
def put_back(queue_id: int, taken: Sequence[DeletedMessage], token: str) -> OperationSteps[int]:
    """Restores the messages of an undelivered receive-and-delete, and returns how many.

    If a message still exists, the claim was interrupted before its commit, so the message is
    skipped. This operation may be retried after another receiver has taken the restored messages,
    and must not restore them again. So it writes a receipt for `token`, and does nothing if it
    finds that receipt.
    """
    queue: Queue | None = yield GetQueueById(queue_id)
    if queue is None:
        return 0
    now: int = yield GET_TIME
    seq = taken[0].message.seq_number
    request_digest = receipts.digest(queue_id, seq, token, "put back")
    if (yield from receipts.exists(seq, request_digest, now)):
        return 0
    seqs = json.dumps([each.message.seq_number for each in taken])
    existing = {seq for (seq,) in (yield Statement(SELECT_EXISTING, (seqs,)))}
    deleted = [each for each in taken if each.message.seq_number not in existing]
    restored = (yield from restoring.restore(queue, deleted)) if deleted else 0
    yield receipts.final_insert_statement(seq, request_digest, now)
    return restored


@operation(is_settlement=True)
def undo_attempt(queue_id: int, attempt_id: str, batch_id: bytes) -> OperationSteps[int]:
    """Undoes the claim with this attempt id, and returns the number of messages affected. It does
    nothing if a retry has replayed the batch, or if the recorded batch is not the one that
    `batch_id` identifies."""
    queue: Queue | None = yield GetQueueById(queue_id)
    if queue is None:
        return 0
    now: int = yield GET_TIME
    attempt = yield from receive_attempts.find_attempt(queue, attempt_id, now)
    if attempt is None or attempt.repeated or attempt.id != batch_id:
        return 0
    return (yield from _undo_recorded(queue, attempt_id, attempt, now))


@operation(is_settlement=True)
def cancel_receive(queue_name: str, attempt_id: str, *, repeated: bool) -> OperationSteps[int]:
    """Undoes a receive on behalf of a client that knows only its attempt id.

    A batch that a retry has replayed is undone only if `repeated` is true. A client passes that if
    no other receiver uses the attempt id. Raises InvalidArgument.
    """
    if not attempt_id:
        raise InvalidArgument("receive_attempt_id must be given")
    check_nonempty_text(queue_name)
    queue = yield from resolve_queue(queue_name)
    if queue is None:
        return 0
    now: int = yield GET_TIME
    for key in possible_index_keys(attempt_id):
        attempt = yield from receive_attempts.find_attempt(queue, key, now)
        if attempt is not None and (repeated or not attempt.repeated):
            return (yield from _undo_recorded(queue, key, attempt, now))
    return 0


def _undo_recorded(
    queue: Queue, attempt_id: str, attempt: ReceiveAttempt, now: int
) -> OperationSteps[int]:
    yield from receive_attempts.delete_attempt(queue, attempt_id)
    if attempt.taken:
        return (yield from restoring.restore(queue, attempt.taken))
    return (yield from lease_expiry.release(queue, attempt.locked, now))
