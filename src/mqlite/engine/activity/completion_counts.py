"""The query that counts recently completed messages, which `traffic.py` runs periodically.

Completing a message deletes its row, but leaves a receipt for 30 minutes. The query counts these
receipts. Each run is called a *read*.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from mqlite.engine.operations import Row, Statement, bind
from mqlite.engine.state.receipts import QUEUE_ID_DIGITS_SQL, RECEIPT_LIFETIME_MS
from mqlite.engine.statements import Sql

MINUTE_MS: Final = 60_000

_COMPLETION_RECEIPTS: Final = f"""
        SELECT seq, expires_at, {QUEUE_ID_DIGITS_SQL} AS queue_id_digits,
               (SELECT 1 FROM mqlite_jobs AS j WHERE j.seq = newest.seq) AS has_job
          FROM (SELECT seq, digest, expires_at FROM mqlite_receipts
                 WHERE seq > :after_seq AND seq <= :last_seq ORDER BY seq DESC LIMIT :max_receipts) AS newest
         WHERE expires_at BETWEEN :min_expiry AND :max_expiry AND length(digest) > 16"""
"""Selects the receipts of the completions in a time range. Other operations leave receipts too, but
their `digest` has at most 16 bytes. `has_job` is 1 for the message of a job, otherwise NULL."""
SELECT_RECEIPTS: Final = Sql.no_lock(
    f"""
    SELECT queue_id_digits,
           (expires_at - {RECEIPT_LIFETIME_MS}) / {MINUTE_MS} AS epoch_minute,
           count(*) AS completed,
           count(CASE WHEN expires_at = :max_expiry THEN 1 END) AS completed_in_final_ms,
           count(CASE WHEN seq > :highest_counted_seq AND has_job IS NULL THEN 1 END)
               AS not_yet_counted_as_sent,
           max(seq) AS highest_seq
      FROM ({_COMPLETION_RECEIPTS}) AS completions
     GROUP BY 1, 2
"""
)
"""Counts completions by queue and minute. `CompletionRow` explains the columns. A receipt stores
only its expiry time, so the time of the completion is that minus the receipt's lifetime."""


class CompletionRow(NamedTuple):
    """A row of `SELECT_RECEIPTS`: the completions of one queue in one minute."""

    queue_id_digits: bytes | None
    """The queue id as text, such as b"42"."""
    epoch_minute: int
    completed: int
    completed_in_final_ms: int
    """How many of the completions happened in the last millisecond of the time range.

    Suppose that a read covers the times 0 to 1000. More messages can be completed at time 1000,
    just after that read. The next read must therefore start at 1000, and not at 1001. To avoid
    counting a completion twice, the next read subtracts this number.
    """
    not_yet_counted_as_sent: int
    """How many of the completed messages must also be counted as sent, because only their receipt
    is left. These messages have no job, and were sent after the previous read."""
    highest_seq: int


def completions_query(
    from_time: int,
    to_time: int,
    highest_counted_seq: int,
    after_seq: int,
    last_seq: int,
    max_receipts: int,
) -> Statement:
    """Returns the query for the completions between the two times, inclusive."""
    return bind(
        SELECT_RECEIPTS,
        min_expiry=from_time + RECEIPT_LIFETIME_MS,
        max_expiry=to_time + RECEIPT_LIFETIME_MS,
        highest_counted_seq=highest_counted_seq,
        after_seq=after_seq,
        last_seq=last_seq,
        max_receipts=max_receipts,
        space=b" ",
    )


def completions_with_queue_id(receipt_rows: list[Row]) -> list[tuple[int, CompletionRow]]:
    """Pairs each row with its queue's id. Skips rows whose receipts do not start with an id."""
    completions = []
    for row in map(CompletionRow._make, receipt_rows):
        digits = bytes(row.queue_id_digits or b"")
        if digits.isdigit():
            completions.append((int(digits), row))
    return completions
