"""The SQL that sends a message in a single statement, outside any transaction.

SQLite then takes and releases the write lock inside one call into C. A transaction would hold the
lock while Python runs, and a process with busy threads needs many milliseconds for each step.

The statement relies on cached queues, so it also checks the *catalog version*, which changes with
any queue or topic.
"""

from __future__ import annotations

from functools import cache
from typing import Final

from mqlite.engine import columns
from mqlite.engine.messages import send
from mqlite.stores.sqlite.name_cache import CATALOG_VERSION_SQL


@cache
def insert_if_catalog_current(into: str, values: str, rows: int) -> str:
    """Returns an INSERT that writes nothing unless its last parameter is the catalog's version."""
    source = f"* FROM (VALUES {', '.join([values] * rows)})" if rows > 1 else values.strip()[1:-1]
    table = into.rstrip().removesuffix("VALUES")
    return f"{table} SELECT {source} WHERE {CATALOG_VERSION_SQL} = ?"


_MESSAGE_COLUMNS: Final = f"{send.STATE_AND_TIME_COLUMN_LIST}, {columns.SENDER_COLUMN_LIST}".split(
    ", "
)
_EXTRA_COLUMNS: Final = [
    "apart",  # whether the body and properties go into a row of `mqlite_payloads`
    "line",  # the message's FIFO group
    "job_id",
    "job_subject",
    "job_retain_ms",
    "job_call_id",
    "catalog",
]
_COMPUTED: Final = {
    "payload_id": "CASE WHEN NEW.apart THEN last_insert_rowid() END",
    "properties": "CASE WHEN NEW.apart THEN '' ELSE NEW.properties END",
    "body": "CASE WHEN NEW.apart THEN x'' ELSE NEW.body END",
}
"""SQL for the message columns that depend on `apart`."""

# One statement can write to several tables only through a trigger. `CREATE_APPEND_OBJECTS` creates a table for
# the result, a view to insert into, and the view's trigger. All are temporary, so the file's format
# stays the same. `head` is whether the message is first in its FIFO group.
CREATE_APPEND_OBJECTS: Final = (
    "CREATE TEMP TABLE IF NOT EXISTS mqlite_appended AS SELECT 0 AS seq, 0 AS head",
    f"""CREATE TEMP VIEW IF NOT EXISTS mqlite_append ({", ".join(_MESSAGE_COLUMNS + _EXTRA_COLUMNS)})
        AS SELECT {", ".join(["NULL"] * len(_MESSAGE_COLUMNS + _EXTRA_COLUMNS))}""",
    f"""CREATE TEMP TRIGGER IF NOT EXISTS mqlite_appending INSTEAD OF INSERT ON mqlite_append
        WHEN NEW.catalog = {CATALOG_VERSION_SQL}
    BEGIN
        INSERT INTO mqlite_payloads (body, properties) SELECT NEW.body, NEW.properties WHERE NEW.apart;
        INSERT INTO mqlite_messages ({", ".join(_MESSAGE_COLUMNS)}, job_id, line, head)
        VALUES ({", ".join(_COMPUTED.get(name, f"NEW.{name}") for name in _MESSAGE_COLUMNS)},
                NEW.job_id, NEW.line, NEW.line IS NULL OR NOT EXISTS (
            SELECT 1 FROM mqlite_messages WHERE queue_id = NEW.queue_id AND line = NEW.line));
        UPDATE mqlite_appended SET seq = last_insert_rowid(), head = NEW.line IS NULL OR (
            SELECT m.head FROM mqlite_messages AS m WHERE m.seq = last_insert_rowid());
        INSERT INTO mqlite_jobs (
            seq, job_id, queue_id, queue_name, subject, priority, unique_key, limit_key, concurrency,
            rate, per_ms, workflow, step, waiting_for, enqueued_at, retain_ms, call_id)
        SELECT last_insert_rowid(), NEW.job_id, id, name, NEW.job_subject, NEW.priority, '', '', 0,
               0, 0, last_insert_rowid(), 0, 0, NEW.enqueued_at, NEW.job_retain_ms, NEW.job_call_id
          FROM mqlite_queues WHERE NEW.job_id <> '' AND id = NEW.queue_id;
    END""",
)
APPEND: Final = f"""
    INSERT INTO mqlite_append VALUES (?, ?, ?, ?, ?, ?, ?, {columns.SENDER_PLACEHOLDERS}, ?, nullif(?, 0), ?, ?, ?, ?, ?)
"""
"""Takes the values of `_MESSAGE_COLUMNS` and then `_EXTRA_COLUMNS`. Pass 0 for no `line`."""
SELECT_APPENDED: Final = "SELECT seq, head FROM mqlite_appended"
"""Reads the result of `APPEND`. The trigger stores it, because a trigger cannot return values."""
