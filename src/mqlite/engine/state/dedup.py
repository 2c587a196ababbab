"""Deduplicates messages by id within a queue's deduplication window.

The key is the message id, or the body's digest if there is no id. The window starts at the first
accepted send, and a suppressed duplicate does not extend it. A message with a known key but another
body is a *conflict*. Only the body is compared, as in Go mqlite.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. After the commit, `CountMessageEvent` updates a metric.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

import msgspec

from mqlite.engine.catalog import Queue
from mqlite.engine.names import MAX_INDEXED_CHARS, index_key_of
from mqlite.engine.state.fifo import split_into_json_safe_batches
from mqlite.engine.statements import LockKeySpec, Sql
from mqlite.engine.steps import CountMessageEvent, ExecuteMany, OperationSteps, Row, Statement
from mqlite.runtime.lazy_imports import hashlib
from mqlite.types.messages import OutMessage

SELECT_STORED_KEY: Final = Sql.with_advisory_lock(
    """
    SELECT key, body_digest, seq FROM mqlite_dedup WHERE queue_id = ? AND key = ? AND seen_at > ?
    """,
    key=LockKeySpec((0, 1), kind="dedup"),
)
"""Finds a key that was sent after the given time. On PostgreSQL, it first takes a lock named after
parameters 0 and 1, the queue id and the key, so that two senders cannot both find the key
unused."""
SELECT_STORED_KEYS: Final = Sql.with_advisory_lock(
    """
    SELECT key, body_digest, seq FROM mqlite_dedup
     WHERE queue_id = ? AND key IN (SELECT value FROM json_each(?)) AND seen_at > ?
    """,
    key=LockKeySpec((0,), json_list_index=1, kind="dedup"),
)
"""The same for a JSON list of keys, with a lock for each."""
UPSERT_KEY: Final = Sql.write("""
    INSERT INTO mqlite_dedup (queue_id, key, body_digest, seq, seen_at) VALUES (?, ?, ?, ?, ?)
    ON CONFLICT (queue_id, key) DO UPDATE
       SET body_digest = excluded.body_digest, seq = excluded.seq, seen_at = excluded.seen_at
""")


class DedupResult(msgspec.Struct):
    """The result of `find_duplicates` for one queue. Messages are identified by their index in the call."""

    new_indexes: list[int] = []
    """The messages that must be stored."""
    duplicates_of_stored: dict[int, int] = {}
    """Maps each duplicate of an earlier send to the sequence number of the original."""
    duplicates_within_call: dict[int, int] = {}
    """Maps each duplicate within the call to the index of the original."""
    conflicts: set[int] = set()
    """The messages whose key was already used with another body."""
    keys: dict[int, tuple[str, bytes]] = {}
    """The key and body digest of the first acceptable message with each key, by index."""


def find_duplicates(
    queue: Queue, messages: Sequence[OutMessage], indexes: Sequence[int], now: int
) -> OperationSteps[DedupResult]:
    """Sorts the messages at `indexes` into new ones, duplicates and conflicts."""
    window = queue.config.dedup_window_ms
    if not window:
        return DedupResult(new_indexes=list(indexes))
    screened = DedupResult()
    identities = {index: _identify(messages[index]) for index in indexes}
    keys = {key for key, _ in identities.values()}
    # The key of a long message id is a digest of that id. Rows that were written under schema
    # version 2 or earlier have the id itself, so look for both forms.
    long_ids = {
        id_ for index in indexes if len(id_ := messages[index].message_id) > MAX_INDEXED_CHARS
    }
    stored = yield from _load_stored_keys(queue, keys | long_ids, now - window)
    for id_ in long_ids & stored.keys():
        stored.setdefault(index_key_of(id_), stored[id_])
    first_index: dict[str, int] = {}
    for index, (key, digest) in identities.items():
        if key in first_index:
            # An earlier message of this call has the same key.
            same_body = screened.keys[first_index[key]][1] == digest
            if not same_body:
                screened.conflicts.add(index)
            elif first_index[key] in screened.duplicates_of_stored:
                screened.duplicates_of_stored[index] = screened.duplicates_of_stored[
                    first_index[key]
                ]
            else:
                screened.duplicates_within_call[index] = first_index[key]
            continue
        # The default makes an unknown key pass the comparison; its sequence number 0 is never used.
        stored_digest, stored_seq = stored.get(key, (digest, 0))
        if stored_digest != digest:
            screened.conflicts.add(index)
            continue
        first_index[key] = index
        screened.keys[index] = key, digest
        if key in stored:
            screened.duplicates_of_stored[index] = stored_seq
        else:
            screened.new_indexes.append(index)
    yield from _count_events(queue, screened)
    return screened


def _identify(message: OutMessage) -> tuple[str, bytes]:
    """Returns a message's key and the digest of its body."""
    digest = hashlib.sha256(message.body)
    return index_key_of(message.message_id) or digest.hexdigest(), digest.digest()


def _load_stored_keys(
    queue: Queue, keys: set[str], since: int
) -> OperationSteps[dict[str, tuple[bytes, int]]]:
    """Returns the body digest and sequence number of each key that was sent after `since`."""
    rows: list[Row] = []
    for batch in split_into_json_safe_batches(keys):
        if len(batch) == 1:
            rows += yield Statement(SELECT_STORED_KEY, (queue.id, batch[0], since))
        else:
            rows += yield Statement(SELECT_STORED_KEYS, (queue.id, json.dumps(batch), since))
    return {key: (digest, seq) for key, digest, seq in rows}


def record_keys(
    queue: Queue, screened: DedupResult, seqs: dict[int, int], now: int
) -> OperationSteps[None]:
    """Records the keys of the new messages. Call it in the transaction that stores them. `seqs`
    maps their indexes to their sequence numbers."""
    if screened.keys and screened.new_indexes:
        yield ExecuteMany(
            UPSERT_KEY,
            [(queue.id, *screened.keys[index], seqs[index], now) for index in screened.new_indexes],
        )


def _count_events(queue: Queue, screened: DedupResult) -> OperationSteps[None]:
    duplicates = len(screened.duplicates_of_stored) + len(screened.duplicates_within_call)
    if duplicates:
        yield CountMessageEvent("deduplicated", queue.id, duplicates)
    if screened.conflicts:
        yield CountMessageEvent("dedup_conflict", queue.id, len(screened.conflicts))
