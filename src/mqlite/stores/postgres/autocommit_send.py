"""Builds the statement that inserts a message, and any job that it has, in one round trip.

The statement runs outside a transaction. Its values come from this process's cached settings of the
queue, which may be out of date. So the statement writes only if the catalog version is still the
one that was cached. That version is a counter that every change of a queue or topic increments.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from mqlite.engine import columns
from mqlite.engine.messages import insertion
from mqlite.engine.steps import InsertSingleMessage
from mqlite.types.messages import MESSAGE_TEXT_FIELDS

_MESSAGE_COLUMN_LIST: Final = (
    f"{insertion.STATE_AND_TIME_COLUMN_LIST}, {columns.SENDER_COLUMN_LIST}"
)
_MESSAGE_COLUMNS: Final = _MESSAGE_COLUMN_LIST.split(", ")
"""The columns whose values are in `InsertSingleMessage.row`, in that order."""
_LEADING_PARAMETERS: Final = [
    "catalog_version",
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
"""An always true condition whose side effect is to set the lock timeout to 50 ms. That limits the
wait if another open transaction has inserted a job with the same id."""


def build_parameters(
    step: InsertSingleMessage, catalog_version: int, queue_name: str
) -> tuple[Any, ...]:
    """Returns the parameters for the statement of `build_sql`. `catalog_version` is the version at
    which the queue was cached."""
    job_values = step.job_id, step.job_subject, step.job_retain_ms, step.job_call_id
    return catalog_version, *job_values, queue_name, *step.row


def _sql_type(parameter_name: str) -> str:
    if parameter_name == "body":
        return "bytea"
    return "text" if parameter_name in _TEXT_PARAMETERS else "bigint"


_PLACEHOLDERS: Final = {
    name: f"${number}::{_sql_type(name)}"
    for number, name in enumerate(_LEADING_PARAMETERS + _MESSAGE_COLUMNS, start=1)
}
"""The placeholder of each parameter, such as `$2::text` for "job_id"."""

_INSERT_JOB: Final = f"""
            INSERT INTO mqlite_jobs (
                seq, job_id, queue_id, queue_name, subject, priority, unique_key, limit_key,
                concurrency, rate, per_ms, workflow, step, waiting_for, enqueued_at, retain_ms, call_id)
            SELECT seq, job_id, queue_id, {_PLACEHOLDERS["queue_name"]}, {_PLACEHOLDERS["job_subject"]}, priority, '',
                   '', 0, 0, 0, seq, 0, 0, enqueued_at, {_PLACEHOLDERS["job_retain_ms"]}, {_PLACEHOLDERS["job_call_id"]}
              FROM message WHERE job_id <> ''"""
"""Inserts the job of the new `message`, if it has one. The empty strings and zeros mean that the
job has no unique key, no concurrency or rate limit, and no job to wait for. A job that stands alone
has its own `seq` as its `workflow`."""


@cache
def build_sql(version_check: str, *, separate_payload: bool) -> str:
    """Returns the statement that inserts a message which is in no FIFO group. It is one WITH query
    that chains up to three inserts:

    1. `payload`: the body and properties, as a row of `mqlite_payloads`. Without
       `separate_payload`, this insert is left out, and both go into the message's own row.
    2. `message`: the message.
    3. `job`: the message's job, if it has one.

    The statement returns the new sequence number. It writes and returns nothing if the job's id is
    taken, or if the query `version_check` finds no row because the catalog version is not `$1`.
    """
    # The first INSERT selects from this clause, which has one row if the send may go ahead.
    from_checks = f"""
        FROM ({version_check} LIMIT 1) AS same
       WHERE {_SET_SHORT_LOCK_TIMEOUT} AND NOT EXISTS (SELECT FROM mqlite_jobs WHERE job_id = {_PLACEHOLDERS["job_id"]})
    """
    value_by_column = _PLACEHOLDERS | {
        "group_id": f"nullif({_PLACEHOLDERS['group_id']}, '')",
        "payload_id": "NULL",
    }
    if separate_payload:
        payload_cte = f"""payload AS (
            INSERT INTO mqlite_payloads (body, properties)
            SELECT {_PLACEHOLDERS["body"]}, {_PLACEHOLDERS["properties"]} {from_checks} RETURNING id),"""
        message_source = "FROM payload"
        # The message refers to the payload, and has no body or properties itself.
        value_by_column |= {"payload_id": "id", "properties": "''", "body": "''"}
    else:
        payload_cte = ""
        message_source = from_checks
    message_values = ", ".join(value_by_column[name] for name in _MESSAGE_COLUMNS)
    # `head` is 1, because no earlier message of a FIFO group blocks this one.
    return f"""
        WITH {payload_cte} message AS (
            INSERT INTO mqlite_messages ({_MESSAGE_COLUMN_LIST}, job_id, head)
            SELECT {message_values}, {_PLACEHOLDERS["job_id"]}, 1 {message_source}
            RETURNING seq, queue_id, priority, enqueued_at, job_id),
        job AS ({_INSERT_JOB})
        SELECT seq FROM message
    """
