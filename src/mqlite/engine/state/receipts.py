"""Settlement receipts, which make a repeated settlement request idempotent.

A receipt is a digest of the whole request, written in the settlement's transaction and
usable for 30 minutes; a replay does not extend it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

import msgspec

from mqlite.engine.statements import Sql
from mqlite.engine.steps import Last, Many, Row, Statement, Steps

LIFETIME_MS: Final = 30 * 60 * 1000

SELECT_RECEIPTS: Final = Sql.no_lock("""
    SELECT digest, seq FROM mqlite_receipts
     WHERE seq IN (SELECT value FROM json_each(?)) AND expires_at > ?
""")
SELECT_RECEIPT: Final = Sql.no_lock("""
    SELECT 1 FROM mqlite_receipts WHERE seq = ? AND digest = ? AND expires_at > ?
""")
COMPLETED: Final = "CAST(queue_id || ' ' || lock_token AS BLOB)"
_encode: Final = msgspec.msgpack.Encoder().encode

AGAIN: Final = "ON CONFLICT (seq, digest) DO UPDATE SET expires_at = excluded.expires_at"
INSERT_RECEIPT: Final = Sql.write(f"""
    INSERT INTO mqlite_receipts (seq, digest, expires_at) VALUES (?, ?, ?) {AGAIN}
""")


def digest(queue_id: int, seq: int, token: str, operation: str, *arguments: str) -> bytes:
    """What identifies a settlement: every part counts, each apart from the others."""
    if operation == "completed":
        return f"{queue_id} {token}".encode()  # `COMPLETED`, which SQL makes of the row
    return _hashed(queue_id, seq, token, operation, *arguments)


def is_completed(receipts: set[Row], queue_id: int, seq: int, token: str) -> bool:
    """Whether a completion is among the `known` receipts. Up to migration 2 it was hashed like any
    other settlement."""
    return any(
        (form(queue_id, seq, token, "completed"), seq) in receipts for form in (digest, _hashed)
    )


def _hashed(*parts: int | str) -> bytes:
    return blake2b(_encode(parts), digest_size=16).digest()


def exists(seq: int, request: bytes, now: int) -> Steps[bool]:
    return bool((yield Statement(SELECT_RECEIPT, (seq, request, now))))


def known(seqs: Iterable[int], now: int) -> Steps[set[Row]]:
    """The requests about these messages that have a usable receipt, as digests and numbers."""
    return set((yield Statement(SELECT_RECEIPTS, (json.dumps([*seqs]), now))))


def row(seq: int, request: bytes, now: int) -> Row:
    """What `INSERT_RECEIPT` takes; only for a settlement that really changed the message."""
    return seq, request, now + LIFETIME_MS


def receipt(seq: int, request: bytes, now: int) -> Last:
    """Records a settlement, at its end."""
    return Last(Many(INSERT_RECEIPT, (row(seq, request, now),)))
