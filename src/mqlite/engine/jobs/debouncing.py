"""Merges a debounced job into the earlier, unstarted job that has the same unique key.

The earlier job (the original) takes the content of its duplicate, and is postponed. So a burst of
enqueues runs once, with the latest arguments. `unique_jobs` decides which jobs are duplicates.

The generators here yield SQL to the store, which runs it and sends back the rows; see
`engine/steps.py`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from mqlite.engine import content
from mqlite.engine.effects import SCHEDULED_MESSAGE_DUE, TTL_EXPIRY_DUE, WorkDue
from mqlite.engine.jobs.unique_keys import KeyHolder
from mqlite.engine.state.limits import job_limits
from mqlite.engine.statements import Sql
from mqlite.engine.steps import ExecuteMany, OperationSteps, Statement
from mqlite.types.jobs import OutJob

_SEQ_IN_LIST: Final = "seq IN (SELECT value FROM json_each(?))"

REPLACE_CONTENT: Final = Sql.write("""
    UPDATE mqlite_messages
       SET content_type = ?, body_size = ?, payload_id = ?, properties = ?, body = ? WHERE seq = ?
""")
SET_DEBOUNCE_KEY: Final = Sql.write("UPDATE mqlite_jobs SET debounce_key = ? WHERE seq = ?")
POSTPONE: Final = Sql.write("""
    UPDATE mqlite_messages
       SET state = 'scheduled', visible_at = ?1, sort_at = ?1, standby = 0,
           expires_at = CASE WHEN expires_at > 0 THEN ?1 + ttl_ms ELSE 0 END
     WHERE seq = ?2
""")
"""Schedules the message `?2` for the time `?1`, and counts its time to live from then. It also
clears `standby`, the flag of a message that competes with others for a concurrency or rate
limit."""
STOP_WAITING_FOR_LIMIT: Final = Sql.write(f"""
    UPDATE mqlite_jobs SET phase = 'open' WHERE {_SEQ_IN_LIST}
    RETURNING seq, limit_key, (SELECT m.expires_at FROM mqlite_messages AS m WHERE m.seq = mqlite_jobs.seq)
""")
"""Makes postponed jobs wait only for their new time, and no longer for a concurrency or rate limit.
The phase "open" means that a job can run as soon as its message is due. Returns each job's sequence
number and limit key, and the time at which its message expires."""


def debounce_delay_ms(job: OutJob, waited_ms: int = 0) -> int:
    """Returns how many milliseconds from now a debounced job waits, given that it was first
    enqueued `waited_ms` ago. The result is 0 once the job has reached its maximum wait."""
    if not job.max_debounce_ms:
        return job.debounce_ms
    return max(min(job.debounce_ms, job.max_debounce_ms - waited_ms), 0)


def merge_into_new_job(original: OutJob, duplicate: OutJob) -> OutJob:
    """Returns `original`, which is not stored yet, with the content and delay of `duplicate`."""
    message = replace(
        original.message,
        body=duplicate.message.body,
        properties=duplicate.message.properties,
        content_type=duplicate.message.content_type,
    )
    return replace(
        original,
        message=message,
        scheduled_at_ms=0,
        delay_ms=0,
        debounce_ms=duplicate.debounce_ms,
        max_debounce_ms=duplicate.max_debounce_ms,
    )


def merge_into_stored_jobs(
    duplicates: Mapping[KeyHolder, OutJob], old_payload_ids: Mapping[int, int | None], now: int
) -> OperationSteps[None]:
    """Gives each stored job the content and the due time of its debounced duplicate.

    `duplicates` maps each stored job to its duplicate. `old_payload_ids` has, by sequence number,
    the id of the separate row that holds a stored job's body, if the body is large.
    """
    if not duplicates:
        return
    contents = yield from content.store_contents([job.message for job in duplicates.values()])
    content_rows = []
    due_at_by_seq = {}
    for (original, duplicate), stored_content in zip(duplicates.items(), contents, strict=True):
        message = duplicate.message
        content_rows.append(
            (message.content_type, len(message.body), *stored_content, original.seq)
        )
        waited_ms = now - original.enqueued_at
        due_at_by_seq[original.seq] = now + debounce_delay_ms(duplicate, waited_ms)
    yield ExecuteMany(REPLACE_CONTENT, content_rows)
    yield ExecuteMany(
        SET_DEBOUNCE_KEY,
        [(duplicate.unique, original.seq) for original, duplicate in duplicates.items()],
    )
    yield from content.delete_unreferenced_payloads(
        old_payload_ids[original.seq] for original in duplicates
    )
    yield from _postpone(due_at_by_seq)


def _postpone(due_at_by_seq: Mapping[int, int]) -> OperationSteps[None]:
    """Schedules jobs for their new times, and sets the maintenance timers for those times."""
    yield ExecuteMany(POSTPONE, [(due_at, seq) for seq, due_at in due_at_by_seq.items()])
    job_rows = yield Statement(STOP_WAITING_FOR_LIMIT, (json.dumps([*due_at_by_seq]),))
    # A postponed job cannot run yet, so it gives up its share of a concurrency or rate limit.
    yield from job_limits.vacate_slots({seq: limit_key for seq, limit_key, _ in job_rows})
    yield WorkDue(SCHEDULED_MESSAGE_DUE, min(due_at_by_seq.values()))
    if expiry_times := [expires_at for _, _, expires_at in job_rows if expires_at]:
        yield WorkDue(TTL_EXPIRY_DUE, min(expiry_times))
