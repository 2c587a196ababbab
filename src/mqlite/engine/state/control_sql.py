"""SQL that looks up *controls*: paused tasks and overridden limits. It also finds the keys with shares.

These are parts of statements that run anyway, so an unused control costs no statement.
"""

from __future__ import annotations

from typing import Final

ANY_CONTROL: Final = """coalesce(
    (SELECT task FROM mqlite_paused_tasks WHERE task > '' ORDER BY task LIMIT 1),
    (SELECT limit_key FROM mqlite_limit_overrides WHERE limit_key > '' ORDER BY limit_key LIMIT 1)) IS NOT NULL"""


def task_is_paused(task: str) -> str:
    return f"(SELECT pause.task FROM mqlite_paused_tasks AS pause WHERE pause.task = {task}) IS NOT NULL"


def pause_of(job: str) -> str:
    """Returns SQL for the kind of pause that holds a job, which is NULL without one."""
    return f"CASE WHEN {task_is_paused(f'{job}.subject')} THEN 'task' END"


def override_column(column: str, key: str) -> str:
    """Returns SQL for a column of a key's override, which is NULL without one."""
    return f"(SELECT o.{column} FROM mqlite_limit_overrides AS o WHERE o.limit_key = {key})"


def paused_until(key: str) -> str:
    return f"coalesce({override_column('paused_until', key)}, 0)"


def has_bypassed_control(message: str) -> str:
    """Returns the condition that an active message's job became ready without regard to a control,
    for example in a process of version 0.3.0."""
    return f"""{message}.job_id <> '' AND {ANY_CONTROL} AND ({task_is_paused(f"{message}.subject")} OR (
        SELECT {override_column("rate", "slot.limit_key")} FROM mqlite_slots AS slot
         WHERE slot.seq = {message}.seq AND slot.seq IS NOT NULL AND slot.kept_until >= 0) IS NOT NULL)"""


def has_shares(key: str) -> str:
    """Returns the condition that a key's waiting jobs take turns; see `limits/shares.py`."""
    return f"""coalesce(
        (SELECT t.turn FROM mqlite_share_turns AS t WHERE t.limit_key = {key} ORDER BY t.queue_id LIMIT 1),
        (SELECT o.seq FROM mqlite_job_limits AS o WHERE o.limit_key = {key} AND o.share <> '' LIMIT 1)) IS NOT NULL"""
