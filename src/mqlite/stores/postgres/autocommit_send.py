"""The SQL that writes a message, its payload and its job in one round trip.

The engine requests such a write with an `InsertSingleMessage` step. The *catalogue version* is a counter that
every change of a queue or topic increments.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from mqlite.engine import columns
from mqlite.engine.messages import send
from mqlite.engine.steps import InsertSingleMessage
from mqlite.types.messages import MESSAGE_TEXT_FIELDS

_MESSAGE_COLUMNS: Final = f"{send.STATE_AND_TIME_COLUMN_LIST}, {columns.SENDER_COLUMN_LIST}".split(
    ", "
)
"""The columns whose values are in `InsertSingleMessage.row`, in that order."""
_LEADING_PARAMETERS: Final = [
    "catalogue",
    "job_id",
    "job_subject",
    "job_retain_ms",
    "job_call_id",
    "queue_name",
]
"""The parameters that precede those of `_MESSAGE_COLUMNS`."""
_TEXT_PARAMETERS: Final = {
    "state",
    "properties",
    "job_id",
    "job_subject",
    "queue_name",
    *MESSAGE_TEXT_FIELDS,
}
_SET_SHORT_LOCK_TIMEOUT: Final = "set_config('lock_timeout', '50', true) = '50ms'"
"""An always true condition that sets the lock timeout. It limits the wait for another open
transaction that has inserted a job with the same id."""


def build_parameters(
    step: InsertSingleMessage, catalog_version: int, queue_name: str
) -> tuple[Any, ...]:
    """Returns the parameters for the statement that `build_sql` builds. `catalog_version` is the catalogue
    version at which the queue was cached."""
    job = step.job_id, step.job_subject, step.job_retain_ms, step.job_call_id
    return catalog_version, *job, queue_name, *step.row


@cache
def build_sql(version_check: str, *, separate_payload: bool) -> str:
    """Returns the SQL for an `InsertSingleMessage` outside any FIFO group. With `separate_payload`, the body and properties
    go into a row of `mqlite_payloads`.

    `version_check` is a query that finds a row only if the catalogue version is `$1`. The statement
    returns the new sequence number. It writes and returns nothing if the version differs, or the
    job's id is taken.
    """
    placeholders = {
        name: f"${number}::{'bytea' if name == 'body' else 'text' if name in _TEXT_PARAMETERS else 'bigint'}"
        for number, name in enumerate(_LEADING_PARAMETERS + _MESSAGE_COLUMNS, 1)
    }
    column_values = placeholders | {
        "group_id": f"nullif({placeholders['group_id']}, '')",
        "payload_id": "NULL",
    }
    from_clause = f"""
        FROM ({version_check} LIMIT 1) AS same
       WHERE {_SET_SHORT_LOCK_TIMEOUT} AND NOT EXISTS (SELECT FROM mqlite_jobs WHERE job_id = {placeholders["job_id"]})
    """
    payload_cte = ""
    # Insert the payload first. The message then refers to it, and has an empty body itself.
    if separate_payload:
        payload_cte = f"""payload AS (
            INSERT INTO mqlite_payloads (body, properties)
            SELECT {placeholders["body"]}, {placeholders["properties"]} {from_clause} RETURNING id),"""
        from_clause = "FROM payload"
        column_values |= {"payload_id": "id", "properties": "''", "body": "''"}
    # `head` is 1: no earlier message blocks this one. The job gets no unique key and no limit.
    return f"""
        WITH {payload_cte} message AS (
            INSERT INTO mqlite_messages ({", ".join(_MESSAGE_COLUMNS)}, job_id, head)
            SELECT {", ".join(column_values[name] for name in _MESSAGE_COLUMNS)}, {placeholders["job_id"]}, 1 {from_clause}
            RETURNING seq, queue_id, priority, enqueued_at, job_id),
        job AS (
            INSERT INTO mqlite_jobs (
                seq, job_id, queue_id, queue_name, subject, priority, unique_key, limit_key,
                concurrency, rate, per_ms, workflow, step, waiting_for, enqueued_at, retain_ms, call_id)
            SELECT seq, job_id, queue_id, {placeholders["queue_name"]}, {placeholders["job_subject"]}, priority, '',
                   '', 0, 0, 0, seq, 0, 0, enqueued_at, {placeholders["job_retain_ms"]}, {placeholders["job_call_id"]}
              FROM message WHERE job_id <> '')
        SELECT seq FROM message
    """
