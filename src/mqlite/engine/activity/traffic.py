"""Counts recent sends, completions and failures of all processes, from the rows that they leave
behind.

These counts cost no extra write. The row of a job or of a *plain* message (one without a job)
records when it was sent. Each completion leaves a *receipt*, a row that is kept for 30 minutes.
Only the newest rows are read, so the counts are lower bounds.

A *reading* is one call of `since`.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. `start()` runs another operation within the current transaction.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Final, NamedTuple

from mqlite.engine.activity import task_history
from mqlite.engine.state.receipts import RECEIPT_LIFETIME_MS
from mqlite.engine.statements import Sql
from mqlite.engine.steps import OperationSteps, Statement, operation

MAX_ROWS: Final = 200_000
"""How many rows of each table are read."""
MINUTE_MS: Final = 60_000

SELECT_JOBS: Final = Sql.no_lock(f"""
    SELECT queue_id, enqueued_at / {MINUTE_MS}, count(*), max(seq) FROM (
        SELECT seq, queue_id, enqueued_at FROM mqlite_jobs
         WHERE seq > ? ORDER BY seq DESC LIMIT ?) AS newest
     GROUP BY 1, 2
""")
"""Counts the jobs after a sequence number by queue and minute. Each row ends with its highest
sequence number. The next two statements do the same for plain messages and for failures."""
SELECT_MESSAGES: Final = Sql.no_lock(f"""
    SELECT queue_id, enqueued_at / {MINUTE_MS}, count(*), max(seq) FROM (
        SELECT seq, queue_id, enqueued_at, job_id FROM mqlite_messages
         WHERE seq > ? ORDER BY seq DESC LIMIT ?) AS newest
     WHERE job_id = '' GROUP BY 1, 2
""")
SELECT_FAILURES: Final = Sql.no_lock(f"""
    SELECT queue_id, failed_at / {MINUTE_MS}, count(*), max(id) FROM (
        SELECT id, failed_at, coalesce(
                   (SELECT m.queue_id FROM mqlite_messages AS m WHERE m.seq = f.seq),
                   (SELECT j.queue_id FROM mqlite_jobs AS j WHERE j.seq = f.seq), 0) AS queue_id
          FROM (SELECT id, seq, failed_at, rejected FROM mqlite_failures
                 WHERE id > ? ORDER BY id DESC LIMIT ?) AS f
         WHERE rejected IN (0, 1)) AS newest
     GROUP BY 1, 2
""")
"""`rejected` is 0 for a failure and 1 for a rejection; higher values mark runs that did not count
as attempts. The queue id is 0 if neither the message nor its job still exists."""
# SQL that extracts the queue id from the `digest` column of a completion's receipt. That column has
# the id, a space (parameter ?5) and the lock token. Other receipts have a hash of 16 bytes there,
# so `length(digest) > 16` below selects the completions.
_QUEUE_ID_CASES: Final = " ".join(
    f"WHEN substr(digest, {digits + 1}, 1) = ?5 THEN substr(digest, 1, {digits})"
    for digits in range(1, 13)
)
SELECT_RECEIPTS: Final = Sql.no_lock(f"""
    SELECT queue, (expires_at - {RECEIPT_LIFETIME_MS}) / {MINUTE_MS}, count(*),
           count(CASE WHEN expires_at = ?2 THEN 1 END),
           count(CASE WHEN seq > ?3 AND job IS NULL THEN 1 END), max(seq) FROM (
        SELECT seq, expires_at, CASE {_QUEUE_ID_CASES} END AS queue,
               (SELECT 1 FROM mqlite_jobs AS j WHERE j.seq = newest.seq) AS job
          FROM (SELECT seq, digest, expires_at FROM mqlite_receipts
                 ORDER BY seq DESC LIMIT ?4) AS newest
         WHERE expires_at BETWEEN ?1 AND ?2 AND length(digest) > 16) AS completions
     GROUP BY 1, 2
""")
"""Counts completions by queue and minute. Each row has the queue id as digits, the minute, the
count, how many of these fall into the last millisecond of the range, how many are of plain messages
that no reading has counted as sent, and the highest sequence number.

Parameters: `?1` and `?2` are the range of the receipts' expiry times, `?3` is the highest sequence
number already counted, `?4` is a row limit, and `?5` is a space as bytes.
"""

CountsByMinute = defaultdict[int, Counter[int]]
"""Maps the start of a minute to the counts by queue id."""


class TrafficPosition(NamedTuple):
    """Where one reading ended, so that the next reading counts only new rows."""

    read_at: int
    """The time of the reading."""
    highest_seq: int
    """The highest sequence number that has been counted."""
    highest_failure_id: int
    """The highest id in `mqlite_failures` that has been counted."""
    completed_in_last_ms: Counter[int]
    """The completions in the millisecond `read_at` that were already counted, by queue id."""
    attempt_totals: dict[task_history.TaskKey, tuple[int, int]]
    """Each task's total of successful and of failed attempts."""


class Traffic(NamedTuple):
    sent: CountsByMinute
    completed: CountsByMinute
    failed: CountsByMinute
    attempts: list[task_history.MinuteAttempts]
    position: TrafficPosition


@operation(read_only=True)
def since(last: TrafficPosition | None, start: int, now: int) -> OperationSteps[Traffic]:
    """Returns the traffic after `last`, the position of the previous reading. Without one, it
    returns the traffic since `start`, as far as its rows still exist."""
    highest_seq, failure_id = (last.highest_seq, last.highest_failure_id) if last else (0, 0)
    # A receipt stores only its expiry time, which is `RECEIPT_LIFETIME_MS` after the completion.
    expiry_range = (
        (last.read_at if last else start) + RECEIPT_LIFETIME_MS,
        now + RECEIPT_LIFETIME_MS,
    )
    # Receipts are read first, so that a message that is completed between two statements is not
    # counted twice.
    receipts, failures, *sent_rows = yield (
        Statement(SELECT_RECEIPTS, (*expiry_range, highest_seq, MAX_ROWS, b" ")),
        Statement(SELECT_FAILURES, (failure_id, MAX_ROWS)),
        Statement(SELECT_JOBS, (highest_seq, MAX_ROWS)),
        Statement(SELECT_MESSAGES, (highest_seq, MAX_ROWS)),
    )
    sent: CountsByMinute = defaultdict(Counter)
    completed: CountsByMinute = defaultdict(Counter)
    completed_in_last_ms: Counter[int] = Counter()
    for queue_digits, minute, count, in_last_millisecond, unseen_messages, seq in receipts:
        if queue_digits is not None and bytes(queue_digits).isdigit():
            queue_id, highest_seq = int(bytes(queue_digits)), max(highest_seq, seq)
            completed[minute * MINUTE_MS][queue_id] += count
            completed_in_last_ms[queue_id] += in_last_millisecond
            # A plain message's send time is deleted with it, so use its completion time instead.
            sent[minute * MINUTE_MS][queue_id] += unseen_messages
    if last:
        # The two readings overlap by one millisecond, so subtract what the previous one counted.
        completed[last.read_at - last.read_at % MINUTE_MS] -= last.completed_in_last_ms
    for queue_id, minute, count, seq in (row for rows in sent_rows for row in rows):
        sent[minute * MINUTE_MS][queue_id] += count
        highest_seq = max(highest_seq, seq)
    failed: CountsByMinute = defaultdict(Counter)
    for queue_id, minute, count, highest_id in failures:
        failed[minute * MINUTE_MS][queue_id] += count
        failure_id = max(failure_id, highest_id)
    totals = {
        (each.queue, each.task): (each.succeeded, each.failed)
        for each in (yield from task_history.totals().create_steps())
    }
    if last:
        attempts = [_new_attempts(key, now, total, last) for key, total in totals.items()]
    else:
        attempts = yield from task_history.read_attempts_by_minute(start, now)
    position = TrafficPosition(now, highest_seq, failure_id, completed_in_last_ms, totals)
    return Traffic(sent, completed, failed, attempts, position)


def _new_attempts(
    key: task_history.TaskKey, now: int, total: tuple[int, int], last: TrafficPosition
) -> task_history.MinuteAttempts:
    """Returns the attempts that a task has added to its total since the previous reading."""
    succeeded, failed = last.attempt_totals.get(key, (0, 0))
    return task_history.MinuteAttempts(
        now, key[0], max(total[0] - succeeded, 0), max(total[1] - failed, 0)
    )
