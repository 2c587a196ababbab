"""The SQL that sends messages in a single statement, outside any transaction.

SQLite then takes and releases the write lock inside one call into C. A transaction would hold the
lock while Python runs, which takes many milliseconds in a process with busy threads.

A send that writes only to `mqlite_messages` uses `insert_if_catalog_current`. A send may also need
a row for a job, or for a *payload*: a body and properties that are stored apart from the message.
Such a send uses `INSERT_THROUGH_TRIGGER`.

Both rely on cached queue settings, which may be stale. So the sender passes the *catalog version*
of its cache, a number that changes with any queue or topic. If the database has a different
version, the statement writes nothing.
"""

from __future__ import annotations

from functools import cache
from typing import Final

from mqlite.engine import columns
from mqlite.engine.messages import insertion
from mqlite.stores.sqlite.name_cache import CATALOG_VERSION_SQL


@cache
def insert_if_catalog_current(insert_prefix: str, row_placeholders: str, row_count: int) -> str:
    """Returns an INSERT that writes nothing unless its last parameter is the catalog version.

    For "INSERT INTO t (a, b) VALUES ", "(?, ?)" and one row, that is
    "INSERT INTO t (a, b) SELECT ?, ? WHERE <catalog version> = ?".
    """
    if row_count > 1:
        selection = f"* FROM (VALUES {', '.join([row_placeholders] * row_count)})"
    else:
        selection = row_placeholders.strip()[1:-1]  # without the parentheses
    insert_into = insert_prefix.rstrip().removesuffix("VALUES")
    return f"{insert_into} SELECT {selection} WHERE {CATALOG_VERSION_SQL} = ?"


# One statement can write to several tables only through a trigger. So the send inserts into a view,
# whose trigger writes the real rows. All these objects are temporary, and do not change the file.

_MESSAGE_COLUMN_LIST: Final = (
    f"{insertion.STATE_AND_TIME_COLUMN_LIST}, {columns.SENDER_COLUMN_LIST}"
)
_MESSAGE_COLUMNS: Final = _MESSAGE_COLUMN_LIST.split(", ")
_VIEW_COLUMNS: Final = [
    *_MESSAGE_COLUMNS,
    "apart",  # whether the body and properties go into a separate row of `mqlite_payloads`
    "line",  # the message's FIFO group, or NULL
    "job_id",  # '' unless the message is a job
    "job_subject",
    "job_retain_ms",
    "job_call_id",
    "catalog",  # the catalog version that the sender has cached
]
_CREATE_VIEW: Final = f"""CREATE TEMP VIEW IF NOT EXISTS mqlite_append ({", ".join(_VIEW_COLUMNS)})
        AS SELECT {", ".join(["NULL"] * len(_VIEW_COLUMNS))}"""

_CREATE_RESULT_TABLE: Final = (
    "CREATE TEMP TABLE IF NOT EXISTS mqlite_appended AS SELECT 0 AS seq, 0 AS head"
)
"""A trigger cannot return values, so it stores its result in this table's only row: the new
message's sequence number, and whether it is first in its FIFO group (`head`)."""

_PAYLOAD_VALUES: Final = {
    "payload_id": "CASE WHEN NEW.apart THEN last_insert_rowid() END",
    "properties": "CASE WHEN NEW.apart THEN '' ELSE NEW.properties END",
    "body": "CASE WHEN NEW.apart THEN x'' ELSE NEW.body END",
}
"""The values of the message columns that depend on whether the payload has a separate row."""

# The trigger's four statements, in order. Each `last_insert_rowid()` is the row of the most recent
# INSERT: first the payload, and then the message.
_INSERT_PAYLOAD_IF_SEPARATE: Final = """
        INSERT INTO mqlite_payloads (body, properties) SELECT NEW.body, NEW.properties WHERE NEW.apart;"""

_INSERT_MESSAGE: Final = f"""
        INSERT INTO mqlite_messages ({", ".join(_MESSAGE_COLUMNS)}, job_id, line, head)
        VALUES ({", ".join(_PAYLOAD_VALUES.get(name, f"NEW.{name}") for name in _MESSAGE_COLUMNS)},
                NEW.job_id, NEW.line, NEW.line IS NULL OR NOT EXISTS (
            SELECT 1 FROM mqlite_messages WHERE queue_id = NEW.queue_id AND line = NEW.line));"""
"""`head` is true unless an earlier message of the same FIFO group must be delivered first."""

_STORE_RESULT: Final = """
        UPDATE mqlite_appended SET seq = last_insert_rowid(), head = NEW.line IS NULL OR (
            SELECT m.head FROM mqlite_messages AS m WHERE m.seq = last_insert_rowid());"""

_INSERT_JOB_IF_ANY: Final = """
        INSERT INTO mqlite_jobs (
            seq, job_id, queue_id, queue_name, subject, priority, unique_key, limit_key, concurrency,
            rate, per_ms, workflow, step, waiting_for, enqueued_at, retain_ms, call_id)
        SELECT last_insert_rowid(), NEW.job_id, id, name, NEW.job_subject, NEW.priority, '', '', 0,
               0, 0, last_insert_rowid(), 0, 0, NEW.enqueued_at, NEW.job_retain_ms, NEW.job_call_id
          FROM mqlite_queues WHERE NEW.job_id <> '' AND id = NEW.queue_id;"""
"""Writes the job's row if the message is a job. A job that is sent this way has no unique key, no
limit and no predecessors, so those columns are empty or 0. `workflow` identifies a set of jobs that
depend on each other, and is the job's own `seq` here."""

_TRIGGER_BODY: Final = (
    _INSERT_PAYLOAD_IF_SEPARATE + _INSERT_MESSAGE + _STORE_RESULT + _INSERT_JOB_IF_ANY
)
_CREATE_TRIGGER: Final = f"""CREATE TEMP TRIGGER IF NOT EXISTS mqlite_appending INSTEAD OF INSERT ON mqlite_append
        WHEN NEW.catalog = {CATALOG_VERSION_SQL}
    BEGIN{_TRIGGER_BODY}
    END"""

CREATE_SEND_TRIGGER_STATEMENTS: Final = (_CREATE_RESULT_TABLE, _CREATE_VIEW, _CREATE_TRIGGER)
"""A connection must run these once before `INSERT_THROUGH_TRIGGER`."""
INSERT_THROUGH_TRIGGER: Final = f"""
    INSERT INTO mqlite_append VALUES (?, ?, ?, ?, ?, ?, ?, {columns.SENDER_PLACEHOLDERS}, ?, nullif(?, 0), ?, ?, ?, ?, ?)
"""
"""Sends one message. Takes the values of `_VIEW_COLUMNS`, with 0 for no FIFO group."""
SELECT_TRIGGER_RESULT: Final = "SELECT seq, head FROM mqlite_appended"
"""Reads the new message's sequence number, and whether it is first in its FIFO group."""
