"""Deduplicates messages by id within a queue's deduplication window.

The key is the message id, or the body's digest if there is no id. The window starts at the first
accepted send, and a suppressed duplicate does not extend it. A message with a known key but another
body is a *conflict*. Only the body is compared, as in Go mqlite.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. After the commit, `Event` updates a metric.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

import msgspec

from mqlite.engine.catalog import Queue
from mqlite.engine.names import MAX_INDEXED_CHARS, key_of
from mqlite.engine.state.fifo import json_batches
from mqlite.engine.statements import LockKey, Sql
from mqlite.engine.steps import Event, Many, Row, Statement, Steps
from mqlite.runtime.lazy_imports import hashlib
from mqlite.types.messages import OutMessage

SELECT_KNOWN: Final = Sql.advisory(
    """
    SELECT key, body_digest, seq FROM mqlite_dedup WHERE queue_id = ? AND key = ? AND seen_at > ?
    """,
    key=LockKey((0, 1), kind="dedup"),
)
"""Finds a key that was sent after the given time. On PostgreSQL, it first takes a lock named after
parameters 0 and 1, the queue id and the key, so that two senders cannot both find the key
unused."""
SELECT_SEVERAL_KNOWN: Final = Sql.advisory(
    """
    SELECT key, body_digest, seq FROM mqlite_dedup
     WHERE queue_id = ? AND key IN (SELECT value FROM json_each(?)) AND seen_at > ?
    """,
    key=LockKey((0,), each=1, kind="dedup"),
)
"""The same for a JSON list of keys, with a lock for each."""
UPSERT_KEY: Final = Sql.write("""
    INSERT INTO mqlite_dedup (queue_id, key, body_digest, seq, seen_at) VALUES (?, ?, ?, ?, ?)
    ON CONFLICT (queue_id, key) DO UPDATE
       SET body_digest = excluded.body_digest, seq = excluded.seq, seen_at = excluded.seen_at
""")


class Screened(msgspec.Struct):
    """The result of `screen` for one queue. Messages are identified by their index in the call."""

    new: list[int] = []
    """The messages that must be stored."""
    known: dict[int, int] = {}
    """Maps each duplicate of an earlier send to the sequence number of the original."""
    repeats: dict[int, int] = {}
    """Maps each duplicate within the call to the index of the original."""
    conflicts: set[int] = set()
    """The messages whose key was already used with another body."""
    keys: dict[int, tuple[str, bytes]] = {}
    """The key and body digest of the first acceptable message with each key, by index."""


def screen(
    queue: Queue, messages: Sequence[OutMessage], indexes: Sequence[int], now: int
) -> Steps[Screened]:
    """Sorts the messages at `indexes` into new ones, duplicates and conflicts."""
    window = queue.config.dedup_window_ms
    if not window:
        return Screened(new=list(indexes))
    screened = Screened()
    identities = {index: _identify(messages[index]) for index in indexes}
    keys = {key for key, _ in identities.values()}
    # The key of a long message id is a digest of that id. Rows that were written under schema
    # version 2 or earlier have the id itself, so look for both forms.
    long_ids = {
        id_ for index in indexes if len(id_ := messages[index].message_id) > MAX_INDEXED_CHARS
    }
    stored = yield from _load_stored_keys(queue, keys | long_ids, now - window)
    for id_ in long_ids & stored.keys():
        stored.setdefault(key_of(id_), stored[id_])
    first_index: dict[str, int] = {}
    for index, (key, digest) in identities.items():
        if key in first_index:
            # An earlier message of this call has the same key.
            same_body = screened.keys[first_index[key]][1] == digest
            if not same_body:
                screened.conflicts.add(index)
            elif first_index[key] in screened.known:
                screened.known[index] = screened.known[first_index[key]]
            else:
                screened.repeats[index] = first_index[key]
            continue
        # The default makes an unknown key pass the comparison; its sequence number 0 is never used.
        stored_digest, stored_seq = stored.get(key, (digest, 0))
        if stored_digest != digest:
            screened.conflicts.add(index)
            continue
        first_index[key] = index
        screened.keys[index] = key, digest
        if key in stored:
            screened.known[index] = stored_seq
        else:
            screened.new.append(index)
    yield from _count_events(queue, screened)
    return screened


def _identify(message: OutMessage) -> tuple[str, bytes]:
    """Returns a message's key and the digest of its body."""
    digest = hashlib.sha256(message.body)
    return key_of(message.message_id) or digest.hexdigest(), digest.digest()


def _load_stored_keys(
    queue: Queue, keys: set[str], since: int
) -> Steps[dict[str, tuple[bytes, int]]]:
    """Returns the body digest and sequence number of each key that was sent after `since`."""
    rows: list[Row] = []
    for batch in json_batches(keys):
        if len(batch) == 1:
            rows += yield Statement(SELECT_KNOWN, (queue.id, batch[0], since))
        else:
            rows += yield Statement(SELECT_SEVERAL_KNOWN, (queue.id, json.dumps(batch), since))
    return {key: (digest, seq) for key, digest, seq in rows}


def remember(queue: Queue, screened: Screened, seqs: dict[int, int], now: int) -> Steps[None]:
    """Records the keys of the new messages. Call it in the transaction that stores them. `seqs`
    maps their indexes to their sequence numbers."""
    if screened.keys and screened.new:
        yield Many(
            UPSERT_KEY,
            [(queue.id, *screened.keys[index], seqs[index], now) for index in screened.new],
        )


def _count_events(queue: Queue, screened: Screened) -> Steps[None]:
    duplicates = len(screened.known) + len(screened.repeats)
    if duplicates:
        yield Event("deduplicated", queue.id, duplicates)
    if screened.conflicts:
        yield Event("dedup_conflict", queue.id, len(screened.conflicts))
