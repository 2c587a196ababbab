"""`mqlite tasks list` and `mqlite task-stats`: the tasks, with their counts and measurements."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Mapping
from contextlib import redirect_stdout
from typing import Any

import click

import mqlite
from mqlite.cli.command import session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.output import format_fields, format_measured_duration, format_value
from mqlite.cli.parsing.parameter_types import DURATION
from mqlite.cli.parsing.parameters import option
from mqlite.requests.controls import names_of
from mqlite.types.activity import Percentiles, TaskStats


def get_declared_tasks() -> Mapping[str, mqlite.Task[..., Any, Any]]:
    """Returns the tasks of the running command's `--app`, if that names a `mqlite.App`."""
    if not (app_spec := click.get_current_context().params["app"]):
        return {}
    from mqlite.cli.application.importing import import_application

    with redirect_stdout(sys.stderr):  # The modules' own output must not mix with JSON output.
        app = import_application(app_spec)
        if not isinstance(app, mqlite.App):
            return {}
        app._import_tasks()
    return app.tasks


@session_command(
    "tasks list",
    help="List the tasks that have jobs, ran in the last week or are paused, and all those of --app.",
)
def list_tasks(session: CommandSession) -> None:
    declared = get_declared_tasks()
    if declared:  # A new application has tasks before it has a database.
        session = session._replace(missing_file_policy="empty")
    with session.connect() if declared else session.connect_existing() as mq:
        all_stats = mq.task_stats(window="7d", fresh=True)
        paused = {task.name for task in mq.list_paused_tasks()}
    rows = []
    for name in sorted({*declared, *paused, *(each.task for each in all_stats)} - {""}):
        task, stats = declared.get(name), [each for each in all_stats if each.task == name]
        rows.append(
            {
                "name": name,
                "queues": sorted(
                    {each.queue for each in stats} | ({task.queue} if task else set())
                ),
                "aliases": names_of(task or name)[1:],
                "paused": name in paused,
                "counts": dict(sum((Counter(each.counts) for each in stats), Counter[str]())),
            }
        )
    session.out.print_rows(rows, _task_line, empty_text="(no tasks)")


def _task_line(row: dict[str, Any]) -> str:
    fields = {name: ",".join(row[name]) for name in ("queues", "aliases")}
    fields["paused"] = "true" if row["paused"] else ""
    fields |= {state: str(count) for state, count in row["counts"].items()}
    return f"{format_value(row['name'])}{format_fields(fields)}"


@session_command(
    "task-stats",
    help="For each task: counts by state, throughput, failure rate, and the 50th, 95th and 99th"
    " percentile of waiting and running time.",
)
@option("--queue", default="", help="only in this queue")
@option(
    "--window", type=DURATION, default="1h", help="how far back to count attempts (default: 1h)"
)
def task_stats(session: CommandSession, queue: str, window: str) -> None:
    with session.connect_existing() as mq:
        # Without `fresh`, large counts may be up to a minute old.
        all_stats = mq.task_stats(queue, window=window, fresh=True)
    session.out.print_rows(all_stats, _stats_line, empty_text="(no tasks)")


def _stats_line(stats: TaskStats) -> str:
    """Returns the task's name and its `key=value` fields. Counts of 0 are left out."""
    fields = {"queue": stats.queue}
    fields |= {state: str(count) for state, count in stats.counts.items() if count}
    fields["snoozed"] = str(stats.snoozed or "")
    if attempts := stats.succeeded + stats.failed:
        fields |= {
            "attempts": str(attempts),
            "per-minute": f"{60 * stats.per_second:.1f}",
            "failure-rate": f"{stats.failure_rate:.1%}",
            "waited": _percentiles_text(stats.waiting),
            "ran": _percentiles_text(stats.running),
        }
    return f"{format_value(stats.task or '-')}{format_fields(fields)}"


def _percentiles_text(percentiles: Percentiles | None) -> str:
    """Formats the three durations as in `5ms/80ms/1.2s`."""
    if not percentiles:
        return ""
    durations_ms = (percentiles.p50_ms, percentiles.p95_ms, percentiles.p99_ms)
    return "/".join(map(format_measured_duration, durations_ms))
