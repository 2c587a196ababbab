"""Undoes claims whose receiver is gone."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from mqlite.engine.catalog import Queue, resolve_queue
from mqlite.engine.messages import receive_attempts, restoring
from mqlite.engine.messages.receive import ClaimedMessages
from mqlite.engine.messages.receive_attempts import ReceiveAttempt
from mqlite.engine.messages.restoring import Taken
from mqlite.engine.names import check_present, stored_keys
from mqlite.engine.sizes import size_of
from mqlite.engine.state import lease_expiry, receipts
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    NOW,
    Operation,
    QueueById,
    Statement,
    Steps,
    operation,
)
from mqlite.errors import InvalidArgument
from mqlite.types.messages import Lease

SELECT_THERE: Final = Sql.no_lock("""
    SELECT seq FROM mqlite_messages WHERE seq IN (SELECT value FROM json_each(?))
""")


def undo(claimed: ClaimedMessages) -> Operation[int] | None:
    """What undoes a committed claim that nobody was told of, as if it had never been; answers
    how many messages that concerned. None where there is nothing to undo: a replayed batch is that
    of whoever was answered first."""
    if not claimed or claimed.replayed:
        return None
    if claimed.attempt_id:
        return undo_attempt(claimed.queue_id, claimed.attempt_id, claimed.batch_id)
    if claimed.taken:
        putting = put_back(claimed.queue_id, claimed.taken, lease_expiry.new_token(""))
        putting.size = sum(map(size_of, claimed))
        return putting
    return give_back(claimed.queue_id, claimed.leases(), deferred=claimed.deferred)


@operation(settles=True)
def give_back(queue_id: int, held: Sequence[Lease], *, deferred: bool = False) -> Steps[int]:
    """Release the leases of a receiver that is gone."""
    queue: Queue | None = yield QueueById(queue_id)
    if queue is None:
        return 0
    now: int = yield NOW
    return (yield from lease_expiry.release(queue, held, now, "deferred" if deferred else "active"))


@operation(settles=True)
def put_back(queue_id: int, taken: Sequence[Taken], token: str) -> Steps[int]:
    """Bring back what was deleted for a receiver that is gone. What is still there was not: the
    claim was interrupted before it was committed. Under one token this is done once: somebody else
    may have taken the messages since."""
    queue: Queue | None = yield QueueById(queue_id)
    if queue is None:
        return 0
    now: int = yield NOW
    seq = taken[0].message.seq_number
    request = receipts.digest(queue_id, seq, token, "put back")
    if (yield from receipts.exists(seq, request, now)):
        return 0
    seqs = json.dumps([each.message.seq_number for each in taken])
    there = {seq for (seq,) in (yield Statement(SELECT_THERE, (seqs,)))}
    deleted = [each for each in taken if each.message.seq_number not in there]
    restored = (yield from restoring.restore(queue, deleted)) if deleted else 0
    yield receipts.receipt(seq, request, now)
    return restored


@operation(settles=True)
def undo_attempt(queue_id: int, attempt_id: str, batch_id: bytes) -> Steps[int]:
    """Undo what was claimed under an attempt id, unless a retry has been answered since."""
    queue: Queue | None = yield QueueById(queue_id)
    if queue is None:
        return 0
    now: int = yield NOW
    attempt = yield from receive_attempts.find(queue, attempt_id, now)
    if attempt is None or attempt.repeated or attempt.id != batch_id:
        return 0
    return (yield from _undo_recorded(queue, attempt_id, attempt, now))


@operation(settles=True)
def cancel_receive(queue_name: str, attempt_id: str, *, repeated: bool) -> Steps[int]:
    """Undo a receive of which its receiver knows no more than the attempt id; also one that was
    `repeated`, if nobody else has made the attempt. Raises InvalidArgument."""
    if not attempt_id:
        raise InvalidArgument("receive_attempt_id must be given")
    check_present(queue_name)
    queue = yield from resolve_queue(queue_name)
    if queue is None:
        return 0
    now: int = yield NOW
    for key in stored_keys(attempt_id):
        attempt = yield from receive_attempts.find(queue, key, now)
        if attempt is not None and (repeated or not attempt.repeated):
            return (yield from _undo_recorded(queue, key, attempt, now))
    return 0


def _undo_recorded(queue: Queue, attempt_id: str, attempt: ReceiveAttempt, now: int) -> Steps[int]:
    yield from receive_attempts.forget(queue, attempt_id)
    if attempt.taken:
        return (yield from restoring.restore(queue, attempt.taken))
    return (yield from lease_expiry.release(queue, attempt.locked, now))
