"""Deletes expired and orphaned records.

Each transaction handles one *chunk* of rows. Chunks are small, so that other writers never wait
long.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`. A `TransactionPlan` yields whole operations instead, each of which is one transaction.
"""

from __future__ import annotations

import json
from typing import Final

from mqlite.engine import content
from mqlite.engine.state import canceled_steps, chunks, failure_history, finished, removal
from mqlite.engine.state.fifo import INDEX_RANGE_CONDITIONS, MESSAGE_REF_COLUMNS, MessageRef
from mqlite.engine.statements import Sql
from mqlite.engine.steps import (
    GET_TIME,
    RUNS_WITHOUT_WRITE_LOCK,
    ExecuteMany,
    OperationSteps,
    Statement,
    TransactionPlan,
    operation,
)

CHUNK_ROWS: Final = 1000

SELECT_WIDEST_WINDOW: Final = Sql.no_lock("""
    SELECT coalesce(max(dedup_window_ms), 0) FROM mqlite_queues WHERE deleted_at IS NULL
""")
SELECT_DEDUP: Final = Sql.skip_locked("""
    SELECT queue_id, key FROM mqlite_dedup WHERE seen_at <= ? ORDER BY seen_at LIMIT ?
""")
DELETE_DEDUP: Final = Sql.write("DELETE FROM mqlite_dedup WHERE queue_id = ? AND key = ?")
SELECT_LOCKS: Final = Sql.skip_locked("SELECT hash FROM mqlite_locks ORDER BY hash LIMIT ?")
DELETE_LOCKS: Final = Sql.write(
    "DELETE FROM mqlite_locks WHERE hash IN (SELECT value FROM json_each(?))"
)
SELECT_LAST_RECEIPT: Final = Sql.no_lock("""
    SELECT max(seq) FROM (
        SELECT seq FROM mqlite_receipts WHERE seq > ? ORDER BY seq LIMIT ?) AS chunk
""")
"""Selects the sequence number at which the next chunk of receipts ends, or NULL if no receipts are
left."""
SELECT_RECEIPTS: Final = Sql.skip_locked("""
    SELECT seq, digest FROM mqlite_receipts WHERE seq > ? AND seq <= ? AND expires_at <= ?
""")
DELETE_RECEIPT: Final = Sql.write("DELETE FROM mqlite_receipts WHERE seq = ? AND digest = ?")
SELECT_ATTEMPTS: Final = Sql.skip_locked("""
    SELECT queue_id, attempt_id FROM mqlite_attempts
     WHERE expires_at <= ? ORDER BY expires_at LIMIT ?
""")
DELETE_ATTEMPT: Final = Sql.write(
    "DELETE FROM mqlite_attempts WHERE queue_id = ? AND attempt_id = ?"
)
SELECT_DELETED_QUEUE: Final = Sql.no_lock("""
    SELECT id FROM mqlite_queues WHERE deleted_at IS NOT NULL ORDER BY id LIMIT 1
""")
_NOT_LOCKED_CONDITIONS: Final = [
    condition for state, condition in INDEX_RANGE_CONDITIONS.items() if state != "locked"
]
"""The SQL conditions that together cover a queue's unlocked messages. A deleted queue has no locked
messages: see `queues.mark_deleted`."""
SELECT_QUEUE_MESSAGES: Final = Sql.no_lock(
    " UNION ALL ".join(
        f"""SELECT * FROM (SELECT {MESSAGE_REF_COLUMNS} FROM mqlite_messages
         WHERE queue_id = ? AND {condition} LIMIT ?) AS of_state"""
        for condition in _NOT_LOCKED_CONDITIONS
    )
)
"""Selects some of a queue's messages, as the fields of `MessageRef`. Parameters: the queue id and a
limit, repeated for each condition."""
DELETE_QUEUE_RECORDS: Final = (
    Sql.write("""DELETE FROM mqlite_dedup WHERE queue_id = ? AND key IN (
        SELECT key FROM mqlite_dedup WHERE queue_id = ? LIMIT ?) RETURNING 1"""),
    Sql.write("""DELETE FROM mqlite_attempts WHERE queue_id = ? AND attempt_id IN (
        SELECT attempt_id FROM mqlite_attempts WHERE queue_id = ? LIMIT ?) RETURNING 1"""),
)
"""These delete a chunk of a queue's deduplication records and receive attempts. They return one row
for each deleted row, so that the rows can be counted."""
DELETE_QUEUE: Final = Sql.write("DELETE FROM mqlite_queues WHERE id = ?")
_OF_NO_SCHEDULE: Final = """
    NOT EXISTS (SELECT 1 FROM mqlite_schedules AS s WHERE s.id = mqlite_runs.schedule_id)
"""
_ORPHANS: Final = {
    "mqlite_payloads": content.IS_UNREFERENCED_SQL,
    "mqlite_failures": failure_history.IS_ORPHANED_SQL,
    "mqlite_runs": _OF_NO_SCHEDULE,
}
"""For each table, the SQL condition that a row's owner no longer exists."""
DELETE_ORPHANS: Final = {
    table: Sql.write(f"""
    DELETE FROM {table} WHERE id > ? AND id <= ? AND {orphaned}
    """)
    for table, orphaned in _ORPHANS.items()
}
SELECT_ANY_ORPHAN: Final = {
    table: Sql.no_lock(f"SELECT 1 FROM {table} WHERE id > ? AND id <= ? AND {orphaned} LIMIT 1")
    for table, orphaned in _ORPHANS.items()
}
SELECT_LAST_ID_IN_CHUNK: Final = {
    table: Sql.no_lock(
        f"SELECT max(id) FROM (SELECT id FROM {table} WHERE id > ? ORDER BY id LIMIT ?) AS chunk"
    )
    for table in _ORPHANS
}


@operation()
def forget_duplicates(limit: int = CHUNK_ROWS) -> OperationSteps[int]:
    """Deletes deduplication records that are older than the longest window of any queue, or all
    records if no queue has a window. Returns how many."""
    now: int = yield GET_TIME
    widest = (yield Statement(SELECT_WIDEST_WINDOW))[0][0]
    return (yield from _prune(SELECT_DEDUP, DELETE_DEDUP, now - widest, limit))


@operation(try_without_write_lock=True)
def forget_locks(limit: int = CHUNK_ROWS) -> OperationSteps[int]:
    """Deletes the rows of `mqlite_locks` that no transaction has locked, and returns how many. A
    PostgreSQL transaction locks such a row to keep other writers away from a key."""
    if rows := (yield Statement(SELECT_LOCKS, (limit,))):
        yield ExecuteMany(DELETE_LOCKS, [(json.dumps([hash_ for (hash_,) in rows]),)])
    return len(rows)


@operation()
def forget_attempts(limit: int = CHUNK_ROWS) -> OperationSteps[int]:
    """Deletes expired receive attempts, and returns how many. A receive attempt is the record by
    which a retried receive gets its first batch again."""
    now: int = yield GET_TIME
    return (yield from _prune(SELECT_ATTEMPTS, DELETE_ATTEMPT, now, limit))


def delete_expired_receipts(*, full_scan: bool = False) -> TransactionPlan[None]:
    """Deletes expired receipts. A receipt is the record of a settlement, by which a retry of the
    same request is recognized.

    Receipts are stored by sequence number, which is nearly the order of expiry. So this stops at
    the first chunk without an expired receipt, unless `full_scan` is set.
    """
    after, removed = 0, 1  # `removed` starts above 0 only to enter the loop
    while after is not None and (removed or full_scan):
        after, removed = yield forget_receipts_of(after)


@operation()
def forget_receipts_of(
    after: int, limit: int = CHUNK_ROWS
) -> OperationSteps[tuple[int | None, int]]:
    """Deletes the expired receipts in the chunk that follows the sequence number `after`. Returns
    the `after` of the next chunk (None at the end) and the number deleted."""
    last = (yield Statement(SELECT_LAST_RECEIPT, (after, limit)))[0][0]
    if last is None:
        return None, 0
    now: int = yield GET_TIME
    return last, (yield from _prune(SELECT_RECEIPTS, DELETE_RECEIPT, after, last, now))


def _prune(select: Sql, delete: Sql, *parameters: int) -> OperationSteps[int]:
    """Runs `select`, which returns primary keys, and runs `delete` for each. Returns how many rows
    it deleted. One DELETE with a list of two-column keys would be slower, because it would use only
    the first column of the index."""
    rows = yield Statement(select, parameters)
    if rows:
        yield ExecuteMany(delete, rows)
    return len(rows)


@operation()
def clear_deleted_queue(limit: int = CHUNK_ROWS) -> OperationSteps[int]:
    """Deletes a chunk of a deleted queue's rows, and finally the queue itself. Returns the number
    of rows deleted."""
    queue_rows = yield Statement(SELECT_DELETED_QUEUE)
    if not queue_rows:
        return 0
    queue_id = queue_rows[0][0]
    limit_per_state = max(limit // len(_NOT_LOCKED_CONDITIONS), 1)
    messages = yield Statement(
        SELECT_QUEUE_MESSAGES, (queue_id, limit_per_state) * len(_NOT_LOCKED_CONDITIONS)
    )
    # Messages go first. Take only as many as one transaction may handle, given their sizes.
    if messages := messages[
        : (yield from chunks.count_fitting_in_chunk([row[0] for row in messages]))
    ]:
        yield from removal.purge_messages_of_deleted_queue([MessageRef(*row) for row in messages])
        return len(messages)
    removed = yield from finished.delete_retained_of_queue(queue_id, limit)
    for sql in DELETE_QUEUE_RECORDS:
        removed += len((yield Statement(sql, (queue_id, queue_id, limit))))
    if removed == 0:
        yield Statement(DELETE_QUEUE, (queue_id,))
        # The queue's own row counts too, so that the caller goes on to the next deleted queue.
        removed = 1
    return removed


def delete_orphans() -> TransactionPlan[None]:
    """Deletes the rows whose message, job or schedule no longer exists, and the expired receipts
    that the regular pass did not reach."""
    for table in _ORPHANS:
        after = 0
        while after := (yield drop_orphans_of(table, after)):
            pass
    while (yield canceled_steps.drop_orphaned_steps()):
        pass
    yield from delete_expired_receipts(full_scan=True)


@operation()
def drop_orphans_of(table: str, after: int, limit: int = CHUNK_ROWS) -> OperationSteps[int]:
    """Deletes the orphans in the chunk of a table that follows the id `after`. Returns the `after`
    of the next chunk, or 0 at the end."""
    last = (yield Statement(SELECT_LAST_ID_IN_CHUNK[table], (after, limit)))[0][0]
    if last is None:
        return 0
    # `RUNS_WITHOUT_WRITE_LOCK` is true while the store tries this operation without the database's write lock. In
    # that case check first, so that the lock is taken only if there is an orphan.
    if not (yield RUNS_WITHOUT_WRITE_LOCK) or (
        yield Statement(SELECT_ANY_ORPHAN[table], (after, last))
    ):
        yield Statement(DELETE_ORPHANS[table], (after, last))
    return int(last)
