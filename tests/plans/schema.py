"""Renders the schema that all migrations build. `make sql` writes the result to `docs/schema.sql`."""

from __future__ import annotations

import re
import sqlite3
import textwrap
from contextlib import closing
from pathlib import Path

from mqlite.stores.sqlite.file.migration_ledger import apply_missing_migrations

FILE = Path(__file__).parents[2] / "docs" / "schema.sql"
_HEADER = """\
-- The current schema, in SQLite's dialect. `make sql` generates it from the migrations, and takes
-- the comments from tests/plans/schema.py. PostgreSQL also has triggers, and `mqlite_catalog`,
-- whose one row counts the changes to queues and topics. A comment above a column names a fact that
-- the column also holds; engine/markers.py has the reasons.
"""
ONE_ROW_FOR_EACH = {
    "mqlite_queues": "queue, with its settings",
    "mqlite_topics": "topic",
    "mqlite_subscriptions": "queue that subscribes to a topic, with its filter",
    "mqlite_messages": "unfinished message or dead letter, with its state and lease",
    "mqlite_payloads": "large or shared body, so that a claim does not rewrite it",
    "mqlite_finished": "retained message, or message of a canceled job that a retry may restore",
    "mqlite_failures": "failed or interrupted attempt",
    "mqlite_dedup": "message id in a queue's deduplication window",
    "mqlite_receipts": "recent settlement, so that a client's retry gets the same response",
    "mqlite_attempts": "recent receive request, so that a client's retry gets the same response",
    "mqlite_jobs": "job, with its phase, keys and result; it outlives the message",
    "mqlite_job_properties": "property of a job, indexed by a digest",
    "mqlite_job_notes": "log or stack of a run, warning, link to a rerun, or operator who changed a job",
    "mqlite_task_events": "event that a job has emitted",
    "mqlite_slot_costs": "slot that counts more than 1 against its quota",
    "mqlite_share_clocks": "key and priority whose shares take turns by cost",
    "mqlite_dependencies": "link from a job to a predecessor or a child",
    "mqlite_checkpoints": "step, checkpoint, wait or signal of a job",
    "mqlite_cancel_calls": "`on_cancel` job that is not enqueued yet",
    "mqlite_cancel_steps": "job of a chain that has an `on_cancel` job",
    "mqlite_canceled_runs": "canceled run that an `on_cancel` job or its FIFO group may wait for",
    "mqlite_erasing_leases": "message whose handler has called an erasure",
    "mqlite_declarations": "task, queue of tasks or cron function, with what code has recently declared for it",
    "mqlite_broadcasts": "broadcast of the last minutes",
    "mqlite_topic_histories": "topic that has `retain`; its messages are in mqlite_finished",
    "mqlite_replays": "running or recent replay, with its position",
    "mqlite_replay_keys": "deduplication key that a running replay has delivered",
    "mqlite_paused_tasks": "paused task",
    "mqlite_held_jobs": "job that a paused task holds",
    "mqlite_paused_properties": "paused value of a property",
    "mqlite_held_by_property": "job that a paused property holds",
    "mqlite_slots": "attempt that counts against a limit",
    "mqlite_limit_overrides": "limit key that is overridden or paused",
    "mqlite_job_limits": "job whose limit has a `share`, a quota or a cap, or counts starts",
    "mqlite_share_jobs": "job that waits for a limit key with shares",
    "mqlite_share_turns": "share with waiting jobs, with its place in the order of turns",
    "mqlite_used_rates": "attempt that counts again when an override of its period ends",
    "mqlite_schedules": "schedule",
    "mqlite_runs": "time at which a schedule was due",
    "mqlite_workers": "worker, with its last heartbeat",
    "mqlite_tasks": "task, with its statistics in total",
    "mqlite_task_periods": "task and period, with its statistics",
    "mqlite_task_snoozes": "task and period with snoozes",
    "mqlite_job_counts": "stored count of finished jobs",
    "mqlite_keys": "access key",
    "mqlite_values": "stored value, such as a Celery result",
    "mqlite_value_items": "item of a stored value",
    "mqlite_cleanups": "maintenance cleanup and its settings, with its last end and any claim",
    "mqlite_follow_ups": "piece of work that a transaction left for after its commit",
    "mqlite_effects": "set of wake-ups from an application's transaction on SQLite",
    "mqlite_locks": "key that a PostgreSQL transaction has locked",
    "mqlite_group_floors": "position in a FIFO group below which PostgreSQL need not look",
    "mqlite_ledger": "applied migration",
    "mqlite_meta": "fact about the database, such as the version of its queues and topics",
}
"""The file has the tables in this order."""
MARKERS = {
    "mqlite_messages.state": "'deferred' with a row in mqlite_held_jobs: its task is paused",
    "mqlite_messages.properties": "with a payload_id: when a replayed message was published (ORIGINAL_TIME_SQL)",
    "mqlite_messages.body": "a tab, a carriage return and a tab mark a secret argument (mark_secret)",
    "mqlite_queues.declarations": "JSON: what code has recently declared for this subscription (declaring.history.History)",
    "mqlite_queues.max_delivery_count": "1,000,000: no limit, as in an app's queues (UNLIMITED_DELIVERIES)",
    "mqlite_finished.seq": "negative: a message of a topic's history (IS_IN_HISTORY)",
    "mqlite_finished.queue_id": "0: a canceled dependent (KEPT_DEPENDENT_QUEUE_ID); -1: a canceled child"
    " (KEPT_CHILD_QUEUE_ID); lower: a topic's history (history_id)",
    "mqlite_job_properties.digest": "'unknown': the job's properties were not kept (UNKNOWN); 'type notes': those of its arguments (TYPE_NOTES)",
    "mqlite_jobs.retain_ms": "-1: erased (IS_ERASED)",
    "mqlite_jobs.error": "its first words can mean: canceled by a debounce (superseded_error),"
    " an unknown task (UNKNOWN_TASK_REASON_PREFIX), an invalid result (INVALID_RESULT_REASON)",
    "mqlite_job_notes.data": "a warning can say that a null result was a NaN (NULL_RESULT_NOTE)",
    "mqlite_dependencies.place": "negative: a child job (IS_CHILD)",
    "mqlite_checkpoints.id": "negative: a step's error, or a gather's digests (IS_HIDDEN_RECORD)",
    "mqlite_checkpoints.call_id": "a checkpoint's last write (LAST_WRITE_COLUMN); 1 for a gather that a rerun"
    " has kept (IS_KEPT_GATHER)",
    "mqlite_slots.kept_until": "negative: assigned under an override (OBEYS_OVERRIDE)",
    "mqlite_task_periods.totals": "without the snoozes, which are in mqlite_task_snoozes",
}
"""The columns that also hold another fact, with its name in the source."""


def _marker_comment(column: str) -> str:
    lines = textwrap.wrap(MARKERS.get(column, ""), 93)
    return "".join(f"    -- {line}\n" for line in lines)


def _split_definitions(body: str) -> list[str]:
    """Splits at the commas that are outside of parentheses."""
    parts, depth = [""], 0
    for token in re.findall(r"'[^']*'|.", body):
        depth += (token == "(") - (token == ")")
        if token == "," and not depth:
            parts.append("")
        else:
            parts[-1] += token
    return [part.strip() for part in parts]


def _one_line(sql: str) -> str:
    """Drops the comments too, because they describe the release that had the migration."""
    words = " ".join(re.sub("--.*", "", sql).split())
    return words.replace("( ", "(").replace(" )", ")")


def _render_table(name: str, sql: str) -> str:
    body, options = re.fullmatch(r"[^(]*\((.*)\)(.*)", _one_line(sql)).groups()
    definitions = [each.partition(" ") for each in _split_definitions(body)]
    width = max(len(first) for first, _, _ in definitions)
    lines = ",\n".join(
        _marker_comment(f"{name}.{first}")
        + f"    {first if first.isupper() else first.ljust(width)} {rest}"
        for first, _, rest in definitions
    )
    comment = textwrap.fill(
        f"One row for each {ONE_ROW_FOR_EACH[name]}.",
        100,
        initial_indent="-- ",
        subsequent_indent="-- ",
    )
    return f"{comment}\nCREATE TABLE {name} (\n{lines}\n){options};\n"


def rendered() -> str:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        apply_missing_migrations(connection, now=0)
        rows = connection.execute(
            "SELECT tbl_name, type, sql FROM sqlite_master"
            " WHERE tbl_name LIKE 'mqlite%' AND sql IS NOT NULL ORDER BY type <> 'table', name"
        ).fetchall()
    undescribed = {table for table, _, _ in rows} ^ ONE_ROW_FOR_EACH.keys()
    assert not undescribed, f"update ONE_ROW_FOR_EACH for {sorted(undescribed)}"
    parts = dict.fromkeys(ONE_ROW_FOR_EACH, "")
    for table, kind, sql in rows:
        parts[table] += _render_table(table, sql) if kind == "table" else f"{_one_line(sql)};\n"
    return "\n".join([_HEADER, *parts.values()])


if __name__ == "__main__":
    FILE.write_text(rendered(), encoding="utf-8", newline="\n")
