"""The SQL that writes a message with its payload and its job in one round trip."""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from mqlite.engine import columns
from mqlite.engine.messages import send
from mqlite.engine.steps import Append
from mqlite.types.messages import MESSAGE_TEXTS

_MESSAGE: Final = f"{send.PLACED}, {columns.SENT}".split(", ")
_EXTRA_COLUMNS: Final = [
    "catalogue",
    "job_id",
    "job_subject",
    "job_retain_ms",
    "job_call_id",
    "queue_name",
]
_TEXT: Final = {"state", "properties", "job_id", "job_subject", "queue_name", *MESSAGE_TEXTS}
_BRIEF_WAIT: Final = "set_config('lock_timeout', '50', true) = '50ms'"
"""Limits the wait for another open transaction that has inserted a job with the same id."""


def parameters(step: Append, catalogue: int, queue_name: str) -> tuple[Any, ...]:
    job = step.job_id, step.job_subject, step.job_retain_ms, step.job_call_id
    return catalogue, *job, queue_name, *step.row


@cache
def text(same: str, *, apart: bool) -> str:
    """Returns the statement for an `Append` outside any FIFO group.

    The statement returns the new sequence number. It writes and returns nothing if the job's id is
    taken, or if `same`, the query that checks the catalog's version, finds no row.
    """
    given = {
        name: f"${number}::{'bytea' if name == 'body' else 'text' if name in _TEXT else 'bigint'}"
        for number, name in enumerate(_EXTRA_COLUMNS + _MESSAGE, 1)
    }
    stored = given | {"group_id": f"nullif({given['group_id']}, '')", "payload_id": "NULL"}
    source = f"""
        FROM ({same} LIMIT 1) AS same
       WHERE {_BRIEF_WAIT} AND NOT EXISTS (SELECT FROM mqlite_jobs WHERE job_id = {given["job_id"]})
    """
    payload = ""
    if apart:
        payload = f"""payload AS (
            INSERT INTO mqlite_payloads (body, properties)
            SELECT {given["body"]}, {given["properties"]} {source} RETURNING id),"""
        source = "FROM payload"
        stored |= {"payload_id": "id", "properties": "''", "body": "''"}
    return f"""
        WITH {payload} message AS (
            INSERT INTO mqlite_messages ({", ".join(_MESSAGE)}, job_id, head)
            SELECT {", ".join(stored[name] for name in _MESSAGE)}, {given["job_id"]}, 1 {source}
            RETURNING seq, queue_id, priority, enqueued_at, job_id),
        job AS (
            INSERT INTO mqlite_jobs (
                seq, job_id, queue_id, queue_name, subject, priority, unique_key, limit_key,
                concurrency, rate, per_ms, workflow, step, waiting_for, enqueued_at, retain_ms, call_id)
            SELECT seq, job_id, queue_id, {given["queue_name"]}, {given["job_subject"]}, priority, '',
                   '', 0, 0, 0, seq, 0, 0, enqueued_at, {given["job_retain_ms"]}, {given["job_call_id"]}
              FROM message WHERE job_id <> '')
        SELECT seq FROM message
    """
