"""The SQL that sends messages in a single statement, outside any transaction.

Only one connection at a time can hold SQLite's write lock, so a send should hold it briefly. A
transaction holds the lock while Python code runs between its statements. In a process with busy
threads, that can take many milliseconds. A single statement takes and releases the lock without
running any Python code.

There are two such statements:

- `insert_if_catalog_current` builds a plain INSERT, for a send that writes only `mqlite_messages`.
- `INSERT_THROUGH_TRIGGER` can also write to two other tables. If the message carries a job, the job
  gets a row in `mqlite_jobs`. If the message is large, its body and properties get a row in
  `mqlite_payloads`, which is called a *payload*.

The sender computes the values for either statement from cached queue settings, which may be stale.
The sender passes the catalog version that it has cached. If the database has a different version,
the statement writes nothing.
"""

from __future__ import annotations

from functools import cache
from typing import Final

from mqlite.engine import columns
from mqlite.engine.messages import insertion
from mqlite.engine.state import control_sql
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
# whose trigger writes the real rows. The view, the trigger and the result table below are
# temporary: they belong to the connection, and are not stored in the database file.

_MESSAGE_COLUMN_LIST: Final = (
    f"{insertion.STATE_AND_TIME_COLUMN_LIST}, {columns.SENDER_COLUMN_LIST}"
)
_MESSAGE_COLUMNS: Final = _MESSAGE_COLUMN_LIST.split(", ")
_VIEW_COLUMNS: Final = [
    *_MESSAGE_COLUMNS,
    "apart",  # whether the body and properties go into a separate row of `mqlite_payloads`
    "line",  # the id of the message's FIFO group (messages delivered in order), or NULL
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
"""A trigger cannot return values, so it stores its result in this table's only row. `seq` is the
new message's sequence number. `head` is true unless the message must wait for an earlier message of
its FIFO group."""

_PAYLOAD_VALUES: Final = {
    "payload_id": "CASE WHEN NEW.apart THEN last_insert_rowid() END",
    "properties": "CASE WHEN NEW.apart THEN '' ELSE NEW.properties END",
    "body": "CASE WHEN NEW.apart THEN x'' ELSE NEW.body END",
}
"""The SQL values of three columns of the message's row. If the message has a payload, the row
refers to the payload, and its own body and properties are empty. `NEW` is the row that the sender
inserts into the view."""

# The trigger runs the following four statements, in order. `last_insert_rowid()` is the id of the
# payload in the second statement, and the message's sequence number in the third and fourth.
_INSERT_PAYLOAD_IF_SEPARATE: Final = """
        INSERT INTO mqlite_payloads (body, properties) SELECT NEW.body, NEW.properties WHERE NEW.apart;"""

_INSERT_MESSAGE: Final = f"""
        INSERT INTO mqlite_messages ({", ".join(_MESSAGE_COLUMNS)}, job_id, line, head)
        VALUES ({", ".join(_PAYLOAD_VALUES.get(name, f"NEW.{name}") for name in _MESSAGE_COLUMNS)},
                NEW.job_id, NEW.line, NEW.line IS NULL OR NOT EXISTS (
            SELECT 1 FROM mqlite_messages WHERE queue_id = NEW.queue_id AND line = NEW.line));"""
"""The last value is `head`: true if the message has no FIFO group, or if that group is empty."""

_STORE_RESULT: Final = """
        UPDATE mqlite_appended SET seq = last_insert_rowid(), head = NEW.line IS NULL OR (
            SELECT m.head FROM mqlite_messages AS m WHERE m.seq = last_insert_rowid());"""

_INSERT_JOB_IF_ANY: Final = f"""
        INSERT INTO mqlite_jobs ({columns.NEW_JOB_COLUMN_LIST})
        SELECT last_insert_rowid(), NEW.job_id, id, name, NEW.job_subject, NEW.priority, '', '', 0,
               0, 0, last_insert_rowid(), 0, 0, NEW.enqueued_at, NEW.job_retain_ms, NEW.job_call_id
          FROM mqlite_queues WHERE NEW.job_id <> '' AND id = NEW.queue_id;"""
"""Writes the job's row if the message carries a job.

Only simple jobs are sent this way. They have no unique key and no concurrency or rate limit, and
they wait for no other jobs. So the columns for these features are empty or 0.

`workflow` identifies a set of jobs that depend on each other. A simple job is alone in its set, so
the column gets the job's own `seq`."""

_TRIGGER_BODY: Final = (
    _INSERT_PAYLOAD_IF_SEPARATE + _INSERT_MESSAGE + _STORE_RESULT + _INSERT_JOB_IF_ANY
)
_CREATE_TRIGGER: Final = f"""CREATE TEMP TRIGGER IF NOT EXISTS mqlite_appending INSTEAD OF INSERT ON mqlite_append
        WHEN NEW.catalog = {CATALOG_VERSION_SQL}
    BEGIN{_TRIGGER_BODY}
    END"""

CREATE_SEND_TRIGGER_STATEMENTS: Final = (_CREATE_RESULT_TABLE, _CREATE_VIEW, _CREATE_TRIGGER)
"""A connection must run these once before `INSERT_THROUGH_TRIGGER`."""
_PLACEHOLDERS: Final = (
    f"?, ?, ?, ?, ?, ?, ?, {columns.SENDER_PLACEHOLDERS}, ?, nullif(?, 0), ?, ?, ?, ?, ?"
)
INSERT_THROUGH_TRIGGER: Final = f"INSERT INTO mqlite_append VALUES ({_PLACEHOLDERS})"
"""Sends one message. The parameters are the values of `_VIEW_COLUMNS`. Pass 0 for `line` if the
message has no FIFO group."""

# A job with properties goes through a second view, so that other sends do not pay for them.
CREATE_PROPERTIES_TRIGGER_STATEMENTS: Final = (
    """CREATE TEMP VIEW IF NOT EXISTS mqlite_append_properties
        AS SELECT *, NULL AS job_properties FROM mqlite_append""",
    f"""CREATE TEMP TRIGGER IF NOT EXISTS mqlite_appending_properties
        INSTEAD OF INSERT ON mqlite_append_properties WHEN NEW.catalog = {CATALOG_VERSION_SQL}
    BEGIN{_TRIGGER_BODY}
        INSERT INTO mqlite_job_properties (seq, digest, job_id, properties)
        SELECT last_insert_rowid(), key, NEW.job_id, value FROM json_each(NEW.job_properties);
    END""",
)
INSERT_WITH_PROPERTIES: Final = f"INSERT INTO mqlite_append_properties VALUES ({_PLACEHOLDERS}, ?)"
SELECT_TRIGGER_RESULT: Final = "SELECT seq, head FROM mqlite_appended"
"""Reads the trigger's result; see `_CREATE_RESULT_TABLE`."""


@cache
def unless_task_is_paused(insert: str) -> str:
    """Makes an insert into a view write nothing for a paused task, by withholding the version."""
    is_paused = control_sql.task_is_paused(f"?{_VIEW_COLUMNS.index('job_subject') + 1}")
    return insert.replace(
        _PLACEHOLDERS, f"{_PLACEHOLDERS[:-1]}CASE WHEN {is_paused} THEN NULL ELSE ? END"
    )
