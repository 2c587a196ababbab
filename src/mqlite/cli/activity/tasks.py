"""`mqlite task-stats`: counts, throughput, failure rate and times of each task."""

from __future__ import annotations

from mqlite.cli.command import session_command
from mqlite.cli.connect import CommandSession
from mqlite.cli.output import format_fields, format_measured_duration, format_value
from mqlite.cli.parsing.parameter_types import DURATION
from mqlite.cli.parsing.parameters import option
from mqlite.types.activity import Percentiles, TaskStats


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
