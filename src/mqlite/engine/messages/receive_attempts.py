"""Idempotent receives: a retry with the same attempt id returns the first batch instead of claiming
another.

Each batch is recorded as a `ReceiveAttempt`, which is encoded in the column `answer`. The record
has the sequence numbers and lock tokens of the batch. For receive-and-delete it has the whole
messages instead, because their rows no longer exist.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
import os
from typing import Final

import msgspec

from mqlite.engine import columns
from mqlite.engine.catalog import Queue
from mqlite.engine.messages.claimed import ClaimedMessages
from mqlite.engine.messages.restoring import DeletedMessage
from mqlite.engine.names import possible_index_keys
from mqlite.engine.statements import LockKeySpec, Sql
from mqlite.engine.steps import OperationSteps, Statement
from mqlite.errors import InvalidArgument
from mqlite.types.messages import Lease, MessageData, ReceiveMode

MIN_RECORD_LIFETIME_MS: Final = 5 * 60 * 1000

SELECT_ATTEMPT: Final = Sql.with_advisory_lock(
    """
    SELECT mode, answer FROM mqlite_attempts
     WHERE queue_id = ? AND attempt_id = ? AND expires_at > ?
    """,
    key=LockKeySpec((0, 1), kind="engine"),
)
"""Finds an unexpired record. On PostgreSQL it first takes a lock named after parameters 0 and 1,
the queue id and attempt id, so that a retry waits for the first request."""
SELECT_STILL_LOCKED: Final = Sql.no_lock(f"""
    SELECT {columns.CLAIM_COLUMNS} FROM mqlite_messages
     WHERE seq IN (SELECT value FROM json_each(?)) AND queue_id = ? AND state = 'locked'
       AND locked_until > ?
""")
UPSERT_ATTEMPT: Final = Sql.write("""
    INSERT INTO mqlite_attempts (queue_id, attempt_id, mode, answer, expires_at)
    VALUES (?, ?, ?, ?, ?) ON CONFLICT (queue_id, attempt_id) DO UPDATE
       SET mode = excluded.mode, answer = excluded.answer, expires_at = excluded.expires_at
""")
UPDATE_ATTEMPT: Final = Sql.write("""
    UPDATE mqlite_attempts SET answer = ? WHERE queue_id = ? AND attempt_id = ?
""")
DELETE_ATTEMPT: Final = Sql.write(
    "DELETE FROM mqlite_attempts WHERE queue_id = ? AND attempt_id = ?"
)


class ReceiveAttempt(msgspec.Struct, array_like=True):
    """The stored record of a batch: its leases, or the deleted messages of a receive-and-delete.

    `id` distinguishes it from an earlier batch with the same attempt id. `repeated` is set once a
    retry has returned the batch. After that, a lost first response no longer proves that the
    receiver lacks the messages, so the claim is not undone automatically.
    """

    id: bytes
    repeated: bool = False
    locked: list[Lease] = []
    taken: list[DeletedMessage] = []


_encode: Final = msgspec.msgpack.encode
_decoder: Final = msgspec.msgpack.Decoder(ReceiveAttempt)


def _decode(mode: ReceiveMode, encoded: bytes) -> ReceiveAttempt:
    try:
        return _decoder.decode(encoded)
    except msgspec.ValidationError:
        # Up to migration 2, a record was a bare list. That format must stay readable, because the
        # restart for an upgrade is exactly when clients retry their receives.
        if mode == "receive_and_delete":
            messages = msgspec.msgpack.decode(encoded, type=list[MessageData])
            # That format has no batch id and none of the four times in `DeletedMessage`.
            return ReceiveAttempt(
                b"", taken=[DeletedMessage(each, 0, 0, 0, 0) for each in messages]
            )
        claims = msgspec.msgpack.decode(encoded)
        return ReceiveAttempt(b"", locked=[(seq, token) for seq, token, *_ in claims])


def replay_attempt(
    queue: Queue, claimed: ClaimedMessages, attempt_id: str, mode: ReceiveMode, now: int
) -> OperationSteps[bool]:
    """Fills `claimed` with the batch of an earlier receive with the same id. Returns False if there
    was none.

    Messages that are no longer locked with the same token are left out. Raises InvalidArgument if
    the earlier receive used another mode.
    """
    # A long attempt id may be stored in either of two forms, so try each.
    for key in possible_index_keys(attempt_id):
        if rows := (yield Statement(SELECT_ATTEMPT, (queue.id, key, now))):
            break
    else:
        return False
    recorded_mode, encoded = rows[0]
    if recorded_mode != mode:
        raise InvalidArgument(
            f"attempt {claimed.attempt_id!r} was made in {recorded_mode} mode, not in {mode}"
        )
    attempt = _decode(recorded_mode, encoded)
    claimed.replayed = True
    if not attempt.repeated:
        attempt.repeated = True
        yield Statement(UPDATE_ATTEMPT, (_encode(attempt), queue.id, key))
    if attempt.taken:
        claimed.extend(each.message for each in attempt.taken)
        return True
    seqs = json.dumps([seq for seq, _ in attempt.locked])
    locked_rows = yield Statement(SELECT_STILL_LOCKED, (seqs, queue.id, now))
    by_lease = {
        (message.seq_number, message.lock_token): message
        for message in map(columns.message_from_row, locked_rows)
    }
    claimed.extend(by_lease[lease] for lease in attempt.locked if lease in by_lease)
    return True


def record_attempt(
    queue: Queue, claimed: ClaimedMessages, mode: ReceiveMode, now: int
) -> OperationSteps[None]:
    """Records the batch for five minutes or the queue's lock duration, whichever is longer."""
    claimed.batch_id = os.urandom(8)
    attempt = ReceiveAttempt(claimed.batch_id, taken=claimed.deleted_messages)
    if not claimed.deleted_messages:
        attempt.locked = claimed.leases()
    expires_at = now + max(queue.config.lock_duration_ms, MIN_RECORD_LIFETIME_MS)
    yield Statement(
        UPSERT_ATTEMPT, (queue.id, claimed.attempt_id, mode, _encode(attempt), expires_at)
    )


def find_attempt(queue: Queue, attempt_id: str, now: int) -> OperationSteps[ReceiveAttempt | None]:
    """Returns the unexpired record of an attempt id, or None."""
    rows = yield Statement(SELECT_ATTEMPT, (queue.id, attempt_id, now))
    return _decode(*rows[0]) if rows else None


def delete_attempt(queue: Queue, attempt_id: str) -> OperationSteps[None]:
    """Deletes the record of a claim that was undone, so that a retry claims a new batch."""
    yield Statement(DELETE_ATTEMPT, (queue.id, attempt_id))
