"""Two databases for comparison: one with a handful of messages, and one with the same beside
as many others as a queue in trouble has."""

from __future__ import annotations

import sqlite3
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar

from mqlite.clock import ManualClock
from mqlite.engine.admin import queues, topics
from mqlite.engine.messages import receive, send
from mqlite.engine.migrations import CREATE_LEDGER_TABLES
from mqlite.engine.operations import Operation
from mqlite.stores.name_cache import CatalogCache
from mqlite.stores.sqlite.runner import SqliteRunner
from mqlite.types.messages import OutMessage
from mqlite.types.queues import QueueConfig

from .statements import schema

T = TypeVar("T")

NOW: Final = 1_700_000_000_000
FAR: Final = NOW + 10**9
PAST: Final = NOW - 10**9
MAX_BYTES: Final = 1 << 20

_INSERT: Final = """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :rows)
    INSERT INTO mqlite_messages (
        queue_id, state, head, fifo_group, priority, sort_at, visible_at, locked_until, lock_token,
        enqueued_at, ttl_ms, expires_at, group_id, message_id, correlation_id, reply_to,
        content_type, subject, body_size, properties, body)
    SELECT :queue, :state, :head OR (:line IS NOT NULL AND i = 1), :line, 0, 0, :visible_at,
           iif(:state = 'locked', :visible_at, 0), iif(:state = 'locked', 'token', NULL),
           :enqueued_at, 0, :expires_at, :line, '', '', '', '', '', 1, '', x'00'
      FROM n
"""
# If all finished at the same time, SQLite 3.45 to 3.49 would walk their index after ANALYZE.
_RETAINED: Final = """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :rows)
    INSERT INTO mqlite_finished (
        seq, queue_id, outcome, finished_at, delivery_count, failure_count, enqueued_at, priority,
        message_id, correlation_id, reply_to, content_type, subject, body_size, payload_id,
        properties, body)
    SELECT :first + i, :queue, 'completed', :now + i, 1, 1, :now, 0, printf('%036d', i), '', '', '', '',
           1, i, '', x''
      FROM n
"""
_PUBLISHED: Final = """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :rows)
    INSERT INTO mqlite_payloads (body, properties, idempotency_key, fingerprint, scheduled_at)
    SELECT x'00', '', 'key ' || i, x'00', :now FROM n
"""
_TOPICS: Final = """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :rows)
    INSERT INTO mqlite_topics (uuid, name, lasting, created_at) SELECT i, 'topic ' || i, 1, :now FROM n
"""
_RUNS: Final = """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :rows)
    INSERT INTO mqlite_runs (
        schedule_id, scheduled_for, status, message_id, started_at, finished_at, error)
    SELECT 1, i, 'completed', printf('%036d', i), i, :now, '' FROM n
"""
_FAILURES: Final = """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :rows)
    INSERT INTO mqlite_failures (seq, failure_count, delivery_count, failed_at, error)
    SELECT :first + i, 1, 1, :now, 'why' FROM n
"""
_RECORDS: Final = (
    """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :rows)
    INSERT INTO mqlite_dedup SELECT :queue, 'key ' || i, x'00', i, :far FROM n
    """,
    """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :rows)
    INSERT INTO mqlite_receipts SELECT i, x'00', :far FROM n
    """,
    """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :rows)
    INSERT INTO mqlite_attempts SELECT :queue, 'attempt ' || i, 'peek_lock', x'00', :far FROM n
    """,
)


class Database:
    """A database in memory, driven step by step on one connection."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection
        self.clock = ManualClock(NOW)
        self.runner = SqliteRunner(connection.cursor(), self.clock, CatalogCache())
        weakref.finalize(self, connection.close)

    def run(self, operation: Operation[T]) -> T:
        return self.runner.run(operation)

    def send(self, queue: str, number: int, **fields: Any) -> list[int]:
        messages = [OutMessage(body=b"%d" % i, **fields) for i in range(number)]
        return self.run(send.send(queue, messages, max_bytes=MAX_BYTES))

    def claim(self, queue: str, number: int) -> list[tuple[int, str]]:
        claimed = self.run(receive.claim(queue, number))
        return [(message.seq_number, message.lock_token) for message in claimed]

    def copy(self) -> Database:
        connection = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self.connection.backup(connection)
        return Database(connection)

    def analyze(self) -> None:
        self.connection.execute("ANALYZE")
        # Some builds also keep sample values, and would plan for the tests' dummy parameters.
        self.connection.execute("DROP TABLE IF EXISTS sqlite_stat4")
        self.connection.execute("ANALYZE sqlite_schema")  # This reloads the statistics.

    def cost(self, prepare: Callable[[Database], T], act: Callable[[T], Operation[Any]]) -> int:
        """Steps of SQLite's virtual machine that an operation takes; whatever was written is
        undone. Each row that is looked at takes several."""
        steps = 0

        def count() -> None:
            nonlocal steps
            steps += 1

        with self._undone():
            operation = act(prepare(self))
            self.connection.set_progress_handler(count, 1)
            try:
                self.run(operation)
            finally:
                self.connection.set_progress_handler(None, 1)
        return steps

    @contextmanager
    def _undone(self) -> Iterator[None]:
        self.connection.execute("BEGIN IMMEDIATE")
        try:
            yield
        finally:
            self.connection.execute("ROLLBACK")
            self.clock.set(NOW)


def build(rows: int) -> Database:
    """Queues that have `rows` messages of each useless kind, and beside them a few useful ones.

    `q` has dead letters, parked and deferred messages, and a group behind a head that is
    locked for long; `strict` all behind such a head; `elsewhere` as many locked ones; `kept`
    as many retained ones, published under keys and with a history of failures, and dedup
    records and receive attempts. Topic `t` has the subscriptions `one` and `two`, which keep
    what is done with.
    """
    connection = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
    connection.executescript(CREATE_LEDGER_TABLES + schema())
    database = Database(connection)
    for name, settings in {
        "q": {},
        "strict": {"ordering_mode": "strict_fifo"},
        "elsewhere": {},
        "kept": {"retain_completed_ms": 60_000, "dedup_window_ms": 60_000},
    }.items():
        database.run(queues.create_queue(name, "queue", settings))
    keeping = QueueConfig(retain_completed_ms=60_000, max_counts="failures", claim_order="due_time")
    database.run(topics.create_with_subscribers("t", {"one": keeping, "two": keeping}))
    _load(connection, rows)
    return database


def _load(connection: sqlite3.Connection, rows: int) -> None:
    def insert(queue: int, state: str, line: str | None = None, expires_at: int = 0) -> None:
        head = line is None
        fields = {"queue": queue, "state": state, "line": line, "head": head, "rows": rows}
        times = {"visible_at": FAR, "enqueued_at": PAST, "expires_at": expires_at}
        connection.execute(_INSERT, fields | times)

    connection.execute("BEGIN")
    insert(1, "dead_lettered", expires_at=PAST)
    insert(1, "scheduled", expires_at=FAR)
    insert(1, "deferred", expires_at=FAR)
    for queue, line in ((1, "blocked"), (2, "")):
        insert(queue, "active", line, expires_at=FAR)
        connection.execute(
            "UPDATE mqlite_messages SET state = 'locked', locked_until = ?, lock_token = 'token' "
            "WHERE queue_id = ? AND fifo_group = ? AND head = 1",
            (FAR, queue, line),
        )
    insert(3, "locked", expires_at=FAR)
    common = {"rows": rows, "queue": 4, "now": NOW, "far": FAR, "first": 1_000_000_000}
    for sql in (_TOPICS, _PUBLISHED, _RETAINED, _FAILURES, _RUNS, *_RECORDS):
        connection.execute(sql, common)
    connection.execute("COMMIT")
