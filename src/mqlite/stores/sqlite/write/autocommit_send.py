"""The SQL that sends messages in a single statement, outside any transaction.

Only one connection at a time can hold SQLite's write lock, so a send should hold it briefly. A
transaction holds the lock while Python code runs between its statements. In a process with busy
threads, that can take many milliseconds. A single statement takes and releases the lock without
running any Python code.

There are two such statements:

- `insert_if_catalog_current` builds a plain INSERT, for a send that writes only `mqlite_messages`.
- `insert_through_trigger` can also write to other tables. If the message carries a job, the job
  gets a row in `mqlite_jobs`. If the message is large, its body and properties get a row in
  `mqlite_payloads`, which is called a *payload*.

The sender computes the values for either statement from cached queue settings, which may be stale.
The sender passes the catalog version that it has cached. If the database has a different version,
the statement writes nothing.
"""

from __future__ import annotations

from functools import cache
from operator import attrgetter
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
MESSAGE_COLUMNS: Final = _MESSAGE_COLUMN_LIST.split(", ")
JOB_COLUMNS: Final = (
    "job_id",
    "job_subject",
    "job_retain_ms",
    "job_call_id",
    "job_expire_running",
    "job_keep_arguments",
)
job_values: Final = attrgetter(*JOB_COLUMNS)
"""Takes a `SingleMessage`, and returns the parameters for its job."""

_CREATE_RESULT_TABLE: Final = (
    "CREATE TEMP TABLE IF NOT EXISTS mqlite_appended AS SELECT 0 AS seq, 0 AS head"
)
"""A trigger cannot return values, so it stores its result in this table's only row. `seq` is the
new message's sequence number. `head` is true unless the message must wait for an earlier message of
its FIFO group."""

SELECT_TRIGGER_RESULT: Final = "SELECT seq, head FROM mqlite_appended"

# In a trigger's statements, `NEW` is the row that the sender inserts into the view.
# `last_insert_rowid()` is first the id of the payload, and then the message's sequence number.
_INSERT_PAYLOAD: Final = """
        INSERT INTO mqlite_payloads (body, properties) VALUES (NEW.body, NEW.properties);"""
_PAYLOAD_VALUES: Final = {"payload_id": "last_insert_rowid()", "properties": "''", "body": "x''"}
"""A message with a payload refers to it, and its own body and properties are empty."""

_IS_HEAD: Final = """NEW.fifo_group IS NULL OR NOT EXISTS (
            SELECT 1 FROM mqlite_messages WHERE queue_id = NEW.queue_id AND fifo_group = NEW.fifo_group)"""

_STORE_RESULT: Final = """
        UPDATE mqlite_appended SET seq = last_insert_rowid(), head = NEW.fifo_group IS NULL OR (
            SELECT m.head FROM mqlite_messages AS m WHERE m.seq = last_insert_rowid());"""

INSERT_JOB: Final = f"""
        INSERT INTO mqlite_jobs ({columns.NEW_JOB_COLUMN_LIST}, expire_running, keep_arguments)
        VALUES (last_insert_rowid(), NEW.job_id, NEW.queue_id,
                (SELECT name FROM mqlite_queues WHERE id = NEW.queue_id), NEW.job_subject,
                NEW.priority, '', '', 0, 0, 0, last_insert_rowid(), 0, 0, NEW.enqueued_at,
                NEW.job_retain_ms, NEW.job_call_id, NEW.job_expire_running, NEW.job_keep_arguments);"""
"""Writes the job's row.

Only simple jobs are sent this way. They have no unique key and no concurrency or rate limit, and
they wait for no other jobs. So the columns for these features are empty or 0.

`workflow` identifies a set of jobs that depend on each other. A simple job is alone in its set, so
the column gets the job's own `seq`."""

INSERT_JOB_PROPERTIES: Final = """
        INSERT INTO mqlite_job_properties (seq, digest, job_id, properties)
        SELECT last_insert_rowid(), key, NEW.job_id, value FROM json_each(NEW.job_properties);"""


def insert_through_trigger(
    has_payload: bool, has_job: bool, has_job_properties: bool, unless_paused: bool
) -> tuple[list[str], str]:
    """Returns the statements that a connection must run once, and the INSERT that then sends one
    message. Each kind of message has its own trigger, so that it pays only for what it writes.

    The parameters are `SingleMessage.row`, the FIFO group or 0, and the catalog version.
    `job_values` and the job's properties follow, if there are any. With `unless_paused`, the INSERT
    writes nothing if the job's task or one of its properties is paused.
    """
    view = f"mqlite_append_{has_payload:d}{has_job:d}{has_job_properties:d}{unless_paused:d}"
    job_columns = [*JOB_COLUMNS] if has_job else []
    if has_job_properties:
        job_columns.append("job_properties")
    view_columns = [*MESSAGE_COLUMNS, "fifo_group", "catalog", *job_columns]
    values = {name: f"NEW.{name}" for name in MESSAGE_COLUMNS}
    values |= {
        "job_id": "NEW.job_id" if has_job else "''",
        "fifo_group": "NEW.fifo_group",
        "head": _IS_HEAD,
    }
    if has_payload:
        values |= _PAYLOAD_VALUES
    condition = f"NEW.catalog = {CATALOG_VERSION_SQL}"
    if unless_paused:
        condition += f" AND NOT ({control_sql.task_is_paused('NEW.job_subject')})"
        if has_job_properties:
            entries = "json_each(NEW.job_properties)"
            condition += f" AND NOT {control_sql.any_property_is_paused(entries)}"
    create_view = f"""CREATE TEMP VIEW IF NOT EXISTS {view} ({", ".join(view_columns)})
        AS SELECT {", ".join(["NULL"] * len(view_columns))}"""
    create_trigger = f"""CREATE TEMP TRIGGER IF NOT EXISTS {view}_trigger INSTEAD OF INSERT ON {view}
        WHEN {condition}
    BEGIN
        {_INSERT_PAYLOAD if has_payload else ""}
        INSERT INTO mqlite_messages ({", ".join(values)}) VALUES ({", ".join(values.values())});
        {_STORE_RESULT}
        {INSERT_JOB if has_job else ""}
        {INSERT_JOB_PROPERTIES if has_job_properties else ""}
    END"""
    placeholders = f"?, ?, ?, ?, ?, ?, ?, {columns.SENDER_PLACEHOLDERS}, nullif(?, 0), ?"
    insert = f"INSERT INTO {view} VALUES ({placeholders}{', ?' * len(job_columns)})"
    return [_CREATE_RESULT_TABLE, create_view, create_trigger], insert
